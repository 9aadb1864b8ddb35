//! `doctor` finds each of its faults.

use std::net::{SocketAddr, UdpSocket};
use std::os::unix::net::UnixListener;
use std::process::Output;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::common::home::Home;
use crate::common::{free_port, run};
use knhk_mesh::admission::Grant;
use knhk_mesh::clock::WallClock;
use knhk_mesh_core::time::WallMs;
use knhk_mesh_testkit::{Folder, Node, command, json, key_of_commands, on_loopback, text};
use rustix::process::Signal;
use serde_json::Value;

fn doctor(options: &str) -> Output {
    run(&format!("doctor -o json {options}"))
}

/// The result of `check` whose detail contains `about`.
fn found<'a>(checks: &'a Value, check: &str, about: &str) -> &'a Value {
    let mut all = checks.as_array().unwrap().iter();
    let this = |one: &&Value| {
        one["check"] == check && one["detail"].as_str().is_some_and(|told| told.contains(about))
    };
    all.find(this).unwrap_or_else(|| panic!("no {check} about {about:?} in {checks}"))
}

/// Expects that `options` leads to a failed `check` about `about`, with help, and to exit code 1.
fn fails(options: &str, check: &str, about: &str) {
    let output = doctor(options);
    assert_eq!(output.status.code(), Some(1), "{}", text(&output.stdout));
    let checks = json(&output.stdout);
    let one = found(&checks, check, about);
    assert_eq!(one["state"], "fail", "{one}");
    assert!(one["help"].as_str().is_some_and(|help| !help.is_empty()), "{one}");
    assert_eq!(json(&output.stderr)["error"]["code"], "unhealthy");
}

/// A port of loopback that was free just now.
fn free() -> SocketAddr {
    UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

fn seeded_by(folder: &Folder, seed: &str) -> String {
    let yaml = format!("bootstrap:\n  seeds: [\"{seed}\"]\n");
    format!("-c {} --bind {}", folder.write("seeded.yaml", &yaml), free())
}

#[test]
fn a_host_without_faults_passes() {
    let folder = Folder::new();
    let data = folder.at("data");
    assert!(run(&format!("keygen --data-dir {data}")).status.success());
    let options = format!("--bind {} --data-dir {data} --clock-reference {}", free(), now_ms());
    let output = doctor(&options);
    let checks = json(&output.stdout);
    assert_eq!(output.status.code(), Some(0), "{checks}");
    for check in ["configuration", "key", "data_dir", "port", "open_files", "clock", "seed"] {
        assert_eq!(found(&checks, check, "")["state"], "ok", "{check}");
    }
    let told = text(&run(&format!("doctor {options}")).stdout);
    assert!(told.contains("ok    port: 127.0.0.1:"), "{told}");
}

#[test]
fn a_running_node_is_no_fault_of_its_own() {
    let folder = Folder::new();
    let node = Node::start(&folder.path("data"), &[]);
    let output = doctor(&format!("--bind {} --data-dir {}", node.address, folder.at("data")));
    let checks = json(&output.stdout);
    assert_eq!(output.status.code(), Some(0), "{checks}");
    let process = format!("this node runs as process {}", node.process.id());
    assert_eq!(found(&checks, "running", &process)["state"], "ok");
    assert_eq!(found(&checks, "addresses", &node.address)["state"], "ok");
    assert_eq!(found(&checks, "network", "no other member yet")["state"], "ok");
    let mut names = checks.as_array().unwrap().iter().map(|check| &check["check"]);
    assert!(names.all(|name| name != "port" && name != "data_dir"), "{checks}");
}

#[test]
fn a_node_that_does_not_answer_is_not_taken_for_another_one() {
    let folder = Folder::new();
    let node = Node::start(&folder.path("data"), &[]);
    node.signal(Signal::STOP);
    let output = doctor(&format!("--bind {} --data-dir {}", node.address, folder.at("data")));
    node.signal(Signal::CONT);

    let checks = json(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{checks}");
    assert_eq!(found(&checks, "running", "has not answered")["state"], "fail");
    let mut names = checks.as_array().unwrap().iter().map(|check| &check["check"]);
    assert!(names.all(|name| name != "port" && name != "data_dir"), "{checks}");
}

#[test]
fn a_silent_socket_is_a_fault_unless_the_data_folder_is_free() {
    let folder = Folder::new();
    Node::start(&folder.path("data"), &[]).stop();
    let _silent = UnixListener::bind(folder.path("silent.sock")).unwrap();
    let is_reported = |option: &str, path: &str| {
        let mut doctor = command();
        doctor.args(["doctor", "--bind", "127.0.0.1:0", option, &folder.at(path)]);
        // In the shared home, other tests leave a folder that would count as the default one.
        doctor.env("XDG_DATA_HOME", folder.path("home"));
        doctor.env("KNHK_MESH_CONTROL_SOCKET", folder.path("silent.sock"));
        text(&doctor.output().unwrap().stdout).contains("has not answered")
    };

    assert!(is_reported("--identity", "data/node.key"));
    assert!(!is_reported("--data-dir", "data"));
}

#[test]
fn a_taken_port_is_found_with_its_holder() {
    let held = UdpSocket::bind("127.0.0.1:0").unwrap();
    let addr = held.local_addr().unwrap();
    let holder = format!("(process {})", std::process::id());
    let about = if cfg!(target_os = "linux") { holder.as_str() } else { "is in use" };
    fails(&format!("--bind {addr}"), "port", about);
    // An address for documentation, which no host has.
    let folder = Folder::new();
    let yaml = "network:\n  insecure: true\n";
    let options = format!("-c {} --bind 192.0.2.1:9000", folder.write("mesh.yaml", yaml));
    fails(&options, "port", "is not an address of this host");
}

#[test]
fn a_wrong_clock_is_found() {
    let bind = free();
    // The command may take seconds to start on a busy machine.
    for off in [now_ms() + 1_055_000, now_ms() - 1_045_000] {
        fails(&format!("--bind {bind} --clock-reference {off}"), "clock", "10");
    }
}

#[cfg(unix)]
#[test]
fn a_key_that_cannot_or_must_not_be_read_is_found() {
    use std::os::unix::fs::PermissionsExt;
    let folder = Folder::new();
    let file = folder.at("ada.key");
    assert!(run(&format!("keygen --identity {file}")).status.success());
    let options = format!("--bind {} --identity {file}", free());
    for (mode, about) in [(0o000, "cannot read it"), (0o644, "readable by others")] {
        std::fs::set_permissions(&file, PermissionsExt::from_mode(mode)).unwrap();
        fails(&options, "key", about);
    }
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
    std::fs::write(&file, "abc\n").unwrap();
    fails(&options, "key", "holds no key");
    std::fs::remove_file(&file).unwrap();
    fails(&options, "key", "does not exist");
}

#[test]
fn a_missing_region_is_found_and_a_wrong_file_ends_with_78() {
    let folder = Folder::new();
    let yaml = "topology: hierarchical\n";
    let file = folder.write("mesh.yaml", yaml);
    fails(&format!("-c {file} --bind {}", free()), "configuration", "several regions");
    let wrong = folder.write("wrong.yaml", "gossip:\n  fanout: 0\n");
    let output = doctor(&format!("-c {wrong}"));
    assert_eq!(output.status.code(), Some(78));
    assert_eq!(json(&output.stderr)["error"]["code"], "bad_configuration");
}

#[test]
fn seeds_that_do_not_answer_are_found_and_the_own_address_is_not_one_of_them() {
    let folder = Folder::new();
    fails(&seeded_by(&folder, &free().to_string()), "seed", "no answer in time");
    fails(&seeded_by(&folder, "no-such-host.invalid:9000"), "seed", "has no address");
    let own = free();
    let yaml = format!("bootstrap:\n  seeds: [\"{own}\"]\n");
    let options = format!("-c {} --bind {own}", folder.write("own.yaml", &yaml));
    let checks = json(&doctor(&options).stdout);
    assert_eq!(found(&checks, "seed", "this node itself")["state"], "ok");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seed_answers_and_its_clock_is_compared() {
    let folder = Folder::new();
    let seed = |off: i64| {
        let wall = WallMs(now_ms().saturating_add_signed(off));
        let clock = if off == 0 { WallClock::system() } else { WallClock::manual(wall) };
        on_loopback().user_key(key_of_commands()).clock(clock).join()
    };
    let right = seed(0).await.unwrap();
    let checks = json(&doctor(&seeded_by(&folder, &right.local_addr().to_string())).stdout);
    assert_eq!(found(&checks, "seed", "answers")["state"], "ok");
    assert_eq!(found(&checks, "clock", "1 other clock")["state"], "ok");
    let members = right.status().await.unwrap().members;
    assert_eq!(members, 1, "the doctor joined nothing");
    for (off, about) in [(60_000, "ahead of this clock"), (-60_000, "behind this clock")] {
        let wrong = seed(off).await.unwrap();
        fails(&seeded_by(&folder, &wrong.local_addr().to_string()), "clock", about);
        fails(&format!("--bind {}", wrong.local_addr()), "clock", about);
        wrong.close().await;
    }
    right.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seed_of_another_mesh_and_a_folder_in_use_are_found() {
    let folder = Folder::new();
    let data = folder.at("data");
    let node = on_loopback().data_dir(folder.path("data")).join().await.unwrap();
    let yaml = format!("mesh:\n  name: other\nbootstrap:\n  seeds: [\"{}\"]\n", node.local_addr());
    let file = folder.write("other.yaml", &yaml);
    fails(&format!("-c {file} --bind {}", free()), "seed", "another mesh");
    let options = format!("--bind {} --data-dir {data}", free());
    fails(&options, "data_dir", "in use");
    node.close().await;
    let file = folder.write("alone.yaml", "mesh:\n  name: other\n");
    let foreign = format!("-c {file} --bind {} --data-dir {data}", free());
    fails(&foreign, "data_dir", "another mesh");
    let after = doctor(&options);
    assert_eq!(after.status.code(), Some(0), "{}", text(&after.stdout));
    let file = std::fs::File::options().write(true).open(folder.path("data/state.redb")).unwrap();
    file.set_modified(SystemTime::now() + Duration::from_secs(30)).unwrap();
    fails(&options, "clock", "last write");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_seed_that_admits_members_only_is_asked_with_the_own_pass() {
    let folder = Folder::new();
    let seed = on_loopback().found().join().await.unwrap();
    let invitation = seed.invite(Grant::default()).await.unwrap();
    let bob = on_loopback().data_dir(folder.path("bob")).invitation(invitation).join();
    bob.await.unwrap().close().await;
    let seeds = seeded_by(&folder, &seed.local_addr().to_string());
    let checks = json(&doctor(&format!("{seeds} --data-dir {}", folder.at("bob"))).stdout);
    assert_eq!(found(&checks, "seed", "answers")["state"], "ok");
    fails(&format!("{seeds} --data-dir {}", folder.at("eve")), "seed", "another mesh");
    seed.close().await;
}

#[test]
fn a_member_is_checked_and_run_with_a_shared_file_where_up_has_placed_it() {
    let home = Home::new();
    let port = free_port();
    let yaml = format!(
        "topology: multi_region_leaders\nregions: [{{name: us}}, {{name: eu}}]\n\
         network: {{port: {port}}}\nbootstrap: {{seeds: ['127.0.0.1:{port}']}}\n"
    );
    let file = home.folder.write("mesh.yaml", &yaml);
    home.tell("up --detach --data-dir n --bind 127.0.0.1:0 --name eu1 --region eu --zone z7");
    home.tell("down --data-dir n");

    let checks = home.json("doctor -c mesh.yaml --data-dir n");
    assert!(!found(&checks, "port", "is free").to_string().contains("127.0.0.1"), "{checks}");
    assert_eq!(found(&checks, "seed", "this node itself")["state"], "ok");

    let zoned = home.folder.write("zoned.yaml", &yaml.replace("name: eu", "name: eu, zones: [a]"));
    let node = Node::start(&home.folder.path("n"), &["-c", &zoned, "--bind", "127.0.0.1:0"]);
    assert_eq!(node.logged("this node runs without its zone")["zone"], "z7");
    node.stop();

    // A flag moves the node, and it does not move back without one.
    for (flags, region) in [(&[][..], "eu"), (&["--region", "us"][..], "us"), (&[][..], "us")] {
        let args = [&["-c", file.as_str(), "--bind", "127.0.0.1:0"][..], flags].concat();
        let node = Node::start(&home.folder.path("n"), &args);
        assert_eq!(node.json(&["status"])["region"], region);
        node.stop();

        let (shown, _) = home.tell("config show -c mesh.yaml --data-dir n");
        assert!(shown.contains("eu1"), "{shown}");
        assert_eq!(shown.contains("z7"), region == "eu", "{shown}");
    }

    let other = home.folder.write("other.yaml", &yaml.replace("name: us", "name: ap"));
    let options = format!("-c {other} --data-dir {}", home.folder.at("n"));
    fails(&options, "configuration", "several regions");
}
