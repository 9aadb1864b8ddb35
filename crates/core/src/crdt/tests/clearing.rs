//! Values of every type are deleted as a whole, and expire.

use core::time::Duration;

use proptest::prelude::*;

use super::drafting::{Author, plan, plan_clearing};
use super::value::Subject;
use super::*;

impl Replica {
    fn clear(&mut self, kind: ValueKind, wall: u64) -> bool {
        let held: Vec<_> = self.slots.values().map(Stored::live_record).collect();
        let whole = Subject { kind, key: b"k", member: None };
        let planned = plan_clearing(
            whole,
            Author::plain(self.me, WallMs(wall)),
            &held,
            &mut self.clock,
            WallMs(wall),
        );
        let drafts = Vec::from_iter(planned.into_iter().map(|(draft, _)| draft));
        for draft in &drafts {
            self.store(draft.clone(), NO_ID);
        }
        !drafts.is_empty()
    }

    fn write_for(&mut self, op: &Op, ttl_ms: u64, wall: u64) {
        let held: Vec<_> = self.slots.values().map(Stored::live_record).collect();
        let ttl = Some(Duration::from_millis(ttl_ms));
        let planned = plan(
            op,
            ttl,
            Author::plain(self.me, WallMs(wall)),
            &held,
            &mut self.clock,
            WallMs(wall),
        );
        let (draft, _) = planned.unwrap().remove(0);
        self.store(draft, NO_ID);
    }

    /// What the key shows of one type, as text; empty if it has no value.
    fn shows(&self, kind: ValueKind, now: u64) -> String {
        let (all, now) = (self.of(&key("k")), WallMs(now));
        let numbers: Vec<i128> = match kind {
            ValueKind::Lww => {
                view::lww(all, now).map(|entry| entry.value[0].into()).into_iter().collect()
            }
            ValueKind::Multi => {
                view::multi(all, now).iter().map(|entry| entry.value[0].into()).collect()
            }
            ValueKind::Counter => view::sum_of_shares(all.as_slice(), now).into_iter().collect(),
            ValueKind::Set => view::set(all, now).iter().map(|member| member[0].into()).collect(),
            ValueKind::Max => view::max(all, now).map(i128::from).into_iter().collect(),
            ValueKind::Min => view::min(all, now).map(i128::from).into_iter().collect(),
        };
        numbers.iter().map(i128::to_string).collect()
    }
}

fn op(kind: ValueKind, number: u8) -> Op {
    let (key, value) = (key("k"), i64::from(number));
    match kind {
        ValueKind::Lww => set(&key, &[number], None),
        ValueKind::Multi => put(&key, &[number]),
        ValueKind::Counter => Op::Incr { key, by: value },
        ValueKind::Set => add(&key, &[number]),
        ValueKind::Max => Op::Max { key, value },
        ValueKind::Min => Op::Min { key, value },
    }
}

#[test]
fn a_deletion_hides_every_older_write_of_any_type_and_no_later_one() {
    for kind in ValueKind::ALL {
        let [mut a, mut away, mut c] = [1, 2, 3].map(Replica::new);
        a.write(&op(kind, 7), 1_000, NO_ID).unwrap();
        c.merge_all(&a);
        away.write(&op(kind, 8), 2_000, NO_ID).unwrap();
        assert!(c.clear(kind, 3_000) && !c.clear(kind, 3_001), "{kind:?}");
        c.merge_all(&away);
        assert_eq!(c.shows(kind, 9_000), "", "{kind:?}");
        a.merge_all(&c);
        a.write(&op(kind, 7), 4_000, NO_ID).unwrap();
        c.merge_all(&a);
        assert_eq!(c.shows(kind, 9_000), "7", "{kind:?}");
    }
}

#[test]
fn every_type_expires_and_begins_again_afterwards() {
    for kind in ValueKind::ALL {
        let mut a = Replica::new(1);
        a.write_for(&op(kind, 7), 500, 1_000);
        assert_eq!([1_499, 1_500].map(|now| a.shows(kind, now)), ["7", ""], "{kind:?}");
        a.write_for(&op(kind, 5), 500, 2_000);
        assert_eq!(a.shows(kind, 2_100), "5", "{kind:?}");
    }
}

#[test]
fn an_increment_beside_a_deletion_does_not_bring_the_old_sum_back() {
    let [mut a, mut b] = [1, 2].map(Replica::new);
    a.write(&op(ValueKind::Counter, 100), 1_000, NO_ID).unwrap();
    b.merge_all(&a);
    b.clear(ValueKind::Counter, 2_000);
    a.write(&op(ValueKind::Counter, 1), 2_001, NO_ID).unwrap();
    a.merge_all(&b);
    assert_eq!(a.shows(ValueKind::Counter, 3_000), "1");
    a.write(&op(ValueKind::Counter, 2), 3_000, NO_ID).unwrap();
    assert_eq!(a.shows(ValueKind::Counter, 4_000), "3");
}

#[test]
fn an_increment_between_hearing_of_two_deletions_brings_back_nothing_that_both_have_seen() {
    let [mut a, mut b] = [1, 2].map(Replica::new);
    a.write(&op(ValueKind::Counter, 100), 1_000, NO_ID).unwrap();
    b.merge_all(&a);
    b.clear(ValueKind::Counter, 2_000);
    a.write(&op(ValueKind::Counter, 10), 2_001, NO_ID).unwrap();
    a.merge_all(&b);
    b.merge_all(&a);

    b.clear(ValueKind::Counter, 3_000);
    a.write(&op(ValueKind::Counter, 1), 3_001, NO_ID).unwrap();
    a.merge_all(&b);
    assert_eq!(a.shows(ValueKind::Counter, 4_000), "1");
}

#[test]
fn a_key_that_is_deleted_again_and_again_takes_two_slots() {
    for kind in ValueKind::ALL {
        let mut a = Replica::new(1);
        for wall in 1_000..1_020 {
            a.write(&op(kind, 7), wall, NO_ID).unwrap();
            assert!(a.shows(kind, wall) == "7" && a.clear(kind, wall), "{kind:?}");
        }
        assert!(a.slots.len() <= 2, "{kind:?}");
    }
}

#[test]
fn two_deletions_of_one_value_do_not_rely_on_each_other() {
    for kind in ValueKind::ALL {
        let [mut a, mut b, mut c] = [1, 2, 3].map(Replica::new);
        a.write(&op(kind, 7), 1_000, NO_ID).unwrap();
        for other in [&mut b, &mut c] {
            other.merge_all(&a);
            other.clear(kind, 2_000);
        }
        [&b, &c].into_iter().for_each(|other| a.merge_all(other));
        let all: Vec<_> = a.of(&key("k")).collect();
        let needed: Vec<_> = all.iter().map(|own| view::is_needed(own, &all, NOW)).collect();
        assert_eq!(needed, [false, true, true], "{kind:?}");
    }
}

proptest! {
    #[test]
    fn a_counter_is_the_sum_since_its_last_deletion(
        steps in prop::collection::vec((0..3usize, 0..10u8), 0..40),
    ) {
        let mut replicas = [1, 2, 3].map(Replica::new);
        let mut expected = None;
        for (wall, (who, by)) in (1_000..).zip(steps) {
            if by == 0 {
                prop_assert_eq!(replicas[who].clear(ValueKind::Counter, wall), expected.is_some());
                expected = None;
            } else {
                replicas[who].write(&op(ValueKind::Counter, by), wall, NO_ID).unwrap();
                expected = Some(expected.unwrap_or(0) + u32::from(by));
            }
            let writer = replicas[who].clone();
            replicas.iter_mut().for_each(|replica| replica.merge_all(&writer));
            let sum = expected.map(|sum| sum.to_string()).unwrap_or_default();
            prop_assert_eq!(replicas[0].shows(ValueKind::Counter, wall), sum);
        }
    }
}
