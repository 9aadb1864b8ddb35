//! Routes the requests of peers to this node's voters, and answers those about their logs.

use knhk_mesh_base::future::boxed;
use knhk_mesh_core::messages::sink::Caller;
use knhk_mesh_table::Table;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::reconfigurer::{CHANGE_TIMEOUT, StopRequest};
use super::voters::Voters;
use crate::protocol::copies::{LogComparison, LogEnd, LogReport};
use crate::protocol::positions::Writes;
use crate::protocol::{Answer, GroupId, NodeKey, Query, Rpc, VoterId};
use crate::raft::contents::until_fetched;
use crate::raft::log::Source;
use crate::refusal::RefusalCause;

impl Voters {
    /// A query from any member to the leader of the group of `region`.
    pub async fn on_query(
        &self,
        from: &Caller,
        region: &str,
        query: Query,
        writes: Option<Writes>,
    ) -> Result<Answer, RefusalCause> {
        let service = &self.find(|owner| owner.group.region == region)?.service;
        service.on_query(from, query, writes).await
    }

    /// A message of Raft for the voter `id`.
    pub async fn on_rpc(
        &self,
        from: NodeKey,
        id: VoterId,
        rpc: Rpc,
    ) -> Result<Answer, RefusalCause> {
        let voter = &self.find(|owner| owner.id == id)?.voter;
        voter.log_filter.clone().apply_to(boxed(voter.on_rpc(from, rpc))).await
    }

    /// A voter of the group of `region` tells its leader that it is about to stop.
    pub async fn on_stop(
        &self,
        from: NodeKey,
        region: &str,
        for_good: bool,
    ) -> Result<Answer, RefusalCause> {
        let running = self.find(|owner| owner.group.region == region)?;
        running.voter.require_current()?;
        let (reply, outcome) = oneshot::channel();
        let stop = StopRequest { node: from, for_good, reply };
        running.stops.try_send(stop).map_err(|_| RefusalCause::TooManyStops)?;
        match timeout(CHANGE_TIMEOUT, outcome).await {
            Ok(Ok(outcome)) => Ok(Answer::StopOutcome(outcome)),
            _ => Err(RefusalCause::SeatNotReleased),
        }
    }

    /// A leader asks this node to keep a log for `group`.
    pub async fn on_join(&self, from: NodeKey, group: GroupId) -> Result<Answer, RefusalCause> {
        let scope = group.scope();
        self.context()
            .announcements
            .await_delegated(&group, self.context().settings.failover)
            .await;
        // The group of an interrupted recovery yields, whatever its epoch.
        let no_import = self.try_lock_founding(scope);
        let may_replace = self.voter(scope).is_none_or(|voter| {
            voter.log.owner.group <= group
                || (no_import.is_some() && voter.log.is_unfinished_recovery())
        });
        let is_accepted = group.region == self.context().region_of(scope)
            && may_replace
            && self.context().announcements.accepts(&group);
        if !is_accepted {
            return Err(RefusalCause::GroupNotAccepted);
        }
        if !self.may_recruit(from, &group) {
            return Err(RefusalCause::UnknownSender);
        }
        if Instant::now() < self.context().deadlines.lock().stops_until {
            return Err(RefusalCause::Stopped);
        }
        let voter = self.join(group, Table::default(), Source::Unknown).await?;
        *voter.recruiter.lock() = Some(from);
        Ok(Answer::Joined(voter.log.owner.id))
    }

    /// Whether `from` may ask this node to keep a log for `group`. A new group has not announced
    /// its voters yet.
    fn may_recruit(&self, from: NodeKey, group: &GroupId) -> bool {
        let own = self.voter(group.scope()).filter(|voter| voter.log.owner.group == *group);
        let own = own.filter(|voter| voter.members().voter_ids().next().is_some());
        if own.as_ref().is_some_and(|voter| voter.knows(from)) {
            return true;
        }
        if let Some(is_announced) = self.context().announcements.is_announced_in(group, from) {
            return is_announced;
        }
        let Some(own) = own else { return true };

        // A leader of the mesh whose disk has gone back may have forgotten that it appointed this
        // founder, and begins again. Tasks of its lost history would displace those that it sends.
        let is_mesh_voter = self.context().announced("").is_some_and(|mesh| mesh.names(from));
        is_mesh_voter && !group.region.is_empty() && own.log.is_half_founded_and_empty()
    }

    /// Answers whether the log `id` has the contents that it needs up to the entry `applied`.
    pub async fn on_has_contents(&self, id: VoterId, applied: u64) -> Result<Answer, RefusalCause> {
        until_fetched(&self.find(|owner| owner.id == id)?.voter, applied).await?;
        Ok(Answer::Yes)
    }

    /// A voter asks how this node's log of `group` relates to one that ends at `other`.
    pub async fn on_compare_log(
        &self,
        group: &GroupId,
        other: LogEnd,
    ) -> Result<Answer, RefusalCause> {
        let guard = self.lock(group.scope()).await;
        let log = guard
            .own_log()
            .await
            .map_err(RefusalCause::warn_of_disk("the log of claims cannot be read"))?;
        let voter = self.voter(group.scope());
        let leads = voter.as_ref().is_some_and(|voter| voter.has_quorum());
        let started_alone = voter.and_then(|voter| voter.comparison.started_alone());
        let log = log.filter(|log| log.owner.group == *group).map(|log| {
            let state = log.state();
            LogReport {
                id: Some(log.owner.id),
                end: state.end(),
                term: state.term(),
                contains_other: state.contains(other),
                members: Some(state.members()),
                started_alone,
                leads,
            }
        });
        let announced = self.context().announced(&group.region);
        Ok(Answer::LogComparison(Box::new(LogComparison { log, announced })))
    }

    /// The leader `from` has found that the log `id` has diverged from its own.
    pub async fn on_discard_log(
        &self,
        from: NodeKey,
        group: &GroupId,
        id: VoterId,
    ) -> Result<Answer, RefusalCause> {
        let mut guard = self.lock(group.scope()).await;
        let log = guard
            .own_log()
            .await
            .map_err(RefusalCause::warn_of_disk("the log of claims cannot be read"))?;
        if let Some(log) = log.filter(|log| log.owner.group == *group && log.owner.id == id) {
            let members = log.state().members();
            let mut voters = members.voter_ids().map(|id| members.membership().get_node(&id));
            let is_leader =
                self.context().announced(&group.region).is_some_and(|it| it.leader == from);
            if !is_leader && !voters.all(|node| node == Some(&from)) {
                return Err(RefusalCause::SenderNotLeader);
            }
            guard
                .discard(&log)
                .await
                .map_err(RefusalCause::warn_of_disk("a diverged log cannot be saved"))?;
        }
        Ok(Answer::Yes)
    }
}
