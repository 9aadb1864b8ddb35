//! `service`, with scripts in place of the programs of systemd and launchd, and what `mcp` does
//! with services.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Output, Stdio};

use knhk_mesh_testkit::{Node, Process, Run, json, program, text};
use serde_json::json;

use crate::common::free_port;
use crate::common::home::Home;
use crate::mcp::Client;

const UNIT: &str = ".config/systemd/user/knhk-mesh.service";
const UP: &str = "up --detach --name ada --bind 127.0.0.1:0";

/// Runs `service` with nothing but mocks on its path. They note their calls, and fail in the one
/// that contains `failing`.
fn service(home: &Home, line: &str, failing: &str) -> Output {
    let script = "#!/bin/sh\necho \"$*\" >>\"$HOME/calls\"\n\
                  case \"$*\" in *$FAILING*) echo refused >&2; exit 1 ;; esac\n";
    with_mocks(home, &["bin/systemctl", "bin/loginctl"], script, line, failing)
}

fn with_mocks(home: &Home, names: &[&str], script: &str, line: &str, failing: &str) -> Output {
    fs::create_dir_all(home.folder.path("bin")).unwrap();
    for name in names.iter().filter(|it| !home.folder.path(it).exists()) {
        // Another process writes it, because a file that a fork holds open cannot be executed.
        let mut write = program("sh");
        write.args(["-c", "printf %s \"$0\" >\"$1\"", script, &home.folder.at(name)]).succeed();
        fs::set_permissions(home.folder.path(name), fs::Permissions::from_mode(0o700)).unwrap();
    }
    home.folder.write("calls", "");
    let mut command = home.command(&format!("service -o json {line}"));
    command.env("PATH", home.folder.path("bin")).env("FAILING", failing).finish()
}

/// Starts the node as its unit says, and returns the first line of its log too.
fn start_unit(home: &Home) -> (Process, String) {
    let unit = home.read(UNIT);
    let value = |name| unit.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    let words = shlex::split(value("ExecStart=")).unwrap();
    let mut command = program(&words[0]);
    let variables = home.command("");
    command.envs(variables.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.args(&words[1..]).current_dir(value("WorkingDirectory=-"));
    let mut node = command.stderr(Stdio::piped()).start();
    let ready = node.take_stderr().line().unwrap();
    assert!(ready.contains("ready"), "{ready}");
    (node, ready)
}

/// An agent without the `XDG_*` variables.
fn agent(home: &Home) -> Client {
    let mut mcp = home.command("mcp");
    mcp.env_remove("XDG_DATA_HOME").env_remove("XDG_RUNTIME_DIR");
    Client::of(mcp)
}

#[test]
fn a_unit_takes_over_a_detached_node_and_gives_it_back() {
    let home = Home::new();
    home.folder.write("mesh.yaml", "partition: {mode: read_only}\n");
    let first = home.json(&format!("{UP} -c mesh.yaml"));
    let printed = home.tell("service install --print").0;
    assert!(!home.folder.path(".config").exists());

    let done = json(&service(&home, "install", "linger").stdout);
    assert_eq!((&done["unit"], &done["at_boot"]), (&"knhk-mesh.service".into(), &false.into()));
    assert!(done["to_do"].as_str().unwrap().contains("enable-linger"), "{done}");
    assert_eq!(home.read(UNIT), printed);
    let calls = "--user daemon-reload\n--user enable knhk-mesh.service\n\
                 --user restart knhk-mesh.service\n";
    assert!(home.read("calls").contains(calls), "{}", home.read("calls"));
    let refused = agent(&home).call("whoami", json!({}));
    let help = refused["error"]["help"].as_str().unwrap();
    assert!(help.contains("systemctl --user start knhk-mesh.service"), "{refused}");

    let (mut node, ready) = start_unit(&home);
    let status = home.json("status");
    assert_eq!((&status["name"], &status["partition_mode"]), (&"ada".into(), &"read_only".into()));
    assert!(ready.contains(first["addresses"][0].as_str().unwrap()), "{ready}");
    assert_eq!(json(&service(&home, "install", "nothing").stdout)["at_boot"], true);
    assert_eq!(node.wait().code(), Some(0));
    assert_eq!(home.read(UNIT), printed);

    assert!(service(&home, "uninstall", "nothing").status.success());
    assert!(home.read("calls").contains("disable --now") && !home.folder.path(UNIT).exists());
    assert!(agent(&home).address().ends_with("@ada"), "it starts the node of its user again");
}

#[test]
fn an_installation_that_fails_leaves_the_node_running() {
    let home = Home::new();
    home.tell(UP);
    let mut without = home.command("service install -o json");
    let without = without.env("PATH", home.folder.path("none")).finish();
    assert_eq!(json(&without.stderr)["error"]["code"], "no_systemd");
    for failing in ["show-environment", "enable", "restart"] {
        let output = service(&home, "install", failing);
        assert_eq!(output.status.code(), Some(1));
        assert!(text(&output.stderr).contains("refused"), "{}", text(&output.stderr));
        assert!(!home.folder.path(UNIT).exists());
        assert!(!home.folder.path("share/knhk-mesh/service.json").exists());
        home.tell("status");
    }
}

#[test]
fn an_agent_neither_founds_a_second_mesh_nor_starts_the_node_of_run() {
    let home = Home::new();
    home.tell(UP);
    home.tell("set plan x");
    let mut agent = agent(&home);
    let note = agent.call("note_get", json!({ "key": "plan" }));
    assert_eq!(note["note"]["untrusted"]["value"], "x", "{note}");
    assert_eq!(agent.call("inbox", json!({ "wait_seconds": "10ms" }))["messages"], json!([]));
    let name = agent.address().replace("@ada", "");
    let sent = agent.call("send", json!({ "to": format!("{name}x@ADA"), "text": "hi" }));
    assert_eq!(sent["nearest"], format!("{name}@ADA"), "{sent}");
    home.tell("down");

    home.folder.write("mesh.yaml", "partition: {mode: read_only}\n");
    let options = ["-c", "mesh.yaml", "--bind", "127.0.0.1:0"];
    let folder = home.folder.path("share/knhk-mesh");
    Node::start_with(&folder, &options, &mut home.command("")).kill();
    let refused = agent.call("whoami", json!({}));
    let help = refused["error"]["help"].as_str().unwrap();
    assert!(help.contains("knhk-mesh run --config=mesh.yaml"), "{refused}");
    assert!(!home.folder.path(".local/share").exists());

    // The unit gets the options of `run`, and a person may still choose `up`.
    assert!(service(&home, "install", "nothing").status.success());
    let node = start_unit(&home);
    assert_eq!(home.json("status")["partition_mode"], "read_only");
    drop(node);
    assert!(home.tell("up --detach").1.contains("does not use the options of `run`"));
}

#[test]
fn expose_and_reach_have_units_and_the_url_is_in_none() {
    let home = Home::new();
    home.tell(UP);
    let install = |words: &str| {
        service(&home, "status", "nothing");
        let mut command = home.command(&format!("service install -o json -- {words}"));
        command.env("PATH", home.folder.path("bin")).env("FAILING", "nothing").finish()
    };
    for wrong in ["echo", "reach llm", "expose llm", "expose llm llm", "reach a@b --pool --port 9"]
    {
        assert_eq!(install(wrong).status.code(), Some(2), "{wrong}");
    }
    assert!(install("expose llm http://127.0.0.1:9 --concurrency 4").status.success());
    let reach = format!("reach llm --pool --port {}", free_port());
    let url = |words: &str| json(&install(words).stdout)["url"].as_str().unwrap().to_owned();
    let (first, again, new) = (url(&reach), url(&reach), url(&format!("{reach} --new-secret")));
    assert!(first == again && first != new);
    let unit = home.read(".config/systemd/user/knhk-mesh-reach-llm.service");
    assert!(unit.contains("\"--pool\"") && unit.contains("StandardOutput=null"), "{unit}");
    assert!(!unit.contains("--new-secret"), "{unit}");
    assert!(unit.contains("\nWorkingDirectory=-/"), "{unit}");

    assert!(service(&home, "uninstall --reach llm", "nothing").status.success());
    let units = json(&service(&home, "status", "nothing").stdout);
    assert_eq!((units.as_array().unwrap().len(), &units[0]["expose"]), (1, &json!("llm")));
}

#[test]
fn a_worker_has_a_unit_beside_that_of_its_node() {
    const WORKER: &str = ".config/systemd/user/knhk-mesh-work-q.service";
    let home = Home::new();
    home.tell(UP);
    let install = |options: &str, failing: &str| {
        // The mocks are in place after the first call, and `-o` has to stand before `--`.
        service(&home, "status", "nothing");
        let mut command = home.command(&format!("service install -o json {options}"));
        command.env("PATH", home.folder.path("bin")).env("FAILING", failing).finish()
    };
    for wrong in ["-j 2", "--work q", "--work q/x -- /bin/echo", "--work q -I{} -- /bin/echo"] {
        assert_eq!(install(wrong, "nothing").status.code(), Some(2), "{wrong}");
    }
    assert_eq!(install("--work q -- missing", "nothing").status.code(), Some(127));
    assert_eq!(install("--work q -- /bin/echo", "restart").status.code(), Some(1));
    assert!(!home.folder.path(WORKER).exists());

    let options = "--work q -j 2 -I{} --ok-exit 0,1 --drain 5m -- /bin/echo 100%$x\"; {}";
    let done = json(&install(options, "nothing").stdout);
    assert!(done["to_do"].as_str().unwrap().contains("service install"), "{done}");
    assert!(home.read("calls").contains("--user restart knhk-mesh-work-q.service\n"));
    let unit = home.read(WORKER);
    let value = |name| unit.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    assert_eq!(
        ["KillMode=", "TimeoutStopSec=", "After="].map(value),
        ["mixed", "330", "knhk-mesh.service"]
    );
    assert_eq!(value("Environment="), format!("\"PATH={}\"", home.folder.at("bin")));
    let words = shlex::split(&value("ExecStart=").replace("%%", "%").replace("$$", "$")).unwrap();
    let mut worker = home.command("");
    worker.args(&words[1..]).current_dir(value("WorkingDirectory=")).stdout(Stdio::null());
    let worker = worker.stderr(Stdio::null()).start();
    home.tell("task add q body --id a");
    home.tell("task wait q");
    assert_eq!(home.tell("task result q a").0, "100%$x\"; body\n");
    drop(worker);

    assert!(install("--work other -- /bin/echo", "nothing").status.success());
    assert!(install("", "nothing").status.success());
    let queues = || {
        let units = json(&service(&home, "status", "nothing").stdout);
        json!(Vec::from_iter(units.as_array().unwrap().iter().map(|unit| &unit["queue"])))
    };
    assert_eq!(queues(), json!([null, "other", "q"]));
    assert!(service(&home, "uninstall --work other", "nothing").status.success());
    assert_eq!(service(&home, "uninstall --work other", "nothing").status.code(), Some(5));
    assert_eq!(queues(), json!([null, "q"]));
    assert!(service(&home, "uninstall", "nothing").status.success());
    assert_eq!(queues(), json!([]));
}

/// Runs `service` on a machine that has only a `launchctl`.
fn with_launchd(home: &Home, line: &str, failing: &str) -> Output {
    with_mocks(home, &["bin/launchctl"], include_str!("launchctl.sh"), line, failing)
}

fn launchd_states(home: &Home) -> serde_json::Value {
    let units = json(&with_launchd(home, "status", "nothing").stdout);
    units.as_array().unwrap().iter().map(|unit| json!([unit["queue"], unit["state"]])).collect()
}

#[test]
fn launchd_takes_over_a_node_and_runs_a_worker() {
    const JOB: &str = "Library/LaunchAgents/knhk-mesh.plist";
    let home = Home::new();
    home.tell(UP);
    let succeed = |line: &str| {
        let output = with_launchd(&home, line, "nothing");
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        json(&output.stdout)
    };
    let daemon = succeed("install --system --print");
    assert!(daemon["text"].as_str().unwrap().contains("<key>UserName</key>"), "{daemon}");
    // The second time, the job is loaded already.
    for _ in 0..2 {
        let done = succeed("install");
        assert_eq!((&done["unit"], &done["at_boot"]), (&"knhk-mesh.plist".into(), &false.into()));
        assert_eq!(home.json("status")["name"], "ada");
        assert_eq!(launchd_states(&home), json!([[null, "active"]]));
    }
    assert!(home.read(JOB).contains("<key>SuccessfulExit</key><false/>"));

    succeed("install --work a--b --drain 5m -I{} -- /bin/echo <&> {}");
    home.tell("task add a--b body --id a");
    home.tell("task wait a--b");
    assert_eq!(home.tell("task result a--b a").0, "<&> body\n");
    let worker = home.read("Library/LaunchAgents/knhk-mesh-work-a--b.plist");
    assert!(worker.contains("<key>ExitTimeOut</key><integer>330</integer>"), "{worker}");
    assert_eq!(launchd_states(&home), json!([[null, "active"], ["a--b", "active"]]));
    succeed("uninstall --work a--b");

    home.tell("down");
    let refused = agent(&home).call("whoami", json!({}));
    let help = refused["error"]["help"].as_str().unwrap();
    assert!(help.contains("launchctl kickstart gui/") && help.contains("/knhk-mesh"), "{help}");
    succeed("uninstall");
    assert_eq!(launchd_states(&home), json!([]));
    assert!(!home.folder.path("share/knhk-mesh/service.json").exists());
}

#[test]
fn an_installation_that_launchd_fails_leaves_the_node_running() {
    let home = Home::new();
    home.tell(UP);
    let causes =
        [("print", "log in at the screen"), ("bootstrap", "refused"), ("the job", "exit code 78")];
    for (failing, cause) in causes {
        let output = with_launchd(&home, "install", failing);
        assert_eq!(output.status.code(), Some(1));
        assert!(text(&output.stderr).contains(cause), "{}", text(&output.stderr));
        assert_eq!(launchd_states(&home), json!([]));
        assert!(!home.folder.path("share/knhk-mesh/service.json").exists());
        home.tell("status");
    }
}
