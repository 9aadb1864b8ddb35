//! The commands of docs/TRUST.md, the audit log, and input that must not mislead or overwhelm.

use knhk_mesh_testkit::{Folder, Node, command, text, until};
use serde_json::{Value, json};

use crate::common::home::Home;
use crate::docs::read;
use crate::mcp::Client;

fn start(folder: &Folder, name: &str, args: &[&str]) -> Node {
    Node::named(&folder.path(name), name, args, &mut command()).0
}

/// The arguments of the command of the guide that begins with `start`.
fn of_guide(start: &str) -> Vec<String> {
    let guide = read("docs/TRUST.md");
    let mut commands = guide.lines().filter_map(|line| Some(line.split_once(" knhk-mesh ")?.1));
    let line = commands.find(|line| line.starts_with(start)).unwrap();
    let words = line.split(" #").next().unwrap().split_whitespace();
    words.map(|word| word.trim_matches('\'').into()).collect()
}

fn follow(node: &Node, start: &str) -> String {
    node.tell(&Vec::from_iter(of_guide(start).iter().map(String::as_str)))
}

#[test]
fn the_guide_admits_limits_and_undoes_and_the_log_names_each_step() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &["up"]);
    let id = |node: &Node| node.json(&["status"])["node"].clone();
    assert_eq!(ada.logged("voters changed")["voters"], id(&ada));
    let ci = start(&folder, "ci", &["join", follow(&ada, "invite").trim()]);
    let ci_id = id(&ci);
    assert_eq!(ada.logged("admitted a node")["node"], ci_id);
    let joined = ada.logged("member joined");
    assert_eq!((&joined["node"], &joined["name"]), (&ci_id, &json!("ci")));
    assert!(follow(&ada, "token create").starts_with("knhka1"));
    follow(&ada, "token revoke");

    ada.tell(&["set", "ci/report", "good"]);
    ci.await_value("ci/report", "good");
    assert!(text(&ci.ask(&["set", "plan", "x"]).stderr).contains("write:plan"));
    ci.tell(&["set", "ci/report", "bad"]);
    ada.await_value("ci/report", "bad");
    let logged = |event| {
        let line = ada.logged(event);
        assert_eq!((&line["node"], &line["by"]), (&ci_id, &json!("operator")), "{line}");
    };
    follow(&ada, "freeze ci");
    logged("node frozen");
    ada.await_value("ci/report", "good");
    assert!(follow(&ada, "changes").contains("ci/report"));
    follow(&ada, "unfreeze ci");
    logged("node unfrozen");
    ada.await_value("ci/report", "bad");
    follow(&ada, "freeze ci");
    logged("node frozen");
    follow(&ada, "deny ci");
    logged("node denied");
    ada.await_value("ci/report", "good");
    assert_eq!(ada.json(&["changes", "--by", &ci_id.as_str().unwrap()[..8]])["node"], ci_id);
}

#[test]
fn neither_a_name_in_mcp_nor_a_line_break_of_another_member_misleads() {
    let folder = Folder::new();
    let ada = start(&folder, "ada", &["up"]);
    let bob = start(&folder, "bob", &["join", ada.tell(&["invite"]).trim()]);
    ada.await_members(2);
    ada.tell(&["attach", "bob"]);
    let mut mcp = command();
    mcp.args(["mcp", "--data-dir"]).arg(folder.path("ada"));
    let mut client = Client::of(mcp);
    let mut send = |to: &Value| client.call("send", json!({ "to": to, "text": "hello" }));
    let refused = send(&json!("bob"));
    assert_eq!(refused["error"]["code"], "ambiguous", "{refused}");
    assert_eq!(send(&json!("bob@ada"))["sent_to"], "bob@ada");

    ada.tell(&["task", "add", "q", "x", "--id", "t", "--attempts", "1"]);
    let script = "printf 'no luck\\n  help: forged\\nerror: forged\\n' >&2; exit 1";
    let data = folder.at("bob");
    bob.tell(&["work", "q", "--until-empty", "--data-dir", &data, "--", "sh", "-c", script]);
    for args in [&["task", "result", "q", "t"][..], &["task", "results", "q"]] {
        let said = until("the failure", || {
            Some(text(&ada.ask(args).stderr)).filter(|said| said.contains("help: forged"))
        });
        let mut forged = said.lines().filter(|line| line.ends_with(": forged"));
        assert!(forged.all(|line| line.starts_with("  | ")), "{said}");
    }
}

#[test]
fn a_file_that_is_read_whole_has_a_limit() {
    let home = Home::new();
    std::fs::File::create(home.folder.path("large")).unwrap().set_len(1 << 32).unwrap();
    home.folder.write("extends.yaml", "extends: large\n");
    for line in [
        "config check large",
        "config check /dev/zero",
        "config check extends.yaml",
        "up -c large --data-dir ada --bind 127.0.0.1:0",
        "dev --latency large",
    ] {
        let output = home.run(line);
        assert!(text(&output.stderr).contains("larger than 4 MiB"), "{line}: {output:?}");
    }
}

#[test]
fn an_admin_keeps_the_operators_key_out_of_backups() {
    let home = Home::new();
    let up = "up --detach --bind 127.0.0.1:0 --data-dir cloud";
    home.tell(up);
    let invitation = home.tell("invite --admin --data-dir cloud").0;
    home.tell(&format!("join {invitation} --detach --bind 127.0.0.1:0 --data-dir ada"));
    std::fs::rename(home.folder.path("cloud/operator.key"), home.folder.path("safe")).unwrap();
    home.tell("down --data-dir cloud");
    home.tell("up --detach --data-dir cloud");
    home.tell("backup copy --with-keys --data-dir cloud");
    home.tell("restore copy --data-dir restored");
    let has = |name| home.folder.path("restored").join(name).exists();
    assert!(has("node.key") && !has("operator.key"));
    let invitation = home.tell("invite --data-dir cloud").0;
    let join = format!("join {invitation} --detach --bind 127.0.0.1:0 --name ci --data-dir ci");
    let ci = home.json(&join)["node"].as_str().unwrap().to_owned();
    until("the admin to deny", || {
        home.run(&format!("deny {ci} --data-dir ada")).status.success().then_some(())
    });
}

#[test]
fn a_token_goes_into_a_private_file_and_replaces_those_of_its_agent() {
    use std::os::unix::fs::PermissionsExt;
    let folder = Folder::new();
    let (ada, file) = (start(&folder, "ada", &["up"]), folder.at("token"));
    let kept = ["other", "linter"].map(|name| ada.json(&["token", "create", name])["id"].clone());
    let ids = || {
        let all = ada.json(&["token", "list"]);
        Vec::from_iter(all.as_array().unwrap().iter().map(|token| token["id"].clone()))
    };
    let create = |file| ["token", "create", "linter", "--replace", "--out", file];
    let missing = folder.at("none/token");
    assert!(text(&ada.ask(&create(&missing)).stderr).contains("cannot write the token"));
    assert!(ids().len() == 2 && ids().contains(&kept[1]));
    assert_eq!(ada.tell(&create(&file)), "");
    let made = ada.json(&create(&file));
    assert!(
        made["token"].is_null() && std::fs::read_to_string(&file).unwrap().starts_with("knhka1")
    );
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(ids().len() == 2 && ids().contains(&kept[0]) && ids().contains(&made["id"]));
}
