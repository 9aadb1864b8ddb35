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

#[test]
fn tools_are_approved_only_on_request_and_undoing_removes_the_approval() {
    for (client, name, before, approval) in [
        ("claude", ".claude/settings.json", "{\n  \"a\": 1\n}\n", "\"mcp__mesh__*\""),
        ("codex", ".codex/config.toml", "a = [\n[1],\n]\n", "approval_mode = \"approve\""),
    ] {
        let home = Folder::new();
        std::fs::create_dir(home.path(&format!(".{client}"))).unwrap();
        let file = home.write(name, before);
        let now = || std::fs::read_to_string(&file).unwrap();
        assert!(setup(&home, &[client, "-o", "json"]).1.contains("--approve"));
        assert!(!now().contains(approval));
        assert!(setup(&home, &[client, "--approve"]).0 && now().contains(approval));
        assert_eq!(setup(&home, &[client]), (true, "nothing has to change\n".into()));
        if client == "codex" {
            // Codex adds this when the user answers "Always allow".
            let always = "\n[mcp_servers.mesh.tools.inbox]\napproval_mode = \"approve\"\n";
            home.write(name, &(now() + always));
        }
        assert!(setup(&home, &[client, "--undo"]).0);
        assert_eq!(now(), before);
    }
}

#[test]
fn setup_writes_through_links_whose_targets_do_not_exist_yet() {
    let home = Folder::new();
    let links =
        [(".claude", "dotfiles/claude"), (".claude.json", "next"), ("next", "dotfiles/main.json")];
    for (link, target) in links.into_iter().chain([(".codex", ".codex")]) {
        std::os::unix::fs::symlink(target, home.path(link)).unwrap();
    }
    assert!(setup(&home, &["claude"]).0);
    assert!(links.iter().all(|(link, _)| home.path(link).is_symlink()));
    for file in ["dotfiles/claude/settings.json", "dotfiles/main.json"] {
        assert!(std::fs::read_to_string(home.path(file)).unwrap().contains("knhk-mesh"));
    }
    assert!(!setup(&home, &["codex"]).0, "a loop of links is an error");
}

#[test]
fn an_edit_is_refused_only_while_another_agent_has_the_path() {
    let (folder, project) = (Folder::new(), Folder::new());
    let ada = Node::start(&folder.path("ada"), &["--name", "ada"]);
    let run = |mut hook: std::process::Command, arguments: &serde_json::Value| {
        let event = json!({
            "hook_event_name": "PreToolUse", "cwd": project.root(), "tool_input": arguments,
        });
        let event = std::fs::File::open(folder.write("event", &event.to_string())).unwrap();
        let output = hook.env_remove("CLAUDE_PROJECT_DIR").stdin(event).finish();
        assert!(output.status.success());
        text(&output.stdout)
    };
    ada.tell(&["leaders", "init"]);
    let mut mcp = ada.command(&["mcp", "--name", "eve"]);
    mcp.current_dir(project.root());
    let mut eve = Client::of(mcp);
    assert_eq!(eve.call("reserve", json!({ "paths": ["src"] }))["reserved"], true);

    // For Claude Code, the agent is that of this process. This window of Codex has none.
    let hook = |client| ada.command(&["hook", client, "--timeout", "2m"]);
    let patch = |line| json!({ "command": format!("*** Begin Patch\n*** {line}\n*** End Patch") });
    let edit = json!({ "file_path": project.path("src/a.rs") });
    assert_eq!(run(hook("claude"), &edit), "");
    for arguments in [&edit, &patch("Update File: SRC/a.rs"), &patch("Move to: x/../src/b.rs")] {
        let said = run(hook("codex"), arguments);
        assert!(said.contains("\"deny\"") && said.contains("reserved by eve@ada"), "{said}");
    }
    assert_eq!(run(hook("codex"), &patch("Add File: src2/a.rs")), "");
    let mut in_task = hook("codex");
    in_task.env("KNHK_TASK", "t");
    assert!(run(in_task, &edit).contains("deny"));
    for (worktree, is_checked) in [(&project, false), (&folder, true)] {
        let mut in_task = hook("codex");
        in_task.env("KNHK_WORKTREE", worktree.path("").canonicalize().unwrap());
        assert_eq!(run(in_task, &edit).contains("deny"), is_checked);
    }

    for (script, file, expected) in [
        ("cd src && apply_patch <<E\n@\nE", "a", "src/a is reserved"),
        ("cd docs && apply_patch <<E\n@\nE", "src/a", ""),
        ("cd src\ncd '(a b)'; apply_patch '@' && cd /", "a", "src/(a b)/a is reserved"),
        ("(cd docs; ls); apply_patch '@'", "src/a", "src/a is reserved"),
        ("cat >p <<E\n@\nE\n(cd src; apply_patch <../p)", "a", "src/a is reserved"),
        ("apply_patch '@'; cd src; apply_patch '@'", "a", "src/a is reserved"),
        ("cd $DIR && apply_patch '@'", "src/a", "could not check"),
        ("cd $DIR && ls", "", ""),
    ] {
        let patch = format!("*** Begin Patch\n*** Update File: {file}\n cd x\n*** End Patch");
        let said = run(hook("codex"), &json!({ "command": script.replace('@', &patch) }));
        assert!(
            said.contains(expected) && said.is_empty() == expected.is_empty(),
            "{script}: {said}"
        );
    }

    ada.signal(rustix::process::Signal::STOP);
    let said = run(ada.command(&["hook", "codex", "--timeout", "100ms"]), &edit);
    ada.signal(rustix::process::Signal::CONT);
    assert!(said.contains("within 0.1 s") && !said.contains("deny"), "{said}");

    let mut without_node = command();
    without_node.args(["hook", "codex", "--data-dir"]).arg(folder.path("none"));
    let said = run(without_node, &edit);
    assert!(said.contains("could not check") && !said.contains("deny"), "{said}");
}

#[test]
fn a_coding_agent_is_listed_as_wakeable_while_a_hook_waits() {
    let folder = Folder::new();
    let ada = Node::start(&folder.path("ada"), &["--name", "ada"]);
    let mut eve = Client::named("claude-code", ada.command(&["mcp", "--name", "eve"]));
    eve.address();
    let is_marked = || text(&ada.command(&["agents"]).finish().stdout).contains("cannot be woken");
    assert!(is_marked());
    for event in ["SessionStart", "UserPromptSubmit", "StopFailure"] {
        let event = folder.write("event", &json!({ "hook_event_name": event }).to_string());
        let mut hook = ada.command(&["hook", "claude"]);
        hook.env_remove("CLAUDE_CODE_ENTRYPOINT").stdin(std::fs::File::open(event).unwrap());
        let waiting = hook.start();
        until("a waiter", || (!is_marked()).then_some(()));
        drop(waiting);
        until("no waiter", || is_marked().then_some(()));
    }
}
