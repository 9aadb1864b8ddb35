//! Decides what a disaster may cost, by one rule: what a surviving disk has synced stays.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::disks::{self, Part};
use crate::node::Node;
use crate::raft::{self, Commit};
use crate::{records, work};

/// What a victim has afterwards of the destroyed parts.
#[derive(Clone, Copy)]
pub(crate) enum Remains {
    Nothing,
    /// A backup that began at this time.
    Backup(Duration),
    /// A snapshot of this time.
    Snapshot(Duration),
}

/// The loss of some parts of some disks at one instant.
pub(crate) struct Destruction {
    pub(crate) cluster: &'static Cluster,
    pub(crate) victims: Vec<(&'static Node, Remains)>,
    pub(crate) parts: Vec<Part>,
    /// Whether all members are online and current, and no other fault is in force.
    pub(crate) is_calm: bool,
}

impl Destruction {
    /// Ends the process of each victim, and has `destroy` change its disk.
    pub(crate) fn inject(&self, destroy: impl Fn(&Node)) {
        let mut contents = BTreeSet::new();
        for &(node, remains) in &self.victims {
            contents.extend(disks::contents(node).into_keys());
            node.end_process();
            destroy(node);
            if let Remains::Backup(time) | Remains::Snapshot(time) = remains {
                self.cluster.losses.note_outdated_copy(time);
            }

            for &part in &self.parts {
                let since = match (remains, part) {
                    // A backup has the table of a log, but none of its entries.
                    (Remains::Nothing, _) | (Remains::Backup(_), Part::Log) => Duration::ZERO,
                    (Remains::Backup(time) | Remains::Snapshot(time), _) => time,
                };
                disks::note_destroyed(node, part, since);
                if part == Part::State {
                    records::note_destroyed(node, since);
                    work::note_destroyed_messages(self.cluster, node, since);
                }
            }
        }

        // An ephemeral member may leave with its copy at any time.
        records::allow_losses(&self.cluster.permanent());
        if self.parts.contains(&Part::Contents) {
            self.allow_loss_of_contents(contents);
        }
        if self.parts.contains(&Part::Log) {
            self.allow_loss_of_entries();
        }
    }

    fn backups(&self) -> impl Iterator<Item = Duration> {
        self.victims.iter().filter_map(|(_, remains)| match remains {
            Remains::Backup(began) => Some(*began),
            _ => None,
        })
    }

    fn allow_loss_of_contents(&self, mut lost: BTreeSet<u64>) {
        self.cluster.losses.note_lost_copies(&lost);
        let mut survivors = self.cluster.permanent();
        if let [(damaged, Remains::Nothing)] = self.victims[..] {
            survivors.retain(|node| node.number != damaged.number);
        }
        for node in survivors {
            let held = disks::contents(node);
            lost.retain(|number| !held.contains_key(number));
        }

        let backed_up = self.backups().min().unwrap_or_default();
        for number in lost {
            self.cluster.losses.allow_loss_of_content(number, backed_up);
        }
    }

    fn allow_loss_of_entries(&self) {
        raft::restart_comparison();
        let losses = &self.cluster.losses;
        let commits = raft::commits();
        let has_one_voter = commits.last().is_some_and(|last| last.voters.len() == 1);
        let is_rollback = matches!(self.victims[..], [(_, Remains::Snapshot(_))]);

        // A voter whose disk went back still votes, and may elect one that lacks an entry. The
        // others then merge their logs only if those show that the entry was committed.
        let needs_majority = is_rollback && !has_one_voter;
        let has_survivor =
            self.victims.len() < self.cluster.permanent().len() || self.victims[0].0.is_gone();
        if self.is_calm && has_survivor && !needs_majority {
            // No entry was acknowledged before a second disk had it.
            return;
        }

        if let Some(first) = commits.get(self.count_safe(&commits, needs_majority)) {
            losses.allow_loss_of_entries(self.backups().fold(first.time, Duration::max));
            losses.allow_divergence();
        }
        // The victim may start before it reaches the members that have the newer entries.
        if !self.is_calm && (has_one_voter || is_rollback) {
            losses.allow_divergence();
        }
    }

    /// How many of the first `commits` have to stay.
    fn count_safe(&self, commits: &[Commit], needs_majority: bool) -> usize {
        for (index, commit) in commits.iter().enumerate().rev() {
            let next = commits.get(index + 1).filter(|next| next.confirms(commit));
            if self.survives(commit, needs_majority)
                || next.is_some_and(|it| self.survives(it, false))
            {
                return index + 1;
            }
        }
        0
    }

    fn survives(&self, commit: &Commit, needs_majority: bool) -> bool {
        let mut holders = self.cluster.permanent();
        holders.retain(|node| commit.survives_at(node));
        if !needs_majority {
            return !holders.is_empty();
        }

        holders.retain(|node| node.id.get().is_some_and(|id| commit.voters.contains(&id.0)));
        2 * holders.len() > commit.voters.len()
    }
}
