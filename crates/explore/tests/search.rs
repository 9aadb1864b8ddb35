//! The replay of a seed, and the rules.

use std::path::Path;

use knhk_mesh_explore::rules;
use knhk_mesh_explore::run::random_run;

use crate::simulate;

#[test]
fn a_seed_repeats_its_run_and_another_one_does_not() {
    let name = test_name!(a_seed_repeats_its_run_and_another_one_does_not);
    let [first, again, other] = [1, 1, 6].map(|seed| simulate(name, seed, random_run));
    assert!(first.0.virtual_seconds >= 60, "{:?}", first.0);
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
