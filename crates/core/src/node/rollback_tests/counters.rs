//! The shares of a counter across restarts and rollbacks.

use super::*;

#[test]
fn the_shares_of_a_counter_are_bounded_and_old_ones_are_folded() {
    let mut author = Author::new(u32::MAX);
    for start in 1..=50 {
        author.incr("counter", 3);
        author.incr("counter", -1);
        assert_eq!(author.counter("counter"), Some(2 * start));
        assert!(author.shares("counter") <= 33);
        author.restart();
    }

    // Age alone folds nothing while a member may hold a lost record in one of those slots.
    author.now.wall.0 += 31 * DAY_MS;
    author.restart();
    author.incr("counter", 1);
    assert_eq!((author.counter("counter"), author.shares("counter")), (Some(101), 33));

    author.restart();
    author.settle();
    author.incr("counter", 1);
    assert_eq!((author.counter("counter"), author.shares("counter")), (Some(102), 4));
}

/// A limit: the records of a fold are merged one by one, and no reader can tell from a sum which
/// shares it includes, because a rollback may have hidden some from its author.
#[test]
fn a_member_that_has_a_part_of_a_fold_is_off_until_it_has_the_rest() {
    let mut author = Author::new(u32::MAX);
    for _ in 0..33 {
        author.incr("counter", 1);
        author.restart();
    }
    let before = messages_of(author.store());
    author.incr("counter", 1);

    let store = author.store();
    let mut sums = BTreeSet::new();
    for entry in store.all_entries().filter(|entry| store.live_record(*entry).is_some()) {
        let part = store.export_alone(entry).unwrap();
        let part = verify(Job::new(Unverified::read(&part).unwrap(), settings().mesh)).unwrap();

        let mut member = replica();
        for message in before.iter().chain([&part]) {
            member.merge(message, &mut Vec::new(), &mut |_, _| ()).unwrap();
        }
        sums.extend(member.counter(&key("counter"), author.now.wall));

        for message in messages_of(store) {
            member.merge(&message, &mut Vec::new(), &mut |_, _| ()).unwrap();
        }
        assert_eq!(member.counter(&key("counter"), author.now.wall), Some(34));
    }
    assert_eq!(sums, [32, 33, 34].into());
}

#[test]
fn counting_after_the_restore_of_an_old_backup_keeps_every_increment() {
    let mut author = Author::new(u32::MAX);
    for by in [1, 10, 100] {
        author.restart();
        author.incr("counter", by);
    }
    let backup = author.disk.clone();
    author.incr("counter", 1_000);
    let mut holder = replica();
    author.meet(&mut holder);

    author.now.wall.0 += 90 * DAY_MS;
    author.roll_back(&backup);
    author.incr("counter", 10_000);
    author.meet(&mut holder);
    assert_eq!(holder.counter(&key("counter"), author.now.wall), Some(11_111));
}

// This pins a limit that docs/reference/values.md states. The slot of a folded share is reused, so
// the record that ends the share need not be in the frame of the sum.
#[test]
fn a_replica_that_gets_a_sum_first_counts_a_folded_share_twice_until_it_has_caught_up() {
    let mut author = Author::new(2);
    let mut holder = replica();
    author.incr("counter", 1);
    author.restart();
    author.incr("counter", 10);
    author.meet(&mut holder);

    for number in 0..100 {
        if author.shares("counter") > 1 {
            author.set(&format!("key-{number}")).unwrap();
        }
    }
    author.incr("counter", 100);
    assert_eq!((author.shares("counter"), author.counter("counter")), (1, Some(111)));

    let subject = Subject { kind: ValueKind::Counter, key: b"counter", member: None };
    let mut sum = Vec::from_iter(author.store().entries_about(subject));
    sum.retain(|entry| !author.store().is_deletion(*entry));
    for message in messages_with(author.store(), &sum) {
        holder.merge(&message, &mut Vec::new(), &mut |_, _| ()).unwrap();
    }
    assert_eq!(holder.counter(&key("counter"), author.now.wall), Some(121));

    author.meet(&mut holder);
    assert_eq!(holder.counter(&key("counter"), author.now.wall), Some(111));
}

/// Each increment has its own two bits of the sum, so the sum shows how often each one counts.
#[test]
fn folding_on_both_sides_of_a_rollback_counts_no_increment_twice() {
    for seed in 0..sized(300, 10_000) {
        let mut rng = Rng::new(seed);
        let mut author = Author::new(2 + rng.below(3));
        let mut holder = replica();
        let mut snapshots = vec![(author.disk.clone(), 0)];
        let (mut increments, mut on_disk) = (0, 0);
        let rollback_at = 15 + rng.below(25);

        for step in 0..60 {
            if step == rollback_at {
                author.meet(&mut holder);
                let (disk, then) = &snapshots[rng.below(snapshots.len() as u32) as usize];
                author.roll_back(disk);
                on_disk = *then;
            }

            let other = key(&format!("key-{}", rng.below(8)));
            let by = 1 << (2 * increments);
            let edit = match rng.below(20) {
                0..5 => Op::Set { key: other, value: "v".into(), ttl: None },
                5..7 => Op::Delete { key: other },
                7..13 if increments < 30 => Op::Incr { key: key("counter"), by },
                13 | 14 => {
                    snapshots.push((author.disk.clone(), on_disk));
                    continue;
                }
                _ => {
                    author.now.wall.0 += u64::from(rng.below(4) / 3) * 31 * DAY_MS;
                    author.restart();
                    if step < rollback_at {
                        author.settle();
                    }
                    continue;
                }
            };

            let counts = matches!(edit, Op::Incr { .. });
            match author.edit(Edit::Lasting(edit)) {
                Ok(_) if counts => (increments, on_disk) = (increments + 1, on_disk + by),
                Ok(_) | Err(WriteError::QuotaExceeded { .. }) => {}
                Err(error) => panic!("seed {seed}: {error}"),
            }
            assert_eq!(author.counter("counter").unwrap_or(0), on_disk.into(), "seed {seed}");
        }

        author.meet(&mut holder);
        let sum = holder.counter(&key("counter"), author.now.wall).unwrap_or(0);
        assert_eq!(sum & !0x0555_5555_5555_5555, 0, "seed {seed}: {sum:b}");
    }
}

#[test]
fn a_counter_expires_as_a_whole_with_its_last_increment() {
    let mut author = Author::new(u32::MAX);
    let for_a_minute =
        Edit::Expiring(Op::Incr { key: key("hits"), by: 1 }, Duration::from_secs(60));
    author.incr("hits", 10);
    for count in 11..=13 {
        author.restart();
        author.edit(for_a_minute.clone()).unwrap();
        author.wait(40_017);
        assert_eq!(author.counter("hits"), Some(count));
    }

    for _ in 0..2_100 {
        author.now.wall.0 += 10;
        assert!([Some(13), None].contains(&author.counter("hits")));
    }
    assert_eq!(author.counter("hits"), None);

    author.restart();
    author.edit(for_a_minute).unwrap();
    author.restart();
    author.incr("hits", 1);
    author.wait(100_000);
    assert_eq!(author.counter("hits"), Some(2));
}

#[test]
fn the_shares_of_earlier_starts_cost_no_key() {
    const SLOTS: usize = 2 * 8;
    let mut author = Author::new(8);
    for _ in 0..5 {
        for name in ["a", "b", "c", "d", "e", "f"] {
            author.incr(name, 1);
        }
        author.restart();
    }

    for number in 6..SLOTS {
        author.set(&format!("key-{number}")).unwrap();
    }
    assert!(matches!(author.set("too many"), Err(WriteError::QuotaExceeded { .. })));

    // A full node still counts.
    author.restart();
    author.incr("a", 1);
    assert_eq!([author.counter("a"), author.counter("f")], [Some(6), Some(5)]);
}

#[test]
fn a_full_node_deletes_its_counter_and_another_node_s_value_of_the_same_key() {
    let mut author = Author::new(2);
    author.incr("key", 1);
    author.restart();
    author.incr("key", 1);
    author.set("third slot").unwrap();
    author.set("last slot").unwrap();

    let mut other = author.neighbour();
    other.set("key").unwrap();
    author.learn(other.store());
    author.wait(100);
    assert!(author.store().get(&key("key"), author.now.wall).is_some());

    author.edit(Edit::Clear(key("key"))).unwrap();
    let keys = Vec::from_iter(shown(author.store(), author.now.wall).into_keys());
    assert_eq!(keys, ["last slot", "third slot"].map(key));
}
