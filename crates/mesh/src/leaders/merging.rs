//! Sends a diverged copy to the leader, which merges it (ADR 0114). The copy is a superseded log, a
//! backup, or the lines of `unmerged.jsonl`.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_table::Table;

use super::Context;
use super::unmerged::Record;
use crate::error::Stopped;
use crate::protocol::merge::{EventRow, Merge, MergeItem, MergeOutcome, MergeTerms};
use crate::protocol::tasks::{PART_BYTES, TaskOp, TaskOutcome, TaskQuery, TaskRequest};
use crate::protocol::{ClaimError, Holder, Name, Outcome, PAGE, typed};

/// How often one request is sent while the leaders do not answer, and the pause between.
const TRIES: u32 = 5;
const RETRY: Duration = Duration::from_millis(500);

/// Items of a copy, each with its queue.
pub(super) type Items = Vec<(Name, MergeItem)>;

/// What [`Mesh::merge_unmerged`](crate::Mesh::merge_unmerged) has done with the lines of a file.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Merged {
    /// The number of those that were merged.
    pub merged: u64,
    /// The number of those that the mesh had already, or has cleared or reopened since.
    pub known: u64,
    /// The number of those that only the file has.
    pub left: u64,
    /// How many of these are results in whose place the mesh keeps something else.
    pub other_results: u64,
    /// The numbers of up to 100 lines that are left, each with its task and the reason.
    pub reasons: Vec<(u64, String)>,
}

/// Why a file was not merged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MergeError {
    /// This node is no admin and lacks the operator's key, or its pass does not allow it to lead.
    #[error("only an admin or the operator's key merges a file, on a member that may vote")]
    NotAllowed,
    /// The file, or a long content beside it, cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    #[non_exhaustive]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A line is not valid.
    #[error("line {number} cannot be merged: {why}")]
    #[non_exhaustive]
    Line {
        /// Its number, from 1.
        number: u64,
        /// What is wrong with it.
        why: &'static str,
    },
    /// The node that wrote the file is frozen or denied.
    #[error("the file comes from {}, which is frozen or denied", .0.short())]
    Excluded(NodeId),
    /// A long body or result could not be stored.
    #[error("{0}")]
    Contents(String),
    /// The leaders did not answer, or lack protocol version 4.
    #[error(transparent)]
    Leaders(#[from] ClaimError),
    /// The node stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Stands for the queue in a request that has only claims.
pub(super) fn of_claims(region: &str) -> Name {
    Name { region: region.into(), text: "claims".into() }
}

impl Context {
    /// Has the leader merge `items`, and returns the outcome of each.
    pub(super) async fn merge_items(
        &self,
        name: &Name,
        items: &[MergeItem],
        terms: MergeTerms,
    ) -> Result<Vec<MergeOutcome>, ClaimError> {
        let mut outcomes = Vec::new();
        while outcomes.len() < items.len() {
            let (rest, mut bytes) = (&items[outcomes.len()..], 0);
            let fits = |item: &&MergeItem| {
                let before = bytes;
                bytes += item.weight();
                before < PART_BYTES
            };
            let items = Vec::from_iter(rest.iter().take_while(fits).cloned());
            outcomes.extend(self.merge_part(name, Merge { items, terms }).await?);
        }
        Ok(outcomes)
    }

    async fn merge_part(&self, name: &Name, merge: Merge) -> Result<Vec<MergeOutcome>, ClaimError> {
        let holder = Holder { node: self.me, agent: String::new(), nonce: 0 };
        self.check_may_lead().await?;
        let (count, op) = (merge.items.len(), TaskOp::MergeCopy(merge.into()));
        let request = TaskRequest { name: name.clone(), holder, op };
        for _ in 0..TRIES {
            match self.request(request.clone()).await {
                Ok(Outcome::Task(TaskOutcome::Merged(all))) if all.len() == count => {
                    return Ok(all);
                }
                Err(error) if !error.is_transient() => return Err(error),
                _ => self.pause_before_retry(RETRY).await,
            }
        }
        Err(ClaimError::Unavailable)
    }

    /// Like [`Context::merge_items`], and returns the items that only the copy has now.
    pub(super) async fn merge_leaving(
        &self,
        name: &Name,
        items: Vec<MergeItem>,
        terms: MergeTerms,
    ) -> Result<Items, ClaimError> {
        let outcomes = self.merge_items(name, &items, terms).await?;
        let left = items.into_iter().zip(outcomes).filter(|(_, outcome)| outcome.is_left());
        Ok(left.map(|(item, _)| (name.clone(), item)).collect())
    }

    /// Merges what `copy` has of `region`, and returns what is left; `None` if the copy has not
    /// diverged. Fences and claims come first, because the group goes on granting them.
    pub(super) async fn merge_table(
        &self,
        region: &str,
        copy: &Table,
        terms: MergeTerms,
    ) -> Result<Option<Items>, ClaimError> {
        let claims = of_claims(region);
        let head = self.merge_items(&claims, &[MergeItem::Head(copy.head())], terms).await?;
        if head == [MergeOutcome::Known] {
            return Ok(None);
        }
        let mut items = copy.done_items(region);
        for names in copy.reopened_claims(region).chunks(PAGE) {
            let query = typed::events(TaskQuery::DoneEvents(names.into()));
            items.extend(copy.reopened_items(region, self.task_query(&claims, query).await?));
        }
        let mut left = self.merge_leaving(&claims, items, terms).await?;
        let mut queues = self.queue_names(region).await?;
        queues.extend(copy.tasks.names_in(region).cloned());
        for name in queues {
            let theirs = self.task_events(&name).await?;
            // An id that was cleared there is free for the task that has it now.
            self.merge_items(&name, &copy.tasks.cleared_items(&name, &theirs), terms).await?;
            left.extend(self.merge_leaving(&name, copy.task_items(&name, &theirs), terms).await?);
        }
        Ok(Some(left))
    }

    /// Merges the lines of a file, whose unfinished tasks a person wants.
    pub(crate) async fn merge_records(
        &self,
        records: &[Record],
    ) -> Result<Vec<MergeOutcome>, ClaimError> {
        let mut all = Vec::new();
        for some in records.chunk_by(|a, b| a.queue == b.queue && a.terms == b.terms) {
            let Record { queue, terms, .. } = &some[0];
            let items = Vec::from_iter(some.iter().map(|record| record.item.clone()));
            let terms = MergeTerms { adds_unfinished: true, ..*terms };
            all.extend(self.merge_items(queue, &items, terms).await?);
        }
        Ok(all)
    }

    async fn task_events(&self, name: &Name) -> Result<Vec<EventRow>, ClaimError> {
        let mut all: Vec<EventRow> = Vec::new();
        loop {
            let after = all.last().map_or(0, |last| last.number);
            let page = self.task_query(name, typed::events(TaskQuery::TaskEvents(after))).await?;
            if page.last().is_none_or(|last| last.number <= after) {
                return Ok(all);
            }
            all.extend(page);
        }
    }
}
