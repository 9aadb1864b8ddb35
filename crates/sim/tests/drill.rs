//! The partition drill meets the documented bounds, in as many runs as a test has time for.

use std::time::Duration;

use knhk_mesh_core::config::{Config, Detect, Mode};
use knhk_mesh_sim::drill::{Availability, Deployment, Figures, Partition, Side};
use knhk_mesh_sim::{Network, World};

use crate::common::{ms, set, sized};

fn play(drill: &Partition) -> Figures {
    drill.run(&|_| ()).unwrap()
}

fn holds(figures: &Figures) {
    let all = format!("{figures:?}");
    assert_eq!((figures.undetected, figures.unrecovered, figures.false_alarms), (0, 0, 0), "{all}");
    let refused = (figures.writes_not_refused, figures.majority_writes_refused);
    assert_eq!((figures.lost_writes, refused), (0, (0, 0)), "{all}");
    assert!(figures.detection_ms.max <= 1_000 && figures.recovery_ms.max <= 5_000, "{all}");
    assert!(figures.acknowledged_writes > 0, "{all}");
}

#[test]
fn three_of_ten_notice_refuse_and_come_back() {
    holds(&play(&Partition { runs: sized(5, 20), ..Partition::default() }));
}

#[test]
fn thirty_of_a_hundred_notice_refuse_and_come_back() {
    holds(&play(&Partition {
        agents: 100,
        minority: 30,
        runs: sized(1, 2),
        ..Partition::default()
    }));
}

#[test]
fn a_lossy_world_with_silent_nodes_raises_no_alarm() {
    let split = Duration::from_secs(60);
    let calm = Partition { minority: 0, split, ..Partition::default() };
    let lossy = play(&Partition { loss: 0.1, runs: 4, ..calm.clone() });
    assert_eq!(lossy.false_alarms, 0, "{lossy:?}");
    let silent = play(&Partition { agents: 30, loss: 0.02, silent: 0.2, ..calm });
    assert_eq!(silent.false_alarms, 0, "{silent:?}");
    assert!(silent.node_seconds > 24.0 * 60.0);
}

/// Runs the drill on nodes that join one after the other, with the default detection.
fn deployed(drill: &Partition, side: Side) -> (Figures, Availability) {
    let mut deployment = Deployment::new(Config { fanout: 10, ..Config::default() });
    deployment.side = side;
    let drill = Partition { detect: Detect::Auto, loss: 0.1, ..drill.clone() };
    drill.run_on(&deployment, &|_| ()).unwrap()
}

#[test]
fn above_64_members_the_smaller_side_stops_within_a_second_whenever_it_joined() {
    let split = Duration::from_secs(10);
    let drill = Partition { agents: sized(66, 80), minority: 20, split, ..Partition::default() };
    for side in sized(vec![Side::Newest], vec![Side::Oldest, Side::Newest, Side::Random]) {
        let (figures, writers) = deployed(&drill, side);
        let all = format!("{side:?}: {figures:?} {writers:?}");
        assert_eq!((writers.cut_off, writers.late), (20, 0), "{all}");
        assert_eq!((writers.refusing, writers.wrong_side), (0, 0), "{all}");
        assert_eq!((figures.lost_writes, figures.unrecovered), (0, 0), "{all}");
        assert!(writers.wait_ms.p99 <= 2_000 && figures.recovery_ms.max <= 5_000, "{all}");
        assert!((1..=figures.recovery_ms.max).contains(&writers.healthy_ms.max), "{all}");
    }
}

#[test]
fn the_smaller_side_stops_within_a_second_although_the_65th_member_is_hardly_known() {
    // With this seed and loss, the members are still learning of each other at the cut.
    let split = ms(1_500);
    let drill = Partition { agents: 65, minority: 16, seed: 20, split, ..Partition::default() };
    let (figures, writers) = deployed(&drill, Side::Oldest);
    assert_eq!((writers.cut_off, writers.late), (16, 0), "{figures:?} {writers:?}");
}

#[test]
fn in_a_small_region_that_has_just_grown_only_the_larger_side_writes_after_a_second() {
    let config = Config { mode: Mode::ReadOnly, detect: Detect::Auto, ..Config::default() };
    let oldest = Vec::from_iter(0..12);

    // At the first time the nodes do not link with all others yet, and at the second they begin to.
    for grown_for in [ms(1_500), ms(5_300)] {
        let mut world = World::new(1, config.clone(), Network::default(), 1);
        while world.len() < 40 {
            world.run_for(ms(20));
            world.add();
        }
        world.run_for(grown_for);

        world.cut_off(&oldest);
        world.run_for(ms(1_000));
        let writes = Vec::from_iter((0..40).map(|i| world.write(i, &set("key", "value"))));
        world.run_for(ms(3_000));

        for (i, write) in writes.into_iter().enumerate() {
            let is_acknowledged = world.outcome(i, write).map(Result::is_ok);
            assert_eq!(is_acknowledged, Some(!oldest.contains(&i)), "node {i}, {grown_for:?}");
        }
    }
}

#[test]
fn above_64_members_a_silent_third_delays_no_write() {
    let split = Duration::from_secs(sized(10, 30));
    let agents = sized(66, 90);
    let drill = Partition { agents, minority: 0, silent: 0.333, split, ..Partition::default() };
    let (_, writers) = deployed(&drill, Side::Random);
    assert_eq!(
        (writers.nodes, writers.refusing, writers.wait_ms.max),
        (sized(44, 60), 0, 0),
        "{writers:?}"
    );
    assert!(writers.bytes_per_s.max <= 10_000, "{writers:?}");
}

#[test]
fn above_64_members_round_trips_of_a_second_raise_no_alarm_and_a_cut_is_noticed() {
    let slow = Partition {
        agents: 70,
        minority: 17,
        latency: "450-550ms".parse().unwrap(),
        split: Duration::from_secs(30),
        ..Partition::default()
    };
    let (figures, writers) = deployed(&slow, Side::Random);
    let all = format!("{figures:?} {writers:?}");
    assert_eq!((figures.false_alarms, writers.refusing, writers.wrong_side), (0, 0, 0), "{all}");
    assert_eq!((figures.undetected, figures.unrecovered), (0, 0), "{all}");
}
