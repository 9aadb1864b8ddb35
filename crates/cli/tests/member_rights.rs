//! Members with limited rights, with real processes.
#![cfg(unix)]

use knhk_mesh_testkit::{Folder, Node, command, json, text, until};
use serde_json::json;

use crate::common::printed;

#[track_caller]
fn lacks(node: &Node, args: &[&str], right: &str) {
    let refused = node.ask(args);
    let said = text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(8), "{args:?}: {said}");
    assert!(said.contains(&format!("`{right}`")), "{args:?}: {said}");
}

#[test]
fn a_worker_stores_long_results_and_logs_and_does_nothing_else() {
    let folder = Folder::new();
    let start = |name, args: &[&str]| Node::named(&folder.path(name), name, args, &mut command());
    let (ada, _) = start("ada", &["up"]);
    let wrong: [&[&str]; 3] =
        [&["--allow", "write"], &["--role", "boss"], &["--role", "reader", "--admin"]];
    for args in wrong {
        let refused = ada.ask(&[&["invite"], args].concat());
        assert!(!refused.status.success() && refused.stdout.is_empty(), "{args:?}");
    }
    let line = ada.tell(&["invite", "--role", "worker:lint"]);
    let (ci, greeting) = start("ci", &["join", line.trim()]);
    assert_eq!(greeting["rights"], json!(["work:lint"]));
    assert!(greeting["invitation"].is_null(), "it does not pass its invitation on");
    ada.await_members(2);
    assert_eq!(ada.json(&["peers"])[0]["rights"], json!(["work:lint"]));
    assert!(ada.tell(&["peers"]).contains(" work:lint "));
    assert!(ci.tell(&["status"]).contains("its rights: work:lint\n"));

    let file = folder.write("file", "bytes");
    lacks(&ci, &["set", "plan", "x"], "write:plan");
    lacks(&ci, &["file", "put", "tasks/lint/body-0", &file], "write:tasks/lint/body-0");
    lacks(&ci, &["pub", "deploy", "x"], "pub:deploy");
    lacks(&ci, &["send", "ada", "x"], "send:ada");
    lacks(&ci, &["ask", "boss@ada", "x"], "send:boss");

    ada.tell(&["task", "add", "lint", "body", "--id", "one"]);
    let (data, script) = (folder.at("ci"), "seq 20000; seq 9000 >&2");
    ci.tell(&["work", "lint", "--until-empty", "--data-dir", &data, "--", "sh", "-c", script]);
    assert_eq!(ada.tell(&["task", "result", "lint", "one"]).lines().count(), 20_000);
    until("the log", || {
        let logs = ada.ask(&["task", "logs", "lint", "one"]);
        text(&[logs.stdout, logs.stderr].concat()).contains("\n9000\n").then_some(())
    });
}

#[test]
fn a_certificate_carries_rights_and_keeps_them_when_it_is_renewed() {
    let folder = Folder::new();
    let authority = folder.at("authority");
    let key = printed(&format!("cert ca --dir {authority}"));
    let mesh = format!("{{admission: ca, admission_key: {key}, ca_file: {authority}/ca.crt}}");
    let config = folder.write("mesh.yaml", &format!("mesh: {mesh}\n"));
    for (name, rights) in [("ada", ""), ("ci", " --allow write:ci/*")] {
        let (data, issue) = (folder.at(name), format!("-c {config} --dir {authority}{rights}"));
        let id = printed(&format!("keygen --data-dir {data}"));
        printed(&format!("cert issue {id} {issue} --out {data}/node.crt"));
    }
    let rotate = format!("cert rotate {} --dir {authority} -o json", folder.at("ci/node.crt"));
    assert_eq!(json(printed(&rotate).as_bytes())[0]["rights"], json!(["write:ci/*"]));

    let options = ["-c", &config, "--bind", "127.0.0.1:0"];
    let ada = Node::start(&folder.path("ada"), &options);
    let ci = Node::start(&folder.path("ci"), &[&options[..], &["--seeds", &ada.address]].concat());
    lacks(&ci, &["set", "plan", "x"], "write:plan");
    ci.tell(&["set", "ci/state", "green"]);
    ada.await_value("ci/state", "green");
    assert_eq!(ada.json(&["peers"])[0]["rights"], json!(["write:ci/*"]));
}
