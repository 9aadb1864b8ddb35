//! `--advertise`, `--via`, and an invitation for a member that has lost the others.

use knhk_mesh_testkit::{Run, text, until};
use serde_json::{Value, json};

use crate::common::home::Home;

fn start(home: &Home, name: &str, line: &str) -> Value {
    home.json(&format!("{line} --detach --name {name} --data-dir {name}"))
}

fn invitation(home: &Home) -> String {
    home.tell("invite --data-dir ada").0.trim().into()
}

fn port(home: &Home, name: &str) -> String {
    let kept = home.read(&format!("{name}/node.yaml"));
    let bind = kept.lines().find(|line| line.contains("bind:")).unwrap();
    bind.rsplit(':').next().unwrap().trim_matches('"').into()
}

fn await_value(home: &Home, name: &str, value: &str) {
    home.tell(&format!("set greeting {value} --data-dir ada"));
    let read = || text(&home.run(&format!("get greeting --data-dir {name}")).stdout);
    until("the value arrives", || (read().trim() == value).then_some(()));
}

#[test]
fn a_name_is_advertised_with_the_own_port_is_remembered_and_follows_the_invitation() {
    let home = Home::new();
    let first = start(&home, "ada", "up --bind 127.0.0.1:0 --advertise localhost");
    let named = format!("localhost:{}", port(&home, "ada"));
    assert!(first["invitation"].as_str().unwrap().ends_with(&format!("@{named}")), "{first}");
    assert_eq!(
        (&first["invitation_addresses"][0], &first["advice"]),
        (&json!(named), &json!(null))
    );
    home.tell("down --data-dir ada");
    home.tell("up --detach --data-dir ada");
    let said = home.tell("invite --data-dir ada").1;
    assert!(said.contains(&format!("points to {named}, 127.0.0.1:")), "{said}");
    let join = format!("join {} --bind 127.0.0.1:0", invitation(&home));
    let second = start(&home, "bob", &join);
    assert!(home.read("bob/node.yaml").contains(&named));
    home.tell("down --data-dir bob");
    start(&home, "bob", "up --via 127.0.0.8:7");
    home.tell("down --data-dir bob");
    start(&home, "bob", &join);
    let kept = home.read("bob/node.yaml");
    assert!(kept.contains("127.0.0.8:7") && kept.contains(&named), "{kept}");
    assert_eq!(second["invitation"], Value::Null);
    home.tell("down --data-dir ada");
    let plain = home.json("up --detach --data-dir ada --advertise=");
    assert!(!plain["invitation"].as_str().unwrap().contains('@'));
    assert!(plain["advice"].as_str().unwrap().contains("Only this machine"), "{plain}");
}

#[test]
fn via_reaches_an_inviter_whose_addresses_are_of_no_use() {
    let home = Home::new();
    start(&home, "ada", "up --bind 127.0.0.1:0 --advertise 127.0.0.9");
    let (line, told) = home.tell("invite --data-dir ada");
    let port = port(&home, "ada");
    assert!(told.contains(&format!("points to 127.0.0.9:{port}.")), "{told}");
    assert_eq!(line.lines().count(), 1);
    start(&home, "bob", &format!("join {line} --bind 127.0.0.1:0 --via 127.0.0.1"));
    await_value(&home, "bob", "hello");
    home.tell("down --data-dir bob");
    start(&home, "bob", "up");
    await_value(&home, "bob", "again");
}

#[test]
fn a_wrong_host_is_refused_before_anything_starts() {
    let home = Home::new();
    for flag in ["--advertise", "--via"] {
        for host in ["https://vm", "vm:0", "10.0.0.256", "0.0.0.0"] {
            let output = home.run(&format!("up --detach --bind 127.0.0.1:0 {flag} {host}"));
            let said = text(&output.stderr);
            assert!(!output.status.success() && said.contains("host or host:port"), "{said}");
        }
    }
}

#[test]
fn a_fresh_invitation_reconnects_a_stopped_and_a_running_member() {
    let home = Home::new();
    start(&home, "ada", "up --bind 127.0.0.1:0");
    let once = home.tell("invite --data-dir ada").0;
    let [bob, _] =
        ["bob", "eve"].map(|it| start(&home, it, &format!("join {once} --bind 127.0.0.1:0")));
    for name in ["eve", "bob", "ada"] {
        home.tell(&format!("down --data-dir {name}"));
    }
    start(&home, "ada", "up --bind 127.0.0.2:0");
    let again = start(&home, "bob", &format!("join {} --bind 127.0.0.3:0", invitation(&home)));
    assert_eq!(again["node"], bob["node"]);
    await_value(&home, "bob", "hello");
    start(&home, "eve", "up --bind 127.0.0.4:0");
    let join = format!("join {} --data-dir eve", invitation(&home));
    assert_eq!(home.json(&format!("{join} --via 127.0.0.8:7"))["reconnected"], true);
    assert!(home.read("eve/node.yaml").contains("127.0.0.8:7"));
    await_value(&home, "eve", "again");
    until("eve misses nobody", || {
        text(&home.run(&join).stderr).contains("already runs").then_some(())
    });
}

#[test]
fn join_refuses_new_options_for_a_running_node_and_accepts_those_that_it_has() {
    let home = Home::new();
    let options = "--bind 127.0.0.3:0 --advertise 127.0.0.3 --zone z --http-token-file secret";
    start(&home, "ada", "up --bind 127.0.0.1:0");
    start(&home, "bob", &format!("join {} {options}", invitation(&home)));
    await_value(&home, "bob", "hello");

    // Both move while the other is stopped, so only an invitation connects them again.
    home.tell("down --data-dir bob");
    home.tell("down --data-dir ada");
    start(&home, "ada", "up --bind 127.0.0.2:0");
    let options = options.replace("127.0.0.3", "127.0.0.4");
    start(&home, "bob", &format!("up {options}"));
    let (join, kept) = (format!("join {}", invitation(&home)), home.read("bob/node.yaml"));

    home.folder.write("mesh.yaml", "partition: {mode: read_only}\n");
    for new in ["--name eve", "--bind 127.0.0.5:0", "--always-on", "--config mesh.yaml"] {
        let refused = home.run(&format!("{join} --data-dir bob {new}"));
        let said = text(&refused.stderr);
        assert_eq!(refused.status.code(), Some(6), "{said}");
        assert!(said.contains(new.split(' ').next().unwrap()), "{said}");
    }
    assert_eq!(home.read("bob/node.yaml"), kept);

    assert_eq!(start(&home, "bob", &format!("{join} {options}"))["reconnected"], true);
}

#[test]
fn options_that_are_pasted_with_an_invitation_are_refused() {
    let home = Home::new();
    start(&home, "ada", "up --bind 127.0.0.1:0");
    let line = invitation(&home);
    let pasted = format!("knhk-mesh join {line} --detach --name bob");
    let join = "join --detach --bind 127.0.0.1:0 --data-dir bob";

    let refused = home.command(join).arg(&pasted).finish();
    let said = text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(2), "{said}");
    assert!(said.contains("--name") && !said.contains(&line), "{said}");
    assert!(!home.folder.path("bob").exists());

    let joined = home.command(join).arg(&pasted).arg("--name=bob").finish();
    assert!(joined.status.success(), "{}", text(&joined.stderr));
}
