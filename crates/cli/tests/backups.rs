//! A backup that succeeds is complete, and is enough to restore its node.

use knhk_mesh_testkit::{Folder, Node, Run, command, json, text, until};

fn up(folder: &Folder, name: &str) -> Node {
    Node::named(&folder.path(name), "ada", &["up"], &mut command()).0
}

#[test]
fn a_plain_backup_restores_a_lost_founder_with_its_queues_but_without_the_operators_key() {
    let folder = Folder::new();
    let ada = up(&folder, "ada");
    ada.tell(&["set", "plan", "notes"]);
    ada.tell(&["task", "add", "q", "body", "--id", "t", "--timeout", "1m"]);
    ada.tell(&["backup", &folder.at("copy")]);
    ada.stop();
    std::fs::remove_dir_all(folder.path("ada")).unwrap();

    command().args(["restore", &folder.at("copy"), "--data-dir", &folder.at("new")]).succeed();
    assert!(!folder.path("new/operator.key").exists());

    let ada = up(&folder, "new");
    assert_eq!(ada.get("plan").as_deref(), Some("notes"));
    ada.tell(&["leaders", "recover", "--yes", "--timeout", "2m"]);
    ada.tell(&["set", "plan", "more", "--timeout", "1m"]);
    assert_eq!(ada.json(&["task", "show", "q", "t", "--timeout", "1m"])["state"], "waiting");
}

#[test]
fn an_incomplete_backup_is_kept_and_fails_as_does_its_restore() {
    let folder = Folder::new();
    let ada = up(&folder, "ada");
    ada.tell(&["file", "put", "report", &folder.write("report", "the report")]);

    // A limited member gets no copy of a file.
    let line = ada.tell(&["invite", "--allow", "write:bob/*"]);
    let (bob, _) = Node::named(&folder.path("bob"), "bob", &["join", line.trim()], &mut command());
    until("the name", || bob.tell(&["file", "list"]).contains("report").then_some(()));
    ada.stop();

    let incomplete = bob.ask(&["backup", &folder.at("copy"), "-o", "json"]);
    assert_eq!(incomplete.status.code(), Some(3), "{}", text(&incomplete.stderr));
    assert_eq!(json(&incomplete.stdout)["files_missing"], 1);
    let piped = bob.ask(&["backup", "/dev/stdout"]);
    assert!(piped.status.code() == Some(3) && !piped.stdout.is_empty());

    let restore = ["restore", &folder.at("copy"), "--data-dir", &folder.at("new")];
    let restored = command().args(restore).finish();
    let said = text(&restored.stderr);
    assert_eq!(restored.status.code(), Some(3), "{said}");
    assert!(said.contains("lacks 1 file, and the claims and tasks"), "{said}");
    assert!(folder.path("new/state.redb").exists());
}

#[test]
fn restore_says_that_an_empty_file_is_no_backup() {
    let folder = Folder::new();
    let empty = command().args(["restore", &folder.write("empty", "")]).finish();
    let said = text(&empty.stderr);
    assert!(!empty.status.success() && said.contains("is not a backup"), "{said}");
}
