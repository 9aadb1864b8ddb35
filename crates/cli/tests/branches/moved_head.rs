//! A result is the command's own change, wherever the command has moved HEAD.

use std::collections::BTreeSet;

use super::*;

/// Gives bob the branch `old`, which is behind the base, and `side`, which has left its history.
fn site_with_branches() -> Site {
    let site = Site::new();
    site.commit("for n in $(seq 0 11); do seq 20 >f$n; done");
    site.sh("ada", "git branch old; git switch -qc side");
    site.commit("sed -i 3s/.*/side/ f1 f2; echo side >only-side; rm f3");
    site.sh("ada", "git switch -q -");
    site.commit("sed -i 1s/.*/base/ f0 f1; echo base >only-base; rm f4");
    site.sh("bob", "git fetch -q ../ada old:old side:side");
    site
}

#[test]
#[ignore = "needs git"]
fn an_edit_on_another_commit_is_applied_to_the_base_unless_it_conflicts() {
    let site = site_with_branches();
    site.add("new", "git checkout -b fix old; echo x >x; git add x; git commit -m x", "");
    site.add("merged", "git reset --hard side; echo end >>f1", "");
    site.add("soft", "git reset --soft old; echo end >>f0; git commit -am all", "");
    site.add("idle", "git checkout side", "");
    site.add("conflict", "git checkout old; sed -i 1s/.*/mine/ f0", "");
    site.work("");
    site.ok("ada", "task fetch q");
    let changes = ["new", "merged", "soft"].map(|id| site.changes(id));
    assert_eq!(changes, ["A\tx\n", "M\tf1\n", "M\tf0\n"]);
    assert_eq!(site.file("merged", "f1"), site.sh("ada", "cat f1; echo end"));
    has(site.show("idle")["error"].as_str().unwrap(), "changed no file");
    has(site.show("conflict")["error"].as_str().unwrap(), "cannot be separated");
}

/// The steps of a random command. Each line that it writes has `edit-` and a unique number.
const STEPS: &str = r#"
log=~/log/$KNHK_TASK base=$(git rev-parse HEAD) count=0
pick() { ls | grep -v '^[ab]$' | awk -v n=$1 '{ all[NR] = $0 } END { print all[n % NR + 1] }'; }
write() { count=$((count + 1)); echo edit-$count >>$1; echo edited $1 >>$log; }
edit() { write $(pick $1); }
create() { write new$1; }
delete() { it=$(pick $1); rm $it; printf '%s\n' "edited $it" "deleted $it" >>$log; }
g() { git "$@" >/dev/null 2>&1; git merge-base --is-ancestor $base HEAD || echo left >>$log; }
finish() { ls | sed 's/^/has /' >>$log; grep -H ^edit- * | sed 's/^/line /' >>$log; true; }
"#;

fn random_script(seed: u64) -> String {
    let mut bytes = blake3::hash(&seed.to_le_bytes()).as_bytes().to_vec();
    let count = 2 + usize::from(bytes.pop().unwrap() % 9);
    let step = |(at, [kind, n]): (usize, &[u8; 2])| {
        let target = ["old", "side", "$base", "HEAD~"][usize::from(n % 4)];
        match kind % 16 {
            0..=3 => format!("edit {n}"),
            4 => format!("create {}", n % 3),
            5 => format!("delete {n}"),
            6 => "g commit -am own".into(),
            7 | 8 => "g add -A; g commit -m own".into(),
            9 => format!("g checkout {target}"),
            10 => format!("g checkout -b own{at} {target}"),
            11 => format!("g stash {}", ["", "-u"][usize::from(n % 2)]),
            12 => "g stash pop".into(),
            13 => format!("g stash; g checkout {target}; g stash pop"),
            14 => format!("g reset --hard {target}"),
            _ => format!("g reset {} {target}", ["--soft", "--mixed"][usize::from(n / 4 % 2)]),
        }
    };
    let steps = Vec::from_iter(bytes.as_chunks().0.iter().enumerate().take(count).map(step));
    // With the last edit, no command ends without a change.
    format!(". ~/steps; {}; write f{}; finish", steps.join("; "), 5 + seed % 7)
}

/// `KNHK_GIT_SEEDS` asks for more seeds.
#[test]
#[ignore = "needs git"]
fn a_result_has_each_edit_of_a_random_command_and_no_other_change() {
    let seeds = std::env::var("KNHK_GIT_SEEDS").map_or(100, |it| it.parse().unwrap());
    let (site, scripts) = (site_with_branches(), Vec::from_iter((0..seeds).map(random_script)));
    site.folder.write("steps", STEPS);
    site.sh(".", "mkdir log");
    // Each command has its own timeout.
    for (batch, some) in scripts.chunks(10).enumerate() {
        site.folder.write("scripts", &some.join("\n"));
        site.ok("ada", &format!("task add q --git --attempts 1 --from ../scripts --id s{batch}"));
        site.work("-j 2");
        site.mesh("ada", &format!("task fetch q --failed --batch s{batch}")).finish();
    }
    let (mut left, mut refused, mut unsound) = (0, 0, 0);
    for (seed, script) in scripts.iter().enumerate() {
        let id = format!("s{}-{}", seed / 10, seed % 10 + 1);
        let log = fs::read_to_string(site.folder.path(&format!("log/{id}"))).unwrap();
        let noted = |kind| BTreeSet::from_iter(log.lines().filter_map(|it| it.strip_prefix(kind)));
        let (has_left, task) = (!noted("left").is_empty(), site.show(&id));
        let case = format!("seed {seed}: {script}\n{log}{}", task["error"]);
        left += usize::from(has_left);
        if case.contains("cannot be separated") {
            assert!(has_left, "{case}");
            println!("refused: {script}: {}", task["error"]);
            refused += 1;
            continue;
        }
        let changes = site.changes(&id);
        let changed = BTreeSet::from_iter(changes.lines().map(|line| &line[2..]));
        assert!(changed.is_subset(&noted("edited ")), "{case}\n{changes}");
        let lines = site.sh("ada", &format!("git grep ^edit- mesh/q/{id} | cut -d: -f2-"));
        let lines = BTreeSet::from_iter(lines.lines());
        if task["state"] != "done" {
            // The unfinished work has the worktree's lines, and those that were left behind.
            let is_left_behind = case.contains("in a stash or on another branch");
            assert!(is_left_behind || case.contains("left conflict markers"), "{case}");
            assert!(script.contains("stash") || script.contains("checkout"), "{case}");
            assert!(lines.is_superset(&noted("line ")), "{case}");
            unsound += 1;
            continue;
        }

        assert_eq!(lines, noted("line "), "{case}");
        // Where a file is not in all commits, git may have removed it.
        let is_common = |path: &&&str| path.starts_with('f') && !["f3", "f4"].contains(path);
        for path in noted("deleted ").difference(&noted("has ")).filter(is_common) {
            assert!(changes.contains(&format!("D\t{path}\n")), "{case}\n{changes}");
        }
    }
    println!("{left} of {seeds} commands left the base, and {refused} of those were refused");
    assert!(unsound <= scripts.len() / 3, "{unsound} commands left work behind, or markers");
    assert!(left >= scripts.len() / 4 && refused * 10 <= left, "{refused} of {left} were refused");
}

#[test]
#[ignore = "needs git"]
fn a_conflict_with_the_base_is_no_result_until_it_is_resolved() {
    let site = site_with_branches();
    site.add("renamed", "git checkout old; git mv f0 g", "");
    let script = "if test -e ~/mend; then sed -i \"/^[<=>]/d\" f0; \
                  elif test ! -e ~/ran; then git checkout old; sed -i 1s/.*/mine/ f0; fi; \
                  touch ~/ran";
    site.add("x", script, "");
    site.work("");
    has(site.show("renamed")["error"].as_str().unwrap(), "between the commits in f0");
    site.ok("ada", "task retry q x");
    has(&site.work("--resume"), "still conflicts with the base in f0");
    site.folder.write("mend", "");
    site.ok("ada", "task retry q x");
    has(&site.work("--resume"), "x done");
}

#[test]
#[ignore = "needs git"]
fn work_in_a_stash_or_on_another_branch_fails_the_attempt_and_is_kept() {
    let site = site_with_branches();
    site.add("stopped", "echo 1 >>f5; touch new; git stash -u; touch x; false", "");
    site.add("back", "git switch -c fix; echo 1 >>f5; git commit -am x; git checkout old", "");
    site.add("named", "echo 1 >>f5; git stash; touch x", "");
    site.add("sparse", "git sparse-checkout init; git sparse-checkout set f5; echo 1 >>f5", "");
    site.work("");
    has(site.show("back")["error"].as_str().unwrap(), "f5 in a stash or on another branch");
    has(&site.error("named"), "f5 in a stash or on another branch");
    site.ok("ada", "task fetch q --failed");
    let changes = ["stopped", "back", "named", "sparse"].map(|id| site.changes(id));
    assert_eq!(changes, ["M\tf5\nA\tnew\nA\tx\n", "M\tf5\n", "M\tf5\nA\tx\n", "M\tf5\n"]);
}
