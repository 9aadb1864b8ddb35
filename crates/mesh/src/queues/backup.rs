//! The claims and tasks in the backup of a running node.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_leaders::protocol::tasks::{Part, Task, fingerprint};
use knhk_mesh_leaders::protocol::{Name, content_of, typed};
use knhk_mesh_leaders::recovery::backup::{SaveError, SavedTable, save_work};
use knhk_mesh_leaders::restored::Note;
use knhk_mesh_node::protocol::files::Content;
use knhk_mesh_node::protocol::scope_of_region;
use knhk_mesh_store::restored::NoteHead;
use knhk_mesh_table::Contents;

use super::Queues;
use super::tables::name_in_table;
use crate::storage::backup::{BackupError, Gaps};

/// What a backup holds besides records and files.
pub(crate) struct Saved {
    note: Note,
    tables: [Option<SavedTable>; 2],
    is_incomplete: bool,
    copies_left_out: u64,
}

impl Saved {
    /// Notes whether the node is the only member.
    pub(crate) const fn set_alone(&mut self, is_alone: bool) {
        self.note.was_alone = is_alone;
    }

    pub(crate) fn head(&self) -> NoteHead {
        let mut head = self.note.head();
        for table in self.tables.iter().flatten() {
            *head.claims.get_or_insert(0) += table.claims;
        }
        head
    }

    /// The content of the file `restored`.
    pub(crate) fn content(&self) -> impl Read + use<> {
        self.note.content()
    }

    /// The files with the tables, by scope.
    pub(crate) fn tables(&self) -> [Option<&File>; 2] {
        self.tables.each_ref().map(|table| table.as_ref().map(|table| &table.file))
    }

    /// Visits the contents of the tasks that no saved table stores, each with the node that stored
    /// it. Blocks.
    pub(crate) fn for_each_content(
        &self,
        mut visit: impl FnMut(Content, NodeId),
    ) -> io::Result<()> {
        for (content, node) in self.tables.iter().flatten().flat_map(|table| &table.files) {
            visit(*content, *node);
        }
        for part in self.note.claims.iter().flat_map(|saved| saved.tasks.parts()) {
            let Part { queue, tasks } = part?;
            let scope = scope_of_region(&queue.region);
            for name in tasks.iter().flat_map(Task::stored) {
                visit(content_of(&name, scope), name.node);
            }
        }
        Ok(())
    }
}

/// The contents of the saved tasks that were in the tables of this node.
pub(crate) struct Pinned {
    contents: Contents,
    region: String,
}

impl Pinned {
    pub(crate) fn get(&self, content: &Content) -> Option<Arc<[u8]>> {
        let region = if content.scope == Scope::Mesh { "" } else { &self.region };
        self.contents.get(region, &name_in_table(content)?)
    }
}

impl Queues {
    /// Saves the tables, or else the claims, and the tasks into the empty file `staging`. Errors
    /// name the data `folder` or the backup `to`.
    pub(crate) async fn back_up(
        &self,
        staging: File,
        folder: &Path,
        to: &Path,
    ) -> Result<(Saved, Pinned), BackupError> {
        let leaders = &self.leaders;
        let saved = save_work(&leaders.voters, &leaders.client, staging, to).await;
        let work = saved.map_err(|error| match error {
            SaveError::Destination(error) => {
                BackupError::Io { path: to.into(), reason: error.to_string() }
            }
            SaveError::Source(error) => {
                BackupError::Source { folder: folder.into(), reason: error.to_string() }
            }
        })?;

        let region = leaders.context.region_of(Scope::Region).to_owned();
        let note = Note { was_alone: false, claims: work.without_table };
        let saved = Saved {
            note,
            tables: work.tables,
            is_incomplete: work.is_incomplete,
            copies_left_out: work.copies_left_out,
        };
        Ok((saved, Pinned { contents: work.pinned, region }))
    }

    /// The tasks and claims that a backup with `saved` lacks.
    pub(crate) fn gaps(&self, saved: &Saved) -> Gaps {
        let mut gaps = Gaps::default();
        gaps.tasks = saved.note.claims.as_ref().map_or(0, |claims| claims.tasks.lost);
        gaps.tasks += saved.tables.iter().flatten().map(|table| table.lost).sum::<u64>();
        gaps.unmerged = self.leaders.voters.superseded().unmerged.lines();
        gaps.copies = saved.copies_left_out;
        gaps.queues = saved.is_incomplete && self.knows_voters();
        gaps
    }

    /// Whether another node is a voter of the mesh.
    pub(crate) async fn has_other_voters(&self) -> bool {
        let context = &self.leaders.context;
        match context.announced("") {
            Some(known) => known.voters.iter().any(|voter| voter.node != context.me),
            None => false,
        }
    }

    /// Whether the tables have removed `content` with its last task. A search for it would take
    /// seconds, and count as a failure.
    pub(crate) async fn is_cleared(&self, content: &Content) -> bool {
        if name_in_table(content).is_none() {
            return false;
        }

        let leaders = &self.leaders;
        let region = leaders.context.region_of(content.scope).into();
        let question = typed::in_use(vec![fingerprint(&content.hash)]);
        let answer =
            leaders.client.task_query(&Name { region, text: String::new() }, question).await;
        answer.is_ok_and(|answer| answer.are_used == [false])
    }
}
