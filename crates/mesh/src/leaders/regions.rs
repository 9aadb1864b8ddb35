//! Keeps the tasks of a region in that region (ADR 0098). The group of the mesh stores them only
//! while all its members are there. Before a member of another region gets its log, the tasks move
//! to a group of the region, and a snapshot replaces the entries that had them.

use std::sync::atomic::Ordering::Relaxed;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::sink::Caller;
use knhk_mesh_core::node::Node;

use super::access::Verdict;
use super::choice::Candidate;
use super::members::{is_gone, reaches, reads_version};
use super::voter::Voter;
use crate::protocol::tasks::TaskRequest;
use crate::protocol::{Command, NodeKey, Outcome, Refusal};

/// Whether `key` is known to be in another region than `region`.
fn is_outside(node: &Node, key: NodeKey, region: &str) -> bool {
    match key == node.id().0 {
        true => node.settings().region != region,
        false => node.member(&NodeId(key)).is_some_and(|member| member.region != region),
    }
}

impl Voter {
    /// Refuses a request that would store a task outside its region.
    pub(super) async fn keep_in_region(
        &self,
        from: &Caller,
        TaskRequest { name, op, .. }: &TaskRequest,
    ) -> Result<(), Verdict> {
        if name.region == self.log.owner.group.region {
            return Ok(());
        }
        let has_moved = self.log.state().table.founders.contains_key(&name.region);
        if has_moved {
            // The table would refuse it too, but only after the log has stored it.
            self.context.begin_hand_over();
            return Err(Some(Outcome::Elsewhere));
        }
        if !op.adds_tasks() {
            return Ok(());
        }
        let (members, region, sender) = (self.members(), name.region.clone(), from.node.0);
        let read = self.context.handle.read(move |view| {
            let (node, registry) = (view.node, view.node.registry());
            let peers = registry.all().filter_map(|peer| registry.get(peer));
            let mut there = peers.filter(|peer| peer.region == region).map(|peer| peer.id);
            let may_found = |id: NodeId| {
                node.may_lead(&id) && !is_gone(node, id.0) && reaches(view, id.0) != Some(false)
            };
            let spans_regions = members.nodes().any(|(_, key)| is_outside(node, *key, &region));
            let has_founder = node.settings().region == region || there.any(may_found);
            (spans_regions, has_founder, reads_version(node, sender, 3))
        });
        let (spans_regions, has_founder, reads_refusal) = read.await.ok_or(None)?;
        if !spans_regions && !self.spans_regions.load(Relaxed) {
            return Ok(());
        }
        if !has_founder {
            return Err(reads_refusal.then_some(Outcome::Refused(Refusal::NoRegionLeaders)));
        }
        // The region gets its group in a moment, and the client waits for that.
        self.spans_regions.store(true, Relaxed);
        self.context.begin_hand_over();
        Err(Some(Outcome::Elsewhere))
    }

    /// Removes the candidates of other regions from `all` while the log has tasks of this one.
    /// Returns those that it has removed.
    pub(super) async fn defer_other_regions(
        &self,
        all: &mut Vec<Candidate>,
    ) -> Option<Vec<Candidate>> {
        let own = self.context.node.region.clone();
        let is_foreign = |it: &Candidate| it.region != own;
        // The region is empty if the member's record is missing.
        let spans_regions = all.iter().any(|it| is_foreign(it) && !it.region.is_empty());
        if !self.log.owner.group.region.is_empty() {
            return Some(Vec::new());
        }
        if spans_regions && !self.spans_regions.swap(true, Relaxed) {
            // Tasks that were admitted before are in the table after this.
            self.propose(Command::Tick).await;
        }
        let (has_own, has_any, until, saved) = {
            let state = self.log.state();
            let Some(until) = state.regional_entries_until().filter(|_| spans_regions) else {
                return Some(Vec::new());
            };
            let tasks = &state.table.tasks;
            let saved = state.snapshot.0.last_log_id.map(|last| last.index);
            (tasks.has_region(&own), tasks.has_regional(), until, saved)
        };
        let (members, region) = (self.members(), own.clone());
        let is_stored_outside = self
            .context
            .handle
            .read(move |view| members.nodes().any(|(_, key)| is_outside(view.node, *key, &region)));
        // An older release has stored them elsewhere already, and they may never move.
        if is_stored_outside.await? || (has_any && !has_own) {
            return Some(Vec::new());
        }
        if !has_any && saved < Some(until) {
            self.raft.trigger().snapshot().await.ok()?;
        } else if !has_any {
            self.raft.trigger().purge_log(until).await.ok()?;
        }
        Some(all.extract_if(.., |it| it.seat.is_none() && is_foreign(it)).collect())
    }
}
