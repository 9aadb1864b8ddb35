//! `knhk-mesh chaos` with a real `knhk-mesh dev`: nodes detect a partition, are killed and
//! restarted, and have the same records in the end.
#![cfg(unix)]
use crate::common;

use std::process::{Command, Output, Stdio};

use knhk_mesh_testkit::{
    DETECTION_TIMEOUT, Folder, Lines, Node, Process, Run, command, json, text, until, until_within,
};
use serde_json::{Value, json as object};

/// A `dev` without `--updates`, with its socket in a folder of its own. It is ended when dropped.
struct Dev<'a> {
    child: Process,
    folder: &'a Folder,
    said: Lines,
}

impl<'a> Dev<'a> {
    fn start(folder: &'a Folder, args: &[&str]) -> Self {
        let mut command = in_folder(folder);
        command.args(["dev", "--for", "5m"]).args(args);
        let command = command.stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.start();
        let said = child.take_stdout().in_background();
        let dev = Dev { child, folder, said };
        dev.says("Ctrl-C ends it");
        dev
    }

    /// Waits for a line with these words.
    fn says(&self, words: &str) -> String {
        self.said.find(words, &|line| line.contains(words))
    }

    fn chaos(&self, line: &str) -> Value {
        json(tells(self.folder, &format!("chaos {line} -o json")).as_bytes())
    }

    fn status(&self, node: usize) -> Value {
        json(tells(self.folder, &format!("status --node {node} -o json")).as_bytes())
    }

    fn await_partition(&self, nodes: &[usize], state: &str) {
        for node in nodes {
            until_within(DETECTION_TIMEOUT, &format!("{node} is {state}"), || {
                (self.status(*node)["partition"] == state).then_some(())
            });
        }
    }

    fn await_agreement(&self, nodes: usize) {
        until("equal roots", || {
            let roots: Vec<_> = (0..nodes).map(|i| self.status(i)["root"].clone()).collect();
            roots.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
        });
    }
}

fn in_folder(folder: &Folder) -> Command {
    let mut command = command();
    command.env("XDG_RUNTIME_DIR", folder.root());
    command
}

fn ask(folder: &Folder, line: &str) -> Output {
    in_folder(folder).args(line.split_whitespace()).finish()
}

fn tells(folder: &Folder, line: &str) -> String {
    let output = ask(folder, line);
    assert_eq!(output.status.code(), Some(0), "{line}: {}", text(&output.stderr));
    text(&output.stdout)
}

#[track_caller]
fn fails(folder: &Folder, line: &str, exit: i32, code: &str) -> Value {
    let output = ask(folder, &format!("{line} -o json"));
    assert_eq!(output.status.code(), Some(exit), "{line}: {}", text(&output.stderr));
    let error = json(&output.stderr)["error"].clone();
    assert_eq!(error["code"], code, "{error}");
    error
}

fn numbers(list: &Value) -> Vec<usize> {
    list.as_array().unwrap().iter().map(|i| i.as_u64().unwrap() as usize).collect()
}

#[test]
fn a_minority_says_that_it_is_cut_off_and_all_agree_after_the_heal() {
    let folder = Folder::new();
    let dev = Dev::start(&folder, &["--agents", "10", "--seed", "7"]);
    let cut = dev.chaos("partition --minority 3");
    assert_eq!((&cut["agents"], &cut["running"]), (&10.into(), &10.into()));
    assert_eq!((&cut["detects"], &cut["partition"]["one_way"]), (&true.into(), &false.into()));
    let minority = numbers(&cut["partition"]["nodes"]);
    assert_eq!(minority.len(), 3, "{cut}");
    let rest: Vec<usize> = (0..10).filter(|i| !minority.contains(i)).collect();
    dev.await_partition(&minority, "partitioned");
    // On a busy machine, each of them may notice it at another check, and get a line of its own.
    dev.says("partitioned: node");
    // Seven of ten members are enough, but their records do not reach the others.
    dev.await_partition(&rest, "healthy");
    tells(&folder, &format!("set side many --node {}", rest[0]));
    tells(&folder, &format!("set side few --node {}", minority[0]));
    until("a part agrees", || {
        let seen = ask(&folder, &format!("get side --node {}", rest[6]));
        (text(&seen.stdout) == "many\n").then_some(())
    });
    assert_eq!(tells(&folder, &format!("get side --node {}", minority[0])), "few\n");
    assert_ne!(dev.status(minority[0])["root"], dev.status(rest[0])["root"]);

    let healed = dev.chaos("heal");
    assert_eq!(healed["partition"], Value::Null);
    dev.await_partition(&minority, "healthy");
    dev.says("healthy: node");
    dev.await_agreement(10);
}

#[test]
fn killed_nodes_say_no_goodbye_and_come_back_as_who_they_were() {
    let folder = Folder::new();
    killed_and_back(&folder, &[]);
    let data = folder.at("swarm");
    let socket = folder.at("knhk-mesh/control.sock");
    killed_and_back(&folder, &["--data-dir", &data, "--control-socket", &socket]);
}

fn killed_and_back(folder: &Folder, more: &[&str]) {
    let dev = Dev::start(folder, &[&["--agents", "6", "--seed", "7"], more].concat());
    let before = dev.status(4);
    tells(folder, "set mine kept --node 4");
    let id = before["node"].as_str().unwrap();
    let killed = dev.chaos(&format!("kill node-002 {}", &id[..12]));
    assert_eq!(killed["killed"], object!([2, 4]));
    assert_eq!(killed["running"], 4);
    let error = fails(folder, "status --node 4", 3, "unreachable");
    assert!(error["message"].as_str().unwrap().contains("killed"), "{error}");
    // Killed nodes remain members, because they did not leave.
    assert_eq!(dev.status(0)["members"], 6);
    fails(folder, "chaos kill 0 1 3 5", 2, "usage");
    tells(folder, "set missed by-two --node 0");

    let healed = dev.chaos("heal");
    assert_eq!((&healed["killed"], &healed["running"]), (&object!([]), &6.into()));
    let after = dev.status(4);
    assert_eq!(after["node"], before["node"]);
    assert!(after["incarnation"].as_u64() > before["incarnation"].as_u64());
    for (key, value) in [("mine", "kept\n"), ("missed", "by-two\n")] {
        until(key, || {
            let got = ask(folder, &format!("get {key} --node 4"));
            (text(&got.stdout) == value).then_some(())
        });
    }
    // The node has its old key, and can write again.
    tells(folder, "set mine again --node 4 --timeout 30s");
    dev.await_agreement(6);
}

#[test]
fn late_and_lost_datagrams_delay_and_lose_nothing_for_good() {
    let folder = Folder::new();
    let dev = Dev::start(&folder, &["--agents", "4", "--seed", "7"]);
    let socket = folder.path("knhk-mesh").join(format!("dev-{}.sock", dev.child.id()));
    use std::os::unix::fs::PermissionsExt;
    let mode = |path: &std::path::Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&socket), mode(socket.parent().unwrap())), (0o600, 0o700));

    let line = "delay 200 --jitter 50 --loss 0.1 1";
    assert_eq!(
        tells(&folder, &format!("chaos {line}")),
        "delay: 200 ms and up to 50 ms more, 10.0 % lost, node 1\n\
         to end all faults: knhk-mesh chaos heal\n"
    );
    let shown = dev.chaos("show");
    assert_eq!(shown["delay"], object!({ "ms": 200, "jitter_ms": 50, "loss": 0.1, "nodes": [1] }));
    let written = std::time::Instant::now();
    tells(&folder, "set slow arrives --node 0");
    until("a late value", || {
        let got = ask(&folder, "get slow --node 1");
        (text(&got.stdout) == "arrives\n").then_some(())
    });
    assert!(written.elapsed().as_millis() >= 200, "nothing is earlier than its delay");
    assert_eq!(dev.chaos("delay 0")["delay"], Value::Null);
    dev.await_agreement(4);
    for wrong in ["chaos kill", "chaos partition --minority 4", "chaos delay 10001"] {
        fails(&folder, wrong, 2, "usage");
    }
    fails(&folder, "chaos kill 4", 5, "not_found");
}

#[test]
fn nodes_of_other_regions_are_far_away() {
    let folder = Folder::new();
    let _dev = Dev::start(&folder, &["--agents", "4", "--regions", "2"]);
    let peers = json(tells(&folder, "peers -o json").as_bytes());
    let far: Vec<&Value> =
        peers.as_array().unwrap().iter().filter(|peer| peer["region"] == "region-2").collect();
    assert_eq!(far.len(), 2, "{peers}");
    assert!(far.iter().all(|peer| peer["rtt_ms"].as_f64() >= Some(100.0)), "{peers}");
}

#[test]
fn one_swarm_is_found_and_of_several_one_has_to_be_named() {
    let folder = Folder::new();
    fails(&folder, "chaos show", 3, "unreachable");
    let a = Dev::start(&folder, &["--agents", "2"]);
    assert_eq!(a.chaos("show")["pid"], a.child.id());
    let b = Dev::start(&folder, &["--agents", "3", "--transport", "memory"]);
    let error = fails(&folder, "chaos heal", 2, "ambiguous");
    let mut pids: Vec<_> =
        error["swarms"].as_array().unwrap().iter().map(|swarm| swarm["pid"].clone()).collect();
    pids.sort_unstable_by_key(|pid| pid.as_u64());
    let mut both = [a.child.id(), b.child.id()];
    both.sort_unstable();
    assert_eq!(pids, both);
    let of_b = format!("--pid {}", b.child.id());
    assert_eq!(b.chaos(&format!("show {of_b}"))["agents"], 3);
    let error = fails(&folder, &format!("chaos delay 5 {of_b}"), 1, "needs_quic");
    assert!(error["message"].as_str().unwrap().contains("memory"), "{error}");
    fails(&folder, &format!("chaos heal {of_b}"), 1, "needs_quic");
    // The socket of a killed `dev` is ignored.
    drop(b);
    assert_eq!(a.chaos("show")["pid"], a.child.id());

    // A node of `run` refuses to make faults.
    let node = Node::start(&folder.path("run"), &[]);
    let output = node.ask(&["chaos", "heal", "-o", "json"]);
    assert_eq!(json(&output.stderr)["error"]["code"], "no_chaos");
}

#[test]
fn the_totals_of_a_hierarchy_outvote_liars_and_name_a_lost_region() {
    let folder = Folder::new();
    let file = common::repository().join("deploy/hierarchical.yaml");
    let dev = Dev::start(&folder, &["-c", file.to_str().unwrap(), "--agents", "300"]);
    let ask = |line: &str| json(tells(&folder, &format!("{line} -o json")).as_bytes());
    let await_sum = |liars: u8, sum: f64, lost: Value| {
        until_within(DETECTION_TIMEOUT, &format!("a sum of {sum}"), || {
            // The groups may still exchange voters, so the liars are chosen each time.
            dev.chaos(&format!("lie {liars}"));
            // On a busy machine, the coordinators may answer too late.
            let asked =
                in_folder(&folder).args(["aggregate", "sum", "received", "-ojson"]).finish();
            let all: Value = serde_json::from_slice(&asked.stdout).ok()?;
            (all["sum"] == sum && all["lost_regions"] == lost).then_some(())
        });
    };
    let found = ask("agents --state idle --region region-2 --limit 3");
    assert_eq!((&found["total"], &found["asked"]), (&object!(25), &object!(1)));
    assert_eq!(found["agents"][0]["address"], "agent-100@node-019");
    assert!(!tells(&folder, "status --node 20").contains("offline"), "most have no link with it");
    await_sum(3, 600.0, object!([]));
    ask("report received 8 --as agent-100 --node 19");
    await_sum(2, 307.0, object!([]));
    until_within(DETECTION_TIMEOUT, "the node with the greatest number", || {
        let by_node = ["aggregate", "max", "received", "--by", "node"];
        let table = String::from_utf8(in_folder(&folder).args(by_node).finish().stdout).unwrap();
        let first = table.lines().nth(1)?.split_whitespace();
        first.take(3).eq(["node-019", "region-2", "8"]).then_some(())
    });
    dev.chaos("partition --region region-2");
    await_sum(2, 200.0, object!(["region-2"]));
    dev.chaos("heal");
    await_sum(0, 307.0, object!([]));
}
