//! Git tasks from `task add --git` to `task fetch`. These need git, so `make tools-test` runs them.
//! labs/agents has the real coding agents.

mod moved_head;
mod review;
mod secrets;
mod sound_work;
mod unfinished;
mod worktrees;

use std::fs;
use std::process::{Command, Output};

use knhk_mesh_gateway::{Method, Request};
use knhk_mesh_testkit::{Folder, Node, Run, TIMEOUT, json, program, text, until};

use crate::common::Connection;

/// Shell functions that print the events of Claude Code.
const EVENTS: &str = r#"
answer() { echo '{"type":"assistant"}'; }
denied() { answer; echo '{"type":"result","permission_denials":[{"tool_name":"Bash"}]}'; }
refuse() {
    echo '{"type":"assistant","error":"'$1'"}'
    echo '{"type":"result","is_error":true,"result":"'$1'"}'
    exit 1
}"#;
const RUN_PROMPT: &str = r#"prompt=$(cat); case $prompt in :*) eval "$prompt";; *) answer;; esac"#;
const CLAUDE: &str = "work q --agent claude --until-empty";

/// A node, the repository `ada` without a remote, and its clone `bob`, which lacks the last commit.
struct Site {
    node: Node,
    folder: Folder,
}

impl Site {
    fn new() -> Self {
        let folder = Folder::new();
        let node = Node::start(&folder.path("node"), &["--name", "ada"]);
        node.tell(&["leaders", "init"]);
        fs::write(folder.path(".gitconfig"), "[user]\nname = Ada\nemail = ada@example.org\n")
            .unwrap();
        let site = Site { node, folder };
        site.sh(".", "git init -q ada; cd ada; seq 9 >a; git add .; git commit -qm one");
        site.sh(".", "git clone -q ada bob; git -C bob remote remove origin");
        site.sh("ada", "echo two >b; git add .; git commit -qm two");
        site
    }

    fn within(&self, clone: &str, mut command: Command) -> Command {
        command.current_dir(self.folder.path(clone)).env("HOME", self.folder.root());
        command.env_remove("XDG_CACHE_HOME").env_remove("XDG_CONFIG_HOME");
        let path = std::env::var("PATH").unwrap();
        command.env("PATH", format!("{}:{path}", self.folder.path("bin").display()));
        command
    }

    /// Installs a `claude` that runs `first`, and then its prompt if that begins with a colon.
    fn install_claude(&self, first: &str) {
        let script = format!("#!/bin/sh\n{EVENTS}\n{first}\n{RUN_PROMPT}\n");
        self.folder.write("script", &script);
        self.sh(".", "mkdir -p bin; cp script bin/claude; chmod +x bin/claude");
    }

    #[track_caller]
    fn sh(&self, clone: &str, script: &str) -> String {
        said(&self.within(clone, program("sh")).args(["-ec", script]).finish(), true)
    }

    fn mesh(&self, clone: &str, line: &str) -> Command {
        let words = shlex::split(line).unwrap();
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        let (own, rest) = words.split_at(words.iter().take_while(|word| **word != "--").count());
        let mut command = self.within(clone, self.node.command(own));
        command.args(rest);
        command
    }

    #[track_caller]
    fn ok(&self, clone: &str, line: &str) -> String {
        said(&self.mesh(clone, line).finish(), true)
    }

    #[track_caller]
    fn fails(&self, clone: &str, line: &str) -> String {
        said(&self.mesh(clone, line).finish(), false)
    }

    /// The prompts are shell scripts.
    fn add(&self, id: &str, script: &str, more: &str) -> String {
        self.ok("ada", &format!("task add q '{script}' --git --attempts 1 --id {id} {more}"))
    }

    fn work(&self, more: &str) -> String {
        self.ok("bob", &format!("work q --worktree --until-empty {more} -- sh"))
    }

    fn show(&self, id: &str) -> serde_json::Value {
        json(&self.mesh("ada", &format!("task show q {id} -o json")).finish().stdout)
    }

    /// Commits what `script` changes at ada.
    fn commit(&self, script: &str) {
        self.sh("ada", &format!("{script}; git add -A; git commit -qm change"));
    }

    /// Gives bob the commits of ada.
    fn pull(&self) {
        self.sh("bob", "git pull -q --ff-only ../ada");
    }

    /// The status and the path of each file that the branch of a task changes.
    #[track_caller]
    fn changes(&self, id: &str) -> String {
        self.sh("ada", &format!("git diff --no-renames --name-status HEAD...mesh/q/{id} --"))
    }

    #[track_caller]
    fn file(&self, id: &str, path: &str) -> String {
        self.sh("ada", &format!("git show mesh/q/{id}:{path}"))
    }

    fn fetched(&self, more: &str) -> serde_json::Value {
        json(&self.mesh("ada", &format!("task fetch q -o json {more}")).finish().stdout)
    }

    /// The refs with which a clone keeps the commits of its worker.
    fn kept(&self, clone: &str) -> String {
        self.sh(clone, "git for-each-ref --format='%(refname)' refs/knhk-mesh/kept")
    }

    /// Why a task has failed.
    #[track_caller]
    fn error(&self, id: &str) -> String {
        let task = self.show(id);
        assert_eq!(task["state"], "failed", "{id}");
        task["error"].as_str().unwrap().into()
    }

    fn has_no_worktree(&self) -> bool {
        let is_empty =
            |path| fs::read_dir(self.folder.path(path)).into_iter().flatten().count() == 0;
        is_empty(".cache/knhk-mesh/worktrees") && is_empty("bob/.git/knhk-mesh")
    }
}

#[track_caller]
fn said(output: &Output, succeeds: bool) -> String {
    let both = text(&output.stdout) + &text(&output.stderr);
    assert_eq!(output.status.success(), succeeds, "{both}");
    both
}

#[track_caller]
fn has(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in {text}");
}

#[test]
#[ignore = "needs git"]
fn results_become_branches_and_nothing_of_the_user_changes() {
    let site = Site::new();
    site.sh("bob", "echo mine >>a; git config core.hooksPath hooks");
    let hooks = "mkdir hooks; for it in post-checkout post-merge reference-transaction; do \
                 printf '#!/bin/sh\\ntouch ~/hooked\\n' >hooks/$it; done; chmod +x hooks/*";
    site.sh("ada", &format!("{hooks}; git add .; git commit -qm hooks; echo dirty >>b"));
    let state = "git status --porcelain; git rev-parse HEAD; git branch --list 'm[!e]*'; cat a";
    let before = ["ada", "bob"].map(|clone| site.sh(clone, state));
    has(&site.add("x", "echo x >x; echo made x", ""), "uncommitted changes in 1 path");
    let own_commit = "echo y >y; git add y; git -c core.hooksPath=/no commit -qm own; rm a";
    assert!(!site.add("x/../y.lock", own_commit, "").contains("sent"));
    site.add("z", &format!("cat x y b >z # {}", "long ".repeat(2_000)), "--after x,x/../y.lock");
    site.work("-j 2");

    has(&site.fails("ada", "task clear q"), "has not fetched 3 results");
    has(&site.ok("ada", "task fetch q"), "2 files, +1 -9");
    assert_eq!(site.sh("ada", "git show mesh/q/z:z"), "x\ny\ntwo\n");
    assert_eq!(site.show("z")["body"].as_str().unwrap().matches("long").count(), 2_000);
    has(&site.sh("ada", "git log --format=%s mesh/q/x%2F%2E.%2Fy%2Elock"), "\nown\nhooks\n");
    assert_eq!(site.ok("ada", "task results q"), "made x\n");
    assert_eq!(site.ok("ada", "task logs q x"), "> echo x >x; echo made x\n\nmade x\n");
    assert_eq!(["ada", "bob"].map(|clone| site.sh(clone, state)), before);
    assert!(site.has_no_worktree() && !site.folder.path("hooked").exists());

    site.sh(
        "ada",
        "git init -q --bare ../up; git remote add up ../up; git branch -f mesh/q/x HEAD~",
    );
    site.sh("ada", "git branch -D mesh/q/z; git branch mesh/q/z");
    has(&site.fails("ada", "task fetch q --push=up"), "mesh/q/z has other commits");
    assert_eq!(site.sh("up", "git branch").lines().count(), 2);
    has(&site.ok("ada", "task clear q"), "forgot 3 tasks");
}

#[test]
#[ignore = "needs git"]
fn clear_finds_git_tasks_at_the_end_of_a_long_queue() {
    let site = Site::new();
    site.sh("ada", "seq 11000 >../numbers");
    site.ok("ada", "task add q --from ../numbers");
    site.add("x", "echo x >x", "");
    site.add("y", "cat x >y", "--after x");
    has(&site.fails("ada", "task clear q"), "1 running or dependent git task");
}

#[test]
#[ignore = "needs git"]
fn what_gives_no_whole_branch_fails_with_its_cause() {
    let site = Site::new();
    site.sh("ada", "echo '*.psd filter=lfs' >.gitattributes; echo '# lib' >.gitmodules; git add .");
    site.sh(
        "ada",
        "mkdir lib; git update-index --add --cacheinfo 160000,$(git rev-parse HEAD),lib",
    );
    site.sh("ada", "git commit -qm more");
    let warnings = site.add("p-1", "echo 1 >a", "");
    assert!(warnings.contains("Git LFS") && warnings.contains("submodules"), "{warnings}");
    site.add("p-2", "echo 2 >a", "");
    site.ok("ada", "task add q 'touch c' --id plain --attempts 1");
    let cases = [
        (
            "both",
            "touch c",
            "--after p",
            "p-2 conflicts with the base or an earlier dependency, in a",
        ),
        ("idle", "echo all is well", "", "changed no file; its last output: all is well"),
        ("bad", "touch broken", "", "the check has failed"),
        ("lfs", "echo 1 >c.psd", "", "c.psd is a file of Git LFS"),
        ("sub", "touch c lib/c", "", "lib is a submodule"),
    ];
    for (id, script, more, _) in cases {
        site.add(id, script, more);
    }
    site.work("--check 'touch built; test ! -e broken'");
    for (id, .., cause) in cases {
        has(site.show(id)["error"].as_str().unwrap(), cause);
    }
    has(site.show("plain")["error"].as_str().unwrap(), "task add --git");
    assert_eq!(site.show("p-1")["git"]["files"], 1);
}

#[test]
#[ignore = "needs git"]
fn a_commit_is_sent_once_and_a_worker_that_cannot_do_a_task_costs_no_attempt() {
    let site = Site::new();
    site.sh("ada", "echo three >c; git add .; git commit -qm three");
    has(&site.add("x", "touch x", "--since HEAD~"), "sent 1 commit ");
    has(&site.fails("bob", "work q --until-empty -- cat"), "it needs a worktree");
    has(&site.fails("bob", "work q --until-empty --worktree -- sh"), "cannot get the commit");
    assert_eq!(site.show("x")["attempts"], 0);

    site.sh("bob", "git remote add origin ../ada");
    site.work("");
    assert_eq!(site.sh("bob", "git branch --remotes"), "");
    site.sh("bob", "git remote remove origin");
    // The bundle of `--since` is partial, so the next one does not build on it.
    for (id, change, sent) in [
        ("y", "commit -qm four --allow-empty", "sent 4 commits "),
        ("z", "commit -qm five --amend --allow-empty", "sent 1 commit "),
    ] {
        site.sh("ada", &format!("git {change}"));
        has(&site.add(id, "touch x", ""), sent);
    }
    site.work("");
    assert_eq!(site.fetched("").as_array().unwrap().len(), 3);
}

#[test]
#[ignore = "needs git"]
fn a_killed_worker_leaves_no_worktree_and_a_result_without_a_branch_is_reported() {
    let site = Site::new();
    site.add("x", "touch ~/began; sleep 600", "");
    let mut worker = site.mesh("bob", "work q --worktree -- sh").spawn().unwrap();
    until("the command", || site.folder.path("began").exists().then_some(()));
    worker.kill().unwrap();
    worker.wait().unwrap();
    until("the removal", || site.has_no_worktree().then_some(()));

    // This is what a worker does that knows no git tasks.
    until("the loss", || (site.show("x")["state"] == "failed").then_some(()));
    site.ok("ada", "task retry q x");
    let take = Request::named(Method::POST, "/v1/attempts", "q").body(r#"{"nonce":1}"#);
    Connection::open(&site.node.data).unwrap().ask(take, TIMEOUT).unwrap();
    let (fence, result) = (&site.show("x")["fence"], "too long for a listing ".repeat(300));
    let act = serde_json::json!({ "action": "finish", "fence": fence, "result": result });
    let request = Request::named(Method::POST, "/v1/tasks/q", "x").body(act.to_string());
    Connection::open(&site.node.data).unwrap().ask(request, TIMEOUT).unwrap();
    for line in ["task wait q", "task wait q x", "task fetch q", "task results q"] {
        has(&site.fails("ada", line), "a worker without --worktree");
    }
}

#[test]
#[ignore = "needs git"]
fn a_sparse_clone_loses_no_change() {
    let site = Site::new();
    site.sh("ada", "mkdir in out; touch in/f out/f; git add .; git commit -qm folders");
    site.sh("bob", "git sparse-checkout set in");
    site.add("x", "mkdir -p out; echo one >in/f; echo two >out/f", "");
    site.work("");
    site.ok("ada", "task fetch q");
    assert_eq!(site.sh("ada", "git show mesh/q/x:in/f mesh/q/x:out/f"), "one\ntwo\n");
}

#[test]
#[ignore = "needs git"]
fn a_later_task_does_not_rely_on_a_bundle_of_since() {
    let site = Site::new();
    site.sh("ada", "echo three >c; git add .; git commit -qm three");
    site.add("partial", "echo x >x", "--since HEAD~1");
    site.add("whole", "echo y >y", "");
    site.work("");
    assert_eq!(site.show("whole")["state"], "done");
}

#[test]
#[ignore = "needs git"]
fn a_command_sees_the_refs_and_settings_of_the_clone_and_cannot_change_them() {
    let site = Site::new();
    site.sh("bob", "git branch mine; git tag -am v1 v1; echo kept >>a; git stash -q");
    site.sh("bob", "git config user.name Bob; echo '*.log' >>.git/info/exclude");
    let state = "git for-each-ref refs/heads refs/tags; git stash list; cat .git/config; git fsck";
    let before = site.sh("bob", state);
    let script = "set -e; git describe mine >seen; git branch -f mine HEAD; git tag -d v1; \
                  git switch -c new; echo 1 >a; git stash; git stash clear; touch x.log; \
                  git config core.editor ed; git add seen; git commit -m own; git gc --prune=now";
    site.add("x", script, "");
    site.work("");
    assert_eq!(site.sh("bob", state), before);
    has(&site.ok("ada", "task fetch q"), "1 file, +1 -0");
    assert_eq!(
        site.sh("ada", "git show mesh/q/x:seen; git log -1 --format=%an mesh/q/x"),
        "v1\nBob\n"
    );
}

#[test]
#[ignore = "needs git"]
fn shallow_partial_bare_and_sha256_clones_can_work() {
    let site = Site::new();
    site.sh("ada", "git config uploadpack.allowFilter true");
    for (id, options) in [("a", "--depth=1"), ("b", "--filter=blob:none -n"), ("c", "--bare")] {
        site.sh(".", &format!("git clone -q {options} file://$PWD/ada {id}"));
        site.add(id, "git log && git status && cat b >>a", "");
        has(&site.ok(id, "work q --worktree --until-empty -- sh"), "done");
        has(&site.kept(id), &format!("mesh/q/{id}/"));
        has(&site.ok("ada", &format!("task fetch q {id}")), "1 file, +1 -0");
    }
    site.sh(".", "git init -q --object-format=sha256 d; git -C d commit -qm one --allow-empty");
    site.ok("d", "task add r 'echo 1 >a' --git");
    site.ok("d", "work r --worktree --until-empty -- sh");
    has(&site.ok("d", "task fetch r"), "1 file, +1 -0");
}

#[test]
#[ignore = "needs git"]
fn a_worker_cannot_hide_a_change_in_the_start_of_its_result() {
    let site = Site::new();
    site.add("p-1", "echo 1 >p1", "");
    site.add("p-2", "echo 2 >p2", "");
    site.add("honest", "echo 3 >small", "--after p");
    site.work("");
    // Before 2.38, git cannot verify a merge.
    let can_verify =
        site.sh("ada", "git merge-tree --write-tree HEAD HEAD >/dev/null 2>&1 || echo no");
    let size = if can_verify.is_empty() { "1 file, +1 -0  echo" } else { "+3 -0 from the base" };
    has(&site.ok("ada", "task fetch q honest"), size);
    site.ok("ada", "task fetch q");
    let base = site.sh("ada", "git rev-parse HEAD");
    for (id, hide) in
        [("commit", ""), ("merge", "git merge -q --no-commit mesh/q/p-2 2>/dev/null;")]
    {
        site.add(id, "echo 3 >small", "--after p");
        let result = format!(
            r#"git switch -q --detach mesh/q/p-1; {hide} seq 50 >big; git add .; git commit -qm a
            echo 3 >small; git add .; git commit -qm b
            printf '{{"knhk_mesh_git_result":1,"message":"","start":"%s","commit":"%s","files":1,' \
                $(git rev-parse HEAD~ HEAD)
            echo '"insertions":1,"deletions":0,"diff_bytes":0,"diff_truncated":false}}'
            git switch -q --detach {base}"#
        );
        // The clone has the commits, so the result needs no bundle.
        let result = site.sh("ada", &result);
        let mut connection = Connection::open(&site.node.data).unwrap();
        let take = serde_json::json!({ "nonce": id.len() }).to_string();
        connection
            .ask(Request::named(Method::POST, "/v1/attempts", "q").body(take), TIMEOUT)
            .unwrap();
        let fence = &site.show(id)["fence"];
        let act = serde_json::json!({ "action": "finish", "fence": fence, "result": result });
        let request = Request::named(Method::POST, "/v1/tasks/q", id).body(act.to_string());
        connection.ask(request, TIMEOUT).unwrap();
        let size = if hide.is_empty() { "3 files, +52" } else { "4 files, +53" };
        has(&site.ok("ada", &format!("task fetch q {id}")), &format!("{size} -0 from the base"));
    }
}

#[test]
#[ignore = "needs git"]
fn an_agent_that_fails_for_any_prompt_costs_no_attempt() {
    let site = Site::new();
    site.add("x", ":; refuse too_long", "");
    for (first, cause) in [
        ("echo unknown option >&2; exit 1", "unknown option"),
        ("refuse model_not_found", "model_not_found"),
    ] {
        site.install_claude(first);
        has(&site.fails("bob", CLAUDE), &format!("even for a trivial prompt: {cause}"));
        assert_eq!(site.show("x")["attempts"], 0);
    }
    site.install_claude("");
    has(&site.ok("bob", CLAUDE), "x failed in attempt 1 of 1: the agent has failed: too_long");
}

#[test]
#[ignore = "needs git"]
fn a_task_that_always_causes_a_server_error_fails() {
    let site = Site::new();
    site.install_claude("");
    site.add("x", ":; answer; refuse server_error", "");
    has(&site.ok("bob", CLAUDE), "paused for");
    has(site.show("x")["error"].as_str().unwrap(), "keeps failing at this task");
}

#[test]
#[ignore = "needs git"]
fn a_denied_tool_is_named_and_ends_a_worker_that_achieves_nothing() {
    let site = Site::new();
    site.install_claude("");
    site.add("x", ":; touch x; denied", "");
    has(&site.ok("bob", CLAUDE), "x done; the agent was denied: Bash");
    has(&site.ok("ada", "task fetch q"), "x may be incomplete; the agent was denied: Bash");
    has(&site.ok("ada", "task logs q x"), "[denied] Bash");
    for id in ["a", "b", "c"] {
        site.add(id, ":; denied", "");
    }
    has(&site.fails("bob", CLAUDE), "allow the tools");
    assert_eq!(site.show("c")["attempts"], 0);
}

#[test]
#[ignore = "needs git"]
fn a_check_that_cannot_run_costs_an_attempt_only_if_the_task_broke_it() {
    let site = Site::new();
    site.sh("ada", "echo true >check; chmod +x check; git add .; git commit -qm check");
    site.add("x", "rm check", "");
    for (check, cause) in [("./chek", "cannot run"), ("git dif", "cannot run"), ("(", "sh -c")] {
        let line = format!("work q --worktree --until-empty --check '{check}' -- sh");
        has(&site.fails("bob", &line), cause);
        assert_eq!(site.show("x")["attempts"], 0);
    }
    has(&site.work("--check ./check"), "x failed in attempt 1 of 1");

    site.ok("ada", "task add plain x --attempts 1");
    has(&site.fails("bob", "work plain --until-empty --check ./chek -- cat"), "cannot run");
    has(&site.ok("bob", "work plain --until-empty --check true -- cat"), "done");
}

#[test]
#[ignore = "needs git"]
fn a_check_that_runs_or_names_its_task_fails_the_tasks_and_not_the_worker() {
    let site = Site::new();
    for id in ["a", "b", "c", "d"] {
        site.add(id, "echo wrong >b", "");
    }
    has(&site.work("--check 'grep -q right b'"), "d failed");
    site.add("e", "echo wrong >b", "");
    has(&site.work("--check './test-$KNHK_TASK'"), "e failed");
}

#[test]
#[ignore = "needs git"]
fn a_prompt_from_a_list_of_lines_comes_with_its_newline() {
    let site = Site::new();
    site.folder.write("prompts", "rename it");
    site.ok("ada", "task add q --git --attempts 1 --from ../prompts --id p");

    let script = "while read -r line; do echo got $line | tee note; done";
    site.ok("bob", &format!("work q --worktree --until-empty -- sh -c '{script}'"));
    has(&site.ok("ada", "task result q p-1"), "got rename it");
}
