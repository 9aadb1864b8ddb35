//! How a table learns of an outage, and takes it off its done claims and its delays, some with each
//! batch (ADR 0154). `tasks/outages.rs` explains the origins.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Table;
use crate::protocol::{ClaimState, Command, Lease, Name};
use crate::tasks::FORGOTTEN_AT_ONCE;
use crate::tasks::outages::Origin;

/// A smaller move of an origin is not worth a command.
const MAX_DRIFT_MS: u64 = 1_000;
/// It sorts before all others.
const FIRST_NAME: Name = Name { region: String::new(), text: String::new() };

#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct Outages {
    /// Those of the done claims, unless they are unset.
    pub(super) done_origins: BTreeMap<Name, Origin>,
    /// The first claim that still lacks the last outage.
    next_claim: Option<Name>,
    /// The same for the delayed tasks, by queue and number.
    next_task: Option<(Name, u64)>,
}

impl Table {
    /// The command that tells the table of the leader's clock, if it needs one. That clock shows
    /// `unix_ms`, `elapsed` after the last batch.
    pub fn leader_time_command(&self, unix_ms: u64, elapsed: Duration) -> Option<Command> {
        let origin = Origin::at(unix_ms, self.clock.saturating_add(elapsed));
        let has_moved = origin.0.abs_diff(self.tasks.origins().leader.0) > MAX_DRIFT_MS;
        (self.tasks.has_version_6() && has_moved).then_some(Command::LeaderTime { unix_ms })
    }

    /// Whether an outage has yet to be counted, if it is `unix_ms`, `elapsed` after the last batch.
    pub fn is_behind(&self, unix_ms: u64, elapsed: Duration) -> bool {
        let origin = Origin::at(unix_ms, self.clock.saturating_add(elapsed));
        let uncounted_ms = origin.0.saturating_sub(self.tasks.origins().verified.0);
        self.tasks.has_version_6() && uncounted_ms > MAX_DRIFT_MS
    }

    /// Whether further batches have to take an outage off done claims or delays.
    pub const fn is_counting_outage(&self) -> bool {
        self.outages.next_claim.is_some() || self.outages.next_task.is_some()
    }

    pub(super) fn set_leader_time(&mut self, unix_ms: u64) {
        let origins = self.tasks.enable_version_6();
        origins.leader = Origin::at(unix_ms, self.clock);
        if origins.first == Origin::UNSET {
            origins.first = origins.leader;
        }
    }

    pub(super) fn set_verified_time(&mut self, unix_ms: u64) {
        let origins = self.tasks.origins();
        let verified = Origin::at(unix_ms, self.clock);
        if origins.first == Origin::UNSET || verified <= origins.verified {
            return;
        }

        self.tasks.enable_version_6().verified = verified;
        self.tasks.shorten_throttles();
        self.outages.next_claim = Some(FIRST_NAME);
        self.outages.next_task = Some((FIRST_NAME, 0));
    }

    /// Takes one step through the claims and the delays that lack the last outage.
    pub(super) fn count_outage(&mut self) {
        if let Some(first) = self.outages.next_claim.take() {
            let remaining = self.leases.range(first..).map(|(name, _)| name.clone());
            let mut step: Vec<Name> = remaining.take(FORGOTTEN_AT_ONCE + 1).collect();
            if step.len() > FORGOTTEN_AT_ONCE {
                self.outages.next_claim = step.pop();
            }
            for name in step {
                self.shorten_if_done(name);
            }
        }

        if let Some((queue, number)) = self.outages.next_task.take() {
            self.outages.next_task = self.tasks.shorten_delays(&queue, number);
        }
    }

    fn shorten_if_done(&mut self, name: Name) {
        let Some(lease) = self.leases.get(&name) else { return };
        let mut origin = self.outages.done_origins.get(&name).copied().unwrap_or(Origin::UNSET);
        let outage = self.tasks.origins().take_outage(&mut origin);
        if lease.state != ClaimState::Done || outage.is_zero() {
            return;
        }

        let lease = lease.seen_at(self.clock);
        if lease.left <= outage {
            self.end(&name, ClaimState::Expired);
        } else {
            self.insert(Lease { left: lease.left - outage, ..lease });
            self.outages.done_origins.insert(name, origin);
        }
    }
}
