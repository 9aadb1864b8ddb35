//! `up`, `join`, `invite` and `down` as a person uses them, with several nodes on one machine.

use std::process::{Command, Output, Stdio};

use knhk_mesh_testkit::{Folder, Node, Run, command, json, text, until};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::bind_to_loopback;

fn invitation(of: &Value) -> &str {
    of["invitation"].as_str().unwrap()
}

#[test]
fn three_commands_make_three_members_that_need_no_invitation_again() {
    // No other test binds this address, so the ports stay free while the nodes are down.
    three_members_need_no_invitation_again(&command, &["--bind", "127.0.0.5:0"]);
}

/// `bind` is given only to the first start of each node.
pub(crate) fn three_members_need_no_invitation_again(binary: &dyn Fn() -> Command, bind: &[&str]) {
    let folder = Folder::new();
    let member = |name: &str, args: &[&str]| Node::member(&folder.path(name), args, &mut binary());
    let new_member =
        |name: &str, how: &[&str]| member(name, &[how, &["--name", name], bind].concat());
    let (ada, first) = new_member("ada", &["up"]);
    let (bob, second) = new_member("bob", &["join", invitation(&first)]);
    assert_eq!(second["invitation"], Value::Null, "`join` repeats none");
    let (eve, third) = new_member("eve", &["join", invitation(&first)]);
    assert_eq!((&first["name"], &third["name"]), (&"ada".into(), &"eve".into()));
    assert_eq!(first["mesh"], third["mesh"]);
    assert!(folder.path("ada/operator.key").exists());
    ada.tell(&["set", "greeting", "hello"]);
    eve.await_value("greeting", "hello");
    [&ada, &bob, &eve].iter().for_each(|node| node.await_members(3));

    // Everybody stops, and the last one starts first. Each keeps its name, and its port, where the
    // others look for it.
    let nodes = [ada, bob, eve];
    let addresses = nodes.each_ref().map(|node| node.address.clone());
    nodes.into_iter().for_each(Node::stop);
    let [eve, bob, ada] = ["eve", "bob", "ada"].map(|name| {
        let (node, greeting) = member(name, &["up"]);
        assert_eq!(greeting["name"], name);
        if name == "eve" {
            let others = node.json(&["status"])["others"].clone();
            let states = others.as_array().unwrap().iter().map(|other| &other["state"]);
            assert_eq!(Vec::from_iter(states), ["asleep"; 2], "nobody else runs");
        }
        node
    });
    let nodes = [ada, bob, eve];
    assert_eq!(nodes.each_ref().map(|node| node.address.clone()), addresses);
    nodes.iter().for_each(|node| node.await_members(3));
    nodes[2].await_value("greeting", "hello");
    let [ada, ..] = nodes;
    ada.signal(Signal::HUP);
    assert_eq!(ada.exit_code(), None, "the end of its terminal ends a node");
}

/// A user with default folders of its own, whose nodes are stopped at the end.
struct User {
    folder: Folder,
}

impl User {
    fn new() -> Self {
        User { folder: Folder::new() }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = command();
        bind_to_loopback(&mut command).args(args).env("XDG_DATA_HOME", self.folder.path("share"));
        command.env("XDG_RUNTIME_DIR", self.folder.path("run"));
        command
    }

    fn run(&self, args: &[&str]) -> Output {
        self.command(args).finish()
    }

    fn tell(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    #[track_caller]
    fn fail(&self, args: &[&str], exit: i32) -> String {
        let output = self.run(args);
        assert_eq!(output.status.code(), Some(exit), "{args:?}: {}", text(&output.stderr));
        text(&output.stderr)
    }
}

impl Drop for User {
    fn drop(&mut self) {
        let nodes = std::fs::read_dir(self.folder.path("run/knhk-mesh")).into_iter().flatten();
        for node in nodes.flatten() {
            self.command(&["down", "--control-socket"]).arg(node.path()).finish();
        }
    }
}

#[test]
fn no_log_gets_a_secret_and_the_first_member_of_a_region_is_told() {
    let user = User::new();
    let log = user.folder.path("log");
    let mut founder = user.command(&["up"]).stdout(std::fs::File::create(&log).unwrap()).start();
    let said = until("the greeting", || {
        std::fs::read_to_string(&log).ok().filter(|said| said.contains("To add a machine"))
    });
    assert!(!said.contains("knhk1") && !said.contains("token"), "{said}");
    assert!(said.contains("`knhk-mesh page`"), "{said}");
    user.tell(&["down"]);
    founder.wait();

    assert!(!user.tell(&["up", "--detach"]).contains("knhk1"));
    let open = json(user.tell(&["invite", "--list", "-o", "json"]).as_bytes());
    assert_eq!(open["invitations"], serde_json::json!([]));

    let line = user.tell(&["invite"]);
    for (name, is_first) in [("bob", true), ("eve", false)] {
        let folder = user.folder.at(name);
        let said =
            user.tell(&["join", line.trim(), "--detach", "--region", "eu", "--data-dir", &folder]);
        assert!(!said.contains("knhk1") && !said.contains("token"), "{said}");
        assert_eq!(said.contains("first member of region eu"), is_first, "{said}");
    }
}

#[test]
fn json_has_an_invitation_only_after_up_and_never_the_token() {
    let user = User::new();
    let founded = user.tell(&["up", "--detach", "-o", "json"]);
    assert!(founded.contains("knhk1") && !founded.contains("token"), "{founded}");

    let line = user.tell(&["invite"]);
    for form in ["text", "json"] {
        let refused = user.fail(&["up", line.trim(), "-o", form], 2);
        assert!(refused.contains("knhk1") && !refused.contains(&line[..20]), "{refused}");
    }

    // An admin could make an invitation of its own.
    for (name, terms) in [("bob", "--uses=5"), ("eve", "--admin")] {
        let (line, folder) = (user.tell(&["invite", terms]), user.folder.at(name));
        let said =
            user.tell(&["join", line.trim(), "--detach", "-o", "json", "--data-dir", &folder]);
        assert!(!said.contains("knhk1") && !said.contains("token"), "{said}");
    }
}

#[test]
fn one_node_needs_no_flag_and_several_are_told_apart() {
    let user = User::new();
    assert!(user.fail(&["status"], 3).contains("knhk-mesh up"));
    let said = user.tell(&["up", "--detach"]);
    assert!(!said.contains("knhk1"), "a pipe may lead to the log of a CI job: {said}");
    let line = user.tell(&["invite"]);
    let key = user.folder.path("share/knhk-mesh/operator.key");
    assert!(key.exists() && said.contains(key.to_str().unwrap()), "{said}");
    user.tell(&["set", "greeting", "hello"]);
    assert_eq!(user.tell(&["get", "greeting"]), "hello\n");
    assert!(user.tell(&["doctor"]).contains("this node runs"));
    for again in [&["up"][..], &["up", "--detach"]] {
        let refused = user.fail(again, 6);
        assert!(refused.contains("already runs") && refused.contains("--data-dir"), "{refused}");
    }
    let others = ["bob", "eve"].map(|name| user.folder.at(name));
    for other in &others {
        let args = ["join", "--detach", "--data-dir", other];
        let mut joining = user.command(&args).stdin(Stdio::piped()).stdout(Stdio::null()).start();
        joining.write(line.as_bytes()).unwrap();
        assert!(joining.wait().success());
    }
    assert_eq!(user.tell(&["get", "greeting"]), "hello\n", "the default folder's node answers");
    // With several nodes on this machine, that is not obvious, unless a flag names one.
    let who_answered = |args: &[&str]| text(&user.run(args).stderr);
    assert!(who_answered(&["get", "greeting"]).starts_with("(answered by "));
    assert_eq!(who_answered(&["get", "greeting", "--data-dir", &others[0]]), "");
    user.tell(&["down"]);
    user.fail(&["down"], 3);
    let stopped = user.fail(&["status"], 3);
    assert!(others.iter().all(|other| stopped.contains(other)), "{stopped}");

    // Another node is used only if the default folder has never had one.
    let without_default =
        || user.command(&["status"]).env("XDG_DATA_HOME", user.folder.path("empty")).finish();
    let ambiguous = without_default();
    let said = text(&ambiguous.stderr);
    assert_eq!(ambiguous.status.code(), Some(2), "{said}");
    assert!(others.iter().all(|other| said.contains(other)), "{said}");

    user.tell(&["down", "--data-dir", &others[0]]);
    assert!(without_default().status.success());
    user.fail(&["status"], 3);
}

#[test]
fn an_invitation_is_for_as_many_and_as_long_as_it_says_and_a_folder_for_one_mesh() {
    let user = User::new();
    let [ada, zoe, bob, eve] = ["ada", "zoe", "bob", "eve"].map(|name| user.folder.at(name));
    user.tell(&["up", "--detach", "--data-dir", &ada]);
    let invite = |args: &[&str]| {
        let line = user.tell(&[&["invite", "--data-dir", &ada], args].concat());
        line.trim().to_owned()
    };
    let join = |line: &str, folder: &str| {
        let args = ["join", line, "--detach", "-o", "json", "--data-dir", folder];
        let output = user.run(&args);
        if output.status.success() { json(&output.stdout) } else { json(&output.stderr) }
    };
    let why = |answer: Value| answer["error"]["message"].as_str().unwrap().to_owned();
    let once = invite(&["--uses", "1", "--region", "eu"]);
    let joined = join(&once, &bob);
    assert_eq!(joined["invitation"], Value::Null, "nobody else can use it: {joined}");
    assert_eq!(
        json(user.tell(&["status", "-o", "json", "--data-dir", &bob]).as_bytes())["region"],
        "eu"
    );
    assert!(why(join(&once, &eve)).contains("ask for a new one"));
    let short = invite(&["--within", "1s"]);
    until("the invitation has ended", || {
        let said = join(&short, &eve);
        user.run(&["down", "--data-dir", &eve]);
        let _ = std::fs::remove_dir_all(&eve);
        said["error"].is_object().then(|| assert!(why(said).contains("ask for a new one")))
    });
    let refused = user.fail(&["invite", "--data-dir", &bob], 8);
    assert!(refused.contains("may not invite"), "{refused}");
    user.tell(&["up", "--detach", "--data-dir", &zoe]);
    let elsewhere = user.tell(&["invite", "--data-dir", &zoe]);
    assert!(why(join(elsewhere.trim(), &bob)).contains("belongs to another mesh"));
    assert!(why(join(&once[..90], &eve)).contains("copy the line again"));
}

#[test]
fn a_removed_node_comes_back_with_a_new_folder_and_a_new_invitation_only() {
    let user = User::new();
    let [ada, eve] = ["ada", "eve"].map(|name| user.folder.at(name));
    user.tell(&["up", "--detach", "--data-dir", &ada]);
    let invite = || user.tell(&["invite", "--data-dir", &ada]).trim().to_owned();
    let old = invite();
    let join = |line: &str| user.run(&["join", line, "--detach", "--data-dir", &eve]);
    assert!(join(&old).status.success());
    let id = |folder: &str| {
        let status = user.tell(&["status", "-o", "json", "--data-dir", folder]);
        json(status.as_bytes())["node"].as_str().unwrap().to_owned()
    };
    let itself = user.fail(&["deny", &id(&ada), "--data-dir", &ada], 6);
    assert!(itself.contains("everything that it wrote"), "{itself}");
    let no_key = user.fail(&["deny", &id(&ada), "--data-dir", &eve], 8);
    assert!(no_key.contains("on the machine that founded the mesh"), "{no_key}");
    user.tell(&["deny", &id(&eve), "--data-dir", &ada]);
    until("eve knows", || {
        let refused = text(&user.run(&["invite", "--data-dir", &eve]).stderr);
        refused.contains("was removed").then_some(())
    });
    user.tell(&["down", "--data-dir", &eve]);
    let moved = format!("{eve}.old");
    assert!(
        user.fail(&["up", "--detach", "--data-dir", &eve], 8)
            .contains(&format!("mv {eve} {moved}"))
    );
    std::fs::rename(&eve, moved).unwrap();
    assert_eq!(join(&old).status.code(), Some(8), "the denial ended the invitation");
    assert!(join(&invite()).status.success());
}
