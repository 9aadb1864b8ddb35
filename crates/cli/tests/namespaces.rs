//! Tests that need network, mount or PID namespaces. `make machines` runs them.
#![cfg(target_os = "linux")]

use std::fs;
use std::process::{Output, Stdio};

use knhk_mesh_testkit::{
    DETECTION_TIMEOUT, Folder, Node, Run, binary, isolated, json, text, until, until_within,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::common::lab::{Lab, address};
use crate::docs::shell;
use crate::files::bytes;
use crate::joining::three_members_need_no_invitation_again;

const NODES: usize = 5;

/// Starts `run` in the namespace of node `i`.
fn start(lab: &Lab, i: usize, folder: &Folder, config: &str) -> Node {
    let bind = format!("{}:9000", address(i));
    let options = ["-c", config, "--bind", &bind];
    Node::start_with(&folder.path(&i.to_string()), &options, &mut lab.command(i))
}

fn status(node: &Node) -> Value {
    node.json(&["status"])
}

fn await_partition(nodes: &[&Node], state: &str) {
    for (i, node) in nodes.iter().enumerate() {
        let mut last = Value::Null;
        let held = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            until_within(DETECTION_TIMEOUT, state, || {
                last = status(node);
                (last["partition"] == state).then_some(())
            });
        }));
        assert!(held.is_ok(), "number {i} of them is not {state}: {last}");
    }
}

fn set(node: &Node, value: &str) -> Output {
    node.ask(&["set", "colour", value, "-o", "json"])
}

#[test]
#[ignore = "needs network namespaces: make machines"]
fn a_minority_behind_a_cut_cable_refuses_writes_and_agrees_after_it_is_mended() {
    let lab = Lab::open(NODES);
    let folder = Folder::new();
    let config = "topology: flat_mesh\npartition:\n  mode: read_only\n  detect: fast\n\
                      bootstrap:\n  seeds: [\"10.99.0.1:9000\", \"10.99.0.2:9000\"]\n\
                      network:\n  insecure: true\nmesh:\n  admission: open\n";
    let config = folder.write("mesh.yaml", config);
    let nodes: Vec<Node> = (1..=NODES).map(|i| start(&lab, i, &folder, &config)).collect();
    let [a, b, c, d, e] = &nodes[..] else { unreachable!() };
    [a, b, c, d, e].iter().for_each(|node| node.await_members(NODES as u64));
    assert!(set(a, "blue").status.success());
    e.await_value("colour", "blue");

    // Four of five members are needed. If two are cut off, neither side can write.
    lab.cables(&[5], "down");
    await_partition(&[e], "partitioned");
    let refused = set(e, "red");
    assert_eq!(refused.status.code(), Some(7), "{}", text(&refused.stderr));
    let error = &json(&refused.stderr)["error"];
    // The first check that finds too few may still count some of the others.
    assert!(error["reachable"].as_u64().is_some_and(|reachable| reachable < 4), "{error}");
    assert_eq!(error["required"], 4, "{error}");
    assert_eq!(e.get("colour").as_deref(), Some("blue"), "reading goes on");
    await_partition(&[a, b, c, d], "healthy");
    until("the four write", || set(b, "green").status.success().then_some(()));
    d.await_value("colour", "green");

    lab.cables(&[4], "down");
    await_partition(&[a, b, c, d, e], "partitioned");
    assert_eq!(set(a, "red").status.code(), Some(7));

    lab.cables(&[4, 5], "up");
    await_partition(&[a, b, c, d, e], "healthy");
    until("equal roots", || {
        let roots: Vec<Value> = nodes.iter().map(|node| status(node)["root"].clone()).collect();
        roots.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
    });
    e.await_value("colour", "green");
    assert!(set(e, "violet").status.success());
    a.await_value("colour", "violet");
}

/// Without `--bind`, a node takes the first free port from 9000 on all interfaces.
#[test]
#[ignore = "needs a network namespace: make machines"]
fn three_members_on_one_machine_choose_their_ports_and_keep_them() {
    let lab = Lab::open(1);
    three_members_need_no_invitation_again(&|| lab.command(1), &[]);
}

#[test]
#[ignore = "needs a mount namespace: make machines"]
fn a_full_disk_gives_a_clear_error_and_leaves_no_part_of_a_file() {
    let folder = Folder::new();
    let ada = Node::start(&folder.path("ada"), &[]);
    fs::write(folder.path("in"), bytes(3 << 20)).unwrap();
    ada.tell(&["file", "put", "f", &folder.at("in")]);
    fs::create_dir(folder.path("small")).unwrap();
    let mount = "mount -t tmpfs -o size=2m none";
    shell(folder.root(), &format!("unshare -rm {mount} small")).succeed();
    let script = format!(
        "mkdir -p bob/files; {mount} small; {mount} bob/files; \
         knhk-mesh run --bind 127.0.0.1:0 --data-dir bob 2>log & trap \"kill $!\" EXIT; \
         until knhk-mesh set k v --data-dir bob 2>log2; do kill -0 $!; sleep 0.1; done; exec 2>&1; \
         knhk-mesh file get f small/out --data-dir ada -o json; \
         knhk-mesh file put f in --data-dir bob -o json; \
         cat in | knhk-mesh file put f - --data-dir bob -o json; \
         find small bob/files -type f; knhk-mesh file list --data-dir bob"
    );
    let output = shell(folder.root(), &format!("unshare -rm sh -c '{script}'")).finish();
    let printed = text(&output.stdout);
    let code = |line: &str| json(line.as_bytes())["error"]["code"].clone();
    assert_eq!(Vec::from_iter(printed.lines().map(code)), ["disk_full"; 3], "{printed}");
}

#[test]
#[ignore = "needs a PID namespace: make machines"]
fn sigterm_ends_a_waiting_command_that_is_process_1() {
    let unshare = || {
        let mut unshare = isolated("unshare");
        unshare.args(["--map-current-user", "--pid", "--fork", "--kill-child"]);
        unshare
    };
    unshare().arg("true").succeed();
    let folder = Folder::new();
    let ada = Node::start(&folder.path("ada"), &["--name", "ada"]);
    // The last one blocks on its standard input.
    for line in ["inbox --exec true", "watch", "send ada -"] {
        let mut init = unshare();
        init.arg(binary()).args(line.split(' '));
        let mut init = init.arg("--data-dir").arg(&ada.data).stdin(Stdio::piped()).start();
        let children = format!("/proc/{0}/task/{0}/children", init.id());
        let status = until(line, || {
            let child = std::fs::read_to_string(&children).unwrap_or_default();
            let child = child.trim().parse().ok().and_then(Pid::from_raw);
            child.map(|child| kill_process(child, Signal::TERM));
            init.try_wait()
        });
        assert_eq!(status.code(), Some(143), "{line}");
    }
}
