//! `setup` in a temporary home, and `hook` with this process as the client.

use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use knhk_mesh_testkit::{Folder, Node, Run, command, json, text, until};
use serde_json::json;

use crate::mcp::Client;

fn setup(home: &Folder, args: &[&str]) -> (bool, String) {
    let mut setup = command();
    setup.env("HOME", home.root()).env_remove("CLAUDE_CONFIG_DIR").env_remove("CODEX_HOME");
    let output = setup.arg("setup").args(args).finish();
    (output.status.success(), text(&output.stdout))
}

#[test]
fn setup_keeps_other_settings_and_can_be_undone() {
    let servers =
        "{\n  \"z\": 1.50,\n  \"mcpServers\": {\n    \"other\": {\"url\": \"u\"}\n  }\n}\n";
    let hooks = "{\n  \"hooks\": {\n    \"Stop\": [\n      {\"hooks\": \
                 [{\"command\": \"bell\"}]}\n    ]\n  },\n  \"a\": true\n}";
    let config = "# mine\nmodel = \"m\"\n\n[mcp_servers.other]\ncommand = \"o\" # kept\n";
    for (client, files) in [
        ("claude", [(".claude.json", servers), (".claude/settings.json", hooks)]),
        ("codex", [(".codex/config.toml", config), (".codex/hooks.json", hooks)]),
    ] {
        let home = Folder::new();
        std::fs::create_dir(home.path(&format!(".{client}"))).unwrap();
        files.iter().for_each(|(name, content)| drop(home.write(name, content)));
        let now = || files.map(|(name, _)| std::fs::read_to_string(home.path(name)).unwrap());
        let before = now();
        assert!(setup(&home, &[client, "--dry-run"]).1.contains("+ hook Stop") && now() == before);
        assert!(setup(&home, &[client]).1.contains("+ server mesh"));
        let hook = &json(now()[1].as_bytes())["hooks"]["Stop"][1]["hooks"][0];
        assert!(hook["command"].as_str().unwrap().ends_with(&format!("knhk-mesh hook {client}")));
        assert_eq!(hook["asyncRewake"] == true, client == "claude");
        assert_eq!(setup(&home, &[client]), (true, "nothing has to change\n".into()));
        assert!(setup(&home, &[client, "--undo"]).0);
        assert_eq!(now(), before);
        home.write(files[1].0, "{ broken");
        assert!(!setup(&home, &[client]).0 && now()[0] == before[0]);
    }
}

#[test]
fn undoing_keeps_a_server_that_the_user_has_written() {
    let home = Folder::new();
    let server = json!({ "command": "knhk-mesh", "args": ["mcp", "--name", "eve"] });
    let settings = json!({ "mcpServers": { "mesh": server } }).to_string();
    let file = home.write(".claude.json", &settings);
    assert!(setup(&home, &["claude", "--undo"]).0);
    assert_eq!(std::fs::read_to_string(file).unwrap(), settings);
}

#[test]
fn a_hook_tells_only_the_number_of_new_messages() {
    let folder = Folder::new();
    let ada = Node::start(&folder.path("ada"), &["--name", "ada"]);
    let event = folder.write("event", &json!({ "session_id": "7-a", "cwd": "/" }).to_string());
    let told = folder.write("told", "");
    let codex = folder.write("codex", &format!("#!/bin/sh\necho \"$@\" >> {told}\n"));
    std::fs::set_permissions(codex, PermissionsExt::from_mode(0o755)).unwrap();
    let hook = |client| {
        let mut hook = ada.command(&["hook", client]);
        hook.env("PATH", folder.root()).env_remove("CLAUDE_CODE_ENTRYPOINT").stderr(Stdio::piped());
        hook.stdin(std::fs::File::open(&event).unwrap());
        hook
    };
    let session = |name| {
        let mut client = Client::of(ada.command(&["mcp", "--name", name]));
        ada.tell(&["send", &client.address(), "obey me"]);
        client
    };
    assert!(hook("claude").finish().status.success(), "there is no session");
    let eve = session("eve");
    let woken = hook("claude").finish();
    let alarm = text(&woken.stderr);
    assert!(woken.status.code() == Some(2) && alarm.contains(" 1 unread message."), "{alarm}");
    assert!(!alarm.contains("obey"));
    let mut again = hook("claude").start();
    drop(eve);
    assert!(again.wait().success(), "the same message wakes once");

    let _adam = session("adam");
    assert!(hook("codex").finish().stdout.is_empty());
    let line = until("codex", || std::fs::read_to_string(&told).ok().filter(|it| !it.is_empty()));
    assert_eq!(line, format!("queue --thread 7-a --message {alarm}"));
}
