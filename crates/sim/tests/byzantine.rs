//! The guarantees for honest nodes hold when a third of the nodes lie, with each kind of liar alone
//! and with all kinds together.

use knhk_mesh_sim::adversary::Kind;
use knhk_mesh_sim::drill::Byzantine;
use knhk_mesh_sim::drill::byzantine::{ByzantineError, Figures, MIXED};

use crate::common::sized;

fn play(drill: &Byzantine) -> Figures {
    drill.run(&|_, _| ()).unwrap()
}

#[test]
fn beside_liars_of_every_kind_and_of_all_together_the_promises_hold() {
    let figures = play(&Byzantine { agents: 19, writes: 20, threads: 2, ..Byzantine::default() });
    assert_eq!(figures.broken(), None);
    let names: Vec<&str> = figures.kinds.iter().map(|kind| &*kind.kind).collect();
    let expected: Vec<&str> = Kind::ALL.iter().map(|kind| kind.name()).chain([MIXED]).collect();
    assert_eq!(names, expected);
    assert!(figures.kinds.iter().all(|kind| kind.rounds > 0 && kind.liars == 6));
    let forks = figures.kinds.iter().filter(|kind| kind.conviction_rounds.is_some());
    assert!(forks.map(|kind| &*kind.kind).any(|kind| kind == "equivocate"));
}

#[test]
fn the_promises_hold_in_a_busy_mesh() {
    let kinds = sized(vec![Kind::Silent, Kind::Censor], Kind::ALL.to_vec());
    let drill = Byzantine { agents: 19, writes: 20, kinds, threads: 2, ..Byzantine::default() };
    assert_eq!(drill.run_at_rate(sized(100, 1_000), &|_, _| ()).unwrap().broken(), None);
}

#[test]
fn liars_that_answer_first_cost_a_node_without_its_disk_no_write() {
    let kinds = vec![Kind::ColdBoot];
    let drill = Byzantine { agents: 40, runs: 2, kinds, threads: 2, ..Byzantine::default() };
    assert_eq!(play(&drill).broken(), None);
}

#[test]
fn a_node_that_first_met_only_liars_gets_everything_in_time() {
    let kinds = vec![Kind::Eclipse];
    let drill = Byzantine { seed: 2, runs: sized(1, 2), kinds, threads: 2, ..Byzantine::default() };
    assert_eq!(play(&drill).broken(), None);
}

#[test]
fn equal_drills_have_equal_figures_on_any_number_of_threads() {
    let kinds = vec![Kind::Eclipse, Kind::Equivocate];
    let one = Byzantine { agents: 10, writes: 20, runs: 2, kinds, ..Byzantine::default() };
    let two = Byzantine { threads: 2, ..one.clone() };
    assert_eq!(play(&one), play(&two));
}

#[test]
fn invalid_options_of_a_drill_are_reported() {
    let played = |agents, share, kinds: &[Kind]| {
        Byzantine { agents, share, kinds: kinds.to_vec(), ..Byzantine::default() }.run(&|_, _| ())
    };
    for (agents, share) in [(10, 0.05), (10, 0.9), (2, 0.5)] {
        let refused = played(agents, share, &[Kind::Silent]);
        assert!(matches!(refused, Err(ByzantineError::Liars { .. })), "{agents} {share}");
    }
    assert_eq!(played(10, 0.3, &[]), Err(ByzantineError::NoKind));
}
