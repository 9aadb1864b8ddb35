//! The commands that need a running node: their output as text and JSON, their errors and exit
//! codes.

use std::os::unix::fs::PermissionsExt;
use std::process::{Output, Stdio};

use knhk_mesh_testkit::{
    Folder, Lines, Node, Process, Run, command, json, on_loopback, text, until,
};
use rustix::process::Signal;
use serde_json::Value;

fn names(object: &Value) -> Vec<&str> {
    object.as_object().unwrap().keys().map(String::as_str).collect()
}

fn sorted(list: &str) -> Vec<&str> {
    let mut names: Vec<&str> = list.split(' ').collect();
    names.sort_unstable();
    names
}

#[track_caller]
fn has_names(object: &Value, list: &str) {
    assert_eq!(names(object), sorted(list), "{object}");
}

/// Checks the exit code and the code of the error, with text and with JSON output.
#[track_caller]
fn fails(node: &Node, args: &[&str], exit: i32, code: &str) {
    let output = node.ask(&[args, &["-o", "json"]].concat());
    assert_eq!(output.status.code(), Some(exit), "{args:?} {}", text(&output.stderr));
    assert!(output.stdout.is_empty(), "{args:?}");
    let error = &json(&output.stderr)["error"];
    assert_eq!(error["code"], code, "{args:?} {error}");
    assert!(!error["message"].as_str().unwrap().is_empty(), "{error}");
    assert!(!error["help"].as_str().unwrap().is_empty(), "{error}");
    let output = node.ask(args);
    assert_eq!(output.status.code(), Some(exit), "{args:?}");
    assert!(text(&output.stderr).starts_with("error: ") && output.stdout.is_empty());
}

fn pair(folder: &Folder) -> [Node; 2] {
    let a = Node::start(&folder.path("a"), &[]);
    let b = Node::start(&folder.path("b"), &["--seeds", &a.address]);
    a.await_members(2);
    b.await_members(2);
    [a, b]
}

fn feed(node: &Node, args: &[&str], input: &[u8]) -> Output {
    let mut command = node.command(args);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.start();
    // A command that refuses the input does not read it.
    let _ = child.write(input);
    child.finish()
}

#[test]
fn values_are_printed_as_they_are_and_described_as_json() {
    let folder = Folder::new();
    let node = Node::start(&folder.path("a"), &[]);
    assert_eq!(node.tell(&["set", "k", "two words"]), "", "a success prints nothing");
    assert_eq!(node.tell(&["get", "k"]), "two words\n");
    let got = node.json(&["get", "k"]);
    has_names(&got, "key type value author at_ms concurrent node node_name");
    assert_eq!(
        (&got["key"], &got["type"], &got["value"]),
        (&"k".into(), &"lww".into(), &"two words".into())
    );
    assert_eq!(got["author"], node.json(&["status"])["node"]);
    assert_eq!(got["node"], got["author"], "the node that answered");
    assert_eq!(got["concurrent"], false);

    for by in ["40", "-3", "5"] {
        node.tell(&["incr", "n", by]);
    }
    node.tell(&["incr", "n"]);
    assert_eq!(node.tell(&["get", "n"]), "43\n");
    let got = node.json(&["get", "n"]);
    assert_eq!((&got["type"], &got["value"]), (&"counter".into(), &43.into()));
    has_names(&got, "key type value author at_ms concurrent node node_name");

    node.tell(&["add", "s", "b"]);
    node.tell(&["add", "s", "a"]);
    assert_eq!(node.tell(&["get", "s"]), "a\nb\n");
    assert_eq!(node.json(&["get", "s"])["value"], serde_json::json!(["a", "b"]));
    assert_eq!(node.json(&["get", "s"])["type"], "set");

    // A value of another type would hide this one.
    fails(&node, &["set", "n", "text"], 6, "conflict");
    assert_eq!(node.tell(&["get", "n"]), "43\n");
    assert_eq!(node.tell(&["get", "n", "--type", "counter"]), "43\n");
    fails(&node, &["get", "n", "--type", "set"], 5, "not_found");

    node.tell(&["set", "k", "--dashes"]);
    assert_eq!(node.tell(&["get", "k"]), "--dashes\n");
    node.tell(&["set", "brief", "x", "--ttl", "100ms"]);
    until("the end of its time", || node.get("brief").is_none().then_some(()));
}

#[test]
fn keys_are_listed_with_their_authors_and_values() {
    let folder = Folder::new();
    let node = Node::start(&folder.path("a"), &["--name", "ada"]);
    for write in [
        &["set", "task/1", "two\nlines\n"][..],
        &["incr", "task/2", "3"],
        &["add", "team", "eve"],
        &["add", "team", "ada"],
        &["set", "task/1", "here", "--scope", "region"],
    ] {
        node.tell(write);
    }
    // The age is between the author and the value.
    let list = |args: &[&str]| -> Vec<(String, String)> {
        let rows = node.tell(&[&["list"], args].concat());
        let part = |row: &str| {
            let (start, value) = row.split_once(" s  ").unwrap();
            let (start, _) = start.trim().rsplit_once(' ').unwrap();
            (start.split_whitespace().collect::<Vec<_>>().join(" by "), value.to_owned())
        };
        rows.lines().map(part).collect()
    };
    let row = |key: &str, value: &str| (format!("{key} by ada"), value.to_owned());
    let team = row("team", "ada, eve");
    assert_eq!(list(&[]), [row("task/1", "two\\nlines\\n"), row("task/2", "3"), team]);
    assert_eq!(list(&["task/2"]), [row("task/2", "3")]);
    assert_eq!(list(&["--scope", "region"]), [row("task/1", "here")]);
    assert_eq!(node.tell(&["list", "nothing"]), "");
    let objects = node.json(&["list", "task/"]);
    assert_eq!((&objects[0]["key"], &objects[1]["value"]), (&"task/1".into(), &3.into()));
    assert_eq!(node.json(&["list", "nothing"]), serde_json::json!([]));
}

#[test]
fn all_bytes_of_a_value_go_through_the_commands_and_back() {
    let folder = Folder::new();
    let node = Node::start(&folder.path("a"), &[]);
    let bytes = [0xff, 0x00, b'\n', b'x'];
    assert!(feed(&node, &["set", "bin", "-"], &bytes).status.success());
    assert_eq!(node.ask(&["get", "bin"]).stdout, bytes);
    let got = node.json(&["get", "bin"]);
    assert_eq!(got["value"], serde_json::json!({ "base64": "/wAKeA==" }));
    assert!(feed(&node, &["add", "set", "-"], b"\xfe").status.success());
    node.tell(&["add", "set", "text"]);
    let got = node.json(&["get", "set"]);
    assert_eq!(got["value"], serde_json::json!(["text", { "base64": "/g==" }]));
    assert_eq!(node.ask(&["get", "set"]).stdout, b"text\n\xfe\n");
    // The longest value, under the longest key.
    let key = "k".repeat(255);
    let binary: Vec<u8> = (0..64_000_u32).map(|i| (i * i / 7) as u8).collect();
    assert!(feed(&node, &["set", &key, "-"], &binary).status.success());
    assert!(node.ask(&["get", &key]).stdout == binary, "the bytes differ");
    let lines = "a line\n".repeat(9_142);
    node.tell(&["set", &key, &lines]);
    assert!(node.tell(&["get", &key]) == lines, "the text differs");
    for huge in [64_001, 10_000_000] {
        let refused = feed(&node, &["set", "huge", "-", "-o", "json"], &vec![b'x'; huge]);
        assert_eq!(refused.status.code(), Some(1));
        assert_eq!(json(&refused.stderr)["error"]["code"], "too_large");
        assert!(json(&refused.stderr)["error"]["help"].to_string().contains("file put"));
    }
}

#[test]
fn every_write_has_a_receipt() {
    let folder = Folder::new();
    let node = Node::start(&folder.path("a"), &[]);
    let author = node.json(&["status"])["node"].clone();
    let incarnation = node.json(&["status"])["incarnation"].clone();
    let mut last = None;
    for args in [
        &["set", "k", "v"][..],
        &["incr", "n"],
        &["add", "s", "m"],
        &["remove", "s", "m"],
        &["del", "k"],
    ] {
        let receipt = node.json(args);
        has_names(&receipt, "key author incarnation seq");
        assert_eq!((&receipt["author"], &receipt["incarnation"]), (&author, &incarnation));
        let seq = receipt["seq"].as_u64();
        assert!(seq.is_some() && seq > last, "{receipt}");
        last = seq;
    }
    assert!(node.json(&["incr", "n", "0"])["seq"].is_null(), "nothing to do");
}

#[test]
fn the_node_and_its_peers_are_described() {
    let folder = Folder::new();
    let [a, b] = pair(&folder);
    let names = "name node incarnation mesh region state members links converged lag_ms root \
                 records clock_skew_ms partition partition_mode reachable required \
                 recovery_ms storage storage_error others_bytes others_error seeds problems \
                 only_voter others release protocol mesh_version releases upgrade health \
                 ephemeral zone zones zone_warnings warnings";
    let status = until("a heard clock", || {
        let status = a.json(&["status"]);
        (status["clock_skew_ms"].is_i64() && status["converged"] == true).then_some(status)
    });
    has_names(&status, &format!("{names} refused paths reach copies admin admins frozen rights"));
    has_names(&status["refused"], "links messages");
    assert_eq!((&status["storage"], &status["storage_error"]), (&"ok".into(), &Value::Null));
    assert_eq!((&status["state"], &status["members"]), (&"ready".into(), &2.into()));
    assert!(status["clock_skew_ms"].as_i64().unwrap().abs() < 10_000);
    assert_eq!(
        (&status["problems"], &status["others"][0]["state"]),
        (&json(b"[]"), &"here".into())
    );
    let shown = a.tell(&["status"]);
    assert!(shown.contains(" is a member of ") && shown.ends_with("no problems\n"), "{shown}");

    let peers = a.json(&["peers"]);
    let [peer] = peers.as_array().unwrap().as_slice() else { panic!("{peers}") };
    has_names(
        peer,
        "name node address region state rtt_ms reputation link release protocol mesh_version path \
         relay admin frozen rights zone",
    );
    assert_eq!((&peer["path"], &peer["relay"]), (&"direct".into(), &Value::Null));
    assert_eq!(status["paths"][peer["name"].as_str().unwrap()]["path"], "direct");
    let id = b.json(&["status"])["node"].as_str().unwrap().to_owned();
    assert_eq!((&peer["node"], &peer["state"]), (&id.clone().into(), &"here".into()));
    assert_eq!((&peer["link"], &peer["region"]), (&"accepted".into(), &"local".into()));
    assert_eq!(b.json(&["peers"])[0]["link"], "dialled");
    assert_eq!(b.json(&["peers"])[0]["address"], a.address);
    assert!(peer["rtt_ms"].is_f64() && peer["reputation"].is_f64());
    assert!(a.tell(&["peers"]).lines().nth(1).unwrap().ends_with(&id));

    let digest = until("equal digests", || {
        let digest = a.json(&["digest"]);
        (digest == b.json(&["digest"])).then_some(digest)
    });
    has_names(&digest, "scope root count");
    assert_eq!((&digest["scope"], digest["root"].as_str().unwrap().len()), (&"mesh".into(), 64));
    assert!(a.tell(&["digest"]).starts_with("mesh "));

    let ping = a.json(&["ping", &id]);
    has_names(
        &ping,
        "name node address region state rtt_ms reputation link release protocol mesh_version path \
         relay admin frozen rights zone",
    );
    assert!(ping["rtt_ms"].as_f64().unwrap() > 0.0);
    let pinged = a.tell(&["ping", &id[..8]]);
    assert!(pinged.contains(", direct: ") && pinged.ends_with(" ms\n"), "{pinged}");
    let own = a.json(&["status"])["node"].as_str().unwrap().to_owned();
    fails(&a, &["ping", &own], 5, "not_found");
    fails(&a, &["ping", "zzzzzzzz"], 5, "not_found");
}

/// Starts a watch, and returns the lines that it prints.
fn watch(node: &Node, args: &[&str]) -> (Process, Lines) {
    let mut child = node.command(args).stdout(Stdio::piped()).start();
    let lines = child.take_stdout().in_background();
    (child, lines)
}

#[test]
fn a_watch_prints_each_change_as_one_line() {
    let folder = Folder::new();
    let [a, b] = pair(&folder);
    let (mut programs, objects) = watch(&a, &["watch", "task/", "-o", "json"]);
    let (mut people, lines) = watch(&a, &["watch", "task/"]);
    let mut few = a.command(&["watch", "--count", "2"]).stdout(Stdio::piped()).start();
    // A watch prints later changes only, so the change is repeated until all watches have begun.
    until("three watches", || {
        b.tell(&["incr", "task/start"]);
        few.try_wait()
    });
    assert_eq!(few.take_stdout().rest().lines().count(), 2);
    let next = |lines: &Lines| lines.find("a change", &|line| !line.contains("task/start"));
    b.tell(&["set", "task/0", "go"]);
    let first: Value = serde_json::from_str(&next(&objects)).unwrap();
    has_names(&first, "key type value author at_ms concurrent");
    assert_eq!((&first["key"], &first["value"]), (&"task/0".into(), &"go".into()));
    assert_eq!(next(&lines), "task/0 = go");
    b.tell(&["set", "elsewhere", "unseen"]);
    for (change, line, kind) in [
        (&["add", "task/open", "x"][..], "task/open = x", "set"),
        (&["del", "task/0"], "task/0 deleted", "lww"),
        (&["incr", "task/n", "2"], "task/n = 2", "counter"),
    ] {
        b.tell(change);
        assert_eq!(next(&lines), line);
        let event: Value = serde_json::from_str(&next(&objects)).unwrap();
        assert_eq!(event["type"], kind, "{event}");
        assert_eq!(event["value"].is_null(), line.ends_with("deleted"));
    }
    people.signal(Signal::INT);
    assert_eq!(people.wait().code(), Some(130));
    a.signal(Signal::TERM);
    assert_eq!(programs.wait().code(), Some(3), "the node went away");
}

#[test]
fn a_watch_can_begin_with_what_exists() {
    let folder = Folder::new();
    let node = Node::start(&folder.path("a"), &[]);
    node.tell(&["set", "task/1", "open"]);
    node.tell(&["incr", "task/2"]);
    let (mut watch, lines) = watch(&node, &["watch", "task/", "--existing", "--count", "3"]);
    let next = || lines.line();
    assert_eq!([next(), next()], ["task/1 = open", "task/2 = 1"]);
    node.tell(&["set", "task/1", "done"]);
    assert_eq!(next(), "task/1 = done");
    assert!(watch.wait().success());
}

#[test]
fn messages_are_printed_with_their_topic_and_sender() {
    let folder = Folder::new();
    let ada = Node::start(&folder.path("a"), &["--name", "ada"]);
    let bob = Node::start(&folder.path("b"), &["--name", "bob", "--seeds", &ada.address]);
    [&ada, &bob].into_iter().for_each(|node| node.await_members(2));
    let receipt = bob.json(&["pub", "build/one", "two\nlines\n"]);
    has_names(&receipt, "key author incarnation seq");
    assert!(feed(&bob, &["pub", "build/two", "-"], b"\xff").status.success());
    assert_eq!(bob.tell(&["pub", "build/two", "near", "--scope", "region"]), "");
    let (mut people, lines) = watch(&ada, &["sub", "build/*", "--since", "1h", "--count", "2"]);
    let next = Lines::line;
    assert_eq!(next(&lines), "build/one bob: two\\nlines");
    assert_eq!(next(&lines), "build/two bob: \u{fffd}");
    assert!(people.wait().success());
    let (_watch, objects) = watch(&ada, &["sub", "build/two", "--since", "1h", "-o", "json"]);
    let message: Value = serde_json::from_str(&next(&objects)).unwrap();
    has_names(&message, "topic message sender sender_name at_ms");
    assert_eq!(message["message"], serde_json::json!({ "base64": "/w==" }));
    assert_eq!(message["sender"], receipt["author"]);
    let of_region = ["sub", "*", "--since", "1h", "--scope", "region", "--count", "1"];
    let (_watch, lines) = watch(&ada, &of_region);
    assert_eq!(next(&lines), "build/two bob: near");
    fails(&ada, &["sub", "build/*", "--timeout", "100ms"], 4, "timeout");
    fails(&ada, &["sub", ""], 2, "key_length");
    fails(&ada, &["pub", ""], 2, "key_length");
}

#[test]
fn a_closed_pipe_ends_quietly() {
    let folder = Folder::new();
    let node = Node::start(&folder.path("a"), &[]);
    let mut command = node.command(&["watch", "-o", "json"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).start();
    drop(child.take_stdout());
    let status = until("the end of the watch", || {
        node.tell(&["incr", "n"]);
        child.try_wait()
    });
    assert_eq!(status.code(), Some(0));
    assert_eq!(child.take_stderr().rest(), "");
}

#[test]
fn failures_have_their_exit_codes() {
    let folder = Folder::new();
    let node = Node::start(&folder.path("a"), &[]);
    node.tell(&["incr", "n", "9223372036854775807"]);
    fails(&node, &["get", "nothing"], 5, "not_found");
    fails(&node, &["del", "nothing"], 5, "not_found");
    fails(&node, &["remove", "nothing", "x"], 5, "not_found");
    fails(&node, &["get", ""], 2, "key_length");
    fails(&node, &["set", &"k".repeat(256), "v"], 2, "key_length");
    fails(&node, &["set", "k", &"v".repeat(70_000)], 1, "too_large");
    fails(&node, &["get", "n", "--node", "1"], 5, "not_found");
    fails(&node, &["watch", "--timeout", "200ms"], 4, "timeout");
    for args in
        [&["get"][..], &["set", "k"], &["incr", "n", "many"], &["get", "k", "--timeout", "0"]]
    {
        assert_eq!(node.ask(args).status.code(), Some(2), "{args:?}");
    }
    let elsewhere = |args: &[&str]| {
        let mut asked = command();
        asked.args(["status", "-o", "json"]).args(args).finish()
    };
    let output = elsewhere(&["--data-dir", "/no/such/folder"]);
    assert_eq!(output.status.code(), Some(3));
    assert_eq!(json(&output.stderr)["error"]["code"], "unreachable");
    let output = elsewhere(&["--control-socket", &"long".repeat(40)]);
    assert_eq!(output.status.code(), Some(2));
    // This process accepts connections and never answers.
    let deaf = folder.path("deaf");
    let _listener = std::os::unix::net::UnixListener::bind(&deaf).unwrap();
    let output = elsewhere(&["--timeout", "100ms", "--control-socket", deaf.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(4));
    assert_eq!(json(&output.stderr)["error"]["code"], "timeout");
    // The process of this node is suspended.
    node.signal(Signal::STOP);
    let output = node.ask(&["set", "k", "v", "--timeout", "200ms", "-o", "json"]);
    node.signal(Signal::CONT);
    assert_eq!(output.status.code(), Some(4));
    assert!(json(&output.stderr)["error"]["help"].as_str().unwrap().contains("may still"));
}

#[test]
fn a_write_that_waits_for_peers_is_a_timeout() {
    let folder = Folder::new();
    let made = Node::start(&folder.path("made"), &[]);
    let key = folder.path("key");
    std::fs::copy(folder.path("made/node.key"), &key).unwrap();
    made.kill();
    // A node with a used key and no records waits for peers, and there are none.
    let node = Node::start(&folder.path("a"), &["--identity", key.to_str().unwrap()]);
    assert_eq!(node.json(&["status"])["state"], "recovering");
    node.logged("writes wait for peers");
    fails(&node, &["set", "k", "v", "--timeout", "300ms"], 4, "timeout");
}

#[test]
fn the_environment_names_socket_and_folder_for_both_sides() {
    let folder = Folder::new();
    let socket = folder.path("here.sock");
    let mut asked = command();
    asked.env("KNHK_MESH_CONTROL_SOCKET", &socket).env("KNHK_MESH_DATA_DIR", folder.path("d"));
    let mut child = asked.args(["run", "--bind", "127.0.0.1:0"]).stderr(Stdio::piped()).start();
    let first = child.take_stderr().line().unwrap();
    for part in [" info ready node=", " address=127.0.0.1:", " mesh=default ", "here.sock"] {
        assert!(first.contains(part), "{first}");
    }
    let ask =
        |args: &[&str]| command().args(args).env("KNHK_MESH_CONTROL_SOCKET", &socket).finish();
    assert!(ask(&["set", "k", "v"]).status.success());
    assert_eq!(ask(&["get", "k"]).stdout, b"v\n");
    assert!(folder.path("d/node.key").exists());
    assert_eq!(folder.path("d/control.sock").read_link().unwrap(), socket);
    child.kill();
    let output = ask(&["get", "k"]);
    assert_eq!(output.status.code(), Some(3), "a stale socket");
}

#[test]
fn the_socket_is_its_owners_only_and_replaces_a_stale_one() {
    let folder = Folder::new();
    std::fs::create_dir(folder.path("a")).unwrap();
    std::fs::set_permissions(folder.path("a"), PermissionsExt::from_mode(0o755)).unwrap();
    let node = Node::start(&folder.path("a"), &[]);
    let socket = folder.path("a/control.sock");
    let mode =
        |path: &std::path::Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&socket), 0o600);
    node.kill();
    assert!(socket.exists(), "nobody was left to remove it");
    let node = Node::start(&folder.path("a"), &[]);
    node.tell(&["set", "k", "the key of a killed node writes"]);
    assert_eq!(node.json(&["status"])["state"], "ready");
    drop(node);
    std::fs::remove_file(&socket).unwrap();
    std::fs::write(&socket, "precious").unwrap();
    let mut asked = command();
    let output = asked.args(["run", "--data-dir"]).arg(folder.path("a")).finish();
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("is not a socket"));
    assert_eq!(std::fs::read_to_string(&socket).unwrap(), "precious");
    // Other users must not be able to open the default folder.
    let open = folder.path("x/knhk-mesh");
    std::fs::create_dir_all(&open).unwrap();
    std::fs::set_permissions(&open, PermissionsExt::from_mode(0o777)).unwrap();
    for word in ["run", "status"] {
        let output = command().arg(word).env("XDG_RUNTIME_DIR", folder.path("x")).finish();
        assert!(text(&output.stderr).contains("open to other users"), "{word}");
    }
}

#[test]
fn what_another_node_wrote_forges_no_rows_and_steers_no_terminal() {
    let folder = Folder::new();
    let node = Node::start(&folder.path("a"), &[]);
    let region = "x\n\u{1b}[2J\u{9b}1A\u{202e}";
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _hostile = runtime.block_on(async {
        let hostile = on_loopback().user_key(knhk_mesh_testkit::key_of_commands());
        let hostile = hostile.region(region).seed(&node.address).join().await.unwrap();
        hostile.set("k", region).await.unwrap();
        hostile
    });
    node.await_value("k", region);
    until("its region", || (node.json(&["peers"])[0]["region"] == region).then_some(()));
    let peers = node.tell(&["peers"]);
    assert_eq!(peers.lines().count(), 2, "a title and a peer: {peers}");
    assert!(peers.contains(r"x\n\u{1b}[2J\u{9b}1A\u{202e}"), "{peers:?}");
}

#[test]
fn agents_of_dev_are_picked_by_number() {
    let folder = Folder::new();
    let socket = folder.path("dev.sock");
    let mut asked = command();
    let mut child = asked
        .args(["dev", "--agents", "4", "--control-socket"])
        .arg(&socket)
        .stdout(Stdio::piped())
        .start();
    let hint = "  knhk-mesh get greeting --node 3";
    assert!(child.stdout().line_with(hint).starts_with(hint));
    let ask = |args: &[&str]| {
        let output = command().args(args).arg("--control-socket").arg(&socket).finish();
        (output.status.code(), text(&output.stdout))
    };
    assert_eq!(ask(&["set", "greeting", "hello"]).0, Some(0));
    until("the greeting", || {
        (ask(&["get", "greeting", "--node", "3"]) == (Some(0), "hello\n".into())).then_some(())
    });
    let nodes: std::collections::BTreeSet<String> = ["0", "1", "2", "3"]
        .map(|agent| json(ask(&["status", "-o", "json", "--node", agent]).1.as_bytes()))
        .map(|status| status["node"].to_string())
        .into();
    assert_eq!(nodes.len(), 4);
    assert_eq!(ask(&["status", "--node", "4"]).0, Some(5));
    let taken = command().args(["dev", "--control-socket"]).arg(&socket).finish();
    assert_eq!(taken.status.code(), Some(6));
    assert!(text(&taken.stderr).contains("already runs"));
    child.signal(Signal::INT);
    assert_eq!(child.wait().code(), Some(130));
    assert!(!socket.exists());
}

#[test]
fn dev_starts_the_mesh_of_a_file() {
    let folder = Folder::new();
    let port = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let file = folder.path("mesh.yaml");
    let end = port.saturating_add(50);
    let text_of = |agents: &str| {
        format!(
            "topology: flat_mesh\nagent_count: {agents}\ngossip:\n  fanout: 2\n\
             network:\n  transport: TCP\n  tls: false\n  port_range: {port}-{end}\n"
        )
    };
    std::fs::write(&file, text_of("3-9")).unwrap();
    let run = |args: &[&str]| {
        let mut asked = command();
        asked.args(["dev", "-o", "json", "--updates", "1", "-c"]).arg(&file).args(args);
        asked.finish()
    };
    let output = run(&[]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let report = json(&output.stdout);
    assert_eq!((&report["agents"], &report["transport"]), (&3.into(), &"tcp".into()));
    assert_eq!(report["fanout"], 2);
    let report = json(&run(&["--agents", "4", "--fanout", "3", "--transport", "memory"]).stdout);
    assert_eq!((&report["agents"], &report["transport"]), (&4.into(), &"memory".into()));
    assert_eq!(report["fanout"], 3);
    std::fs::write(&file, text_of("3-9").replace("fanout: 2", "fanout: 0")).unwrap();
    assert_eq!(run(&[]).status.code(), Some(78));
}
