//! Direct messages between whole nodes.

use crate::common::{incr, ms, seconds, settled, settled_over, status};
use knhk_mesh_core::admission::{Denial, Rights};
use knhk_mesh_core::config::{Admission, Config};
use knhk_mesh_core::crdt::op::MAX_VALUE;
use knhk_mesh_core::error::{Refused, WriteError};
use knhk_mesh_core::mail::{MailId, State};
use knhk_mesh_core::node::Phase;
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_sim::{Network, World};

/// Reads all messages of node `i`.
fn read(world: &mut World, i: usize) -> Vec<String> {
    let unread = world.node(i).inbox().unread("");
    let unread: Vec<(MailId, String)> = unread
        .map(|(place, one)| (place, String::from_utf8(one.mail.payload.to_vec()).unwrap()))
        .collect();
    if let Some((last, _)) = unread.last() {
        world.read_mail(i, *last);
    }
    unread.into_iter().map(|(_, text)| text).collect()
}

fn states(world: &World, i: usize) -> Vec<State> {
    let mut states: Vec<State> = world.node(i).outbox().sent().map(|sent| sent.state).collect();
    states.dedup();
    states
}

#[test]
fn messages_to_a_node_that_is_off_arrive_once_although_the_sender_is_killed() {
    // With four links each, most nodes have no link with each other.
    let config = Config { chosen_links: 4, max_links: 16, ..Config::default() };
    for seed in 1..=3 {
        let mut world = settled(30, config.clone(), seed);
        *world.network() =
            Network { loss: 0.1, reorder: 0.1, duplicate: 0.1, ..Network::default() };
        let (sender, receiver) = (3, 20);
        let to = world.id(receiver);
        world.kill(receiver);
        let texts: Vec<String> = (0..1_000).map(|n| n.to_string()).collect();
        for (n, text) in texts.iter().enumerate() {
            let id = world.send_mail(sender, to, text);
            world.run_for(ms(1));
            let outcome = world.outcome(sender, id);
            assert!(matches!(outcome, Some(Ok(_))), "seed {seed}, message {n}: {outcome:?}");
            if n % 400 == 399 {
                world.kill(sender);
                world.run_for(seconds(10));
                // The second time without the records of others, so that it does not know the
                // receiver at first.
                let disk = world.disk(sender);
                match n {
                    0..500 => world.restart(sender, true, &[0]),
                    _ => world.restart_from(sender, disk, &[0, 1, 2]),
                }
                // Each lost answer delays the recovery by five seconds.
                let is_ready = |world: &mut World| status(world, sender).phase == Phase::Ready;
                assert!(world.run_until(world.now() + seconds(60), is_ready), "seed {seed}");
                world.run_for(seconds(10));
            }
        }
        world.run_for(seconds(60));
        assert_eq!(states(&world, sender), [State::Queued]);
        world.restart(receiver, true, &[1]);
        // It is killed again while the messages arrive.
        let begun = world.now() + seconds(60);
        let some_arrived =
            |world: &mut World| world.node(receiver).inbox().unread("").count() > 300;
        assert!(world.run_until(begun, some_arrived));
        world.kill(receiver);
        world.restart(receiver, true, &[1]);
        world.run_for(seconds(60));
        assert_eq!(states(&world, sender), [State::Delivered]);
        // Read receipts are sent once for each link.
        *world.network() = Network::default();
        assert_eq!(read(&mut world, receiver), texts, "seed {seed}");
        world.run_for(seconds(60));
        assert_eq!(states(&world, sender), [State::Read]);
        assert!(read(&mut world, receiver).is_empty());
    }
}

#[test]
fn links_for_direct_messages_end_when_nothing_needs_them() {
    let config = Config { chosen_links: 4, max_links: 64, ..Config::default() };
    let mut world = settled(40, config, 5);
    let links = |world: &World| world.node(0).links().len();
    let before = links(&world);
    for i in 1..40 {
        let to = world.id(i);
        world.send_mail(0, to, "hello");
    }
    world.run_for(seconds(5));
    assert_eq!(states(&world, 0), [State::Delivered]);
    assert!(links(&world) > 30, "{before} links before");
    world.run_for(seconds(60));
    assert!(links(&world) < before + 8, "{before} links before, now {}", links(&world));
}

#[test]
fn a_node_writes_to_itself_and_not_to_one_that_left() {
    let mut world = settled(3, Config::default(), 1);
    let me = world.id(0);
    world.send_mail(0, me, "note");
    world.run_for(seconds(1));
    assert_eq!(read(&mut world, 0), ["note"]);
    let gone = world.id(2);
    world.kill(2);
    world.send_mail(0, gone, "are you there?");
    world.restart(2, true, &[0]);
    world.run_for(seconds(5));
    assert_eq!(read(&mut world, 2), ["are you there?"]);
    world.leave(2);
    world.run_for(seconds(5));
    let refused = world.send_mail(0, gone, "and now?");
    assert_eq!(world.outcome(0, refused), Some(&Err(WriteError::NoReceiver)));
}

fn pair_apart(latency: &str) -> World {
    let network = Network { latency: latency.parse().unwrap(), ..Network::default() };
    settled_over(network, 2, Config::default(), 1)
}

#[test]
fn a_message_that_follows_an_answered_one_leaves_at_once() {
    let mut world = pair_apart("1-1ms");
    let to = world.id(1);
    let began = world.now();
    for _ in 0..100 {
        world.send_mail(0, to, "x");
        assert!(world.run_until(began + seconds(1), |w| !w.node(0).outbox().waits_for(&to)));
    }
    assert!(world.now().since(began) <= ms(300), "{:?}", world.now().since(began));
    assert_eq!(read(&mut world, 1).len(), 100);
}

#[test]
fn over_a_long_way_a_message_does_not_wait_for_the_answer_to_the_one_before() {
    let mut world = pair_apart("100-100ms");
    let to = world.id(1);
    for text in ["one", "two", "three"] {
        world.send_mail(0, to, text);
        world.run_for(ms(10));
    }
    world.run_for(ms(100));
    assert_eq!(read(&mut world, 1), ["one", "two", "three"]);
    world.run_for(seconds(5));
    assert_eq!((read(&mut world, 1).len(), states(&world, 0)), (0, vec![State::Read]));
}

#[test]
fn nodes_that_send_and_write_without_a_pause_stay_within_the_rate_limit() {
    let mut world = settled_over(Network::default(), 2, Config::default(), 1);
    for _ in 0..15_000 {
        for (from, to) in [(0, 1), (1, 0)] {
            world.send_mail(from, world.id(to), "x");
        }
        world.write(0, &incr("n", 1));
        world.run_for(ms(1));
    }
    world.run_for(ms(50));
    for node in 0..2 {
        assert!(!world.events(node).contains(&Event::Refused(Refused::Rate)));
        assert_eq!(read(&mut world, node).len(), 15_000);
    }
}

fn let_days_pass(world: &mut World, days: i64) {
    (0..world.len()).for_each(|i| world.set_clock_error(i, days * 86_400_000));
}

fn restart(world: &mut World, i: usize) {
    world.kill(i);
    world.restart(i, true, &[1]);
    world.run_for(seconds(60));
}

#[test]
fn an_expired_message_returns_whole_and_once_whenever_its_sender_is_off() {
    for is_off_at_expiry in [false, true] {
        let mut world = settled(3, Config::default(), 1);
        let (to, longest) = (world.id(2), "x".repeat(MAX_VALUE));
        world.kill(2);
        world.send_mail(0, to, &longest);
        world.run_for(seconds(1));
        let_days_pass(&mut world, 6);
        world.run_for(seconds(90));
        world.send_mail(0, to, "younger");
        world.run_for(seconds(1));
        assert!(read(&mut world, 0).is_empty());
        if is_off_at_expiry {
            world.kill(0);
        }
        let_days_pass(&mut world, 8);
        world.run_for(seconds(90));
        if is_off_at_expiry {
            world.restart(0, true, &[1]);
            world.run_for(seconds(90));
        }
        restart(&mut world, 0);
        let [notice] = &read(&mut world, 0)[..] else { panic!("off: {is_off_at_expiry}") };
        assert!(notice.starts_with("Not delivered to "));
        assert!(notice.ends_with(&format!("in 7 days: {longest}")));
        world.restart(2, true, &[1]);
        world.run_for(seconds(60));
        assert_eq!(read(&mut world, 2), ["younger"]);
    }
}

#[test]
fn notices_that_do_not_fit_into_the_inbox_wait_for_weeks() {
    let mut world = settled(3, Config::default(), 1);
    let (to, text) = (world.id(2), "x".repeat(60_000));
    world.kill(2);
    (0..200).for_each(|_| _ = world.send_mail(0, to, &text));
    for days in [0, 8, 16, 24] {
        let_days_pass(&mut world, days);
        world.run_for(seconds(90));
    }
    assert!(world.node(0).inbox().count("") < 200);
    let mut notices = Vec::new();
    for _ in 0..3 {
        notices.extend(read(&mut world, 0));
        world.run_for(seconds(60));
    }
    assert_eq!(notices.len(), 200);
    assert!(notices.iter().all(|notice| notice.matches("Not delivered").count() == 1));
}

#[test]
fn a_full_share_returns_only_as_many_old_messages_as_new_ones_need() {
    let mut world = settled(3, Config::default(), 1);
    let (to, old, new) = (world.id(0), "o".repeat(60_000), "n".repeat(60_000));
    (0..120).for_each(|_| _ = world.send_mail(1, to, &old));
    world.run_for(seconds(60));
    let_days_pass(&mut world, 6);
    world.run_for(seconds(90));
    (0..10).for_each(|_| _ = world.send_mail(1, to, &new));
    world.run_for(seconds(90));
    assert!(world.node(1).outbox().waits_for(&to) && read(&mut world, 1).is_empty());

    let_days_pass(&mut world, 8);
    world.run_for(seconds(90));
    let (kept, returned) = (read(&mut world, 0), read(&mut world, 1));
    assert_eq!(kept.iter().filter(|text| **text == new).count(), 10);
    assert_eq!(kept.len() + returned.len(), 130);
    assert!(returned.len() < 20 && returned.iter().all(|notice| notice.ends_with(&old)));
}

#[test]
fn unread_notices_never_block_messages_and_do_not_accumulate() {
    let mut world = settled(3, Config::default(), 1);
    let own = world.id(0);
    for month in 0..6 {
        let_days_pass(&mut world, 31 * month);
        world.run_for(seconds(90));
        let text = month.to_string().repeat(60_000);
        (0..80).for_each(|_| _ = world.send_mail(0, own, &text));
        world.run_for(seconds(90));

        let unread = world.node(0).inbox().unread("");
        assert_eq!(unread.filter(|(_, it)| it.mail.payload == text).count(), 80, "month {month}");
        assert!(!world.node(0).outbox().waits_for(&own), "month {month}");
    }
}

#[test]
fn what_a_crowded_inbox_removes_after_a_week_returns_to_its_senders() {
    let mut world = settled(9, Config::default(), 1);
    let (to, text) = (world.id(0), "x".repeat(60_000));
    for sender in 1..9 {
        (0..80).for_each(|_| _ = world.send_mail(sender, to, &text));
        world.run_for(seconds(20));
    }
    let stored = world.node(0).inbox().count("");
    assert!(stored * text.len() > 32 << 20, "{stored}");
    let_days_pass(&mut world, 8);
    world.run_for(seconds(90));
    world.send_mail(1, to, "new");
    world.run_for(seconds(90));
    assert_eq!(read(&mut world, 0), ["new"]);
    for sender in 1..9 {
        let notices = read(&mut world, sender);
        assert_eq!(notices.len(), 80);
        assert!(notices.iter().all(|it| it.starts_with("Not delivered") && it.ends_with(&text)));
    }
}

#[test]
fn a_message_returns_if_its_receiver_is_denied_or_refuses_it() {
    let mut world = settled(3, Config { admission: Admission::Passes, ..Config::default() }, 1);
    let limited = world.add_limited(Rights::parse(&["send:other".into()], &[]).unwrap());
    world.run_for(seconds(10));
    world.node_mut(limited).ignore_own_rights();
    world.send_mail(limited, world.id(1), "refused");
    let denied = world.id(2);
    world.kill(2);
    world.send_mail(0, denied, "too late");
    world.run_for(seconds(1));
    world.deny(1, denied, Denial::FOR_EVER);
    world.run_for(seconds(60));
    assert!(read(&mut world, 1).is_empty());
    for (sender, end) in [(limited, "no right: refused"), (0, "gone for good: too late")] {
        let notices = read(&mut world, sender);
        assert!(notices.len() == 1 && notices[0].ends_with(end), "{notices:?}");
    }
}

#[test]
fn one_status_says_that_a_lone_message_is_stored_and_read() {
    let mut world = settled(2, Config::default(), 1);
    world.send_mail(0, world.id(1), "lone");
    while read(&mut world, 1).is_empty() {
        world.run_for(ms(1));
    }

    let has_status = |world: &mut World| states(world, 0) != [State::Queued];
    assert!(world.run_until(world.now() + ms(20), has_status));
    assert_eq!(states(&world, 0), [State::Read]);
}

#[test]
fn unread_messages_reach_a_new_disk_although_their_sender_has_restarted() {
    // With four links each, most nodes have no link with each other.
    let config = Config { chosen_links: 4, max_links: 16, ..Config::default() };
    for sender_restarts in [false, true] {
        let mut world = settled(30, config.clone(), 1);
        let (sender, receiver) = (3, 20);
        world.send_mail(sender, world.id(receiver), "read");
        world.run_for(seconds(5));
        assert_eq!(read(&mut world, receiver), ["read"]);
        for text in ["one", "two"] {
            world.send_mail(sender, world.id(receiver), text);
        }
        world.run_for(seconds(90));

        world.kill(receiver);
        if sender_restarts {
            restart(&mut world, sender);
            assert_eq!(states(&world, sender), [State::Delivered]);
        }
        world.restart(receiver, false, &[0, 1, 2]);
        world.run_for(seconds(90));
        assert_eq!(read(&mut world, receiver), ["one", "two"]);
        assert!(read(&mut world, sender).is_empty());
    }
}

#[test]
fn an_unread_message_returns_once_if_its_receiver_is_retired() {
    let mut world = settled(3, Config { admission: Admission::Passes, ..Config::default() }, 1);
    let lost = world.id(2);
    world.send_mail(0, lost, "unread");
    world.run_for(seconds(1));
    assert_eq!(states(&world, 0), [State::Delivered]);

    world.kill(2);
    world.run_for(seconds(60));
    world.retire(1, lost, true).unwrap();
    world.run_for(seconds(60));
    restart(&mut world, 0);
    let notices = read(&mut world, 0);
    assert!(notices.len() == 1 && notices[0].ends_with("gone for good: unread"), "{notices:?}");
}

/// The dials in the minute after node 1 was frozen, with a message for node 0 in this `state`.
fn dials_of_frozen_sender(state: Option<State>) -> u64 {
    let mut world = settled(3, Config { admission: Admission::Passes, ..Config::default() }, 1);
    if state.is_some() {
        world.send_mail(1, world.id(0), "unread");
    }
    if state == Some(State::Delivered) {
        world.run_for(seconds(1));
    }

    let before = world.dials_begun();
    world.freeze(0, world.id(1), true);
    world.run_for(seconds(60));
    assert_eq!(states(&world, 1), Vec::from_iter(state));
    world.dials_begun() - before
}

#[test]
fn a_frozen_sender_pauses_between_its_dials() {
    let without_messages = dials_of_frozen_sender(None);
    for state in [State::Queued, State::Delivered] {
        let dials = dials_of_frozen_sender(Some(state));
        assert!(dials <= without_messages + 100, "{state:?}: {dials}, {without_messages} without");
    }
}
