//! `mcp` from any folder, and with arguments as real clients send them.

use std::fs;
use std::process::Stdio;

use knhk_mesh_testkit::{Folder, Node, Run, binary, command};
use serde_json::{Value, json};

use super::conversations::leader;
use super::{Client, texts};

/// A node, and a home folder with repositories.
struct Machine {
    ada: Node,
    folder: Folder,
}

impl Machine {
    /// A folder `.git` is enough for `mcp`, so these tests need no git.
    fn with(repositories: &[&str]) -> Machine {
        let folder = Folder::new();
        for repository in repositories {
            for part in [".git", "src"] {
                fs::create_dir_all(folder.path(&format!("home/{repository}/{part}"))).unwrap();
            }
        }
        Machine { ada: leader(&folder), folder }
    }

    fn at(&self, path: &str) -> String {
        self.folder.path("home").join(path).display().to_string()
    }

    fn editor(&self, start: &str, roots: &[&str]) -> Client {
        let mut mcp = command();
        mcp.arg("mcp").arg("--data-dir").arg(&self.ada.data);
        mcp.env("HOME", self.at("")).current_dir(self.at(start));
        let uri = |root: &&str| format!("file://{}", self.at(root).replace(' ', "%20"));
        Client::with_roots("editor", mcp, roots.iter().map(uri).collect())
    }
}

fn reserve(client: &mut Client, paths: &[&str]) -> Value {
    client.call("reserve", json!({ "paths": paths }))
}

#[test]
fn a_path_means_the_same_file_wherever_the_server_starts() {
    let machine = Machine::with(&["work/my shop", "work/api"]);
    let mut holder = machine.editor("work/my shop", &[]);
    let held = json!({ "reserved": true, "project": "my-shop", "paths": ["src/a.rs"] });
    assert_eq!(reserve(&mut holder, &["src/a.rs"]), held);

    let absolute = machine.at("work/my shop/src/a.rs");
    let uri = format!("file://{}", absolute.replace(' ', "%20"));
    for (start, roots, relative) in [
        ("work", &[][..], "my shop/src/a.rs"),
        ("", &[], "work/my shop/src/a.rs"),
        ("", &["work/my shop"], "src/a.rs"),
        ("/", &["work/my shop", "work/api"], "~/work/my shop/src"),
        ("work/api", &["work/my shop"], "src/a.rs"),
    ] {
        let mut other = machine.editor(start, roots);
        for path in [relative, &absolute, &uri, "~/work/my shop/src/a.rs"] {
            assert_eq!(reserve(&mut other, &[path])["reserved"], false, "{path} from {start:?}");
        }
    }

    // An agent moves from one project to another, and frees the first.
    reserve(&mut holder, &[]);
    let mut above = machine.editor("work", &[]);
    let answer = reserve(&mut above, &["my shop/src/a.rs"]);
    assert_eq!(answer["paths"], held["paths"]);
    assert_eq!(answer["paths_are_in"], machine.at("work/my shop"));
    let both = reserve(&mut above, &["my shop/src/b.rs", "api/src/a.rs"]);
    assert!(both["error"]["message"].as_str().unwrap().contains("two projects"), "{both}");
    assert_eq!(reserve(&mut holder, &["src/a.rs"])["reserved"], false);
    assert_eq!(reserve(&mut above, &["api/src/a.rs"])["project"], "api");
    assert_eq!(reserve(&mut holder, &["src/a.rs"]), held);

    // The same path in the other project is not the one that it is refused.
    let refused = reserve(&mut above, &["my shop/src/a.rs"]);
    assert_eq!((&refused["in_project"], refused.get("help")), (&json!("api"), None));
}

#[test]
fn from_above_a_file_of_a_submodule_belongs_to_the_outer_repository() {
    let machine = Machine::with(&["work/shop", "work/shop/vendor/lib"]);
    let mut holder = machine.editor("work/shop", &[]);
    assert_eq!(reserve(&mut holder, &["vendor"])["reserved"], true);

    let mut above = machine.editor("work", &[]);
    assert_eq!(reserve(&mut above, &["shop/vendor/lib/a.c"])["reserved"], false);

    let mut inner = machine.editor("work/shop/vendor/lib", &[]);
    assert_eq!(reserve(&mut inner, &["a.c"])["reserved"], false);
}

#[test]
fn a_file_of_a_nested_repository_is_reserved_in_both_projects_or_in_none() {
    let machine = Machine::with(&["shop", "shop/vendor/lib", "elsewhere/lib"]);
    let [mut outer, mut inner, mut clone] =
        ["shop", "shop/vendor/lib", "elsewhere/lib"].map(|at| machine.editor(at, &[]));

    assert_eq!(reserve(&mut inner, &["a.c"])["reserved"], true);
    for path in ["vendor/lib/a.c", "vendor", "."] {
        assert_eq!(reserve(&mut outer, &[path])["reserved"], false, "{path}");
    }
    assert_eq!(reserve(&mut outer, &["vendor/lib/b.c"])["reserved"], true);
    assert_eq!(reserve(&mut clone, &["b.c"])["reserved"], false);

    // A refusal in the second project frees the new paths in the first, and keeps the old ones.
    assert_eq!(reserve(&mut clone, &["c.c"])["reserved"], true);
    assert_eq!(reserve(&mut inner, &["a.c", "c.c"])["you_still_have"], json!(["a.c"]));
    reserve(&mut clone, &[]);
    assert_eq!(reserve(&mut outer, &["vendor/lib/c.c"])["reserved"], true);
    assert_eq!(reserve(&mut outer, &["vendor/lib"])["reserved"], false);

    for client in [&mut outer, &mut inner] {
        reserve(client, &[]);
    }
    assert_eq!(machine.ada.tell(&["claims", "path:"]), "");
}

#[test]
fn the_command_reserves_the_files_of_several_repositories_in_each() {
    let machine = Machine::with(&["work/shop", "work/api"]);
    let mut holder = machine.editor("work/api", &[]);
    let exit_code = |paths: &[&str]| {
        let mut command = machine.ada.command(&[&["reserve"], paths].concat());
        command.env("HOME", machine.at("")).current_dir(machine.at("work"));
        command.args(["--", "true"]).finish().status.code()
    };

    assert_eq!(reserve(&mut holder, &["src/a.rs"])["reserved"], true);
    for paths in [&["shop/src", "api/src"][..], &["."], &["*/src"]] {
        assert_eq!(exit_code(paths), Some(9), "{paths:?}");
    }
    assert_eq!(exit_code(&["shop/src", "api/docs"]), Some(0));

    reserve(&mut holder, &[]);
    assert_eq!(machine.ada.tell(&["claims", "path:"]), "");
}

#[test]
fn the_hook_lets_the_command_of_reserve_edit_each_of_its_paths() {
    let machine = Machine::with(&["shop", "shop/vendor/lib"]);
    let mut holder = machine.editor("shop", &[]);
    assert_eq!(reserve(&mut holder, &["c"])["reserved"], true);

    for (file, is_denied) in [("a", false), ("vendor/lib/b", false), ("c", true)] {
        let edit = json!({
            "hook_event_name": "PreToolUse", "cwd": machine.at("shop"),
            "tool_input": { "file_path": file },
        });
        let event = fs::File::open(machine.folder.write("event", &edit.to_string())).unwrap();

        let mut command = machine.ada.command(&["reserve", "a", "vendor/lib/b"]);
        command.current_dir(machine.at("shop")).env_remove("CLAUDE_PROJECT_DIR").stdin(event);
        command.arg("--").arg(binary()).args(["hook", "codex", "--timeout", "2m", "--data-dir"]);
        let said = command.arg(&machine.ada.data).succeed();
        assert_eq!((said.contains("deny"), said.is_empty()), (is_denied, !is_denied), "{said}");
    }
}

#[test]
fn the_hook_refuses_a_path_that_is_reserved_in_the_region() {
    let machine = Machine::with(&["shop"]);
    let edit = json!({
        "hook_event_name": "PreToolUse", "cwd": machine.at("shop"),
        "tool_input": { "file_path": "src/a" },
    });
    let mut holder = machine.ada.command(&["reserve", "src", "--scope", "region", "--wait"]);
    let mut holder = holder.current_dir(machine.at("shop")).stdout(Stdio::piped()).start();
    holder.stdout().line();

    let event = fs::File::open(machine.folder.write("event", &edit.to_string())).unwrap();
    let mut hook = machine.ada.command(&["hook", "codex", "--timeout", "2m"]);
    let said = hook.env_remove("CLAUDE_PROJECT_DIR").stdin(event).succeed();
    assert!(said.contains("src/a is reserved by ada"), "{said}");
}

#[test]
fn without_git_a_folder_and_its_subfolder_share_their_reservations() {
    for is_outer_first in [true, false] {
        let machine = Machine::with(&[]);
        fs::create_dir_all(machine.at("book/part")).unwrap();
        let mut agents = [("book", "part/a.md"), ("book/part", "a.md")];
        if !is_outer_first {
            agents.reverse();
        }

        let [(mut first, held), (mut second, wanted)] =
            agents.map(|(folder, path)| (machine.editor(folder, &[]), path));
        assert_eq!(reserve(&mut first, &[held])["reserved"], true);
        for path in [wanted, "."] {
            assert_eq!(reserve(&mut second, &[path])["reserved"], false, "{path}");
        }
        assert_eq!(reserve(&mut second, &["b.md"])["reserved"], true);
    }
}

#[test]
fn a_root_that_cannot_be_recorded_or_claimed_fails_no_reservation() {
    let machine = Machine::with(&[]);
    fs::create_dir_all(machine.at("book/part")).unwrap();
    let mut outer = machine.editor("book", &[]);
    assert_eq!(reserve(&mut outer, &["index.md"])["reserved"], true);

    let mut mcp = machine.ada.command(&["mcp", "--allow", "claim:path:part/*"]);
    mcp.env("HOME", machine.at("")).current_dir(machine.at("book/part"));
    let mut limited = Client::of(mcp);
    assert_eq!(reserve(&mut limited, &["a.md"])["reserved"], true);

    // Not even root can write below a file.
    let roots = machine.ada.data.join("control.agents/0/.roots");
    fs::remove_dir_all(&roots).unwrap();
    fs::write(&roots, "").unwrap();
    assert_eq!(reserve(&mut outer, &["other.md"])["reserved"], true);
}

#[test]
fn file_get_replaces_no_file_that_another_agent_has_reserved() {
    let machine = Machine::with(&["shop"]);
    let [mut holder, mut other] = ["shop", "shop"].map(|at| machine.editor(at, &[]));
    let file = json!({ "name": "f", "path": "src/a.rs" });
    fs::write(machine.at("shop/src/a.rs"), "shared").unwrap();
    holder.call("file_put", file.clone());
    assert_eq!(reserve(&mut holder, &["src"])["reserved"], true);
    fs::write(machine.at("shop/src/a.rs"), "edited").unwrap();

    assert_eq!(other.call("file_get", file.clone())["error"]["code"], "conflict");
    assert_eq!(fs::read_to_string(machine.at("shop/src/a.rs")).unwrap(), "edited");
    assert_eq!(holder.call("file_get", file)["saved"], true);
}

#[test]
fn paths_are_freed_after_the_working_folder_was_removed() {
    let machine = Machine::with(&["one/shop", "two/shop"]);
    let [mut first, mut second] = ["one/shop", "two/shop"].map(|at| machine.editor(at, &[]));
    assert_eq!(reserve(&mut first, &["src"])["reserved"], true);

    fs::remove_dir_all(machine.at("one")).unwrap();
    assert_eq!(reserve(&mut first, &[])["reserved"], true);
    assert_eq!(reserve(&mut second, &["src"])["reserved"], true);
}

#[test]
fn a_path_whose_file_is_not_known_is_refused() {
    let machine = Machine::with(&["shop", "api"]);
    let code = |editor: &mut Client, path: &str| reserve(editor, &[path])["error"]["code"].take();
    for start in ["", "/"] {
        let mut editor = machine.editor(start, &[]);
        assert_eq!(code(&mut editor, "src/a.rs"), "usage");
        assert_eq!(code(&mut editor, &machine.at("notes/a")), "usage");
    }
    assert_eq!(code(&mut machine.editor("", &["shop", "api"]), "src/a.rs"), "usage");
    assert_eq!(code(&mut machine.editor("shop", &[]), ""), "usage");

    // A repository in the home folder counts only for what is in that folder.
    fs::create_dir(machine.at(".git")).unwrap();
    let mut at_home = machine.editor("", &[]);
    assert_eq!(code(&mut at_home, "src/a.rs"), "usage");
    fs::create_dir(machine.at("src")).unwrap();
    assert_eq!(reserve(&mut at_home, &["src/a.rs"])["reserved"], true);
}

#[test]
fn a_folder_without_git_includes_the_repositories_in_it() {
    let machine = Machine::with(&["work/a/b/c/d/shop"]);
    let [mut above, mut inside] = ["work", "work/a/b/c/d/shop"].map(|at| machine.editor(at, &[]));

    assert_eq!(reserve(&mut above, &["."])["reserved"], true);
    assert_eq!(reserve(&mut inside, &["src/a.rs"])["reserved"], false);
    assert_eq!(reserve(&mut above, &["notes.md"])["reserved"], true);
    assert_eq!(reserve(&mut inside, &["src/a.rs"])["reserved"], true);
    assert_eq!(reserve(&mut above, &["a"])["reserved"], false);
}

#[test]
fn no_file_of_a_hidden_working_folder_and_no_private_key_is_shared() {
    let machine = Machine::with(&["shop", "shop/.claude/worktrees/fix", ".password-store"]);
    let is_shared = |folder: &str, content: &str| {
        fs::create_dir_all(machine.at(folder)).unwrap();
        fs::write(machine.at(&format!("{folder}/a")), content).unwrap();
        let put = json!({ "name": folder.replace('.', ""), "path": "a" });
        machine.editor(folder, &[]).call("file_put", put)["saved"] == true
    };

    for folder in [".ssh", ".config/tool", ".password-store", "shop/.secrets", "../.hidden/a"] {
        assert!(!is_shared(folder, "private"), "{folder}");
    }
    assert!(is_shared("shop/.claude/worktrees/fix", "work"));

    let begin = format!("-----BEGIN {} KEY-----", "OPENSSH PRIVATE");
    assert!(!is_shared("shop", &format!("{begin}\r\nAAAA\r\n")));
    assert!(!is_shared("shop", &json!({ "key": format!("{begin}\nAAAA") }).to_string()));
    assert!(is_shared("shop", &format!("text.starts_with({begin:?})")));
}

#[test]
fn the_file_tools_stay_in_the_roots_and_never_take_the_home_folder() {
    let machine = Machine::with(&["shop"]);
    fs::write(machine.at("tax.txt"), "private").unwrap();
    fs::write(machine.at("shop/src/a.rs"), "shared").unwrap();
    let file = |path: &str| json!({ "name": "f", "path": path });

    let mut editor = machine.editor("", &["shop"]);
    assert_eq!(editor.call("file_put", file("src/a.rs"))["bytes"], 6);
    assert_eq!(editor.call("file_get", file("src/new.rs"))["saved"], true);
    assert_eq!(fs::read_to_string(machine.at("shop/src/new.rs")).unwrap(), "shared");

    let without_project =
        [machine.editor("", &[]), machine.editor("/", &[""]), machine.editor("..", &[])];
    for mut editor in without_project.into_iter().chain([editor]) {
        for path in [&machine.at("tax.txt"), "~/tax.txt", "../tax.txt"] {
            for tool in ["file_put", "file_get"] {
                assert_eq!(editor.call(tool, file(path))["error"]["code"], "usage", "{path}");
            }
        }
    }
    assert_eq!(fs::read_to_string(machine.at("tax.txt")).unwrap(), "private");
}

#[test]
fn messages_stay_with_their_project() {
    let machine = Machine::with(&["one/api", "two/api"]);
    let address_in = |start: &str, roots: &[&str]| {
        let mut editor = machine.editor(start, roots);
        let address = editor.address();
        editor.end();
        address
    };
    // A session that does not know its project leaves its name to the first that does.
    assert_eq!(address_in("", &[]), "editor-home@ada");
    for _ in 0..2 {
        assert_eq!(address_in("one/api", &[]), "editor-api@ada");
        assert_eq!(address_in("two/api", &[]), "editor-api-2@ada");
        assert_eq!(address_in("", &["one/api"]), "editor-home@ada");
        assert_eq!(address_in("", &["two/api"]), "editor-home-2@ada");
    }

    for name in ["editor-api", "editor-api-2", "editor-home"] {
        machine.ada.tell(&["send", &format!("{name}@ada"), name]);
    }
    let mut editor = machine.editor("one/api", &[]);
    let me = editor.call("whoami", json!({}));
    let [other] = &me["unread_under_other_names"].as_array().unwrap()[..] else { panic!("{me}") };
    assert_eq!((&other["name"], &other["unread"]), (&json!("editor-home"), &json!(1)));
    assert_eq!(texts(&editor.call("inbox", json!({}))), ["editor-api"]);
    editor.end();

    fs::remove_dir_all(machine.at("one")).unwrap();
    assert_eq!(address_in("two/api", &[]), "editor-api-2@ada");
}

#[test]
fn arguments_are_taken_as_clients_send_them_and_an_error_names_its_argument() {
    let machine = Machine::with(&["shop"]);
    let mut editor = machine.editor("shop", &[]);
    let tasks =
        json!([{ "text": "[1]", "id": "a", "after": null, "priority": 5.0, "weight": "2" }]);
    let added = json!({
        "queue": "q", "tasks": tasks.to_string(), "limit_minutes": null, "wait_for_previous": true,
    });
    assert_eq!(editor.call("task_add", added).get("error"), None);

    let take = json!({ "queue": "q", "wait_seconds": null, "authors": "[]" });
    assert_eq!(editor.call("task_take", take)["task"]["untrusted"]["text"], "[1]");
    let finish =
        json!({ "queue": "q", "id": "a", "result": "true", "give_up": "false", "error": null });
    assert_eq!(editor.call("task_finish", finish), json!({ "done": true }));

    for (wrong, name) in [
        (json!({ "queue": "q", "tasks": [], "limit": null }), "`limit`"),
        (json!({ "queue": null, "tasks": [] }), "`queue`"),
        (json!({ "queue": "q" }), "`tasks`"),
        (json!({ "queue": "q", "tasks": "a task" }), "`tasks`"),
        (json!({ "queue": "q", "tasks": [{ "text": "", "priority": 1.5 }] }), "tasks[0].priority"),
    ] {
        let answer = editor.call("task_add", wrong);
        assert!(answer["error"]["message"].as_str().unwrap().contains(name), "{answer}");
    }
}

#[test]
fn a_result_beside_an_error_becomes_the_checkpoint() {
    let machine = Machine::with(&["shop"]);
    let mut editor = machine.editor("shop", &[]);
    editor.call("task_add", json!({ "queue": "q", "tasks": [{ "text": "fix", "id": "a" }] }));
    editor.call("task_take", json!({ "queue": "q" }));

    let finish = json!({ "queue": "q", "id": "a", "result": "all fixed", "error": "none" });
    assert_eq!(editor.call("task_finish", finish)["attempt_failed"], true);
    let next = editor.call("task_take", json!({ "queue": "q" }));
    assert_eq!(next["task"]["untrusted"]["checkpoint"], "all fixed", "{next}");
}

#[test]
fn an_answer_that_a_client_may_cut_names_a_copy() {
    let machine = Machine::with(&["shop"]);
    let mut editor = machine.editor("shop", &[]);
    let (address, long) = (editor.address(), "a liné\n".repeat(7_000));
    editor.call("send", json!({ "to": address, "text": long }));

    let answer = editor.call("inbox", json!({}));
    let copy = fs::read_to_string(answer["copy"]["file"].as_str().unwrap()).unwrap();
    assert!(copy.lines().all(|line| line.len() < 2_000));
    let copy: Value = copy.parse().unwrap();
    let pieces = copy["messages"][0]["untrusted"]["text"].as_array().unwrap();
    assert_eq!(String::from_iter(pieces.iter().filter_map(Value::as_str)), long);
    assert_eq!(editor.call("whoami", json!({})).get("copy"), None);
}
