//! An upgraded node admits whom it admitted before, and nobody else.

use std::fs;

use knhk_mesh_testkit::{Node, Run, await_agreement, text};

use super::Released;

/// Waits until `outsider` has dialled `member` and was refused.
fn assert_refused(outsider: &Node, member: &Node, key: &str) {
    let failure = outsider.logged("seed not reached, trying again");
    assert_eq!(failure["why"], "not admitted", "{failure}");
    assert_eq!(member.get(key), None);
    assert_eq!(outsider.get("secret"), None);
}

/// Starts two members, which have to find each other, and a denied one, which must not.
fn two_members(
    old: &Released,
    configuration: &str,
    [first, second, denied]: [&str; 3],
) -> [Node; 2] {
    let one = old.start(first, configuration, None);
    let two = old.start(second, configuration, Some(&one));
    one.tell(&["set", "secret", "ours"]);
    two.await_value("secret", "ours");
    one.await_members(2);
    await_agreement(&[&one, &two]);
    assert_refused(&old.start(denied, configuration, Some(&one)), &one, &format!("note/{denied}"));
    [one, two]
}

/// Starts a node that admits everybody, with the name and the key of the mesh of `configuration`.
fn assert_stranger_refused(old: &Released, configuration: &str, member: &Node) {
    let theirs = text(&old.read(configuration));
    let is_shared = |line: &&str| line.contains("name:") || line.contains("admission_key:");
    let shared: Vec<&str> = theirs.lines().filter(is_shared).collect();
    old.folder
        .write("stranger.yaml", &format!("mesh:\n  admission: open\n{}\n", shared.join("\n")));
    let stranger = old.start("stranger", "stranger.yaml", Some(member));
    stranger.tell(&["set", "graffiti", "x"]);
    assert_refused(&stranger, member, "graffiti");
}

#[test]
fn a_list_of_members_and_its_denials_stay_in_force() {
    let old = Released::unpack(&["lea", "lou", "lee"]);
    let [lea, _lou] = two_members(&old, "list.yaml", ["lea", "lou", "lee"]);
    assert_stranger_refused(&old, "list.yaml", &lea);
    assert_eq!(lea.get("kept").as_deref(), Some("after forget"));
    assert_eq!(lea.get("note/lou"), None, "it was forgotten");
    assert_eq!(lea.get("visits").as_deref(), Some("10"));
}

#[test]
fn passes_of_tokens_and_the_denials_of_a_committee_stay_in_force() {
    let old = Released::unpack(&["tia", "tom", "tex", "tim", "tim.token", "unused.token"]);
    let [tia, tom] = two_members(&old, "token.yaml", ["tia", "tom", "tex"]);
    assert_stranger_refused(&old, "token.yaml", &tom);

    // tim has never run.
    let token = |file: &str| {
        let mut command = old.command();
        command.env("KNHK_MESH_TOKEN", text(&old.read(file)));
        command
    };
    let tim = old.start_with("tim", "token.yaml", Some(&tom), &mut token("tim.token"));
    tim.await_value("visits", "20");
    tim.tell(&["set", "note/tim", "late"]);
    tia.await_value("note/tim", "late");

    for file in ["tim.token", "unused.token"] {
        let line = "run -c token.yaml --bind 127.0.0.1:0 --data-dir new".split(' ');
        let refused = token(file).args(line).finish();
        assert_eq!(refused.status.code(), Some(78));
        assert!(text(&refused.stderr).contains("Invitations replace tokens"));
    }
}

#[test]
fn a_mesh_with_tokens_changes_to_invitations_as_the_error_says() {
    let old = Released::unpack(&["tia", "tom", "token.key"]);
    drop([old.start("tia", "token.yaml", None), old.start("tom", "token.yaml", None)]);
    let refused = text(&old.run("up --bind 127.0.0.1:0 --data-dir tia").stderr);
    assert!(refused.contains("operator.key"), "{refused}");

    fs::copy(old.folder.path("token.key"), old.folder.path("tia/operator.key")).unwrap();
    let member = |name: &str, command: &[&str]| {
        let arguments = [command, &["--bind", "127.0.0.1:0"]].concat();
        Node::member(&old.folder.path(name), &arguments, &mut old.command()).0
    };
    let tia = member("tia", &["up"]);
    let tom = member("tom", &["join", tia.tell(&["invite"]).trim()]);
    tom.await_value("visits", "20");
    tia.await_value("note/tom", "from tom");

    // A new node gets the old denials as the upgrade guide says.
    fs::create_dir(old.folder.path("new")).unwrap();
    for file in ["notices", "genesis-5034089"] {
        fs::copy(old.folder.path("tia").join(file), old.folder.path("new").join(file)).unwrap();
    }
    member("new", &["join", tia.tell(&["invite"]).trim()]).await_value("visits", "20");
}

#[test]
fn denials_stay_in_force_after_the_store_was_lost() {
    let old = Released::unpack(&["cat", "col", "cud", "authority"]);
    fs::remove_file(old.folder.path("cat/state.redb")).unwrap();
    drop(old.start("cat", "ca.yaml", None));
    let cat = old.start("cat", "ca.yaml", None);
    let failure = old.start("cud", "ca.yaml", Some(&cat)).logged("seed not reached, trying again");
    assert_eq!(failure["why"], "not admitted", "{failure}");
}

#[test]
fn old_files_in_a_folder_that_a_later_release_has_used_are_ignored() {
    let old = Released::unpack(&["tia"]);
    old.folder.write("new.yaml", "mesh:\n  admission: open\n");
    old.start("new", "new.yaml", None).tell(&["set", "k", "v"]);
    fs::copy(old.folder.path("tia/notices"), old.folder.path("new/notices")).unwrap();
    assert_eq!(old.start("new", "new.yaml", None).get("k").as_deref(), Some("v"));
}

#[test]
fn up_and_join_take_the_records_of_a_folder_into_a_mesh_with_invitations() {
    let old = Released::unpack(&["ada", "lea"]);
    let member = |name: &str, command: &[&str]| {
        let arguments = [command, &["--bind", "127.0.0.1:0"]].concat();
        Node::member(&old.folder.path(name), &arguments, &mut old.command()).0
    };
    let ada = member("ada", &["up"]);
    member("lea", &["join", ada.tell(&["invite"]).trim()]).await_value("visits", "120");
    member("lea", &["up"]).await_value("later", "new");
}

#[test]
fn certificates_and_their_denials_stay_in_force() {
    let old = Released::unpack(&["cat", "col", "cud", "authority"]);
    let [cat, col] = two_members(&old, "ca.yaml", ["cat", "col", "cud"]);
    assert_stranger_refused(&old, "ca.yaml", &cat);
    assert_eq!(col.get("visits").as_deref(), Some("20"));

    // Nodes change to certificates with the id of today one by one.
    drop(col);
    fs::remove_file(old.folder.path("col/node.crt")).unwrap();
    let id = old.printed("keygen --show --data-dir col");
    old.printed(&format!("cert issue {id} -c ca.yaml --dir authority --out col/node.crt"));
    cat.tell(&["set", "secret", "still ours"]);
    old.start("col", "ca.yaml", Some(&cat)).await_value("secret", "still ours");
}

#[test]
fn a_folder_of_a_closed_mesh_does_not_start_as_an_open_one() {
    let old = Released::unpack(&["tia"]);
    for is_upgraded in [false, true] {
        let refused = old.refused("--data-dir tia -c open.yaml");
        assert!(refused.contains("another mesh"), "{is_upgraded}: {refused}");
        drop(old.start("tia", "token.yaml", None));
    }
}

#[test]
fn damaged_denials_stop_the_start() {
    let old = Released::unpack(&["lea", "tia"]);
    drop(old.start("lea", "list.yaml", None));
    for (file, arguments) in [
        ("lea/notices", "--data-dir lea -c list.yaml"),
        ("lea/genesis-5034089", "--data-dir lea -c list.yaml"),
        ("tia/notices", "--data-dir tia -c token.yaml"),
    ] {
        let intact = old.read(file);
        let mut bytes = intact.clone();
        bytes[intact.len() - 70] ^= 1;
        fs::write(old.folder.path(file), bytes).unwrap();
        let refused = old.refused(arguments);
        assert!(refused.contains(&format!("{file} is damaged")), "{refused}");
        fs::write(old.folder.path(file), intact).unwrap();
    }
    let intact = old.read("lea/notices");
    fs::write(old.folder.path("lea/notices"), "").unwrap();
    assert!(old.refused("--data-dir lea -c list.yaml").contains("lea/notices is damaged"));
    fs::write(old.folder.path("lea/notices"), intact).unwrap();
    fs::remove_file(old.folder.path("lea/genesis-5034089")).unwrap();
    assert_eq!(old.start("lea", "list.yaml", None).get("note/lea").as_deref(), Some("from lea"));
}
