//! Kills a repair at one operation of the disk after the other, and then repeats it.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use knhk_mesh_testkit::{Folder, Node, Run, sized, text, until};

use super::site::{BIND, quick};
use crate::disk::faulty_disk;

fn command_in(data: &Path, args: &[&str]) -> Command {
    let mut command = quick();
    command.args(args).arg("--data-dir").arg(data);
    command
}

fn killed_after(operations: usize, mut command: Command) -> Command {
    command.env("LD_PRELOAD", faulty_disk()).env("DISK_LAST_OPERATION", operations.to_string());
    command
}

fn up(data: &Path, more: &[&str]) -> Node {
    Node::named(data, "ada", &[&["up"], more].concat(), &mut quick()).0
}

/// Leaves the folder `ada` with a paused queue and a value in the region `eu`, and its `backup`.
fn stopped_node() -> Folder {
    let folder = Folder::new();
    let ada = up(&folder.path("ada"), &["--region", "eu"]);
    ada.tell(&["task", "add", "q", &"long".repeat(2_000), "--id", "t", "--scope", "region"]);
    ada.tell(&["task", "throttle", "q", "--concurrency", "0", "--scope", "region"]);
    ada.tell(&["file", "put", "file", &folder.write("file", "bytes"), "--scope", "region"]);
    ada.tell(&["backup", &folder.at("backup"), "--with-keys"]);
    ada.stop();
    folder
}

fn assert_whole(ada: &Node) {
    let queues = until("the queues", || {
        let listed = ada.ask(&["task", "list", "--scope", "region"]);
        listed.status.success().then(|| text(&listed.stdout))
    });
    assert!(queues.contains("1 waiting") && queues.contains("paused"), "{queues}");
    assert_eq!(ada.tell(&["file", "get", "file", "-", "--scope", "region"]), "bytes");
}

fn recover(ada: &Node) {
    let said = ada.ask(&["leaders", "recover", "--yes"]);
    let error = text(&said.stderr);
    assert!(said.status.success() || error.contains("nothing to recover"), "{error}");
}

#[test]
fn a_restore_can_be_killed_anywhere_and_no_node_starts_from_a_part_of_it() {
    let folder = stopped_node();
    let data = folder.path("ada");
    let backup = folder.at("backup");
    let restore = || command_in(&data, &["restore", &backup, "--replace"]);
    let mut refusals = 0;
    for last in (0..).step_by(sized(13, 3)) {
        let former = ["state.redb", "leaders.redb"].map(|it| fs::read(data.join(it)).unwrap());
        let has_ended = killed_after(last, restore()).finish().status.success();
        if data.join("restoring").exists() {
            let said = command_in(&data, &["up", BIND[0], BIND[1]]).finish().stderr;
            assert!(text(&said).contains("`knhk-mesh restore` again"), "{}", text(&said));
            refusals += 1;
        }
        restore().succeed();

        let has_former = |aside: &Path| {
            ["state.redb", "leaders.redb"].map(|it| fs::read(aside.join(it)).unwrap_or_default())
                == former
        };
        assert!(fs::read_dir(&data).unwrap().any(|it| has_former(&it.unwrap().path())), "{last}");
        let ada = up(&data, &[]);
        recover(&ada);
        assert_whole(&ada);
        ada.stop();
        if has_ended {
            break;
        }
    }
    assert!(refusals > 0);
}

#[test]
fn a_recovery_can_be_killed_anywhere() {
    let folder = stopped_node();
    for last in (0..).step_by(sized(14, 1)) {
        let data = folder.path(&last.to_string());
        command_in(&data, &["restore", &folder.at("backup")]).succeed();
        let start = command_in(&data, &["up", BIND[0], BIND[1], "-o", "json"]);
        let mut node =
            killed_after(last, start).stdout(Stdio::piped()).stderr(Stdio::null()).start();
        let has_ended = node.take_stdout().line().is_some()
            && command_in(&data, &["leaders", "recover", "--yes"]).finish().status.success();
        node.kill();

        let ada = up(&data, &[]);
        recover(&ada);
        assert_whole(&ada);
        if has_ended {
            assert!(last > 10, "it was never killed");
            break;
        }
    }
}

#[test]
fn a_change_of_region_is_reported_and_can_be_killed_anywhere_and_taken_back() {
    let folder = stopped_node();
    let data = folder.path("ada");
    let ada = up(&data, &["--region", "us"]);
    let status =
        until("the report", || Some(ada.tell(&["status"])).filter(|it| it.contains("region-eu")));
    assert!(
        status.contains("files, tasks or claims") && status.contains("--region eu"),
        "{status}"
    );
    assert!(!data.join("files/region").exists(), "the node would delete these files");
    ada.stop();

    for last in (0..).step_by(sized(7, 1)) {
        let start = command_in(&data, &["up", "--region", "us", BIND[0], BIND[1], "-o", "json"]);
        let mut node =
            killed_after(last, start).stdout(Stdio::piped()).stderr(Stdio::null()).start();
        let has_started = node.take_stdout().line().is_some();
        node.kill();

        let ada = up(&data, &["--region", "eu"]);
        assert_whole(&ada);
        assert!(!ada.tell(&["status"]).contains("set aside"), "{last}");
        ada.stop();
        if has_started {
            break;
        }
    }
}
