//! The command with a node of another release. A mock in front of a real node changes the release
//! that this names.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread;

use knhk_mesh::RELEASE;
use knhk_mesh_testkit::{Folder, Node, Run, command, json, text};
use serde_json::json;

use crate::mcp;

/// The last release whose answers have no header with the release.
const WITHOUT_HEADER: &str = "0.1.6";

struct Mock {
    release: Arc<Mutex<&'static str>>,
    node: Node,
    folder: Folder,
}

impl Mock {
    fn start(release: &'static str) -> Mock {
        let folder = Folder::new();
        let node = Node::named(&folder.path("ada"), "ada", &["up"], &mut command()).0;
        let release = Arc::new(Mutex::new(release));

        let listener = UnixListener::bind(folder.path("mock.sock")).unwrap();
        let (socket, current) = (folder.path("ada/control.sock"), Arc::clone(&release));
        thread::spawn(move || {
            for client in listener.incoming() {
                forward(client.unwrap(), &socket, *current.lock().unwrap());
            }
        });
        Mock { release, node, folder }
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = command();
        command.args(words.by_ref().take_while(|word| *word != "--"));
        command.arg("--control-socket").arg(self.folder.path("mock.sock")).arg("--").args(words);
        command.current_dir(self.folder.root());
        command
    }
}

fn forward(mut client: UnixStream, socket: &Path, release: &'static str) {
    let mut node = UnixStream::connect(socket).unwrap();
    let (mut from_client, mut to_node) = (client.try_clone().unwrap(), node.try_clone().unwrap());
    thread::spawn(move || {
        let _ = io::copy(&mut from_client, &mut to_node);
        to_node.shutdown(Shutdown::Both)
    });

    // The node writes each of these short answers at once, so a read does not split a name.
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 20];
        while let Ok(length @ 1..) = node.read(&mut buffer) {
            disguise(&mut buffer[..length], release);
            if client.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        client.shutdown(Shutdown::Both)
    });
}

fn disguise(answer: &mut [u8], release: &str) {
    let header = match release {
        "0.1.5" | WITHOUT_HEADER => "other: header".into(),
        _ => format!("knhk-mesh-release: {release}"),
    };
    overwrite(answer, &format!("knhk-mesh-release: {RELEASE}"), &header);
    overwrite(answer, &format!(r#""release":"{RELEASE}""#), &format!(r#""release":"{release}""#));
}

/// Pads `new` with spaces, so that the length of an answer stays right.
fn overwrite(bytes: &mut [u8], old: &str, new: &str) {
    let new = format!("{new:width$}", width = old.len());
    for start in 0..bytes.len() {
        if bytes[start..].starts_with(old.as_bytes()) {
            bytes[start..start + old.len()].copy_from_slice(new.as_bytes());
        }
    }
}

#[test]
fn an_older_node_is_refused_before_anything_changes() {
    let mock = Mock::start(WITHOUT_HEADER);
    mock.folder.write("plan.txt", "a plan");
    let lines = [
        "set k v",
        "get k",
        "task add q body",
        "task cancel q --all",
        "file put plan plan.txt",
        "inbox",
        "watch",
        "claim job -- true",
        "work q -- true",
    ];

    for release in [WITHOUT_HEADER, "0.0.9"] {
        *mock.release.lock().unwrap() = release;
        for line in lines {
            let output = mock.command(&format!("-o json {line}")).finish();
            assert_eq!(output.status.code(), Some(1), "{line}: {}", text(&output.stderr));

            let error = &json(&output.stderr)["error"];
            assert_eq!(error["code"], "older_node", "{line}");
            assert_eq!((&error["release"], &error["needed"]), (&release.into(), &RELEASE.into()));
        }
    }
    assert_eq!(mock.node.json(&["list"]), json!([]));

    let said = text(&mock.command("set k v").finish().stderr);
    for words in ["0.0.9", RELEASE, "restart it", "`knhk-mesh down ", "`knhk-mesh up --detach "] {
        assert!(said.contains(words), "{said}");
    }
}

#[test]
fn a_newer_node_is_accepted() {
    let mock = Mock::start("9.0.0");
    mock.command("set k v").succeed();
    mock.command("claim job -- true").succeed();
    assert_eq!(mock.command("get k").succeed().trim(), "v");
    assert!(!mock.command("status").succeed().contains("older release"));
}

#[test]
fn the_steps_of_an_upgrade_work_with_an_older_node() {
    let mock = Mock::start(WITHOUT_HEADER);

    let status = mock.command("status --check").succeed();
    assert!(status.contains("ada runs 0.1.6,"), "{status}");
    assert!(
        status.contains(&format!("than this command: restart it to run {RELEASE}")),
        "{status}"
    );
    assert_eq!(json(mock.command("status -o json").succeed().as_bytes())["release"], "0.1.6");

    // That release packs all keys or none, and this node may have the operator's.
    let plain = mock.command("backup plain -o json").finish();
    assert_eq!(plain.status.code(), Some(3), "{}", text(&plain.stderr));
    assert_eq!(json(&plain.stdout)["with_keys"], false);
    assert!(mock.folder.path("plain").exists() && text(&plain.stderr).contains("--with-keys"));
    mock.command("backup copy --with-keys").succeed();
    assert!(mock.folder.path("copy").exists());

    // Only the node knows that it has no such member.
    let retired = mock.command("retire nobody -o json").finish();
    assert_eq!(json(&retired.stderr)["error"]["code"], "not_found");
}

#[test]
fn a_node_before_the_last_release_is_backed_up_with_its_own_command() {
    let mock = Mock::start("0.1.5");
    for line in ["backup copy", "status", "retire nobody"] {
        let output = mock.command(line).finish();
        let said = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{line}: {said}");
        assert!(said.contains("0.1.5") && said.contains("command of its own release"), "{said}");
    }
    assert!(!mock.folder.path("copy").exists());
}

#[test]
fn mcp_tells_its_agent_and_works_after_the_restart() {
    let mock = Mock::start(WITHOUT_HEADER);
    let mut agent = mcp::Client::of(mock.command("mcp"));
    let note = json!({ "key": "plan", "value": "upgrade" });

    let error = &agent.call("note_set", note.clone())["error"];
    assert_eq!(error["code"], "older_node");
    assert!(error["help"].as_str().unwrap().starts_with("restart it"), "{error}");

    *mock.release.lock().unwrap() = RELEASE;
    assert_eq!(agent.call("note_set", note)["saved"], true);
}
