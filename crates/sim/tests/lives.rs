//! Members that stop gracefully, are retired or are ephemeral, in a mesh whose writes need a
//! quorum.

use knhk_mesh_core::config::{Admission, Config, Detect, Mode};
use knhk_mesh_core::crdt::Op;
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::identity::Incarnation;
use knhk_mesh_core::membership::Presence;
use knhk_mesh_core::node::{EPHEMERAL_SILENCE, NotRetired, Phase};
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_sim::World;

use crate::common::{agree_within, incr, key, ms, seconds, set, settled, shown, status};

fn mesh(n: usize, seed: u64) -> World {
    let (admission, mode, detect) = (Admission::Passes, Mode::ReadOnly, Detect::Auto);
    settled(n, Config { admission, mode, detect, has_disk: true, ..Config::default() }, seed)
}

fn write(world: &mut World, i: usize, op: &Op) -> Result<(), WriteError> {
    let id = world.write(i, op);
    let deadline = world.now() + seconds(10);
    assert!(world.run_until(deadline, |world| world.outcome(i, id).is_some()), "it is answered");
    world.outcome(i, id).unwrap().clone().map(drop)
}

fn writes(world: &mut World, i: usize) -> bool {
    match write(world, i, &set("k", "v")) {
        Ok(()) => true,
        Err(WriteError::Partitioned { .. }) => false,
        Err(why) => panic!("{why}"),
    }
}

fn was_partitioned(world: &World, i: usize) -> bool {
    world.events(i).iter().any(|event| matches!(event, Event::Partitioned { .. }))
}

#[test]
fn members_that_stop_in_order_do_not_count_and_a_crashed_one_does() {
    for seed in 0..5 {
        let mut world = mesh(5, seed);
        [4, 3].into_iter().for_each(|i| world.stop(i));
        world.run_for(seconds(120));
        assert!((0..3).all(|i| writes(&mut world, i) && !was_partitioned(&world, i)));
        let status = status(&mut world, 0);
        assert_eq!((status.members, status.reachable), (5, Some((3, 2))));
        assert_eq!(world.node(0).presence(&world.id(4)), Some(Presence::Stopped));

        world.kill(0);
        world.restart(0, true, &[1]);
        world.run_for(seconds(10));
        assert!(writes(&mut world, 0), "a restart remembers who has stopped");
        [1, 2].into_iter().for_each(|i| world.kill(i));
        world.run_for(seconds(2));
        assert!(!writes(&mut world, 0));
    }
}

#[test]
fn members_that_come_back_do_not_write_beside_one_that_went_on_without_them() {
    for seed in 0..5 {
        let mut world = mesh(3, seed);
        [0, 1].into_iter().for_each(|i| world.stop(i));
        world.run_for(seconds(5));
        world.split(2);
        world.restart(0, true, &[1]);
        world.restart(1, true, &[0]);
        for _ in 0..3 {
            assert!(!writes(&mut world, 0) && !writes(&mut world, 1) && writes(&mut world, 2));
            world.run_for(seconds(30));
        }
        world.heal(0);
        world.run_for(seconds(5));
        assert!((0..3).all(|i| writes(&mut world, i)));
        assert_eq!(status(&mut world, 2).reachable, Some((3, 2)));
    }
}

#[test]
fn members_that_come_back_do_not_make_a_quorum_of_one_that_is_cut_off() {
    let mut world = mesh(6, 8);
    (3..6).for_each(|i| world.stop(i));
    world.split(2);
    (3..6).for_each(|i| world.restart(i, true, &[2]));
    world.run_for(seconds(60));
    assert_eq!(Vec::from_iter((0..6).filter(|i| writes(&mut world, *i))), [0, 1]);
    world.heal(0);
    world.run_for(seconds(15));
    assert!((0..6).all(|i| writes(&mut world, i)));
    assert_eq!(status(&mut world, 0).reachable, Some((6, 4)));
}

#[test]
fn an_ephemeral_member_that_only_stops_keeps_its_mail_for_ten_minutes() {
    let mut world = mesh(3, 9);
    let job = world.add_ephemeral(0);
    world.run_for(seconds(5));
    world.stop(job);
    world.send_mail(0, world.id(job), "hello");
    world.run_for(EPHEMERAL_SILENCE - seconds(10));
    assert_eq!(world.node(0).inbox().unread("").count(), 0);
    world.run_for(seconds(60));
    assert_eq!(world.node(0).inbox().unread("").count(), 1, "it has come back");
    assert_eq!(status(&mut world, 0).members, 3);
}

#[test]
fn a_write_right_after_an_orderly_restart_waits_and_succeeds() {
    let mut world = mesh(5, 1);
    for i in 0..5 {
        world.stop(i);
        world.run_for(ms(300));
        world.restart(i, true, &[(i + 1) % 5]);
        assert!(writes(&mut world, i));
    }
    world.run_for(seconds(10));
    assert!((0..5).all(|i| !was_partitioned(&world, i)));
}

#[test]
fn a_mesh_that_was_stopped_as_a_whole_starts_in_any_order() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
        for hear_each_other in [true, false] {
            let mut world = mesh(3, 2);
            if !hear_each_other {
                world.links().collect::<Vec<_>>().into_iter().for_each(|(a, b)| world.unlink(a, b));
                (1..3).for_each(|at| world.split(at));
            }
            (0..3).for_each(|i| world.stop(i));
            world.heal(0);
            for i in order {
                world.restart(i, true, &[]);
                world.run_for(seconds(20));
            }
            assert!((0..3).all(|i| writes(&mut world, i)), "{order:?} {hear_each_other}");
        }
    }
}

#[test]
fn a_member_that_has_stopped_is_dialled_because_it_may_not_reach_the_others() {
    let mut world = mesh(2, 3);
    world.stop(1);
    world.run_for(seconds(7_200));
    // Without its disk, it knows nobody.
    world.restart(1, false, &[]);
    let deadline = world.now() + seconds(3);
    assert!(world.run_until(deadline, |world| world.links().next().is_some()));
}

#[test]
fn a_retired_member_does_not_count_and_what_it_wrote_stays() {
    let mut world = mesh(4, 4);
    write(&mut world, 0, &set("plan", "old")).unwrap();
    write(&mut world, 0, &set("task", "open")).unwrap();
    agree_within(&mut world, seconds(5));
    for op in [set("plan", "new"), Op::Delete { key: key("task") }, incr("runs", 2)] {
        write(&mut world, 3, &op).unwrap();
    }
    agree_within(&mut world, seconds(5));
    let gone = [2, 3].map(|i| world.id(i));
    [2, 3].into_iter().for_each(|i| world.kill(i));
    world.send_mail(1, gone[1], "for the old one");
    world.run_for(seconds(5));
    assert!(!writes(&mut world, 0));
    assert_eq!(world.retire(0, gone[0], false), Err(NotRetired::NotAllowed));
    gone.into_iter().for_each(|node| world.retire(0, node, true).unwrap());
    world.run_for(seconds(5));
    let notice = &world.node(1).inbox().unread("").next().unwrap().1.mail.payload;
    assert!(notice.starts_with(b"Not delivered") && notice.ends_with(b"for the old one"));

    let newcomer = world.add_alone();
    world.dial(newcomer, 1);
    world.kill(1);
    world.restart(1, true, &[0]);
    world.dial(newcomer, 0);
    world.run_for(seconds(20));
    for i in [0, 1, newcomer] {
        assert!(writes(&mut world, i));
        assert_eq!(status(&mut world, i).members, 3);
        assert_eq!(
            (shown(&world, i, "plan").as_deref(), shown(&world, i, "task")),
            (Some("new"), None)
        );
    }
}

#[test]
fn a_retired_member_that_starts_hands_over_its_last_write_and_stays_out() {
    let mut world = mesh(4, 5);
    world.split(3);
    write(&mut world, 3, &set("last", "word")).unwrap();
    world.kill(3);
    world.heal(0);
    world.retire(0, world.id(3), true).unwrap();
    write(&mut world, 0, &set("before", "its start")).unwrap();
    for _ in 0..2 {
        world.restart(3, true, &[1]);
        world.run_for(seconds(3));
        write(&mut world, 1, &set("during", "its link")).unwrap();
        assert_eq!(write(&mut world, 3, &set("k", "v")), Err(WriteError::Denied));
        world.run_for(seconds(30));
        assert_eq!(status(&mut world, 3).phase, Phase::Denied);
        assert_eq!((status(&mut world, 1).members, status(&mut world, 1).links), (3, 2));
        assert_eq!(shown(&world, 0, "last").as_deref(), Some("word"));
        assert_eq!([shown(&world, 3, "before"), shown(&world, 3, "during")], [None, None]);
        world.kill(3);
    }
    // Whoever retires honest members can be denied, which takes that back.
    world.deny(1, world.id(0), Incarnation(u64::MAX));
    world.restart(3, true, &[1]);
    world.run_for(seconds(30));
    assert!(writes(&mut world, 3));
    assert_eq!(world.node(2).presence(&world.id(3)), Some(Presence::Running));
}

#[test]
fn an_ephemeral_member_is_no_part_of_a_quorum_and_stays_as_long_as_it_runs() {
    let mut world = mesh(3, 6);
    let jobs: Vec<usize> = (0..6).map(|_| world.add_ephemeral(0)).collect();
    world.run_for(3 * EPHEMERAL_SILENCE);
    assert!(jobs.iter().all(|job| writes(&mut world, *job)));
    let status = status(&mut world, 0);
    assert_eq!((status.members, status.reachable), (9, Some((3, 2))));
    assert!(!world.node(0).may_lead(&world.id(jobs[0])));

    // One lasting node and all ephemeral ones are the larger side, and no quorum.
    world.split(2);
    world.run_for(seconds(10));
    assert!(writes(&mut world, 0) && !writes(&mut world, 2) && !writes(&mut world, jobs[0]));
    world.run_for(EPHEMERAL_SILENCE + seconds(20));
    assert_eq!(world.node(0).presence(&world.id(jobs[0])), Some(Presence::Gone));
    world.heal(0);
    world.run_for(seconds(10));
    assert!(writes(&mut world, jobs[0]), "it was only cut off");
    assert_eq!(world.node(0).presence(&world.id(jobs[0])), Some(Presence::Running));
}

#[test]
fn short_lives_leave_their_results_and_no_cost() {
    let mut world = mesh(3, 7);
    let idle = |world: &mut World| {
        let before = world.sent(0);
        world.run_for(seconds(300));
        world.sent(0) - before
    };
    let before = idle(&mut world);
    for _ in 0..30 {
        assert!(world.live_briefly(3, 10));
        world.run_for(seconds(1));
    }
    world.run_for(EPHEMERAL_SILENCE + seconds(20));
    assert!(2 * idle(&mut world) <= 3 * before);
    assert!((0..3).all(|i| !was_partitioned(&world, i)));
    let newcomer = world.add_alone();
    world.dial(newcomer, 0);
    agree_within(&mut world, seconds(60));
    for i in [0, 1, 2, newcomer] {
        assert_eq!(status(&mut world, i).members, 4);
        assert!((3..303).all(|life| shown(&world, i, &format!("result/{life}")).is_some()));
    }
}
