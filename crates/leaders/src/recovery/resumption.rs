//! A single voter has no leader that could give it what its log lacks. So it goes on from the
//! newest copy of a member, and keeps its seat (ADR 0181).
//!
//! ```text
//!   its log       a copy is usable if it                  without one
//!   has started   continues the log                       the voter goes on with its own
//!   was copied    continues the log                       it waits for members that are offline
//!   is damaged    has all before the readable entries     it waits
//! ```

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh_base::background::Background;
use knhk_mesh_base::future::boxed;
use knhk_mesh_base::simulation::injected;
use knhk_mesh_core::identity::Scope;
use openraft::StoredMembership;
use tokio::sync::watch;
use tokio::time::sleep;

use super::Recoveries;
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::group::voters::{LogFault, NewLog, Voters};
use crate::protocol::copies::{LogEnd, LogPosition, LogReport};
use crate::protocol::{NodeKey, VoterId};
use crate::raft::log::{Continuation, DamagedLog, Meta, Owner, State};
use crate::raft::log_copy::{LogCopy, fetch_newest};
use crate::raft::rollback::{Reports, ask_copy_holders, is_replaced, until_holders_change};
use crate::raft::voter::Voter;

/// The shortest time between two attempts. After failures, it doubles up to the second value.
const FIRST_RETRY: Duration = Duration::from_secs(1);
const LAST_RETRY: Duration = Duration::from_secs(16);

/// Why the log of a single voter may lack something.
enum Doubt {
    /// Its disk may have gone back in time. This voter holds its requests meanwhile.
    Started(Arc<Voter>),
    /// Its folder was copied, and the original may have gone on.
    Copied,
    Damaged(Box<DamagedLog>),
}

/// The log of a single voter that may not lead yet.
struct OwnLog {
    doubt: Doubt,
    owner: Owner,
    end: LogEnd,
    term: u64,
    members: StoredMembership<VoterId, NodeKey>,
}

fn summarize(state: &State) -> (LogEnd, u64, StoredMembership<VoterId, NodeKey>) {
    (state.end(), state.term(), state.members())
}

impl OwnLog {
    /// Returns `None` unless this node is the only voter in its log of `scope`.
    async fn find(voters: &Voters, scope: Scope) -> Option<OwnLog> {
        let guard = voters.lock(scope).await;
        let (doubt, owner, (end, term, members)) = if let Some(voter) = voters.voter(scope) {
            let summary = summarize(&voter.log.state());
            (Doubt::Started(Arc::clone(&voter)), voter.log.owner.clone(), summary)
        } else if matches!(voters.log_fault(scope), Some(LogFault::Copy)) {
            let log = guard.own_log().await.or_warn("a copied log cannot be read")??;
            log.close().await;
            (Doubt::Copied, log.owner.clone(), summarize(&log.state()))
        } else {
            let path = voters.context().folder.as_ref()?.path.clone();
            let newest = blocking(move || DamagedLog::newest(&path, scope)).await;
            let log = Box::new(newest.filter(|log| log.is_original)?);
            let (owner, (end, term, members)) = (log.owner.clone(), summarize(&log.state));
            // The ids of its batches depend on its table, which cannot be read.
            (Doubt::Damaged(log), owner, (LogEnd { head: 0, ..end }, term, members))
        };

        let is_alone = members.voter_ids().eq([owner.id]);
        is_alone.then_some(OwnLog { doubt, owner, end, term, members })
    }

    /// Whether nothing else has decided about this log meanwhile.
    fn is_in_doubt(&self, voters: &Voters) -> bool {
        let scope = self.owner.group.scope();
        match &self.doubt {
            Doubt::Started(voter) => {
                voters.voter(scope).is_some_and(|running| Arc::ptr_eq(&running, voter))
                    && voter.comparison.is_asking()
                    && !voter.comparison.is_outdated.load(Relaxed)
            }
            Doubt::Copied => matches!(voters.log_fault(scope), Some(LogFault::Copy)),
            Doubt::Damaged(_) => {
                let known = voters.context().announcements.of_group(&self.owner.group);
                voters.voter(scope).is_none()
                    && voters.log_fault(scope).is_none()
                    && known.is_some_and(|it| it.voters.iter().all(|it| it.id == self.owner.id))
            }
        }
    }

    /// Whether the voter loses no acknowledged entry if it goes on from the `copy` on `node`.
    fn can_use(&self, voters: &Voters, node: NodeKey, copy: &LogReport) -> bool {
        match &self.doubt {
            Doubt::Started(_) | Doubt::Copied => {
                // As one of several voters, this one may have cast votes that it has forgotten.
                let mut seats = copy.members.iter().flat_map(StoredMembership::voter_ids);
                let is_alone = seats.all(|id| id == self.owner.id);
                is_alone && copy.contains_other && copy.end.last > self.end.last
            }
            // Only a learner that was in sync is known to have what is missing here.
            Doubt::Damaged(log) if log.lacks_entries => {
                let known = voters.context().announcements.of_group(&self.owner.group);
                copy.contains_other
                    && known.is_some_and(|known| known.trailer.learners.in_sync.contains(&node))
            }
            Doubt::Damaged(log) => {
                copy.contains_other || copy.end.last.is_some_and(|last| log.continues(last))
            }
        }
    }

    fn continuation(&self, report: &LogReport, copy: LogCopy) -> Continuation {
        let last = report.end.last;
        let last_membership = report.members.clone().unwrap_or_else(|| self.members.clone());
        let entries = match &self.doubt {
            Doubt::Started(_) | Doubt::Copied => Vec::new(),
            Doubt::Damaged(log) => log.entries_after(last),
        };
        Continuation {
            owner: self.owner.clone(),
            term: self.term.max(report.term),
            meta: Meta { last_log_id: last, last_membership, snapshot_id: format!("{last:?}") },
            table: copy.table,
            entries,
        }
    }
}

impl Recoveries {
    /// Lets the single voters of this node go on, whenever their logs are in doubt. Never returns.
    pub(crate) async fn resume_single_voters(self: &Arc<Self>) {
        tokio::join!(self.resume_in(Scope::Mesh), self.resume_in(Scope::Region));
    }

    async fn resume_in(self: &Arc<Self>, scope: Scope) {
        let mut log_changes = self.voters.log_changes(scope);
        loop {
            log_changes.mark_unchanged();
            let (recoveries, changes) = (Arc::clone(self), log_changes.clone());
            let attempt = boxed(async move {
                if let Some(own) = OwnLog::find(&recoveries.voters, scope).await {
                    Box::pin(recoveries.resume(own, changes)).await;
                }
            });

            // The voter holds its requests until an attempt ends, so a panic must not be the last.
            let (part, background) = ("resumption of single voters", Background::default());
            background.catch(part, injected::with_panic(part, self.context.me, attempt)).await;
            if let Some(failure) = background.failures().pop() {
                self.voters.note_failure(failure);
                sleep(FIRST_RETRY).await;
            } else {
                // The sender is a part of `self`.
                let _ = log_changes.changed().await;
            }
        }
    }

    /// Returns when `own` is not in doubt any more, or when only a person can help.
    async fn resume(&self, own: OwnLog, mut log_changes: watch::Receiver<()>) {
        let (context, group) = (&self.context, &own.owner.group);
        context.announcements.read().await;
        let mut pause = FIRST_RETRY;
        while own.is_in_doubt(&self.voters) {
            let mut announcements = context.announcements.subscribe();
            let asked = ask_copy_holders(context, group, own.end, &own.members).await;
            let Ok(reports) = asked else { return };
            let is_all_answered = reports.unanswered.is_empty();
            let holders_change = until_holders_change(context, group, &reports);
            let tried = self.go_on(&own, reports).await;
            let has_failed = tried.or_warn("this voter cannot go on from a copy yet").is_none();

            // A member that gets further entries from now on has them from the original.
            let is_hopeless = matches!(own.doubt, Doubt::Copied) && is_all_answered && !has_failed;
            if is_hopeless || !own.is_in_doubt(&self.voters) {
                return;
            }

            let next_chance = async {
                sleep(pause).await;
                if !has_failed {
                    tokio::select! {
                        biased;
                        _ = announcements.changed() => {}
                        () = holders_change => {}
                    }
                }
            };
            tokio::select! {
                biased;
                _ = log_changes.changed() => return,
                () = next_chance => {}
            }
            pause = if has_failed { LAST_RETRY.min(2 * pause) } else { FIRST_RETRY };
        }
    }

    /// Starts the voter of `own` from the newest usable copy among `reports`, if there is one.
    async fn go_on(&self, own: &OwnLog, reports: Reports) -> io::Result<()> {
        let group = &own.owner.group;
        let usable = reports.logs().filter(|(node, log)| own.can_use(&self.voters, *node, log));
        let offered = usable.map(|(node, log)| (LogPosition::new(group, log.end.last), node));
        let fetch = fetch_newest(&self.context, group.scope(), offered.collect());

        let (newest, _no_recovery) = match &own.doubt {
            Doubt::Started(voter) if is_replaced(voter, &reports) => {
                voter.give_up_log();
                return Ok(());
            }
            // A copy that does not arrive is merged later.
            Doubt::Started(_) => (fetch.await.or_debug("a newer copy is not used").flatten(), None),
            // A recovery that a person has begun at this node goes first.
            Doubt::Copied | Doubt::Damaged(_) => {
                (fetch.await.map_err(io::Error::other)?, Some(self.running.lock().await))
            }
        };

        let mut guard = self.voters.lock(group.scope()).await;
        if !own.is_in_doubt(&self.voters) {
            return Ok(());
        }
        if let Some((copy, node)) = newest
            && let Some((_, report)) = reports.logs().find(|(other, _)| *other == node)
        {
            guard.replace_log(NewLog::SameSeat(own.continuation(report, copy))).await?;
            let from = self.context.name_of(node).await.unwrap_or_default();
            tracing::warn!(
                target: "knhk_mesh", %from,
                "the log of claims and tasks was damaged or incomplete, and continues from a copy"
            );
        }

        // The other two have only just started, and their new logs are compared like any.
        if matches!(own.doubt, Doubt::Started(_)) {
            guard.begin_term(reports);
        }
        Ok(())
    }
}
