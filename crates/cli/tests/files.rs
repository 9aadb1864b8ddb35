//! `file` with real processes: pipes, crashes and full disks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use knhk_mesh_testkit::{Folder, Node, Run, text, until};

use crate::docs::{blocks, read, shell};

const MIB: usize = 1 << 20;

pub(crate) fn bytes(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}

/// The files in `folder` whose names have this ending.
fn found(folder: &Path, ending: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.to_string_lossy().ends_with(ending)).collect()
}

#[test]
fn the_examples_of_files_work() {
    let folder = Folder::new();
    let ada = Node::start(&folder.path("ada"), &[]);
    let script = blocks(&read("docs/SHARING.md"), "Share files").concat();
    let mut shell = shell(folder.root(), &script);
    let output = shell.env("KNHK_MESH_DATA_DIR", &ada.data).finish();
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert!(text(&output.stderr).contains("there is only one copy"));
    assert!(text(&output.stdout).starts_with("all green\nNAME "), "{}", text(&output.stdout));
    assert_eq!(fs::read(folder.path("copy.log")).unwrap(), b"all green\n");
}

#[test]
fn a_put_that_is_killed_leaves_no_file_and_a_killed_node_no_rest() {
    let folder = Folder::new();
    let (ada, stored) = (Node::start(&folder.path("ada"), &[]), folder.path("ada/files/mesh"));
    let begin = |node: &Node| {
        let mut put = node.command(&["file", "put", "f", "-"]);
        let put = put.stdin(Stdio::piped()).stderr(Stdio::null()).start();
        put.write(&bytes(2 * MIB)).unwrap();
        until("the new file", || found(&stored, ".new").pop());
        put
    };
    let mut put = begin(&ada);
    put.kill();
    until("its removal", || found(&stored, "").is_empty().then_some(()));
    let mut put = begin(&ada);
    ada.kill();
    assert_eq!(put.wait().code(), Some(3));
    let ada = Node::start(&folder.path("ada"), &[]);
    assert_eq!((found(&stored, "").len(), ada.tell(&["file", "list"])), (0, String::new()));
}

#[test]
fn a_get_goes_on_where_it_broke_off_and_a_killed_holder_completes_its_copy() {
    let folder = Folder::new();
    let ada = Node::start(&folder.path("ada"), &[]);
    let (content, out) = (bytes(3 * MIB), folder.at("out"));
    fs::write(folder.path("in"), &content).unwrap();
    ada.tell(&["file", "put", "f", &folder.at("in")]);
    let held = found(&folder.path("ada/files/mesh"), &format!("-{}", 3 * MIB)).remove(0);
    fs::write(&held, &content[..2 * MIB]).unwrap();
    let mut get = ada.command(&["file", "get", "f", &out]).start();
    let is_stuck = |part: &PathBuf| fs::metadata(part).unwrap().len() >= MIB as u64;
    let part = until("the start", || found(folder.root(), ".part").into_iter().find(is_stuck));
    get.kill();
    assert!(!Path::new(&out).exists());

    ada.tell(&["file", "put", "f", &folder.at("in")]);
    let start = fs::read(&part).unwrap();
    assert_eq!(ada.json(&["file", "get", "f", &out])["resumed_at"], start.len());
    assert!(fs::read(&out).unwrap() == content && !part.exists());
    fs::write(&part, vec![0; MIB]).unwrap();
    assert_eq!(ada.json(&["file", "get", "f", &out])["resumed_at"], 0);
    assert!(fs::read(&out).unwrap() == content);

    // What `kill -9` leaves of a copy. Each node has a half, so only a resumed copy gets whole.
    let bob = Node::start(&folder.path("bob"), &["--seeds", &ada.address]);
    let copy = folder.path("bob/files/mesh").join(held.file_name().unwrap());
    until("the copy", || copy.exists().then_some(()));
    bob.await_members(2);
    bob.kill();
    fs::remove_file(&copy).unwrap();
    fs::write(copy.with_extension("part"), &content[..2 * MIB]).unwrap();
    fs::write(&held, [&vec![0; 2 * MIB], &content[2 * MIB..]].concat()).unwrap();
    let _bob = Node::start(&folder.path("bob"), &["--seeds", &ada.address]);
    until("the whole copy", || fs::read(&copy).ok().filter(|copy| *copy == content));
}

/// Runs a script beside a new node, and returns what it printed.
fn printed_by(script: &str) -> String {
    let folder = Folder::new();
    let ada = Node::start(&folder.path("ada"), &[]);
    let script = format!("umask 022; echo new | knhk-mesh file put f -\n{script}");
    let output = shell(folder.root(), &script).env("KNHK_MESH_DATA_DIR", &ada.data).finish();
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn a_program_stays_executable() {
    let script = "echo 'echo ok' >run; chmod 700 run; knhk-mesh file put run run
        echo old >private; chmod 600 private
        knhk-mesh file get run copy; knhk-mesh file get run private; knhk-mesh file get f plain
        ls -l copy plain private | cut -c 1-10";
    assert_eq!(printed_by(script), "-rwxr-xr-x\n-rw-r--r--\n-rwx------\n");
}

#[test]
fn a_get_keeps_links_and_what_its_output_is_written_to() {
    let script = "echo older >one; ln one two; ln -s later link
        knhk-mesh file get f one; knhk-mesh file get f link; cat two later; test -L link
        { echo a; knhk-mesh file get f /dev/stdout; echo b; } >log
        knhk-mesh file get f /dev/stderr 2>>log; knhk-mesh file get f /dev/fd/3 3>>log
        cat log; knhk-mesh file get f /dev/stdout | cat; ls -A | grep -c part || true";
    assert_eq!(printed_by(script), "new\nnew\na\nnew\nb\nnew\nnew\nnew\n0\n");
}

#[test]
fn a_get_keeps_the_owner_as_root_and_otherwise_refuses_a_write_protected_file() {
    if rustix::process::geteuid().is_root() {
        let script = "echo old >t; chown 1234:4321 t; chmod 4640 t; knhk-mesh file get f t
            ls -ln t | awk '{ print substr($1, 1, 10), $3, $4 }'; cat t";
        assert_eq!(printed_by(script), "-rw-r----- 1234 4321\nnew\n");
    } else {
        let script = "echo old >t; chmod 444 t; knhk-mesh file get f t || cat t";
        assert_eq!(printed_by(script), "old\n");
    }
}

#[test]
fn a_name_is_found_in_either_unicode_form_and_the_columns_of_the_list_line_up() {
    let long = "n".repeat(60);
    let script = format!(
        "echo menu | knhk-mesh file put 'cafe\u{301}' -; echo | knhk-mesh file put {long} -
        knhk-mesh file get 'caf\u{e9}' -; knhk-mesh file list"
    );
    let printed = printed_by(&script).replace('\u{301}', "");
    let (content, table) = printed.split_once('\n').unwrap();
    let columns = table.lines().map(|line| line.find("EXPIRES").or(line.find("never")).unwrap());
    let columns = Vec::from_iter(columns);
    assert_eq!((content, &columns[..]), ("menu", &[columns[0]; 4][..]));
}
