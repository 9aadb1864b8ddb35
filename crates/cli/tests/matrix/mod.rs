//! A table of all commands, with their output, errors and exit codes, as text and JSON. A command
//! without a row is an error.

mod signals;

use std::process::Output;

use crate::common::{repository, run};
use knhk_mesh_testkit::{Folder, Node, Run, command, text};

use serde_json::Value;

/// A command that succeeds, and one that fails. `DIR` is the folder of the test, and `A` the data
/// folder of a node.
struct Row {
    name: &'static str,
    well: &'static str,
    /// The names in the JSON object, or in the objects of the JSON list.
    names: &'static str,
    wrong: &'static str,
    exit: i32,
    code: &'static str,
}

const fn row(
    name: &'static str,
    well: &'static str,
    names: &'static str,
    wrong: &'static str,
    exit: i32,
    code: &'static str,
) -> Row {
    Row { name, well, names, wrong, exit, code }
}

const LISTED: &str = "key type value author author_name at_ms concurrent";
const GOT: &str = "key type value author at_ms concurrent node node_name";
const FILE: &str = "name size hash executable author author_name agent at_ms expires_ms holders";
const FETCHED: &str =
    "name size hash executable author author_name agent at_ms expires_ms holders resumed_at";
const WRITTEN: &str = "key author incarnation seq";
const STATUS: &str = "name node incarnation mesh region state problems others members links \
                      converged lag_ms root records clock_skew_ms partition partition_mode \
                      reachable required recovery_ms storage storage_error others_bytes \
                      others_error seeds refused only_voter release protocol mesh_version \
                      releases upgrade health ephemeral admin admins paths reach copies frozen \
                      rights zone zones zone_warnings warnings";
const DRILL: &str = "agents minority runs detection_ms recovery_ms agreement_ms false_alarms \
                     node_seconds lost_writes acknowledged_writes writes_not_refused \
                     majority_writes_refused undetected unrecovered";
const LIARS: &str = "share converged rounds honest_convicted honest_evicted \
                     equivocators_unconvicted forged_accepted kinds";
const MEMBER: &str = "name node mesh addresses invitation invitation_addresses advice inviters \
                      page absent_namesakes retired ephemeral admin rights invitation_until_ms";
const PEER: &str = "name node address region state rtt_ms reputation link release protocol \
                    mesh_version admin path relay frozen rights zone";
const AGENT: &str = "address node region skills state note";
const GROUP: &str = "region epoch term leader voters silent zones zone_warning";
const CLAIM: &str = "name state holder node fence left_ms";
const TASK: &str = "id number state body body_file after attempts max_attempts limit_ms holder \
                    fence left_ms result result_file error priority author added_ms \
                    signed_by result_signed_by";
const TOKEN: &str = "id agent rights created_ms until_ms session";
const SENT: &str = "id to to_name agent at_ms state";
const CERTIFICATE: &str = "kind subject issuer key mesh node rights not_before not_after state";
const DEV: &str = "agents nodes transport interval_ms fanout setup_ms updates lost misdirected \
                   converged convergence_ms rounds copies_per_agent bytes_per_agent_per_s \
                   cpu_ms_per_update rss_bytes";

/// The order matters, because later rows use what earlier ones created.
const ROWS: &[Row] = &[
    row("set", "set k v --data-dir A", WRITTEN, "set k v --data-dir DIR/none", 3, "unreachable"),
    row("get", "get k --data-dir A", GOT, "get nothing --data-dir A", 5, "not_found"),
    row("list", "list k --data-dir A", LISTED, "list --data-dir DIR/none", 3, "unreachable"),
    row("incr", "incr n --data-dir A", WRITTEN, "incr n many --data-dir A", 2, "usage"),
    row("add", "add s x --data-dir A", WRITTEN, "add s x --data-dir A --node 9", 5, "not_found"),
    row("remove", "remove s x --data-dir A", WRITTEN, "remove s y --data-dir A", 5, "not_found"),
    row("del", "del k --data-dir A", WRITTEN, "del nothing --data-dir A", 5, "not_found"),
    row(
        "file-put",
        "file put f-N DIR/run --data-dir A",
        FILE,
        "file put f DIR/none --data-dir A",
        5,
        "not_found",
    ),
    row(
        "file-get",
        "file get f-1 DIR/got --data-dir A",
        FETCHED,
        "file get f-1 DIR --data-dir A",
        1,
        "output",
    ),
    row(
        "file-list",
        "file list --data-dir A",
        FILE,
        "file list --data-dir DIR/none",
        3,
        "unreachable",
    ),
    row("file-del", "file del f-N --data-dir A", FILE, "file del f --data-dir A", 5, "not_found"),
    row("pub", "pub t x --data-dir A", WRITTEN, "pub t x --data-dir DIR/none", 3, "unreachable"),
    row("send", "send B x --data-dir A", "id", "send nobody x --data-dir A", 5, "not_found"),
    row("sent", "sent --data-dir A", SENT, "sent --data-dir DIR/none", 3, "unreachable"),
    row("leaders", "leaders --data-dir A", GROUP, "leaders init --data-dir A", 6, "conflict"),
    row("claim", "", "", "claim task --data-dir A", 2, "usage"),
    row("claims", "claims --data-dir A", CLAIM, "claims --data-dir DIR/none", 3, "unreachable"),
    row(
        "changes",
        "changes --by B --data-dir A",
        "node changes truncated leaders_error",
        "changes --by nobody --data-dir A",
        5,
        "not_found",
    ),
    row("reopen", "reopen other --data-dir A", "reopened", "reopen --data-dir A", 2, "usage"),
    row(
        "task-add",
        "task add q x --id t-N --data-dir A",
        "id new",
        "task add a@b x --data-dir A",
        2,
        "usage",
    ),
    row("task-list", "task list q --data-dir A", TASK, "task list q --state lazy", 2, "usage"),
    row(
        "task-cancel",
        "task cancel q t-N --data-dir A",
        "cancelled",
        "task cancel q x --data-dir A",
        5,
        "not_found",
    ),
    row(
        "task-retry",
        "task retry q t-N --data-dir A",
        "retried",
        "task retry q x --data-dir A",
        5,
        "not_found",
    ),
    row(
        "task-clear",
        "task clear q --data-dir A",
        "removed",
        "task clear a@b --data-dir A",
        2,
        "usage",
    ),
    row(
        "task-budget",
        "task budget --data-dir A",
        "bytes tasks used_bytes used_tasks",
        "task budget --size-mib 0 --force --data-dir A",
        2,
        "usage",
    ),
    row(
        "task-throttle",
        "task throttle slow --rate 60/m --data-dir A",
        "name waiting ready held done failed cancelled throttle",
        "task throttle q --rate fast --data-dir A",
        2,
        "usage",
    ),
    // tests/tasks.rs and tests/setup.rs show success, because these need a command or a home.
    row("task-reply", "", "", "task reply none a yes --data-dir A", 5, "not_found"),
    row("task-signal", "", "", "task signal none a name --data-dir A", 5, "not_found"),
    row("task-wait", "", "", "task wait none --data-dir A", 5, "not_found"),
    row("task-result", "", "", "task result q t-1 --data-dir A", 5, "not_found"),
    row("task-run", "", "", "task run q --from DIR/none --data-dir A", 1, "input"),
    row("task-results", "", "", "task results none --data-dir A", 5, "not_found"),
    row("task-fetch", "", "", "task fetch --data-dir A", 2, "usage"),
    row("task-show", "", "", "task show q x --data-dir A", 5, "not_found"),
    row("task-logs", "", "", "task logs q x --data-dir A", 5, "not_found"),
    row("task-workers", "", "", "task workers --data-dir DIR/none", 3, "unreachable"),
    row("work", "", "", "work q --data-dir A", 2, "usage"),
    row("expose", "", "", "expose web ftp://127.0.0.1 --data-dir A", 2, "usage"),
    row("reach", "", "", "reach web --data-dir DIR/none", 3, "unreachable"),
    row("reserve", "", "", "reserve /dev/null --data-dir A", 2, "usage"),
    row("setup", "", "", "setup vim", 2, "usage"),
    row("hook", "", "", "hook vim", 2, "usage"),
    row("peers", "peers --data-dir A", PEER, "peers --data-dir A --timeout 0", 2, "usage"),
    row("status", "status --data-dir A", STATUS, "status --data-dir DIR", 3, "unreachable"),
    row(
        "digest",
        "digest --data-dir A",
        "scope root count",
        "digest --control-socket DIR/deaf --timeout 50ms",
        4,
        "timeout",
    ),
    row("ping", "ping B --data-dir A", PEER, "ping x1 --data-dir A", 5, "not_found"),
    row(
        "backup",
        "backup DIR/copy-N --data-dir A",
        "file records incarnation claims with_keys files files_missing lost_tasks unmerged",
        "backup DIR/copy-1 --data-dir A",
        6,
        "conflict",
    ),
    row(
        "restore",
        "restore DIR/copy-1 --data-dir DIR/back-N --identity A/node.key",
        "node records incarnation asks_peers claims with_keys start recover",
        "restore DIR/no-copy --data-dir DIR/c --identity A/node.key",
        5,
        "not_found",
    ),
    row(
        "config-check",
        "config check REPO/deploy/flat_mesh.yaml",
        "file topology runnable not_runnable_because notes",
        "config check DIR/none.yaml",
        78,
        "bad_configuration",
    ),
    row(
        "config-show",
        "config show",
        "file settings",
        "config show -c DIR/broken.yaml",
        78,
        "bad_configuration",
    ),
    row("config-schema", "config schema", "", "config schema --loud", 2, "usage"),
    row(
        "keygen",
        "keygen --identity DIR/key-N",
        "node file",
        "keygen --identity DIR/key-1",
        6,
        "conflict",
    ),
    row(
        "cert-ca",
        "cert ca --dir DIR/ca-N",
        "admission_key key certificate",
        "cert ca --dir DIR/ca-1",
        6,
        "conflict",
    ),
    row(
        "cert-issue",
        "cert issue B --dir DIR/ca-1 --out DIR/crt-N",
        CERTIFICATE,
        "cert issue B --dir DIR/ca-1 --out DIR/crt-1",
        6,
        "conflict",
    ),
    row(
        "cert-rotate",
        "cert rotate DIR/crt-1 --dir DIR/ca-1",
        CERTIFICATE,
        "cert rotate DIR/ca-1/ca.crt --dir DIR/ca-1",
        1,
        "certificate",
    ),
    row("cert-show", "cert show DIR/crt-1", CERTIFICATE, "cert show DIR/none", 5, "not_found"),
    // tests/admission.rs shows success, because this mesh has no admission key.
    row("deny", "", "", "deny B --key DIR/ca-1/ca.key --data-dir A", 1, "no_admission_key"),
    row("forget", "", "", "forget B --key DIR/ca-1/ca.key --data-dir A", 1, "no_admission_key"),
    row("freeze", "", "", "freeze B --data-dir A", 1, "no_admission_key"),
    row("unfreeze", "", "", "unfreeze B --data-dir A", 1, "no_admission_key"),
    row(
        "token-create",
        "token create t-N --allow pub:t --data-dir A",
        "token url id agent rights created_ms until_ms session",
        "token create t --allow look:t --data-dir A",
        2,
        "usage",
    ),
    row(
        "token-list",
        "token list --data-dir A",
        TOKEN,
        "token list --data-dir DIR",
        3,
        "unreachable",
    ),
    row(
        "token-revoke",
        "token revoke t-N --data-dir A",
        TOKEN,
        "token revoke t --data-dir A",
        5,
        "not_found",
    ),
    // tests/life.rs shows success, which ends a membership.
    row("leave", "", "", "leave --data-dir DIR/none", 3, "unreachable"),
    row("retire", "", "", "retire B --data-dir A", 1, "no_admission_key"),
    row("denied", "denied --data-dir A", "", "denied --data-dir DIR/none", 3, "unreachable"),
    row(
        "fleet-found",
        "fleet found DIR/fleet-N a b c",
        "mesh nodes",
        "fleet found DIR a b c",
        6,
        "conflict",
    ),
    row(
        "fleet-add",
        "fleet add DIR/fleet-1 d-N",
        "mesh nodes",
        "fleet add DIR/fleet-1 a",
        6,
        "conflict",
    ),
    row(
        "fleet-invite",
        "fleet invite DIR/fleet-1 --ephemeral",
        "invitation id until_ms rights",
        "fleet invite DIR",
        5,
        "not_found",
    ),
    // tests/fleet.rs shows success, because this needs a member.
    row("fleet-revoke", "", "", "fleet revoke DIR/run --data-dir A", 2, "invitation"),
    row("genesis", "genesis", "", "genesis -c DIR/broken.yaml", 78, "bad_configuration"),
    row(
        "doctor",
        "doctor --data-dir DIR/fresh --bind 127.0.0.1:0",
        "check state detail help",
        "doctor --bind B-ADDRESS",
        1,
        "unhealthy",
    ),
    row("completions", "completions bash", "shell script", "completions tcl", 2, "usage"),
    row("man", "man", "name page", "man --out DIR/broken.yaml", 1, "output"),
    row("sim", "sim --agents 10", "", "sim --scenario DIR/none.toml", 2, "unreadable"),
    row("sim-matrix", "sim matrix --max 10", "", "sim matrix --latency fast", 2, "latency"),
    row(
        "sim-drill-partition",
        "sim drill partition --agents 5 --minority 1 --runs 1",
        DRILL,
        "sim drill partition --agents 5 --minority 5 --runs 1",
        2,
        "drill",
    ),
    row(
        "sim-drill-byzantine",
        "sim drill byzantine --agents 7 --kind silent",
        LIARS,
        "sim drill byzantine --agents 7 --share 0.1",
        2,
        "drill",
    ),
    row(
        "sim-compare",
        "sim compare DIR/run DIR/run",
        "",
        "sim compare DIR/none DIR/run",
        2,
        "unreadable",
    ),
    row(
        "dev",
        "dev --agents 2 --transport memory --updates 1",
        DEV,
        "dev --agents 3 --updates 1 --for 1ms",
        1,
        "time",
    ),
    // tests/chaos.rs shows success, because these commands need `dev`.
    row("chaos-kill", "", "", "chaos kill 0 --data-dir A", 1, "no_chaos"),
    row("chaos-partition", "", "", "chaos partition --data-dir A", 2, "usage"),
    row("chaos-delay", "", "", "chaos delay 5 --loss 2 --data-dir A", 2, "usage"),
    row("chaos-lie", "", "", "chaos lie 1 --data-dir A", 1, "no_chaos"),
    row("attach", "attach a-N --data-dir A", AGENT, "attach a@b --data-dir A", 2, "usage"),
    row("detach", "detach a-N --data-dir A", AGENT, "detach b --data-dir A", 5, "not_found"),
    row("page", "page --data-dir A", "url address token", "page --data-dir DIR", 3, "unreachable"),
    row("aggregate", "", "", "aggregate mean k --data-dir A", 2, "usage"),
    row(
        "agents",
        "agents --data-dir A",
        "total agents asked unanswered took_us",
        "agents --state lazy",
        2,
        "usage",
    ),
    row(
        "report",
        "report k 1 --data-dir A",
        "value weight",
        "report k 1 --as nobody --data-dir A",
        5,
        "not_found",
    ),
    row(
        "sim-drill-hierarchy",
        "",
        "",
        "sim drill hierarchy -c REPO/deploy/flat_mesh.yaml",
        2,
        "drill",
    ),
    row("chaos-heal", "", "", "chaos heal --data-dir DIR/none", 3, "unreachable"),
    row("chaos-show", "", "", "chaos show --data-dir A", 1, "no_chaos"),
    row(
        "up",
        "up --detach --bind 127.0.0.1:0 --data-dir DIR/up-N",
        MEMBER,
        "up --fast",
        2,
        "usage",
    ),
    row(
        "invite",
        "invite --data-dir DIR/up-1",
        "invitation until_ms addresses advice id",
        "invite --data-dir A",
        1,
        "open_mesh",
    ),
    // tests/joining.rs shows success, because this needs an invitation.
    row("join", "", "", "join nonsense --data-dir DIR/j", 2, "invitation"),
    row("down", "down --data-dir DIR/up-N", "pid", "down --data-dir DIR/none", 3, "unreachable"),
    // The last test of this file shows success, because `run` and `watch` run until they are ended.
    row("run", "", "", "run --bind B-ADDRESS --control-socket DIR/s", 1, "bind"),
    row("watch", "", "", "watch --data-dir DIR/none", 3, "unreachable"),
    // tests/mail.rs shows success, because an empty inbox prints nothing.
    row("ask", "", "", "ask B x --data-dir A", 12, "unanswerable"),
    row("reply", "", "", "reply 1-1 x --data-dir A", 5, "not_found"),
    row("inbox", "", "", "inbox --data-dir DIR/none", 3, "unreachable"),
    // tests/service.rs shows success, because this needs a service manager.
    row("service-install", "", "", "service install --data-dir DIR/none", 5, "not_found"),
    row("service-uninstall", "", "", "service uninstall --data-dir DIR/none", 5, "not_found"),
    row("service-status", "", "", "service status --all-of-them", 2, "usage"),
    row("mcp", "", "", "mcp --name a@b", 2, "usage"),
    row("sub", "", "", "sub t --data-dir DIR/none", 3, "unreachable"),
];

/// All commands: each has a help text.
fn all_commands() -> Vec<String> {
    let folder = repository().join("crates/cli/tests/help");
    let files = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name());
    let names = files.map(|name| name.to_string_lossy().into_owned());
    let names = names
        .filter_map(|name| Some(name.strip_suffix(".txt")?.strip_prefix("knhk-mesh-")?.to_owned()));
    // These only have subcommands.
    names
        .filter(|name| {
            !["config", "cert", "chaos", "file", "fleet", "task", "token", "service", "sim-drill"]
                .contains(&name.as_str())
        })
        .collect()
}

#[test]
fn every_command_has_a_row() {
    for name in all_commands() {
        assert!(ROWS.iter().any(|row| row.name == name), "no row for {name}");
    }
}

/// The folder and the nodes that the rows need.
struct Fixture {
    folder: Folder,
    nodes: [Node; 2],
    peer: String,
}

impl Fixture {
    fn new() -> Fixture {
        let folder = Folder::new();
        let a = Node::start(&folder.path("a"), &[]);
        let b = Node::start(&folder.path("b"), &["--seeds", &a.address]);
        a.await_members(2);
        a.tell(&["leaders", "init"]);
        a.command(&["claim", "task", "--wait"]).args(["--", "true"]).succeed();
        let peer = b.json(&["status"])["node"].as_str().unwrap().to_owned();
        folder.write("broken.yaml", "gossip:\n  fanout: 0\n");
        let simulated = run("sim --agents 10 -o json");
        folder.write("run", &text(&simulated.stdout));
        Fixture { folder, nodes: [a, b], peer }
    }

    fn ask(&self, line: &str, attempt: u32, more: &[&str]) -> Output {
        let line = line.replace("-N", &format!("-{attempt}"));
        // One pass, because a random path may contain a placeholder.
        let words = line.split(' ').map(|word| {
            let (first, rest) = word.split_at(word.find('/').unwrap_or(word.len()));
            let first = match first {
                "A" => self.nodes[0].data.display().to_string(),
                "B" => self.peer.clone(),
                "B-ADDRESS" => self.nodes[1].address.clone(),
                "REPO" => repository().display().to_string(),
                "DIR" => self.folder.root().display().to_string(),
                other => other.to_owned(),
            };
            first + rest
        });
        command().args(words).args(more).finish()
    }
}

fn names_of(value: &Value) -> Vec<&str> {
    let object = value.get(0).unwrap_or(value).as_object();
    object.into_iter().flatten().map(|(name, _)| name.as_str()).collect()
}

#[test]
fn every_command_succeeds_and_fails_as_text_and_as_json() {
    let fixture = Fixture::new();
    let _deaf = std::os::unix::net::UnixListener::bind(fixture.folder.path("deaf")).unwrap();
    let mut wrong = Vec::new();
    for row in ROWS {
        let mut expect = |holds: bool, what: &str, output: &Output| {
            if !holds {
                let out = text(&output.stdout);
                let err = text(&output.stderr);
                wrong.push(format!("{}: {what}: {:?} {out} {err}", row.name, output.status.code()));
            }
        };
        if !row.well.is_empty() {
            let output = fixture.ask(row.well, 1, &[]);
            expect(output.status.code() == Some(0), "text goes well", &output);
            expect(
                serde_json::from_slice::<Value>(&output.stdout).is_err()
                    || row.name == "config-schema",
                "text is no JSON",
                &output,
            );
            let again = ["set k v --data-dir A", "add s x --data-dir A"];
            // The row may have deleted these, and runs again with JSON output.
            again.iter().for_each(|line| drop(fixture.ask(line, 1, &[])));
            let output = fixture.ask(row.well, 2, &["-o", "json"]);
            expect(output.status.code() == Some(0), "json goes well", &output);
            expect(output.stderr.is_empty(), "json tells nothing beside it", &output);
            let Ok(object) = serde_json::from_slice::<Value>(&output.stdout) else {
                expect(false, "it is JSON", &output);
                continue;
            };
            let mut names: Vec<&str> = row.names.split_whitespace().collect();
            names.sort_unstable();
            expect(names.is_empty() || names_of(&object) == names, row.names, &output);
        }
        let output = fixture.ask(row.wrong, 1, &[]);
        expect(output.status.code() == Some(row.exit), "text fails", &output);
        expect(text(&output.stderr).starts_with("error: "), "it says error:", &output);
        let silent = output.stdout.is_empty() || row.name == "doctor" || row.name == "dev";
        expect(silent, "standard output is for data", &output);
        let output = fixture.ask(row.wrong, 1, &["-o", "json"]);
        expect(output.status.code() == Some(row.exit), "json fails", &output);
        let Ok(told) = serde_json::from_slice::<Value>(&output.stderr) else {
            expect(false, "the error is JSON", &output);
            continue;
        };
        expect(told["error"]["code"] == row.code, row.code, &output);
        for part in ["message", "help"] {
            let said = told["error"][part].as_str().is_some_and(|part| !part.is_empty());
            expect(said, part, &output);
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
