//! A port and a token on loopback that outlast a restart.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;

use knhk_mesh_testkit::{Run, TIMEOUT, command, json, text};

use crate::docs::Detached;

/// Returns the status of the answer.
fn get(address: &str, path: &str, token: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let headers = format!("Host: {address}\r\nAuthorization: Bearer {token}\r\nConnection: close");
    write!(stream, "GET {path} HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer.split(' ').nth(1).unwrap().into()
}

#[test]
fn programs_keep_their_port_and_token_and_the_page_uses_neither() {
    let nodes = Detached::new();
    let (data, file) = (nodes.path("ada"), nodes.path("secret"));
    let run = |line: &str| {
        let mut command = command();
        command.args(line.split(' ')).args(["-o", "json", "--data-dir"]).arg(&data);
        command.current_dir(nodes.path("")).finish()
    };
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, port) = other.local_addr().map(|it| (it.to_string(), it.port())).unwrap();
    let up = format!("up --detach --bind 127.0.0.1:0 --http-port {port} --http-token-file secret");
    let error = json(&run(&up).stderr)["error"].take();
    assert_eq!(error["code"], "bind");
    assert!(error["message"].as_str().unwrap().contains(&address), "{error}");
    drop(other);

    let mut tokens = Vec::new();
    for up in [&*up, "up --detach"] {
        let started = run(up);
        assert!(started.status.success(), "{}", text(&started.stderr));
        let token = std::fs::read_to_string(&file).unwrap();
        assert_eq!(std::fs::read_to_string(data.join("token")).unwrap(), token);
        assert_eq!(get(&address, "/v1/status", &token), "200");
        assert_eq!(get(&address, "/v1/status", "another-token-of-32-characters.."), "401");
        assert_eq!([get(&address, "/", ""), get(&address, "/main.js", "")], ["404", "404"]);

        let access = json(&run("page").stdout);
        assert_eq!([&access["address"], &access["token"]], [&address, &token]);
        let url = access["url"].as_str().unwrap().trim_start_matches("http://");
        let (page, of_page) = url.split_once("/#token=").unwrap();
        assert!(page != address && of_page != token);
        assert_eq!([get(page, "/", ""), get(page, "/v1/picture", of_page)], ["200", "200"]);
        assert!(run("down").status.success());
        let kept = ["log", "node.yaml"].map(|name| std::fs::read(data.join(name)).unwrap());
        assert!(!text(&[&kept.concat()[..], &started.stdout].concat()).contains(&token));
        tokens.push(token);
    }
    assert_eq!(tokens[0], tokens[1]);
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    std::fs::write(&file, "too-short\n").unwrap();
    let error = text(&run("up --detach").stderr);
    assert!(error.contains("16 to 256") && !error.contains("too-short"), "{error}");
}
