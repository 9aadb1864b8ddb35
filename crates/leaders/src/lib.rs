//! Leaders and claims. The mesh has one small Raft group, and so has each region if there are
//! several. Its log decides who holds a claim or a task. Shared state and messages never depend on
//! it.
//!
//! A voter's membership in its group is called its *seat*, and a member that could take one is a
//! *spare*. A voter that stops *hands over*: it gives up its seat, and transfers the leadership if
//! it has it. A single voter has up to two *learners*, which keep copies of its log.
//!
//! ```text
//!   Mesh::claim ─► the announced leader ─► voter ─► log, on a majority ─► table ─► Claim
//!                          ▲                 │
//!                          └──── gossip ◄─ duties: announce; reconfigurer: replace voters
//! ```
//!
//! Raft tolerates crashes, not liars, so only nodes whose pass allows it take part.
//!
//! **This crate is internal**, and any release may change its interface. Depend on `knhk-mesh`,
//! which re-exports what programs need.
#![forbid(unsafe_code)]

// The layers, from the top. A module uses only those below its own (ARCHITECTURE.md).
mod status;
pub(crate) mod waiting;

pub mod recovery;

pub mod group;

pub mod merge;
pub mod server;

pub mod client;
pub mod raft;

pub mod context;

mod announcements;

pub mod folder;
pub mod members;
pub mod refusal;
pub mod rights;
mod settings;
pub mod timeouts;
pub mod validation;
pub mod verifier;

pub mod restored;

pub mod block_file;
pub mod lease;
pub mod protocol;

use std::path::Path;
use std::sync::Arc;

use knhk_mesh_base::future::{BoxFuture, boxed};
use knhk_mesh_base::{clock, dropped, error, fs, refusals};
use knhk_mesh_core::identity::Scope;
use knhk_mesh_store::database::unusable;
use knhk_mesh_store::restored_contents::RestoredContents;
use tokio::sync::Notify;

use client::Client;
use client::prefetcher::Prefetcher;
use client::voter_status::ask_voters;
use context::Context;
use dropped::Dropped;
use folder::LogFolder;
use fs::{StoreError, blocking};
use group::following::follow_announcements;
use group::repair::repair_voters;
use group::voters::Voters;
use merge::superseded::Superseded;
use raft::log::{Found, Log};
use recovery::Recoveries;
use recovery::restore::finish_restore;
use recovery::review::review_superseded;
use recovery::table_transfer::TableSender;
use restored::Note;
use status::Diagnostics;

pub use client::claim::Claim;
pub use group::hand_over::{KeptSeat, WhyKept};
pub use members::is_closed;
pub use protocol::{Action, ClaimError, ClaimInfo, ClaimState};
pub use recovery::error::FoundError;
pub use recovery::report::{Recovery, RecoverySource};
pub use settings::LeaderSettings;
pub use status::check::ClaimsCheck;
pub use waiting::ClaimChanges;

/// The logs in a data folder.
#[derive(Default)]
pub struct Logs {
    folder: Option<LogFolder>,
    /// Each log, and whether its file is the original and not a copy.
    logs: Vec<(Log, bool)>,
    restored: Option<Note>,
    restored_contents: Option<RestoredContents>,
    superseded: Superseded,
}

impl Logs {
    /// Opens the logs in `folder`, and sets damaged ones aside.
    pub async fn open(folder: &Path) -> Result<Logs, StoreError> {
        let folder = LogFolder::new(folder);
        let mut logs = Vec::new();
        for scope in Scope::ALL {
            if let Found::Log(log, is_original) = Log::open_or_set_aside(&folder, scope).await? {
                logs.push((*log, is_original));
            }
        }
        blocking(move || {
            let restored = Note::read(&folder.path)?;
            let restored_contents = RestoredContents::open(&folder.path)?;
            let superseded =
                Superseded::read(&folder).map_err(|why| unusable(&folder.path, why))?;
            for scope in Scope::ALL {
                folder.blocks(scope).trim().or_warn("the free blocks of tasks are not returned");
            }
            Ok(Logs { folder: Some(folder), logs, restored, restored_contents, superseded })
        })
        .await
    }

    /// The region of its regional log, if it has one.
    pub fn region(&self) -> Option<String> {
        self.logs.iter().map(|(log, _)| log.owner.group.region.clone()).find(|it| !it.is_empty())
    }

    /// Closes the logs of a node that does not start after all.
    pub async fn close(self) {
        for (log, _) in &self.logs {
            log.close().await;
        }
    }
}

/// The parts of a node that deal with claims and tasks.
pub struct Leaders {
    /// The own node, and the announced groups.
    pub context: Arc<Context>,
    /// Sends the requests of this node to the leaders.
    pub client: Arc<Client>,
    /// Takes tasks ahead for the workers of this node.
    pub prefetcher: Arc<Prefetcher>,
    /// The voters and learners that this node runs.
    pub voters: Arc<Voters>,
    /// Replaces groups that have lost their majority.
    pub recoveries: Arc<Recoveries>,
    /// Sends the tables of this leader to members that make a backup.
    pub table_sender: TableSender,
    /// Explains why claims fail.
    pub diagnostics: Arc<Diagnostics>,
}

impl Leaders {
    /// Resumes the voters of the logs. Nothing else happens before [`Leaders::run`].
    pub async fn start(mut context: Context, found: Logs) -> Arc<Leaders> {
        let Logs { folder, logs, restored, restored_contents, superseded } = found;
        context.restored_contents.send_replace(restored_contents.map(Arc::new));
        context.folder = folder;
        let context = Arc::new(context);
        let client = Arc::new(Client::new(Arc::clone(&context)));
        let voters = Voters::new(Arc::clone(&context), superseded, restored.is_some());
        let voters = Arc::new(voters);
        let recoveries = Arc::new(Recoveries::new(Arc::clone(&client), Arc::clone(&voters)));
        for (log, is_original) in logs {
            let mut guard = voters.lock(log.owner.group.scope()).await;
            guard.resume(log, is_original).await;
        }
        if restored.is_some() || context.restored_contents().is_some() {
            let finishing = finish_restore(Arc::clone(&voters), Arc::clone(&client), restored);
            tokio::spawn(context.handle.background.watch("restore", finishing));
        }
        let diagnostics = Arc::new(Diagnostics {
            context: Arc::clone(&context),
            client: Arc::clone(&client),
            voters: Arc::clone(&voters),
        });
        let prefetcher = Arc::new(Prefetcher::new(Arc::clone(&client)));
        let table_sender = TableSender::default();
        Arc::new(Leaders {
            context,
            client,
            prefetcher,
            voters,
            recoveries,
            table_sender,
            diagnostics,
        })
    }

    /// Follows the groups until `serving` ends, and then stops the voters. `serving` answers the
    /// requests of peers, so none of them finds a voter that is about to stop.
    pub async fn run(self: Arc<Self>, serving: BoxFuture<'static, ()>, announced: Arc<Notify>) {
        let background = &self.context.handle.background;
        let following = boxed(follow_announcements(&self.voters, &announced));
        let resuming = boxed(self.recoveries.resume_single_voters());
        let reviewing = boxed(review_superseded(&self.voters, &self.client));

        // A panic gives `None`, which leaves the other branches running. Only without `serving`
        // are the voters of no use, and stopping them lets another node lead.
        tokio::select! {
            biased;
            _ = background.catch("request dispatch", serving) => {}
            Some(()) = background.catch("group announcements", following) => {}
            Some(()) = background.catch("voter restart", boxed(repair_voters(&self.voters))) => {}
            Some(()) = background.catch("resumption of single voters", resuming) => {}
            Some(()) = background.catch("merge of diverged logs", reviewing) => {}
            Some(()) = background.catch("voter status", boxed(ask_voters(&self.client))) => {}
        }
        self.voters.stop().await;
    }
}
