//! Nodes that start from files, and their probes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use knhk_mesh_testkit::{
    DETECTION_TIMEOUT, Folder, Node, Run, TIMEOUT, command, json, text, until,
};

use crate::common::{free_port, printed, run};
use crate::docs::{Detached, blocks, read, shell};

fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// The status and the body of the answer to a request such as `GET /livez`.
fn answer(address: &str, request: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    let request = format!("{request} HTTP/1.1\r\nHost: mesh-0.mesh.svc\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut whole = String::new();
    stream.read_to_string(&mut whole).ok()?;
    let (head, body) = whole.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.into()))
}

fn probed(address: &str) -> [u16; 3] {
    let status = |path| until(path, || answer(address, &format!("GET {path}"))).0;
    ["/livez", "/startupz", "/readyz"].map(status)
}

#[test]
fn a_first_node_that_is_alone_is_alive_founds_nothing_and_serves_only_its_probes() {
    let (folder, probes) = (Folder::new(), free_address());
    let founded =
        json(printed(&format!("fleet found {} a b c -o json", folder.at("f"))).as_bytes());
    let options = ["--secret-file", &folder.at("f/nodes/a"), "--probes", &probes];
    let node = Node::start(&folder.path("a"), &options);
    let status = node.json(&["status"]);
    assert_eq!(
        [&status["mesh"], &status["node"]],
        [&founded["mesh"], &founded["nodes"][0]["node"]]
    );
    assert_eq!(status["name"], "a");
    until("the start", || (probed(&probes) == [200, 200, 503]).then_some(()));
    assert!(answer(&probes, "GET /readyz").unwrap().1.contains("recovering"));
    let problems = node.json(&["status"])["problems"].to_string();
    assert!(problems.contains("new fleet"), "{problems}");
    assert!(!problems.contains("state.redb") && !problems.contains("RECOVERY"), "{problems}");
    #[cfg(feature = "telemetry")]
    until("metrics", || answer(&probes, "GET /metrics").filter(|it| it.1.contains("# TYPE mesh_")));
    for path in ["/", "/v1/status", "/metrics/../v1/keys", "/dashboards/global_overview.json"] {
        assert_eq!(answer(&probes, &format!("GET {path}")).unwrap().0, 404, "{path}");
    }
    assert_eq!(answer(&probes, "POST /livez").unwrap().0, 405);

    node.kill();
    let other =
        format!("run --secret-file {} --data-dir {}", folder.at("f/nodes/b"), folder.at("a"));
    assert!(text(&run(&other).stderr).contains("belongs to another node key"));
    // A volume of Kubernetes may come back with other modes.
    let mode = std::fs::Permissions::from_mode(0o660);
    std::fs::set_permissions(folder.path("a/node.key"), mode).unwrap();
    let node = Node::start(&folder.path("a"), &options[..2]);
    assert_eq!(node.json(&["status"])["node"], status["node"]);
}

#[test]
fn a_service_waits_for_an_inviter_and_a_revoked_invitation_admits_nobody() {
    let (folder, probes) = (Folder::new(), free_address());
    let up = ["up", "--bind", "127.0.0.1:0"];
    let (ada, _) = Node::member(&folder.path("ada"), &up, &mut command());
    let invitation = printed(&format!("fleet invite {} --ephemeral", folder.at("ada")));
    let file = folder.write("invitation", &invitation);
    let line = |name: &str| {
        let (data, seed) = (folder.at(name), &ada.address);
        format!("run --bind 127.0.0.1:0 --invitation-file {file} --data-dir {data} --seeds {seed}")
    };
    ada.signal(rustix::process::Signal::STOP);
    let mut worker = command();
    worker.args(line("worker").split(' ')).args(["--probes", &probes]).stderr(Stdio::null());
    let _worker = worker.start();
    assert_eq!(probed(&probes), [200, 503, 503]);

    let status = format!("status --timeout 200ms --data-dir {}", folder.at("worker"));
    until("`status` to say what the node waits for", || {
        let output = run(&status);
        let said = text(&output.stderr);
        assert!(!output.status.success());
        (said.contains("waits for an inviter") && said.contains(&ada.address)).then_some(())
    });
    let examined = run(&format!("doctor --data-dir {}", folder.at("worker")));
    assert!(!examined.status.success() && text(&examined.stdout).contains("waits for an inviter"));
    let unreached = "mesh_problem_code=\"unreached\"}";
    let metrics = || answer(&probes, "GET /metrics").unwrap().1;
    #[cfg(feature = "telemetry")]
    until("the problem", || metrics().contains(&format!("{unreached} 1")).then_some(()));

    ada.signal(rustix::process::Signal::CONT);
    until("readiness", || (probed(&probes) == [200; 3]).then_some(()));
    until("the end of the problem", || {
        (!metrics().contains(&format!("{unreached} 1"))).then_some(())
    });
    assert_eq!(std::fs::read(folder.path("worker/control.sock.lock")).unwrap(), b"");

    let join = ["join", &invitation, "--bind", "127.0.0.1:0", "--via", &ada.address];
    let (laptop, greeting) = Node::member(&folder.path("laptop"), &join, &mut command());
    assert_eq!(greeting["ephemeral"], true);
    assert_eq!(laptop.json(&["fleet", "revoke", &file])["new"], true);
    until("the revocation", || ada.tell(&["denied"]).contains("denied").then_some(()));
    let refused = run(&line("late"));
    assert_eq!(refused.status.code(), Some(8));
    assert!(text(&refused.stderr).contains("revoked"), "{}", text(&refused.stderr));
}

#[test]
fn a_standing_invitation_is_for_ephemeral_members_unless_it_says_otherwise() {
    let folder = Folder::new();
    let (ada, _) = Node::named(&folder.path("ada"), "ada", &["up"], &mut command());

    for (name, flag, is_ephemeral) in [("job", "", true), ("bob", " --permanent", false)] {
        let invitation = printed(&format!("fleet invite {}{flag}", folder.at("ada")));
        let join = ["join", invitation.trim(), "--via", &ada.address];
        let (_node, greeting) = Node::named(&folder.path(name), name, &join, &mut command());
        assert_eq!(greeting["ephemeral"], is_ephemeral, "{name}");
    }

    let both = run(&format!("fleet invite {} --ephemeral --permanent", folder.at("ada")));
    assert_eq!(both.status.code(), Some(2));
}

#[test]
#[cfg(feature = "telemetry")]
fn the_probes_and_the_metrics_can_have_one_port() {
    let (folder, address) = (Folder::new(), free_address());
    let _node = Node::start(&folder.path("a"), &["--probes", &address, "--metrics", &address]);
    until("metrics", || {
        answer(&address, "GET /metrics").filter(|it| it.1.contains("# TYPE mesh_"))
    });
    until("readiness", || (probed(&address) == [200; 3]).then_some(()));
}

#[test]
#[cfg(feature = "telemetry")]
fn a_warning_is_in_the_status_the_log_and_the_metrics_until_it_ends() {
    let (folder, probes) = (Folder::new(), free_address());
    let start =
        |name: &str, how: &[&str]| Node::named(&folder.path(name), name, how, &mut command()).0;
    let ada = start("ada", &["up", "--probes", &probes]);
    let invitation = ada.json(&["invite"])["invitation"].as_str().unwrap().to_owned();
    let bob = start("bob", &["join", &invitation]);
    let copies = || ada.json(&["status"])["copies"][0]["current"].as_array().map(Vec::len);
    until("two copies", || (copies() == Some(2)).then_some(()));

    let await_metric = |count: u32| {
        let line = format!(
            "mesh_health_warnings{{mesh_region=\"local\",mesh_problem_code=\"one_copy\"}} {count}"
        );
        until("the metric", || answer(&probes, "GET /metrics").filter(|it| it.1.contains(&line)));
    };
    bob.stop();
    await_metric(1);
    until("a check that passes", || ada.ask(&["status", "--check"]).status.success().then_some(()));
    let status = ada.json(&["status"]);
    assert_eq!(status["warnings"][0]["code"], "one_copy");
    assert_eq!(ada.logged("member offline")["name"], "bob");
    while ada.logged("warning")["code"] != "one_copy" {}

    let _bob = start("bob", &["up"]);
    assert_eq!(ada.logged("warning ended")["code"], "one_copy");
    await_metric(0);
}

#[test]
fn unusable_secrets_are_named_and_found_no_mesh() {
    let folder = Folder::new();
    printed(&format!("fleet found {} a b c", folder.at("f")));
    let whole = std::fs::read_to_string(folder.path("f/nodes/a")).unwrap();
    let cut = folder.write("cut", &whole[..whole.len() - 9]);
    let invitation =
        folder.write("invitation", &printed(&format!("fleet invite {}", folder.at("f"))));
    for (options, told) in [
        (format!("--secret-file {cut}"), "not the complete secret"),
        (format!("--secret-file {}", folder.at("f/nodes")), "is a folder"),
        (format!("--invitation-file {}", folder.at("none")), "none"),
        (format!("--invitation-file {invitation}"), "holds no address"),
        (format!("--invitation-file {invitation} --secret-file {cut}"), "no effect"),
    ] {
        for start in ["run", "up"] {
            let output = run(&format!("{start} {options} --data-dir {}", folder.at("data")));
            let said = text(&output.stderr);
            assert_eq!(output.status.code(), Some(78), "{start} {options}: {said}");
            assert!(said.contains(told) && !said.contains("knhkn1a"), "{said}");
            assert!(!folder.path("data/membership").exists());
        }
    }
    for names in ["a b", "a b a", "a b ../c"] {
        let output = run(&format!("fleet found {} {names}", folder.at("g")));
        assert!(output.status.code() == Some(2) && !folder.path("g").exists(), "{names}");
    }
}

#[test]
fn three_lasting_nodes_and_a_worker_start_at_once_as_the_guide_says() {
    let nodes = Detached::new();
    let script = blocks(&read("docs/FLEETS.md"), "Try it on one machine").concat();
    let log = std::fs::File::create(nodes.path("log")).unwrap();
    let mut guide = shell(nodes.root(), &script);
    let mut guide = guide.stdout(log.try_clone().unwrap()).stderr(log).start();
    let ended = guide.wait_within(DETECTION_TIMEOUT);
    let said = std::fs::read_to_string(nodes.path("log")).unwrap();
    assert!(ended.success() && said.contains("\nfirst\n") && said.contains("is revoked"), "{said}");
}

#[test]
fn the_key_for_a_recovery_can_come_through_a_pipe() {
    let folder = Folder::new();
    printed(&format!("fleet found {} a b c", folder.at("f")));
    let node = Node::start(&folder.path("a"), &["--secret-file", &folder.at("f/nodes/a")]);
    let mut recover = node.command(&["leaders", "recover", "--key", "/dev/stdin", "--yes"]);
    let recover = recover.stdin(Stdio::piped()).stdout(Stdio::piped()).start();
    let key = std::fs::read(folder.path("f/operator.key")).unwrap();
    recover.write(&key).unwrap();
    let output = recover.finish();
    assert!(output.status.success() && text(&output.stdout).contains("epoch 1"));
}
