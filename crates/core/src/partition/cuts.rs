//! An exhaustive check of the quorum rules, for every cut of a small region in two.

use super::quorum::Counting;
use super::{Census, OwnVote, is_one_of_enough_zones, may_count_again};
use crate::config::Mode;

/// A set of nodes, with a bit for each.
type Nodes = u32;

fn count(nodes: Nodes) -> usize {
    nodes.count_ones() as usize
}

fn has_quorum(reachable: usize, missing: usize, lacks_one_zone: bool) -> bool {
    let members = reachable + missing;
    let census = Census { members, listed: members };
    let counting = if lacks_one_zone { Counting::WithoutOneZone } else { Counting::All };
    let needed = OwnVote::Counts.thresholds(census, members, reachable, counting, Mode::ReadOnly);
    reachable > 0 && reachable >= needed.to_stay_healthy
}

/// Whether `side` can ever write while its `stopped` nodes return. Those with higher bits stopped
/// later. Whatever zones a side believes in, they can at best let a majority suffice.
fn can_write(side: Nodes, other: Nodes, stopped: Nodes) -> bool {
    let unmet = count(other & !stopped);
    let rivals = other & stopped;
    let mut counted = side & !stopped;
    loop {
        let met = count(counted);
        if has_quorum(met, unmet, true) {
            return true;
        }

        let mut waiting = (0..8).map(|bit| 1u32 << bit).filter(|node| side & !counted & node != 0);
        let admitted = waiting.find(|node| may_count_again(met, unmet, *node > rivals));
        let Some(node) = admitted else { return false };
        counted |= node;
    }
}

#[test]
fn at_most_one_side_writes_whoever_returns_and_whatever_the_zones_are() {
    for n in 2..=8 {
        let all: Nodes = (1 << n) - 1;
        for left in 1..all {
            let right = all & !left;
            for stopped in 0..all {
                let both = can_write(left, right, stopped) && can_write(right, left, stopped);
                assert!(!both, "{n} nodes: side {left:b}, stopped {stopped:b}");
            }
        }
    }
}

#[test]
fn a_zone_with_less_than_half_can_be_lost_and_a_survivor_can_return() {
    for n in 3..=64 {
        for lost in 1..n {
            let survives = 2 * lost < n;
            assert_eq!(has_quorum(n - lost, lost, true), survives, "{lost} of {n}");
            assert_eq!(may_count_again(n - lost - 1, lost, true), survives, "{lost} of {n}");
        }
    }
}

#[test]
fn only_one_named_zone_of_at_least_three_may_be_missing() {
    for (missing, all, expected) in [
        ("b,b", "a,a,b,b,c", true),
        ("b,b", "a,b,b,b,c,d,", true),
        ("a,b", "a,a,b,b,c", false),
        ("b,b", "a,a,a,b,b", false),
        ("b,b", "a,a,b,b,", false),
        (",", "a,b,c,,", false),
    ] {
        let zones = [missing, all].map(|text| Vec::from_iter(text.split(',').map(String::from)));
        assert_eq!(is_one_of_enough_zones(&zones[0], &zones[1]), expected, "{missing} of {all}");
    }
}
