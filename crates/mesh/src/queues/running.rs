//! Starts and stops the voters, and the tasks that serve queues in the background.

use std::sync::Arc;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::time::WallMs;
use knhk_mesh_leaders::context::Context;
use knhk_mesh_leaders::group::bootstrap::start_first;
use knhk_mesh_leaders::group::hand_over::give_up_seats;
use knhk_mesh_leaders::recovery::founding::init;
use knhk_mesh_leaders::{FoundError, LeaderSettings, Leaders, Logs, WhyKept};
use knhk_mesh_node::agents::Agents;
use knhk_mesh_node::node_task::NodeHandle;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::admission::FirstGroup;
use crate::blobs::Blobs;
use crate::clock::WallClock;
use crate::error::Stopped;
use crate::leaders::availability::has_possible_successor;
use crate::life::Handover;
use crate::task_storage::{self, live::LiveLogs};

/// The parts of a node that deal with claims and tasks.
#[derive(Clone)]
pub(crate) struct Queues {
    pub(crate) leaders: Arc<Leaders>,
    pub(crate) live_logs: Arc<LiveLogs>,
}

impl Queues {
    /// Resumes the voters of `logs`. Nothing else happens before [`Queues::run`].
    pub(crate) fn start(
        node: &Node,
        settings: LeaderSettings,
        clock: WallClock,
        handle: NodeHandle,
        random: u64,
        logs: Logs,
    ) -> impl Future<Output = Queues> + use<> {
        let context = Context::new(node, settings, clock, handle, random);
        async move {
            let leaders = Leaders::start(context, logs).await;
            Queues { leaders, live_logs: Arc::default() }
        }
    }

    /// Starts the task that runs `serving` and follows the groups. When `serving` ends, it stops
    /// the voters.
    pub(crate) fn run(
        &self,
        blobs: &Blobs,
        serving: BoxFuture<'static, ()>,
        announced: Arc<Notify>,
    ) {
        let context = &self.leaders.context;
        if let Some(store) = &blobs.store {
            context.store.get_or_init(|| Arc::downgrade(store));
        }

        let following = Arc::clone(&self.leaders).run(serving, announced);
        tokio::spawn(context.handle.background.watch("voters", following));
    }

    /// Adds the tasks that collect and fetch the stored contents of queue tasks, and that mark
    /// agents that hold a lease as working.
    pub(crate) fn spawn_background(
        &self,
        tasks: &mut JoinSet<()>,
        agents: &Arc<Agents>,
        blobs: &Arc<Blobs>,
    ) {
        let leaders = &self.leaders;
        let background = &leaders.context.handle.background;

        let collecting = task_storage::run(Arc::clone(blobs), Arc::clone(leaders));
        tasks.spawn(background.watch("garbage collection of task contents", collecting));
        for scope in Scope::ALL {
            let context = Arc::clone(&leaders.context);
            let fetching = task_storage::fetch_missing(Arc::clone(blobs), context, scope);
            tasks.spawn(background.watch("download of task contents", fetching));
        }

        let agents = Arc::clone(agents);
        let client = Arc::clone(&leaders.client);
        tasks.spawn(background.watch("agent activity", async move {
            client.holds.follow(|holders| agents.change(|table| table.set_holders(holders))).await;
        }));
    }

    /// Notes whether the node has started from the secret of a fleet.
    pub(crate) fn set_of_fleet(&self, is_of_fleet: bool) {
        self.leaders.voters.set_of_fleet(is_of_fleet);
    }

    /// Adds the task that starts the first group of a fleet, if that happens before `until`.
    pub(crate) fn spawn_first_group(
        &self,
        tasks: &mut JoinSet<()>,
        first: FirstGroup,
        until: WallMs,
    ) {
        let founding = start_first(Arc::clone(&self.leaders.voters), first, until);
        tasks.spawn(self.leaders.context.handle.background.watch("first Raft group", founding));
    }

    /// Makes this node the first voter, unless the mesh has some.
    pub(crate) async fn found(&self) -> Result<(), FoundError> {
        match init(&self.leaders.voters, None).await {
            Ok(()) | Err(FoundError::Exists) => Ok(()),
            Err(why) => Err(why),
        }
    }

    /// Whether the data folder shows that the node may have been a voter of the mesh, although it
    /// is none now.
    pub(crate) fn may_have_lost_log(&self) -> bool {
        let voters = &self.leaders.voters;
        voters.is_restored() || voters.log_fault(Scope::Mesh).is_some()
    }

    /// The other nodes that have each acknowledged change of `scope`, if its group has one voter.
    pub(crate) fn copies_in_sync(&self, scope: Scope) -> Vec<NodeId> {
        self.leaders.context.copies_in_sync(scope)
    }

    /// Deletes the stored contents that no task refers to. If the voters do not answer, all stay.
    pub(crate) async fn remove_unused_contents(&self, blobs: &Blobs) {
        task_storage::collect_all(blobs, &self.leaders).await;
    }

    /// Gets another member to hold each stored content of a task. Returns the number of those for
    /// which that failed.
    pub(crate) async fn hand_over_contents(&self, blobs: &Blobs) -> Result<usize, Stopped> {
        self.remove_unused_contents(blobs).await;
        blobs.hand_over_task_contents().await
    }

    /// Gives up the seats for good, and notes in `handover` those that the node still has.
    pub(crate) async fn hand_over(&self, handover: &mut Handover) {
        handover.kept_seats = give_up_seats(&self.leaders.voters, true).await;

        for seat in &handover.kept_seats {
            if seat.why != WhyKept::NoSuccessor {
                continue;
            }
            let region = seat.region.clone().unwrap_or_default();
            let handle = &self.leaders.context.handle;
            let exists = handle.read(move |view| has_possible_successor(view.node, &region)).await;
            if exists == Some(false) {
                handover.groups_without_successor.push(seat.region.clone());
            }
        }
    }

    /// Gives up the seats before a shutdown, and logs those that the node still has.
    pub(crate) async fn step_down(&self) {
        for seat in give_up_seats(&self.leaders.voters, false).await {
            tracing::info!(target: "knhk_mesh", why = %seat, "this node shuts down as a voter");
        }
    }

    /// Lets the voters stop without a checkpoint.
    pub(crate) fn begin_crash(&self) {
        self.leaders.voters.begin_crash();
    }

    /// Waits until the voters have stopped, which they do after the node task.
    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + use<> {
        let voters = Arc::clone(&self.leaders.voters);
        async move { voters.stopped().await }
    }
}
