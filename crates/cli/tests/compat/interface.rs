//! Today's flags, exit codes, routes, tools, configuration keys and wire vectors contain the
//! released ones, except for the intended breaks in release/breaks.toml. The same code describes
//! both binaries, from outside. Hidden flags are not promised, so they are not described.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Stdio;

use knhk_mesh::RELEASE;
use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{Folder, Node, Run, TIMEOUT, command, json, text};
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::additions::{Side, breaks};
use super::{Binary, RELEASES, last_release, released};
use crate::common::Connection;
use crate::docs::read;

/// Only the interface of this release is stored.
const LAST_RELEASE: &str = RELEASES[RELEASES.len() - 1];

/// Describes one part of the interface of a binary.
type Part = fn(Binary) -> Value;

const PARTS: [(&str, Part); 5] = [
    ("flags.json", flags),
    ("results.json", results),
    ("openapi.json", openapi),
    ("mcp-tools.json", mcp_tools),
    ("configuration.json", configuration),
];

/// Commands that run in this order, in a folder with the node `a`.
const COMMANDS: &str = "--version
    no-such-command
    set k v --data-dir a
    get k --data-dir a
    get absent --data-dir a
    incr k --data-dir a
    list --data-dir a
    status --data-dir a
    status --data-dir nowhere
    status --control-socket deaf --timeout 100ms
    digest --data-dir a
    invite --data-dir a
    leaders init --data-dir a
    claim task --wait --data-dir a -- ./no-such-program
    claim task --wait --data-dir a -- false
    claim task --wait --data-dir a -- true
    claim task --wait --data-dir a -- true
    backup copy --data-dir a
    backup copy --data-dir a
    restore copy --identity a/node.key --data-dir b
    run --data-dir a --bind 127.0.0.1:0
    run -c wrong.yaml
    config check wrong.yaml
    keygen --data-dir c
    genesis
    cert ca --dir authority
    cert show authority/ca.crt
    sim --agents 10";

/// Errors with which a node may answer. Each becomes an exit code.
const ERRORS: &str = "usage key_length topic_name ambiguous unreachable left not_found conflict \
    partitioned no_majority no_leaders taken done lost denied key_in_use busy disk_failed";

fn stdout(binary: Binary, args: &[&str]) -> String {
    let output = binary().args(args).env("COLUMNS", "100").finish();
    assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
    text(&output.stdout)
}

/// All commands, with the arguments and options that their help texts list.
fn flags(binary: Binary) -> Value {
    let mut all = Map::new();
    let mut waiting = vec!["knhk-mesh".to_owned()];
    while let Some(name) = waiting.pop() {
        let args = Vec::from_iter(name.split(' ').skip(1).chain(["--help"]));
        let help = stdout(binary, &args);
        // The main help has a heading for each group of commands.
        let is_list = |part: &&str| match name.as_str() {
            "knhk-mesh" => !part.starts_with("Options:") && !part.starts_with(' '),
            _ => part.starts_with("Commands:\n"),
        };
        let listed = help.split("\n\n").filter(is_list).flat_map(|part| part.lines().skip(1));
        let below = listed.filter_map(|line| line.get(2..)?.split(' ').next());
        let below = below.filter(|word| !["", "help"].contains(word));
        waiting.extend(below.map(|word| format!("{name} {word}")));
        all.insert(name, options(&help));
    }
    all.into()
}

fn options(help: &str) -> Value {
    let (_, rest) = help.split_once("\nUsage: ").unwrap();
    let (usage, rest) = rest.split_once('\n').unwrap();
    let mut all = json!({});
    let mut required = Vec::new();
    let (mut name, mut arguments) = (String::new(), 0);
    for line in rest.lines() {
        let content = line.trim_start();
        let words = Vec::from_iter(content.split([' ', ',']).filter(|word| !word.is_empty()));
        if line.len() - content.len() <= 6 && content.starts_with(['-', '<', '[']) {
            let long = words.iter().find(|word| word.starts_with("--"));
            arguments += usize::from(long.is_none());
            name = long.map_or_else(|| format!("argument {arguments}"), |long| (*long).into());
            all[&name] = json!({ "takes_value": content.contains(['<', '[']) });
            if long.is_some_and(|long| *long != words[0]) {
                all[&name]["short"] = words[0].into();
            }
            if usage.split(' ').any(|word| word == name) || content.starts_with('<') {
                required.push(name.clone());
            }
        } else if let Some(default) = content.strip_prefix("[default: ") {
            // A default of several words is an explanation.
            if words.len() == 2 && default.ends_with(']') {
                all[&name]["default"] = default.trim_end_matches(']').into();
            }
        } else if content.starts_with("[possible values: ") || content.starts_with("- ") {
            let values = if words[0] == "-" { &words[1..2] } else { &words[2..] };
            for value in values {
                all[&name]["values"][value.trim_end_matches([':', ']'])] = true.into();
            }
        }
    }
    all["required"] = required.into();
    all
}

/// Answers the first request for a key on each connection with the error of that name.
fn answer_with_errors(listener: &UnixListener, connections: usize) {
    for stream in listener.incoming().take(connections) {
        let stream = stream.unwrap();
        let mut lines = BufReader::new(&stream).lines().map(Result::unwrap);
        loop {
            let head = Vec::from_iter(lines.by_ref().take_while(|line| !line.is_empty()));
            let Some(rest) = head[0].strip_prefix("GET /v1/keys/") else {
                // The command asks for the release first, and reads only the header.
                answer(&stream, "200 OK", &json!({}));
                continue;
            };

            let code = rest.split(['?', ' ']).next().unwrap();
            let error = json!({ "error": { "code": code, "message": "", "help": "" } });
            answer(&stream, "409 Conflict", &error);
            break;
        }
    }
}

fn answer(mut stream: &UnixStream, status: &str, body: &Value) {
    let body = body.to_string();
    let headers = format!("knhk-mesh-release: {RELEASE}\r\ncontent-length: {}\r\n", body.len());
    stream.write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n{body}").as_bytes()).unwrap();
}

/// The exit codes of commands, the codes of their errors, and the names in their JSON.
fn results(binary: Binary) -> Value {
    let folder = Folder::new();
    folder.write("wrong.yaml", "gossip:\n  fanout: 0\n");
    let node = Node::start_with(&folder.path("a"), &[], &mut binary());
    let _deaf = UnixListener::bind(folder.path("deaf")).unwrap();
    let failing = UnixListener::bind(folder.path("failing")).unwrap();
    std::thread::spawn(move || answer_with_errors(&failing, ERRORS.split(' ').count()));
    let errors = ERRORS.split(' ').map(|code| format!("get {code} --control-socket failing"));
    let mut all = Map::new();
    for mut line in COMMANDS.lines().map(|line| line.trim().to_owned()).chain(errors) {
        let mut command = binary();
        command.args(["-o", "json"]).args(line.split(' ')).current_dir(folder.root());
        let output = command.finish();
        let [printed, error] = [output.stdout, output.stderr]
            .map(|bytes| serde_json::from_slice::<Value>(&bytes).unwrap_or_default());
        let object = printed.get(0).unwrap_or(&printed).as_object();
        let names = Vec::from_iter(object.iter().flat_map(|object| object.keys()));
        let error = &error["error"]["code"];
        if all.contains_key(&line) {
            line.push_str(" # again");
        }
        all.insert(line, json!({ "exit": output.status.code(), "error": error, "names": names }));
    }
    node.signal(Signal::INT);
    all.insert("run # until SIGINT".into(), json!({ "exit": node.exit_code() }));
    all.into()
}

fn openapi(binary: Binary) -> Value {
    let folder = Folder::new();
    let node = Node::start_with(&folder.path("a"), &[], &mut binary());
    let request = Request::new(Method::GET, "/v1/openapi.json");
    Connection::open(&node.data).unwrap().ask(request, TIMEOUT).unwrap()
}

fn mcp_tools(binary: Binary) -> Value {
    let folder = Folder::new();
    let node = Node::start_with(&folder.path("a"), &[], &mut binary());
    let mut mcp = binary();
    mcp.args(["mcp", "--data-dir"]).arg(&node.data).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut server = mcp.start();
    let info = json!({ "name": "test", "version": "1" });
    let hello = json!({ "protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": info });
    for message in [
        json!({ "jsonrpc": "2.0", "id": 1, "method": "initialize", "params": hello }),
        json!({ "jsonrpc": "2.0", "method": "notifications/initialized" }),
        json!({ "jsonrpc": "2.0", "id": 2, "method": "tools/list" }),
    ] {
        server.write(format!("{message}\n").as_bytes()).unwrap();
    }
    let lines = server.take_stdout().in_background();
    let answer = lines.find("the tools", &|line| json(line.as_bytes())["id"] == 2);
    let tools = json(answer.as_bytes())["result"]["tools"].as_array().unwrap().clone();
    tools.into_iter().map(|tool| (tool["name"].as_str().unwrap().to_owned(), tool)).collect()
}

fn configuration(binary: Binary) -> Value {
    json(stdout(binary, &["config", "schema"]).as_bytes())
}

/// What this test needs of release/breaks.toml. `make compat-breaks` checks the rest.
#[derive(Deserialize)]
struct BreakList {
    #[serde(default, rename = "break")]
    entries: Vec<IntendedBreak>,
}

#[derive(Deserialize)]
struct IntendedBreak {
    /// The differences that are accepted, by the name of their file.
    #[serde(default)]
    interface: BTreeMap<String, Vec<String>>,
}

fn intended_breaks(file: &str) -> BTreeSet<String> {
    let list: BreakList = toml::from_str(&read("release/breaks.toml")).unwrap();
    let entries = list.entries.into_iter();
    entries.filter_map(|mut entry| entry.interface.remove(file)).flatten().collect()
}

fn assert_only_additions(file: &str, today: &Value, side: Side) {
    let old = json(&std::fs::read(released(LAST_RELEASE, file)).unwrap());
    let found = BTreeSet::from_iter(breaks(&old, today, side));
    let intended = intended_breaks(file);

    let unlisted = Vec::from_iter(found.difference(&intended));
    assert!(
        unlisted.is_empty(),
        "this breaks programs of the last release ({file}): {unlisted:#?}\n\
         Undo the change. Only if users gain by it, list it in release/breaks.toml"
    );

    let unneeded = Vec::from_iter(intended.difference(&found));
    assert!(unneeded.is_empty(), "remove these from release/breaks.toml ({file}): {unneeded:#?}");
}

#[test]
fn every_released_command_and_flag_is_kept() {
    assert_only_additions("flags.json", &flags(command), Side::Input);
}

#[test]
fn commands_end_with_the_released_exit_codes_and_json() {
    assert_only_additions("results.json", &results(command), Side::Output);
}

#[test]
fn every_released_route_is_kept() {
    assert_only_additions("openapi.json", &openapi(command), Side::Output);
}

#[test]
fn every_released_mcp_tool_is_kept() {
    assert_only_additions("mcp-tools.json", &mcp_tools(command), Side::Output);
}

#[test]
fn every_released_configuration_key_is_kept() {
    assert_only_additions("configuration.json", &configuration(command), Side::Input);
}

/// Reads vectors: a name, two spaces, and digits, which go on in lines that begin with a space.
fn vectors(block: &str) -> BTreeMap<String, String> {
    let joined = block.replace("\n  ", "");
    let named = joined.lines().filter_map(|line| line.split_once("  "));
    named.map(|(name, digits)| (name.into(), digits.into())).collect()
}

/// A test of core holds the code to the vectors of the document, and this one holds the document.
#[test]
fn every_released_wire_vector_is_kept() {
    let document = read("docs/internals/wire.md");
    let (_, section) = document.split_once("\n## Test vectors\n").unwrap();
    let today = vectors(section.split("```").nth(1).unwrap());
    for release in RELEASES {
        let old = vectors(&std::fs::read_to_string(released(release, "wire-vectors.txt")).unwrap());
        assert!(!old.is_empty());
        for (name, digits) in &old {
            assert_eq!(today.get(name), Some(digits), "nodes of {release} expect another `{name}`");
        }
    }
}

/// Writes only files that are missing, so that no command can accept a break.
#[test]
#[ignore = "make compat"]
fn the_files_of_the_last_release_describe_its_binary() {
    for (file, describe) in PARTS {
        let path = released(LAST_RELEASE, file);
        let described = describe(last_release);
        if !path.exists() {
            let entries = described.as_object().unwrap().iter();
            let lines = entries.map(|(key, value)| format!("{}: {value}", json!(key)));
            let lines = Vec::from_iter(lines).join(",\n");
            std::fs::write(&path, format!("{{\n{lines}\n}}\n")).unwrap();
        }
        let stored = json(&std::fs::read(&path).unwrap());
        let found = breaks(&described, &stored, Side::Output).join("\n");
        assert!(found.is_empty(), "{} was changed:\n{found}", path.display());
    }
}
