//! The secrets that a worker puts into a worktree are in no commit that leaves its machine.

use super::*;

const SECRET: &str = "made-up-123";

/// The worker's clone provides `.env` and `deps`.
fn site_with_secret() -> Site {
    let site = Site::new();
    site.commit(
        "printf '%s\\n' .env .token private local.json deps >.gitignore; \
         echo TEST_KEY=public-123 >.env.example",
    );
    site.pull();
    site.sh("bob", "printf '%s\\n' .env deps >.worktreeinclude; mkdir deps; seq 20 >deps/d");
    let text = format!("PORT=3000\nAPI_KEY={SECRET}\nTEST_KEY=public-123\n");
    site.folder.write("bob/.env", &text);
    site
}

#[track_caller]
fn assert_not_sent(site: &Site) {
    site.ok("ada", "task fetch q --failed");
    let count = format!("git cat-file --batch-all-objects --batch | grep -ac {SECRET} || true");
    assert_eq!(site.sh("ada", &count), "0\n");
}

#[test]
#[ignore = "needs git"]
fn a_copy_of_a_provided_file_is_left_out_and_named() {
    let site = site_with_secret();
    site.folder.write("token", SECRET);
    let commit = "git add -A; git commit -m all";
    let cases = [
        ("copied", "cp .env .env.test".to_owned()),
        ("moved", "mkdir old; mv .env old/settings".into()),
        ("committed", format!("cp .env .env.test; {commit}")),
        ("removed", format!("sed s/3000/4000/ .env >copy; {commit}; rm copy; {commit}")),
        ("of-setup", "cp .token copy".into()),
        ("of-folder", "cp private/cloud/login copy".into()),
    ];
    for (id, script) in &cases {
        site.add(id, &format!("{script}; touch x"), "");
    }
    site.sh(".", &format!("mkdir -p private/cloud; echo ada with {SECRET} >private/cloud/login"));
    site.work("--setup 'cp ~/token .token; cp -r ~/private .'");

    has(&site.ok("ada", "task fetch q copied"), "so not in the branch: .env.test");
    assert_not_sent(&site);
    for (id, _) in cases {
        assert_eq!(site.show(id)["state"], "done", "{id}");
        assert_eq!(site.changes(id), "A\tx\n");
    }
}

#[test]
#[ignore = "needs git"]
fn a_secret_within_other_work_fails_the_attempt_which_keeps_the_rest() {
    let site = site_with_secret();
    let cases = [
        ("edited", "sed s/3000/4000/ .env >.env.test"),
        ("pasted", "grep API_KEY .env | cut -d= -f2 >>a"),
        ("tracked", "cp .env .env.example; touch x"),
        ("link", "ln -s $(grep API_KEY .env) link"),
        ("name", "touch $(grep API_KEY .env); git add .; git commit -qm own"),
    ];
    for (id, script) in cases {
        site.add(id, script, "");
    }
    site.add("alone", "cp .env .env.test; cp .env .env.dev", "");
    site.add("stashed", "cp .env .env.test; git stash -u; touch x", "");
    site.add("stopped", "cp .env .env.test; touch x; false", "");
    site.work("");

    for (id, _) in cases {
        has(&site.error(id), "has a secret from the worker's .env");
    }
    has(&site.error("alone"), "which is left out: .env.dev, .env.test");
    assert!(!site.error("name").contains(SECRET));
    assert_not_sent(&site);
    let redacted = "PORT=4000\nAPI_KEY=KNHK_MESH_REDACTED\nTEST_KEY=public-123\n";
    assert_eq!(site.file("edited", ".env.test"), redacted);
}

#[test]
#[ignore = "needs git"]
fn a_secret_that_the_command_prints_is_in_no_log_message_or_error() {
    let site = site_with_secret();
    site.add("done", "cat .env; touch x", "");
    site.add("failed", "cat .env >&2; false", "");
    site.add("bytewise", "dd if=.env bs=1 status=none >&2; false", "");
    site.add("unchanged", "cat .env", "");
    site.work("");

    for id in ["done", "failed", "bytewise", "unchanged"] {
        let shown = site.show(id).to_string() + &site.ok("ada", &format!("task logs q {id}"));
        has(&shown, "API_KEY=KNHK_MESH_REDACTED");
        assert!(!shown.contains(SECRET), "{shown}");
    }
}

#[test]
#[ignore = "needs git"]
fn dependencies_ordinary_settings_and_what_the_base_has_are_no_secrets() {
    let site = site_with_secret();
    site.add(
        "x",
        "cp deps/d copy; echo {} >empty; grep -v API_KEY .env >.env.test; \
         git add .; git commit -m own",
        "",
    );
    site.work("--setup 'echo {} >local.json'");
    site.ok("ada", "task fetch q x");
    assert_eq!(site.changes("x"), "A\t.env.test\nA\tcopy\nA\tempty\n");
    assert_eq!(site.sh("ada", "git log -1 --format=%s mesh/q/x"), "own\n");
}

#[test]
#[ignore = "needs git"]
fn own_commits_are_squashed_if_a_message_an_author_or_a_former_path_has_a_secret() {
    let site = site_with_secret();
    let cases = [
        ("message", r#"git commit -qam "use $key""#),
        ("author", "GIT_AUTHOR_NAME=$key git commit -qam own"),
        ("path", "touch $key; git add .; git commit -qm own; git rm -q $key; git commit -qm own"),
    ];
    for (id, script) in cases {
        site.add(id, &format!("key=$(grep API_KEY .env); echo x >>a; {script}"), "");
    }
    site.work("");

    assert_not_sent(&site);
    for (id, _) in cases {
        assert_eq!(site.show(id)["state"], "done", "{id}");
        assert_eq!(site.changes(id), "M\ta\n");
    }
}

#[test]
#[ignore = "needs git"]
fn resumed_work_is_no_result_while_it_has_a_placeholder() {
    let site = site_with_secret();
    let script = "if test -e y; then sed -i s/KNHK_MESH_REDACTED/none/ x; \
                  elif test -e x; then echo more | tee y >>x; else grep API_KEY .env >x; fi";
    site.add("x", script, "");
    site.work("--resume");
    has(&site.error("x"), "x has a secret");

    site.ok("ada", "task retry q x");
    site.work("--resume");
    has(&site.error("x"), "x still has KNHK_MESH_REDACTED");

    site.ok("ada", "task retry q x");
    has(&site.work("--resume"), "x done");
}
