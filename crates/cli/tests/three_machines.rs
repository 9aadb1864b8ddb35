//! `make machines`: three machines with addresses of their own, and everything that may happen to
//! them in a week. Takes about three minutes, of which a machine sleeps two.
//!
//! The time limits hold on an idle machine, so they fail the test only if `TIMED` is set.

use std::io::Write;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::common::lab::{Lab, address, ip};
use knhk_mesh_testkit::{DETECTION_TIMEOUT, Folder, Node, Run, json, text, until_within};
use rustix::process::Signal;
use serde_json::Value;

const NOTES: usize = 200;
const INCREMENTS: usize = 50;
const SLEEP: Duration = Duration::from_secs(120);

/// The time limits that were missed. The test goes on, and fails at its end.
static MISSED_LIMITS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Waits until `done`, and notes how long it took.
fn within(limit: Duration, what: &str, mut done: impl FnMut() -> bool) {
    let begin = Instant::now();
    until_within(DETECTION_TIMEOUT, what, || done().then_some(()));
    note(begin, limit, what);
}

fn say(line: &str) {
    let told = writeln!(std::io::stdout(), "{line}");
    told.unwrap();
}

fn note(begin: Instant, limit: Duration, what: &str) {
    let took = begin.elapsed();
    let late = if took > limit { "  TOO LATE" } else { "" };
    let line = format!("{:>6} ms  {what}{late}", took.as_millis());
    say(&line);
    if !late.is_empty() && std::env::var_os("TIMED").is_some() {
        MISSED_LIMITS.lock().unwrap().push(line);
    }
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

struct Machines {
    lab: Lab,
    folder: Folder,
}

impl Machines {
    fn start(&self, i: usize, args: &[&str]) -> (Node, Value) {
        let begin = Instant::now();
        let started =
            Node::member(&self.folder.path(&i.to_string()), args, &mut self.lab.command(i));
        note(begin, seconds(3), &format!("machine {i}: knhk-mesh {}", args[0]));
        started
    }

    /// `join` with a new data folder.
    fn joining(&self, i: usize, name: &str, invitation: &str) -> Command {
        let mut command = self.lab.command(i);
        let folder = self.folder.path(name);
        command.args(["join", invitation, "--detach", "-o", "json", "--data-dir"]).arg(folder);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// The error of `join`.
    fn refused(&self, name: &str, invitation: &str) -> String {
        let output = self.joining(3, name, invitation).finish();
        assert!(!output.status.success(), "{name} was admitted");
        let error = &json(&output.stderr)["error"];
        say(&format!("           {name}: {}, {}", error["message"], error["help"]));
        format!("{} {}", error["message"], error["help"])
    }
}

fn invite(node: &Node, args: &[&str]) -> String {
    node.tell(&[&["invite"], args].concat()).trim().to_owned()
}

fn invitations(machines: &Machines, ada: &Node) {
    let once = invite(ada, &["--uses", "1"]);
    let both = ["one", "other"].map(|name| machines.joining(2, name, &once).start());
    let ended = both.map(|child| child.finish());
    let admitted = ended.iter().filter(|output| output.status.success()).count();
    assert_eq!(admitted, 1, "{:?}", ended.map(|output| text(&output.stderr)));
    for name in ["one", "other"] {
        let mut down = machines.lab.command(2);
        down.args(["down", "--data-dir"]).arg(machines.folder.path(name)).finish();
    }
    assert!(machines.refused("used", &once).contains("new one"));
    let short = invite(ada, &["--within", "1s"]);
    std::thread::sleep(seconds(2));
    assert!(machines.refused("expired", &short).contains("new one"));
    let (first, last) = once.split_at(once.len() / 2);
    let altered = format!("{first}{}", last.replace(['a', 'b', 'c', 'd', 'e'], "f"));
    assert!(machines.refused("altered", &altered).contains("copy the line again"));
    machines.lab.cables(&[1], "down");
    let away = machines.refused("unreachable", &invite(ada, &[]));
    machines.lab.cables(&[1], "up");
    assert!(
        ["firewall", "UDP", &address(1), "9000", "--via"].iter().all(|word| away.contains(word))
    );
}

fn value(node: &Node, key: &str) -> String {
    node.get(key).unwrap_or_default()
}

#[test]
#[ignore = "needs network namespaces: make machines"]
fn three_machines_lose_nothing() {
    let machines = Machines { lab: Lab::open(3), folder: Folder::new() };
    let (ada, up) = machines.start(1, &["up", "--name", "ada"]);
    let line = up["invitation"].as_str().unwrap();
    let (bob, _) = machines.start(2, &["join", line, "--name", "bob"]);
    let (eve, _) = machines.start(3, &["join", line, "--name", "eve"]);
    ada.tell(&["set", "greeting", "hello"]);
    within(seconds(1), "the others read what one wrote", || {
        value(&bob, "greeting") == "hello" && value(&eve, "greeting") == "hello"
    });
    invitations(&machines, &ada);

    let own = machines.lab.of(2);
    ip(&format!("-n {own} addr del {}/24 dev eth0", address(2)));
    ip(&format!("-n {own} addr add 10.99.0.77/24 dev eth0"));
    ada.tell(&["set", "moved", "yes"]);
    bob.tell(&["set", "there", "too"]);
    within(seconds(5), "a machine is back at another address", || {
        value(&bob, "moved") == "yes" && value(&ada, "there") == "too"
    });

    eve.signal(Signal::STOP);
    ada.tell(&["set", "asleep", "eve"]);
    std::thread::sleep(SLEEP);
    eve.signal(Signal::CONT);
    within(seconds(2), "a machine is back after two minutes of sleep", || {
        value(&eve, "asleep") == "eve"
    });
    eve.tell(&["set", "awake", "eve"]);
    within(seconds(2), "and the others read what it writes", || value(&ada, "awake") == "eve");

    for i in 0..NOTES {
        ada.tell(&["set", &format!("note/{i}"), &format!("of ada, {i}")]);
    }
    (0..INCREMENTS).for_each(|_| drop(ada.tell(&["incr", "visits"])));
    ada.kill();
    std::fs::remove_dir_all(machines.folder.path("1")).unwrap();
    say(&format!("           {NOTES} notes, {INCREMENTS} increments, and their author is gone"));
    bob.kill();
    eve.kill();
    let (eve, _) = machines.start(3, &["up"]);
    let (bob, _) = machines.start(2, &["up"]);
    within(seconds(5), "everything is there", || {
        [&bob, &eve].iter().all(|node| {
            let notes = node.json(&["list", "note/"]);
            notes.as_array().is_some_and(|notes| notes.len() == NOTES)
                && value(node, "visits") == INCREMENTS.to_string()
        })
    });
    let broken = MISSED_LIMITS.lock().unwrap();
    assert!(broken.is_empty(), "too late:\n{}", broken.join("\n"));
}
