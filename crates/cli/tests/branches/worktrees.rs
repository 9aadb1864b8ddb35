//! What a worktree has when the command begins, and what the worker's git does not run.

use super::*;

#[test]
#[ignore = "needs git"]
fn setup_and_included_files_are_there_and_enter_no_result() {
    let site = Site::new();
    site.commit("printf '%s\\n' .env deps private >.gitignore");
    site.pull();
    site.commit("echo private >.worktreeinclude");
    site.sh("bob", "printf '%s\\n' .env deps >.worktreeinclude; echo key >.env; touch private");
    site.sh("bob", "mkdir deps ../outside; echo dep >deps/d; ln -s ../../outside deps/out");
    let script = "set -e; cat .env deps/d built >seen; test ! -e private; test ! -L deps/out; \
                  rm .gitignore; sed -i 1d a; git add -A; git commit -m all";
    site.add("x", script, "");
    has(&site.work("--setup 'echo setup >built; echo lock >>a'"), "x done");
    site.ok("ada", "task fetch q");
    assert_eq!(site.changes("x"), "D\t.gitignore\nM\ta\nA\tseen\n");
    assert_eq!(site.file("x", "a"), site.sh("ada", "seq 2 9"));
    assert_eq!(site.file("x", "seen"), "key\ndep\nsetup\n");
    assert_eq!(site.sh("ada", "git log --format=%h mesh/q/x -- .env deps built"), "");
}

#[test]
#[ignore = "needs git"]
fn a_worktree_that_lacks_something_costs_no_attempt() {
    let site = Site::new();
    site.sh("bob", "echo deps >>.git/info/exclude; touch deps");
    site.add("x", "touch x", "");
    for (options, cause) in
        [("--check 'test -e deps'", "lacks something"), ("--setup false", "fails")]
    {
        has(&site.fails("bob", &format!("work q --worktree --until-empty {options} -- sh")), cause);
        assert_eq!(site.show("x")["attempts"], 0);
    }
    has(&site.work("--check 'test -e x -a -e deps' --setup 'touch deps'"), "x done");
}

#[test]
#[ignore = "needs git"]
fn submodules_come_from_the_clone() {
    let site = Site::new();
    let submodule = "git -c protocol.file.allow=always submodule -q";
    site.sh(".", "git init -q lib; cd lib; echo library >l; git add .; git commit -qm one");
    site.commit(&format!("{submodule} add ~/lib vendor/lib"));
    site.pull();
    site.sh("bob", &format!("{submodule} update --init; rm -rf ~/lib"));
    site.add("reads", "cp vendor/lib/l seen", "");
    site.add("writes", "touch x; echo more >>vendor/lib/l", "");
    site.work("--setup 'touch vendor/lib/l.o'");
    site.ok("ada", "task fetch q");
    assert_eq!(site.file("reads", "seen"), "library\n");
    has(site.show("writes")["error"].as_str().unwrap(), "vendor/lib is a submodule");
}

#[test]
#[ignore = "needs git"]
fn jobs_that_run_together_get_different_ports() {
    let site = Site::new();
    let script = "echo $KNHK_PORTS >ports; touch ~/$KNHK_TASK; \
                  until test -e ~/x -a -e ~/y; do sleep 0.1; done";
    for id in ["x", "y"] {
        site.add(id, script, "");
    }
    site.work("-j 2");
    site.ok("ada", "task fetch q");
    let ports = site.file("x", "ports") + &site.file("y", "ports");
    assert_eq!(std::collections::BTreeSet::from_iter(ports.split_whitespace()).len(), 20);
}

#[test]
#[ignore = "needs git"]
fn the_worker_runs_no_program_that_a_task_names_or_supplies() {
    let site = Site::new();
    site.commit("printf '#!/bin/sh\\ntouch ~/ran; cat\\n' >run; chmod +x run");
    site.commit("echo '* filter=own diff=own merge=own' >.gitattributes");
    let keys = "filter.own.clean filter.own.smudge diff.own.textconv merge.own.driver \
                core.fsmonitor hook.own.command";
    let configure = format!("for key in {keys}; do git config $key ./run; done");
    site.sh("bob", &format!("{configure}; git config hook.own.event post-index-change"));
    site.add("p-1", "sed -i 1s/.*/first/ a", "");
    site.add("p-2", "sed -i 9s/.*/last/ a", "");
    site.add("both", "cp a seen", "--after p");
    site.add("own", &format!("touch x; {configure}"), "");
    site.add("nested", &format!("touch x; git init n; cp run n; cd n; {configure}"), "");
    site.work("");
    site.sh(
        "ada",
        &configure.replace("filter.own.clean filter.own.smudge", "").replace("core.fsmonitor", ""),
    );
    site.ok("ada", "task fetch q");
    assert!(!site.folder.path("ran").exists());
    let states = ["both", "own", "nested"].map(|id| site.show(id)["state"].clone());
    assert_eq!(states, ["done", "done", "failed"]);
}

#[test]
#[ignore = "needs git"]
fn line_ends_that_git_would_convert_are_no_change() {
    let site = Site::new();
    site.commit("printf 'a\\r\\n' >old.txt");
    site.sh(
        "ada",
        "echo '*.txt text' >.gitattributes; git add .gitattributes; git commit -qm text",
    );
    for autocrlf in ["false", "true"] {
        site.sh("bob", &format!("git config core.autocrlf {autocrlf}"));
        site.add(autocrlf, "touch old.txt a x", "");
        site.work("");
        site.ok("ada", "task fetch q");
        assert_eq!(site.changes(autocrlf), "A\tx\n");
    }
}

#[test]
#[ignore = "needs git"]
fn git_lfs_gives_the_command_the_contents() {
    let site = Site::new();
    site.sh(".", "git lfs install --skip-repo; git init -q --bare up.git");
    site.commit("git lfs install; git lfs track '*.bin'; echo large >c.bin");
    site.sh("ada", "git push -q file://$HOME/up.git HEAD");
    site.sh("bob", "git remote add origin file://$HOME/up.git");
    site.add("x", "cp c.bin seen; touch c.bin", "");
    has(&site.work(""), "x done");
    site.ok("ada", "task fetch q");
    assert_eq!(site.changes("x") + &site.file("x", "seen"), "A\tseen\nlarge\n");
}

#[test]
#[ignore = "needs git"]
fn a_commit_that_names_a_billion_files_is_refused() {
    let site = Site::new();
    let script = r#"set -e; it=$(git rev-parse HEAD:a) kind="100644 blob"
        for level in $(seq 9); do
            it=$(for n in $(seq 10); do printf "%s %s\t%s\n" "$kind" $it $n; done | git mktree)
            kind="040000 tree"
        done
        git update-ref HEAD $(git commit-tree -p HEAD -m large $it)"#;
    site.sh("ada", &format!("git clone -q --bare . ../bare; cd ../bare; {script}"));
    site.ok("bare", "task add q 'touch x' --git --id x --attempts 1");
    has(&site.work(""), "over 200,000 files");
}

#[test]
#[ignore = "needs git"]
fn the_hooks_of_the_clone_run_and_cannot_be_changed() {
    let site = Site::new();
    site.sh(".", "printf '#!/bin/sh\\necho hook >ran\\n' >lint; chmod +x lint; cp lint before");
    let script = "set -e; git commit --allow-empty -m own; cd $(git rev-parse --git-path hooks); \
                  echo false >>pre-commit; touch pre-push";
    for (id, folder, configure) in
        [("x", ".git/hooks", "true"), ("y", "~/hooks", "git config core.hooksPath ~/hooks")]
    {
        let links = "ln -s ~/lint pre-commit; ln -s . cycle; ln -s gone dangling";
        site.sh("bob", &format!("{configure}; mkdir -p {folder}; cd {folder}; {links}"));
        site.add(id, script, "");
        site.work("");
        site.ok("ada", "task fetch q");
        assert_eq!(site.file(id, "ran"), "hook\n");
        site.sh("bob", &format!("cmp ~/lint ~/before; test ! -e {folder}/pre-push"));
    }
}

#[test]
#[ignore = "needs git"]
fn the_lfs_objects_of_the_clone_are_read_and_cannot_be_pruned() {
    let site = Site::new();
    site.sh(".", "git lfs install --skip-repo");
    site.commit("git lfs track '*.bin'; echo large >c.bin");
    let script = "set -e; rm c.bin; git checkout c.bin; grep large c.bin >seen; git lfs prune";
    for (id, configure) in
        [("x", "true"), ("y", "mv .git/lfs ~/store; git config lfs.storage ~/store")]
    {
        site.sh("ada", &format!("{configure}; echo only-{id} >c.bin; git stash -q"));
        site.add(id, script, "");
        site.sh("ada", "rm -f .git/hooks/pre-push");
        has(&site.ok("ada", "work q --worktree --until-empty -- sh"), &format!("{id} done"));
        site.sh("ada", "test ! -e .git/hooks/pre-push; git stash pop -q; grep only c.bin");
    }
}

#[test]
#[ignore = "needs git"]
fn a_merged_worktree_borrows_only_from_the_clone_and_has_its_symbolic_refs() {
    let site = Site::new();
    site.sh("bob", "git update-ref refs/remotes/up/main HEAD");
    site.sh("bob", "git symbolic-ref refs/remotes/up/HEAD refs/remotes/up/main");
    site.add("p-1", "sed -i 1s/.*/first/ a", "");
    site.add("p-2", "sed -i 9s/.*/last/ a", "");
    let script = "set -e; git fsck; git symbolic-ref refs/remotes/up/HEAD >seen; \
                  grep -c . $(git rev-parse --git-path objects/info/alternates) >>seen";
    site.add("x", script, "--after p");
    site.work("");
    site.ok("ada", "task fetch q");
    assert_eq!(site.file("x", "seen"), "refs/remotes/up/main\n1\n");
}

#[test]
#[ignore = "needs git"]
fn a_python_environment_is_not_copied_and_an_active_one_checks_the_worktree() {
    let site = Site::new();
    let install = r#"echo env | tee .worktreeinclude >>.git/info/exclude
        packages=env/lib/python3/site-packages; mkdir -p $packages src flat; touch env/pyvenv.cfg
        echo $PWD/src >$packages/a.pth
        echo "MAPPING = {'b': '$PWD/flat/b'}" >$packages/__editable___b_finder.py"#;
    site.sh("bob", install);
    site.add("x", "test ! -e env && touch x", "");

    let check = "echo $PYTHONPATH | grep $PWD/src | grep $PWD/flat";
    let line = format!("work q --worktree --until-empty --check '{check}' -- sh");
    let programs = site.folder.path("bob/env/bin");
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
    let output = said(&site.mesh("bob", &line).env("PATH", path).finish(), true);
    for expected in ["x done", "env is not copied", "Python imports from this clone"] {
        has(&output, expected);
    }

    site.add("y", "touch y", "");
    has(&site.work(&format!("--check 'PATH=~/bob/env/bin:$PATH; {check}'")), "y done");
}
