use proptest::collection::vec;
use proptest::num::f64::{NEGATIVE, NORMAL, POSITIVE, ZERO};
use proptest::prelude::*;

use super::*;

fn of(values: &[f64]) -> Summary {
    Summary::of(values.iter().map(|value| ("k", *value, 1.0)))
}

#[test]
fn weighted_rates_add_up_over_three_levels() {
    let edge = |executions: f64, rate| {
        let share = executions / 2_000.0;
        let agent = [("executions", share, 1.0), ("completion_rate", rate, share)];
        Summary::of([agent; 2_000].concat())
    };
    // Without their weights, these rates would have an average of 0.932.
    let edges = [
        vec![edge(5_000.0, 0.95); 2],
        vec![edge(7_500.0, 0.9475); 4],
        vec![edge(2_500.0, 0.9075); 4],
    ];
    let aggregator = Summary::sum(edges.iter().flatten());
    assert_eq!(aggregator.stats()["executions"].sum, 50_000.0);
    assert!((aggregator.stats()["completion_rate"].avg - 0.94).abs() < 1e-9);
    let global = Summary::sum([&aggregator; 50].into_iter()).stats()["executions"];
    assert_eq!((global.sum, global.count), (2_500_000.0, 1_000_000));
}

#[test]
fn made_up_keys_neither_displace_common_ones_nor_pass_the_median() {
    let keys: Vec<String> = (0..MAX_KEYS).map(|i| format!("a{i}")).collect();
    let hostile = Summary::of(keys.iter().map(|key| (&key[..], 1.0, 1.0)));
    let all = [hostile, of(&[1.0]), of(&[1.0])];
    assert_eq!(Summary::sum(all.iter()).stats()["k"].sum, 2.0);
    assert_eq!(Summary::median(all.iter(), 3), of(&[1.0]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn quantiles_are_close_however_the_numbers_are_split(
        mut values in vec(-1e6..1e6, 1..3_000), part in 1..500usize,
    ) {
        let parts: Vec<Summary> = values.chunks(part).map(of).collect();
        let stats = Summary::sum(parts.iter()).stats()["k"];
        values.sort_by(f64::total_cmp);
        prop_assert_eq!((stats.count, stats.min), (values.len() as u64, values[0]));
        for (percent, estimate) in [(50, stats.p50), (90, stats.p90), (99, stats.p99)] {
            let exact = values[(percent * values.len()).div_ceil(100) - 1];
            prop_assert!((estimate - exact).abs() <= 0.02 * exact.abs());
        }
    }

    #[test]
    fn two_of_five_change_nothing(values in vec(vec(-1e9..1e9, 0..50), 3)) {
        let all = [1, 0, 2, 0, 0].map(|i| of(&values[i]));
        prop_assert_eq!(Summary::median(all.iter(), 5), of(&values[0]));
    }

    #[test]
    fn the_sum_of_any_numbers_is_a_valid_report(
        values in vec(POSITIVE | NEGATIVE | NORMAL | ZERO, 0..3_000),
    ) {
        let parts = [of(&values), of(&[f64::MAX; 2]), of(&[f64::MIN; 2])];
        let summary = Some(Arc::new(Summary::sum(parts.iter())));
        let report = Report { stage: Stage::Region, version: 1, nodes: 3, age_ms: 0, summary };
        let mut w = Writer::default();
        report.write(&mut w);
        prop_assert_eq!(Report::read(&mut Reader::new(&w.into_vec())), Ok(report));
    }
}
