//! Certificates and denials with real processes.
#![cfg(unix)]

use std::os::unix::fs::PermissionsExt;

use knhk_mesh_testkit::{Folder, Node, Run, command, json, text, until};

use crate::common::{printed, run};

fn mode(path: &str) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// The key of an operator, and a configuration that names it.
fn mesh(folder: &Folder, admission: &str) -> (String, String) {
    let key = printed(&format!("cert ca --dir {}", folder.at("authority")));
    let roots = if admission == "ca" {
        format!("  ca_file: {}\n", folder.at("authority/ca.crt"))
    } else {
        String::new()
    };
    let yaml = format!("mesh:\n  admission: {admission}\n  admission_key: {key}\n{roots}");
    (folder.write("mesh.yaml", &yaml), folder.at("authority/ca.key"))
}

fn keygen(folder: &Folder, name: &str) -> String {
    printed(&format!("keygen --data-dir {}", folder.at(name)))
}

fn start(folder: &Folder, config: &str, name: &str, seed: Option<&Node>) -> Node {
    let mut more = vec!["-c", config, "--bind", "127.0.0.1:0", "--name", name];
    if let Some(seed) = seed {
        more.extend(["--seeds", &seed.address]);
    }
    Node::start(&folder.path(name), &more)
}

/// Runs a node that must not start, and returns its error.
fn refused(folder: &Folder, config: &str, name: &str) -> String {
    let mut command = command();
    command.args(["run", "-c", config, "--bind", "127.0.0.1:0", "-o", "json"]);
    command.args(["--data-dir", &folder.at(name)]);
    let output = command.finish();
    assert_eq!(output.status.code(), Some(78), "{}", text(&output.stderr));
    let told = text(&output.stderr);
    json(told.lines().last().unwrap().as_bytes())["error"]["message"].as_str().unwrap().to_owned()
}

#[test]
fn an_authority_makes_issues_renews_and_shows_and_its_key_stays_private() {
    let folder = Folder::new();
    let (config, key) = mesh(&folder, "ca");
    assert_eq!(mode(&key), 0o600);
    assert!(!folder.path("authority/ca.key.unused").exists());
    let again = run(&format!("cert ca --dir {}", folder.at("authority")));
    assert_eq!(again.status.code(), Some(6), "an authority is never overwritten");
    let ada = keygen(&folder, "ada");
    let certificate = folder.at("ada/node.crt");
    let issue = format!("cert issue {ada} --dir {} --out {certificate}", folder.at("authority"));
    let made = printed(&format!("{issue} -c {config} --days 2 -o json"));
    let made = &json(made.as_bytes())[0];
    assert_eq!((made["kind"].as_str(), made["node"].as_str()), (Some("node"), Some(&*ada)));
    assert_eq!(made["state"], "valid");
    assert_eq!(run(&format!("{issue} -c {config}")).status.code(), Some(6));
    let genesis = json(printed(&format!("genesis -c {config} -o json")).as_bytes());
    assert_eq!(made["mesh"], genesis["mesh"]);
    let renewed = printed(&format!(
        "cert rotate {certificate} --dir {} --days 9 -o json",
        folder.at("authority")
    ));
    let renewed = &json(renewed.as_bytes())[0];
    assert_eq!((&renewed["node"], &renewed["mesh"]), (&made["node"], &made["mesh"]));
    assert!(renewed["not_after"].as_i64() > made["not_after"].as_i64());
    let root = printed(&format!("cert show {}", folder.at("authority/ca.crt")));
    assert!(root.contains("authority") && root.contains("days left"), "{root}");
    assert_eq!(run(&format!("cert show {}", folder.at("none"))).status.code(), Some(5));
    let secret = std::fs::read_to_string(&key).unwrap();
    let secret = secret.lines().last().unwrap();
    assert!(![root, renewed.to_string(), made.to_string()].join(" ").contains(secret));
}

#[test]
fn members_of_an_authority_meet_and_a_denied_one_is_out_everywhere_and_for_good() {
    let folder = Folder::new();
    let (config, key) = mesh(&folder, "ca");
    let authority = folder.at("authority");
    let ids = ["ada", "bob", "eve"].map(|name| {
        let id = keygen(&folder, name);
        let out = folder.at(&format!("{name}/node.crt"));
        printed(&format!("cert issue {id} -c {config} --dir {authority} --out {out}"));
        id
    });
    keygen(&folder, "mallory");
    assert!(refused(&folder, &config, "mallory").contains("node.crt"));
    let ada = start(&folder, &config, "ada", None);
    let bob = start(&folder, &config, "bob", Some(&ada));
    let eve = start(&folder, &config, "eve", Some(&bob));
    ada.await_members(3);
    eve.tell(&["set", "by-eve", "1"]);
    [&ada, &bob].iter().for_each(|node| node.await_value("by-eve", "1"));
    // A running node reads a renewed certificate and keeps its links.
    let certificate = folder.at("ada/node.crt");
    printed(&format!("cert rotate {certificate} --dir {authority} --days 60"));
    ada.signal(rustix::process::Signal::HUP);
    ada.logged("reloaded");
    assert_eq!(ada.json(&["status"])["links"], 2);
    let other = folder.at("other");
    printed(&format!("cert ca --dir {other}"));
    let forged =
        ada.ask(&["deny", &ids[2][..8], "--key", &format!("{other}/ca.key"), "-o", "json"]);
    assert_eq!(forged.status.code(), Some(8), "{}", text(&forged.stderr));
    let unknown = ada.ask(&["deny", "mallory", "--key", &key]);
    assert_eq!(unknown.status.code(), Some(5), "{}", text(&unknown.stderr));
    ada.tell(&["deny", "eve", "--key", &key]);
    until("eve is out", || (eve.json(&["status"])["links"] == 0).then_some(()));
    knows_that_it_is_denied(&eve);
    until("bob has the denial", || (!bob.tell(&["denied"]).is_empty()).then_some(()));
    assert_eq!(bob.get("by-eve").as_deref(), Some("1"));
    assert_eq!(bob.tell(&["denied"]), format!("denied     {}\n", ids[2]));
    until("two are left", || (bob.json(&["status"])["members"] == 2).then_some(()));
    // The denial survives restarts of both nodes.
    let address = bob.address.clone();
    bob.kill();
    let bob = Node::start(&folder.path("bob"), &["-c", &config, "--bind", &address]);
    eve.kill();
    let eve = start(&folder, &config, "eve", None);
    knows_that_it_is_denied(&eve);
    eve.kill();
    // A denied node without its records learns of the denial when it connects.
    std::fs::remove_file(folder.path("eve").join("state.redb")).unwrap();
    let eve = start(&folder, &config, "eve", Some(&bob));
    knows_that_it_is_denied(&eve);
    assert_eq!(eve.json(&["status"])["links"], 0);
    assert_eq!(bob.json(&["denied"])[0]["node"], ids[2].as_str());
}

fn knows_that_it_is_denied(node: &Node) {
    until("it knows", || (node.json(&["status"])["state"] == "denied").then_some(()));
    node.logged("the operator denied this node");
    let refused = node.ask(&["set", "late", "1", "-o", "json"]);
    assert_eq!(refused.status.code(), Some(8), "{}", text(&refused.stderr));
    assert_eq!(json(&refused.stderr)["error"]["code"], "denied");
}

#[test]
fn an_absent_member_is_forgotten_and_may_come_back_as_a_new_one() {
    let folder = Folder::new();
    let (config, key) = mesh(&folder, "ca");
    let authority = folder.at("authority");
    let [_, bob_id] = ["ada", "bob"].map(|name| {
        let id = keygen(&folder, name);
        let out = folder.at(&format!("{name}/node.crt"));
        printed(&format!("cert issue {id} -c {config} --dir {authority} --out {out}"));
        id
    });
    let ada = start(&folder, &config, "ada", None);
    let bob = start(&folder, &config, "bob", Some(&ada));
    bob.tell(&["set", "by-bob", "1"]);
    ada.await_value("by-bob", "1");
    bob.kill();
    ada.tell(&["forget", "bob", "--key", &key]);
    until("ada is alone", || (ada.json(&["status"])["members"] == 1).then_some(()));
    assert!(ada.get("by-bob").is_none());
    assert_eq!(ada.tell(&["denied"]), format!("forgotten  {bob_id}\n"));
    let bob = start(&folder, &config, "bob", Some(&ada));
    until("bob is back", || (ada.json(&["status"])["members"] == 2).then_some(()));
    until("his disk brings nothing back", || bob.get("by-bob").is_none().then_some(()));
    bob.tell(&["set", "by-bob", "2"]);
    ada.await_value("by-bob", "2");
}
