//! What `up` and `join` remember, and the forms in which people type things.

use std::process::Stdio;

use knhk_mesh_testkit::{Run, json, program, text, until};

use crate::common::home::Home;

const KEPT: &str = "share/knhk-mesh/node.yaml";
const UP: &str = "up --detach --bind 127.0.0.1:0";

/// Starts the node again in another working directory, and returns its warnings.
fn restart(home: &Home, more: &str) -> String {
    home.tell("down");
    let output = home.command(&format!("up --detach {more}")).current_dir("/").finish();
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stderr)
}

#[test]
fn the_log_of_a_detached_node_shows_each_start() {
    let home = Home::new();
    home.tell(UP);
    restart(&home, "");
    home.tell("down");

    let log = home.read("share/knhk-mesh/log");
    assert_eq!(log.lines().filter(|line| line.contains(" ready node=")).count(), 2, "{log}");
}

#[test]
fn another_node_does_not_stand_in_for_the_own_one_that_is_stopped() {
    let home = Home::new();
    home.tell(UP);
    home.tell(&format!("{UP} --data-dir customer"));
    home.tell("down");

    let refused = home.run("set secret value");
    let said = text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(3), "{said}");
    assert!(said.contains("customer selects") && said.contains("`knhk-mesh up`"), "{said}");
    assert_eq!(home.run("get secret --data-dir customer").status.code(), Some(5));
}

#[test]
fn a_star_at_the_end_of_a_prefix_is_refused() {
    let home = Home::new();
    home.tell(UP);
    for command in ["list", "watch", "file list", "claims"] {
        assert_eq!(home.run(&format!("{command} plan/*")).status.code(), Some(2));
    }
}

#[test]
fn flags_and_the_file_are_remembered_and_later_changes_of_the_file_apply() {
    let home = Home::new();
    home.tell("keygen --identity key");
    home.folder.write("mesh.yaml", "partition: {mode: read_only}\nnode: {identity: key}\n");
    let first = home.json(&format!("{UP} -c mesh.yaml --always-on --zone z --log json"));
    assert_eq!(restart(&home, ""), "");
    let status = home.json("status");
    assert_eq!((&status["node"], &status["partition_mode"]), (&first["node"], &"read_only".into()));
    assert!(home.read("share/knhk-mesh/log").lines().all(|line| line.starts_with('{')));
    let shown = || home.tell(&format!("config show -c {KEPT}")).0;
    assert!(shown().contains("always_on: true") && shown().contains("zone: z"), "{}", shown());

    // The file overrides the name, which was only the default, but not the zone, which was a flag.
    home.folder.write("mesh.yaml", "node: {identity: key, name: ada, zone: other}\n");
    assert_eq!(restart(&home, "--always-on=false"), "");
    let status = home.json("status");
    assert_eq!((&status["name"], &status["partition_mode"]), (&"ada".into(), &"available".into()));
    assert!(shown().contains("always_on: false") && shown().contains("zone: z"), "{}", shown());
    let warned = restart(&home, &format!("-c {}", home.folder.at("mesh.yaml")));
    assert!(warned.contains("overrides") && warned.contains("node.zone"), "{warned}");

    let other = home.folder.write("other.yaml", "node: {zone: new}\n");
    assert!(restart(&home, &format!("-c {other}")).contains("replaces"));
    assert!(shown().contains("zone: new") && home.read(KEPT).contains("#   zone: \"z\""));
    home.tell("down");
    std::fs::remove_file(&other).unwrap();
    let refused = home.run("up --detach");
    assert_eq!(refused.status.code(), Some(78));
    assert!(text(&refused.stderr).contains(&other), "it does not start without its file");
}

#[test]
fn what_a_user_wrote_stays_and_causes_no_warning() {
    let home = Home::new();
    home.tell(&format!("{UP} --name ada"));
    let added = "# Never write alone.\npartition:\n    mode: read_only # as agreed\n";
    let edited = home.read(KEPT).replace("\"ada\"", "ada # the first") + added;
    home.folder.write(KEPT, &format!("\u{feff}{}", edited.replace('\n', "\r\n")));
    for more in ["", "--name bob --seeds localhost:1", ""] {
        assert_eq!(restart(&home, more), "");
        assert_eq!(home.json("status")["partition_mode"], "read_only");
    }
    let kept = home.read(KEPT).replace('\r', "");
    assert!(kept.contains(added) && kept.contains("name: \"bob\" # the first\n"), "{kept}");
    assert!(kept.contains("seeds: [\"localhost:1\"]"), "{kept}");

    home.folder.write(KEPT, &format!("{kept}node:\n  name: eve\n").replace('\n', "\r"));
    assert_eq!(restart(&home, ""), "", "a section may be appended twice");
    assert_eq!(home.json("status")["name"], "eve");

    home.tell("down");
    let kept = home.read(KEPT).replace('\r', "");
    assert_eq!(home.run("up --detach --bind nowhere").status.code(), Some(78));
    assert_eq!(home.read(KEPT).replace('\r', ""), kept, "a start that fails changes nothing");
}

#[test]
fn a_port_that_somebody_has_chosen_is_not_given_up() {
    let home = Home::new();
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    home.folder.write("mesh.yaml", &format!("network: {{port: {port}}}"));
    let refused = home.run("up --detach -c mesh.yaml -o json");
    assert_eq!(json(&refused.stderr)["error"]["code"], "bind");
}

#[test]
fn a_restore_beside_its_running_original_names_that_node() {
    let home = Home::new();
    home.tell(&format!("{UP} --data-dir first"));
    let stop = format!("--data-dir {}", home.folder.at("first"));
    let refused = home.run("down");
    assert!(text(&refused.stderr).contains(&stop) && !refused.status.success());
    home.tell("backup copy --with-keys");
    let (_, said) = home.tell("restore copy --data-dir again");
    assert!(said.contains(&format!("the same key runs on this machine ({stop})")), "{said}");
    home.tell(&format!("down {stop}"));
    assert!(!home.tell("restore copy --data-dir third").1.contains("the same key"));
}

#[test]
fn a_missing_key_is_not_to_be_made_anew() {
    let home = Home::new();
    home.tell(UP);
    let said = text(&home.run("deny bob --key operator.key").stderr);
    assert!(said.contains("name a copy of that key"), "{said}");
}

#[test]
fn commands_find_a_node_whose_socket_is_elsewhere() {
    let home = Home::new();
    home.tell(&format!("{UP} --control-socket elsewhere.sock"));
    restart(&home, "");
    home.tell("status --control-socket elsewhere.sock");
    home.tell("status --data-dir share/knhk-mesh");
    restart(&home, &format!("--control-socket {}", home.folder.at("share/knhk-mesh/control.sock")));
    assert!(!home.folder.path("elsewhere.sock").exists());
    home.tell("status");
}

#[test]
fn pasted_invitations_durations_and_names_are_understood() {
    let home = Home::new();
    home.tell(&format!("{UP} --name Ada"));
    let line = home.json("invite --within 1h30m")["invitation"].as_str().unwrap().to_uppercase();
    let (head, tail) = line.split_at(70);
    let join = "join --detach --bind 127.0.0.1:0 -o json --data-dir";
    home.tell(&format!("{join} bob knhk-mesh join {head} {tail}"));
    let mut pasted = home.command(&format!("{join} eve"));
    let pasted = pasted.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let pasted = pasted.start();
    pasted.write(format!("`$ knhk-mesh join {head}\n{tail}`").as_bytes()).unwrap();
    assert_eq!(json(&pasted.finish().stdout)["inviters"], 1);

    home.tell("attach reviewer --ttl 7d");
    assert_eq!(home.tell("send reviewer@ADA one").1, "");
    let warned = home.tell("send reveiwer@ada two").1;
    assert!(warned.starts_with("warning:") && warned.contains("mean reviewer@ada?"), "{warned}");
    until("the index of the agents", || {
        let sent = home.json("send Reviewer@ada three --data-dir bob");
        (sent["nearest"] == "reviewer@ada").then_some(())
    });
    assert!(home.tell("inbox --as reveiwer --wait").0.contains("two"), "it was sent");
}

#[cfg(target_os = "linux")]
#[test]
fn a_node_in_a_deep_folder_holds_no_descriptor_of_its_starter() {
    let home = Home::new();
    let deep = "project-folder/".repeat(12);
    let up = home.command("");
    let mut shell = program("sh");
    shell.envs(up.get_envs().filter_map(|(name, value)| Some((name, value?))));
    shell.args(["-c", &format!("\"$0\" {UP} --data-dir {deep} 7>held")]).arg(up.get_program());
    assert!(shell.current_dir(home.folder.root()).finish().status.success());
    home.tell("set k v");
    assert_eq!(home.tell(&format!("get k --data-dir {deep}")).0, "v\n");
    let link =
        std::fs::read_dir(home.folder.path("run/knhk-mesh")).unwrap().next().unwrap().unwrap();
    let pid = link.file_name().into_string().unwrap().replace(|c: char| !c.is_ascii_digit(), "");
    let open = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten();
    let open = Vec::from_iter(open.filter_map(|file| file.path().read_link().ok()));
    assert!(open.iter().any(|file| file.ends_with("state.redb")), "{open:?}");
    assert!(open.iter().all(|file| !file.ends_with("held")), "{open:?}");
}
