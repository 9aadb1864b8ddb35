//! What `task fetch` tells a reviewer, and what it does not push.

use serde_json::json;

use super::*;

#[test]
#[ignore = "needs git"]
fn fetch_shows_last_words_skipped_hooks_missing_signatures_and_conflicts() {
    let site = Site::new();
    site.sh("bob", "mkdir -p .git/hooks; touch .git/hooks/pre-commit");
    site.add("p-1", "sed -i 1s/.*/one/ a; echo Is that right?", "");
    site.add("p-2", "sed -i 1s/.*/two/ a; echo mine >b", "");
    site.add("other", "echo gen >.gitignore; touch gen", "");
    site.work("");
    site.commit("echo newer >b");
    site.sh("ada", "git config commit.gpgSign true");
    let said = site.ok("ada", "task fetch q --batch p");
    for part in ["> Is that right?", "hooks: a, b", "1 commit not signed", "with HEAD in b"] {
        has(&said, part);
    }
    let conflicts = |at: usize| site.fetched("")[at]["conflicts"].clone();
    assert_eq!([conflicts(0), conflicts(2)], [json!({ "mesh/q/p-2": ["a"] }), json!({})]);
    assert!(!said.contains("other"), "{said}");
    has(&site.ok("ada", "task fetch q other"), "ignored, so not in the branch: gen");
}

#[test]
#[ignore = "needs git"]
fn push_leaves_out_a_branch_with_a_secret_unless_it_is_allowed() {
    let site = Site::new();
    site.sh("ada", "git init -q --bare ../up; git remote add origin ../up");
    site.commit("echo key binary >.gitattributes");
    site.add("env", "mkdir app || touch more; echo A=1 >app/.env; exit", "");
    let key = "echo -----BEGIN OPENSSH PRIVATE KEY----- >key";
    site.add("key", &format!("{key}; git add key; git commit -m key; git rm key; touch x"), "");
    site.add("safe", "echo A= >.env.example", "");
    site.work("");
    let pushed = || site.sh("up", "git branch --format='%(refname:lstrip=4)'");
    has(&site.fails("ada", "task fetch q --push"), "mesh/q/key is not pushed, because it adds key");
    site.ok("ada", "task reply q env More.");
    site.work("");
    has(&site.fails("ada", "task fetch q --push"), "env.2 is not pushed");
    assert_eq!(pushed(), "safe\n");
    site.ok("ada", "task fetch q env --push --allow-file app/.env");
    assert_eq!(pushed(), "env\nsafe\n");
}
