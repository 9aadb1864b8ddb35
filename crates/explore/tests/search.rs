//! The replay of a seed, and the rules.

use std::collections::BTreeSet;
use std::path::Path;

use clap::ValueEnum;
use knhk_mesh_explore::plan::Focus;
use knhk_mesh_explore::rules;
use knhk_mesh_explore::run::random_run;

use crate::simulate;

#[test]
fn a_seed_repeats_its_run_and_another_one_does_not() {
    let name = test_name!(a_seed_repeats_its_run_and_another_one_does_not);
    let [first, again, other] = [1, 1, 6].map(|seed| simulate(name, seed, random_run));
    assert!(first.0.virtual_seconds >= 10, "{:?}", first.0);
    assert_eq!(first, again);
    assert_ne!(first.0.hash, other.0.hash);
}

#[test]
fn a_panic_on_any_thread_fails_the_run() {
    let (report, _) = simulate(test_name!(a_panic_on_any_thread_fails_the_run), 0, || async {
        let _ = std::thread::spawn(|| panic!("on purpose")).join();
    });
    let failure = report.failure.unwrap();
    assert!(failure.rule == "NO_PANIC" && failure.detail.contains("on purpose"), "{failure:?}");
}

#[test]
fn the_manual_has_the_sentence_of_each_rule() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for rule in rules::ALL {
        let text = std::fs::read_to_string(root.join(rule.file)).unwrap();
        assert!(text.replace('\n', " ").contains(rule.quote), "{rule:?}");
    }
}

#[test]
fn the_page_of_guarantees_names_only_rules_that_exist() {
    let page = include_str!("../../../docs/GUARANTEES.md");
    let mut named = Vec::from_iter(page.split('`').skip(1).step_by(2));
    named.retain(|name| name.chars().all(|letter| letter.is_ascii_uppercase() || letter == '_'));

    assert!(!named.is_empty());
    for name in named {
        assert!(rules::ALL.iter().any(|rule| rule.name == name), "{name}");
    }
}

#[test]
fn each_rule_has_a_planted_fault() {
    let patch = concat!(
        include_str!("../planted/backup.patch"),
        include_str!("../planted/copies.patch"),
        include_str!("../planted/core.patch"),
        include_str!("../planted/freeing.patch"),
        include_str!("../planted/merge.patch"),
        include_str!("../planted/mesh.patch"),
        include_str!("../planted/old_backup.patch"),
        include_str!("../planted/safety.patch"),
        include_str!("../planted/signing.patch"),
        include_str!("../planted/steps.patch"),
        include_str!("../planted/store.patch"),
        include_str!("../planted/table.patch")
    );
    let mut planted = BTreeSet::new();
    for line in include_str!("../planted/faults.txt").lines() {
        if let ["fault", name, rule, focus] = Vec::from_iter(line.split_whitespace())[..] {
            assert!(patch.contains(&format!("planted(\"{name}\")")), "{line}");
            assert!(Focus::from_str(focus, false).is_ok(), "{line}");
            planted.insert(rule);
        }
    }
    assert_eq!(planted, rules::ALL.iter().map(|rule| rule.name).collect());
}

#[test]
fn a_focus_selects_a_seed_that_has_such_a_plan_without_it() {
    let name = test_name!(a_focus_selects_a_seed_that_has_such_a_plan_without_it);
    let seed = (0..1_000).find(|seed| Focus::Rights.includes(*seed)).unwrap();
    let (_, timeline) = simulate(name, seed, random_run);
    assert!(timeline.iter().any(|line| line.contains("the guest is")), "{timeline:?}");
}
