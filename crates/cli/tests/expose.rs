//! `expose` and `reach` with real processes. The tests of the gateway check what is forwarded.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};

use knhk_mesh_testkit::{Folder, Node, Process, Run, command, isolated, json, text, until};

use crate::common::free_port;

/// Starts a server that answers each request with a card, which has the request's head too.
fn server() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let lines = BufReader::new(&socket).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let skills = serde_json::json!([{ "id": "plan" }, { "id": "plan trip" }]);
            let card = serde_json::json!({ "skills": skills, "head": head });
            let _ = write!(socket, "HTTP/1.0 200 OK\r\n\r\n{card}");
        }
    });
    url
}

fn get(url: &str) -> String {
    let (host, path) = url.strip_prefix("http://").unwrap().split_once('/').unwrap();
    let (mut socket, mut response) = (TcpStream::connect(host).unwrap(), String::new());
    write!(socket, "GET /{path} HTTP/1.0\r\nhost: {host}\r\n\r\n").unwrap();
    socket.read_to_string(&mut response).unwrap();
    response
}

/// Starts a command that goes on, and returns its first line.
fn start(node: &Node, args: &[&str]) -> (Process, String) {
    first_line(node.command(args))
}

fn first_line(mut command: Command) -> (Process, String) {
    let mut process = command.stdout(Stdio::piped()).stderr(Stdio::null()).start();
    let line = process.stdout().line().unwrap();
    (process, line.trim().into())
}

#[track_caller]
fn fails(node: &Node, args: &[&str], exit: i32, words: &str) {
    let output = node.ask(args);
    let said = text(&output.stderr);
    assert!(output.status.code() == Some(exit) && said.contains(words), "{args:?}: {said}");
}

#[test]
fn the_url_outlasts_a_restart_of_either_node() {
    let folder = Folder::new();
    let up = |name, args: &[&str]| Node::named(&folder.path(name), name, args, &mut command()).0;
    let ada = up("ada", &["up"]);
    let bob = up("bob", &["join", ada.tell(&["invite", "--allow", "call:web*"]).trim()]);
    let (mut expose, address) = start(&ada, &["expose", "web", &server()]);
    assert_eq!(address, "web@ada");
    let (_reach, line) = start(&bob, &["reach", "web", "--as", "coder", "-o", "json"]);
    let url = json(line.as_bytes())["url"].as_str().unwrap().to_owned();
    let works = |bob: &Node| {
        until("a call", || get(&url).contains("knhk-mesh-caller: coder@bob").then_some(()));
        until("the skill", || {
            bob.tell(&["agents", "--skill", "plan"]).contains("web@ada").then_some(())
        });
    };
    works(&bob);
    fails(&bob, &["reach", "other"], 8, "`call:other`");
    fails(&bob, &["reach", "web2", "--timeout", "10s"], 5, "no agent is called");

    bob.kill();
    assert!(get(&url).contains(" 502 "));
    // Each start takes another port, which the other node may not have stored before its end.
    let bob = up("bob", &["up", "--via", &ada.address]);
    works(&bob);
    ada.stop();
    assert!(get(&url).contains(" 502 "));
    until("a call that is not sent", || get(&url).contains("nothing was sent").then_some(()));
    let _ada = up("ada", &["up", "--via", &bob.address]);
    works(&bob);
    expose.kill();
    until("the end", || get(&url).contains("not_found").then_some(()));
}

#[test]
fn with_a_port_the_url_stays_until_its_secret_is_replaced() {
    let folder = Folder::new();
    let metrics = format!("127.0.0.1:{}", free_port());
    let ada = Node::start(&folder.path("ada"), &["--name", "ada", "--metrics", &metrics]);
    let _expose = start(&ada, &["expose", "web", &server(), "--concurrency", "2"]);
    let port = free_port().to_string();
    let reach = ["reach", "web", "--pool", "--port", &port];
    let (mut first, url) = start(&ada, &reach);
    assert!(get(&url).contains(" 200 "));
    fails(&ada, &[&reach[..], &["--new-secret"]].concat(), 1, "choose another --port");
    first.kill();
    let (mut second, again) = start(&ada, &reach);
    assert!(again == url && get(&url).contains(" 200 "));
    let file = folder.path(&format!("ada/reach-web-{port}.secret"));
    assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
    let load = &ada.json(&["agents"])["agents"][0]["load"];
    assert_eq!([&load["concurrency"], &load["calls"]], [2, 2]);
    assert!(ada.tell(&["agents"]).contains(" of 2 "));
    until("the metrics", || {
        let all = get(&format!("http://{metrics}/metrics"));
        let has = |(name, value)| all.lines().any(|it| it.starts_with(name) && it.ends_with(value));
        let wanted = [
            ("mesh_server_calls", " 2"),
            ("mesh_server_failures", " 0"),
            ("mesh_server_active", " 0"),
        ];
        wanted.into_iter().all(has).then_some(())
    });

    second.kill();
    std::fs::write(&file, "short").unwrap();
    fails(&ada, &reach, 1, "--new-secret replaces it");
    let (_third, new) = start(&ada, &[&reach[..], &["--new-secret"]].concat());
    assert!(get(&url).contains(" 404 ") && get(&new).contains(" 200 "));
    fails(&ada, &["reach", "web@ada", "--pool"], 2, "cannot include a node");
}

#[test]
fn mistakes_with_an_exposed_server_are_explained() {
    let (folder, url) = (Folder::new(), server());
    let ada = Node::start(&folder.path("ada"), &["--name", "ada"]);
    let card = format!("{url}/.well-known/agent-card.json");
    fails(&ada, &["expose", "web", &card], 2, &format!("give the base URL: {url}\n"));
    let _expose = start(&ada, &["expose", "web", &url]);
    let has = |skill| ada.tell(&["agents", "--skill", skill]).contains("web@ada");
    until("the skill as the card spells it", || has("plan trip").then_some(()));
    assert!(has("plan-trip") && !has("?"));

    let warning = |to| text(&ada.ask(&["send", to, "hi", "--timeout", "2m"]).stderr);
    assert!(warning("web").contains("`knhk-mesh reach web`"));
    assert!(warning("web@ada").contains("`knhk-mesh reach web@ada`"));
    assert_eq!(warning("ada"), "");
    let log = std::fs::File::create(folder.path("log")).unwrap();
    let _ask = ada.command(&["ask", "web", "hi", "--timeout", "10m"]).stderr(log).start();
    let said = || std::fs::read_to_string(folder.path("log")).unwrap();
    until("the warning", || said().contains("`knhk-mesh reach web`").then_some(()));
}

/// `make compat` selects its tests by this name.
mod compat {
    use super::*;

    /// Each node is used with the command of its own release.
    #[test]
    #[ignore = "needs the binary of the last release; `make compat` runs it"]
    fn calls_pass_between_the_releases() {
        let folder = Folder::new();
        let binary = |name: &str| match name {
            "old" => isolated(std::env::var_os("RELEASED_BIN").unwrap()),
            _ => command(),
        };
        let at = |name: &str, args: &[&str]| {
            let mut command = binary(name);
            command.args(args).arg("--data-dir").arg(folder.path(name));
            command
        };
        let _old = Node::named(&folder.path("old"), "old", &["up"], &mut binary("old"));
        let invitation = at("old", &["invite"]).succeed();
        let join = ["join", invitation.trim()];
        let (new, _) = Node::named(&folder.path("new"), "new", &join, &mut command());
        new.await_members(2);

        for (host, caller) in [("old", "new"), ("new", "old")] {
            let name = format!("web-{host}");
            let (_expose, address) = first_line(at(host, &["expose", &name, &server()]));
            let pool = ["reach", &name, "--pool", "--wait", "1m"];
            for reach in [&["reach", &address][..], &pool] {
                let (_reach, url) = first_line(at(caller, reach));
                let answer = get(&url);
                assert!(answer.contains(&format!("knhk-mesh-caller: {caller}")), "{answer}");
            }
        }
    }
}
