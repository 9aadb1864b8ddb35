//! Stopping a node, and leaving the mesh.

use std::sync::atomic::Ordering;

use super::Mesh;
use crate::dropped::Dropped;
use crate::error::Stopped;
use crate::leaders::group::hand_over::give_up_seats;
use crate::life::{Handover, await_members, hand_over, hand_over_topics, return_unread};
use crate::node_task::Farewell;

/// Why a node has not left. It goes on as a member.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LeaveError {
    /// Something would be lost.
    #[error("this node has not left, because {}", .0.losses().join(", and "))]
    WouldLose(Box<Handover>),
    /// The node stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// # Coming and going
///
/// What a member wrote belongs to the mesh, and stays when the member goes.
impl Mesh {
    /// Hands this node's records, files, queued direct messages and vote to other members, and
    /// leaves the mesh for good. Unless `force` is set, it does not leave if something would be
    /// lost. This takes a moment, half a minute if other members do not answer, and as long as it
    /// takes to copy the files that no other member has. Writes and all messages are refused
    /// meanwhile. Unread direct messages return to their senders.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use knhk_mesh::{Mesh, admission::Grant};
    /// let ada = Mesh::builder().name("ada").found().join().await?;
    /// let job = Mesh::builder().invitation(ada.invite(Grant::default()).await?).join().await?;
    /// job.set("result", "42").await?;
    /// assert!(job.depart(false).await?.losses().is_empty());
    /// assert!(ada.get("result").await?.is_some());
    /// ada.close().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// If the call is cancelled, the node may go on as a member, or leave.
    ///
    /// # Errors
    /// [`LeaveError::WouldLose`] lists what would be lost. The node then goes on as a member.
    pub async fn depart(&self, force: bool) -> Result<Handover, LeaveError> {
        let _leaving = self.handle().begin_leaving().await.ok_or(Stopped)?;
        await_members(self.handle()).await.ok_or(Stopped)?;
        let files_unconfirmed =
            self.inner.blobs.hand_over().await? + self.hand_over_task_contents().await?;
        // Records may be queued behind topic messages, and would seem to make no progress.
        let messages = hand_over_topics(self.handle()).await.ok_or(Stopped)?;
        let mut handover = hand_over(&self.inner.handle).await.ok_or(Stopped)?;
        handover.files_unconfirmed = files_unconfirmed;
        handover.topic_messages_unconfirmed = messages;
        if force || handover.losses().is_empty() {
            handover.kept_seats = give_up_seats(&self.inner.leaders.voters, true).await;
        }
        if !force && !handover.losses().is_empty() {
            return Err(LeaveError::WouldLose(Box::new(handover)));
        }
        if handover.mail_unread > 0 {
            return_unread(self.handle()).await.or_debug("unread messages are not returned");
        }
        self.stop(Farewell::Goodbye).await;
        Ok(handover)
    }

    /// Leaves the mesh for good like [`Mesh::depart`], also if something is lost by that.
    ///
    /// A member that has left cannot start again with its data folder. To shut a program down, use
    /// [`Mesh::close`].
    pub async fn leave(&self) {
        // Another handle is stopping the node, and this waits until its folder is free.
        if self.depart(true).await.is_err() {
            self.stop(Farewell::Goodbye).await;
        }
    }

    /// Tells the mesh that this node leaves for good, and has all members delete its records.
    pub async fn purge(&self) {
        give_up_seats(&self.inner.leaders.voters, true).await;
        self.stop(Farewell::Purge).await;
    }

    /// Stops the node, which remains a member and can start again with its data folder. Until then
    /// it does not count for the quorum. Queued messages are sent for up to 1 s, and waiting writes
    /// are stored. Afterwards the address and the folder are free. Does nothing if the node has
    /// stopped. A node that has published on topics first waits until a peer holds those messages,
    /// for up to 25 s on a slow line.
    ///
    /// An ephemeral node leaves instead, unless something would be lost by that. Then it can start
    /// again within ten minutes. Call [`Mesh::depart`] first to learn which it is.
    pub async fn close(&self) {
        if self.is_ephemeral().await != Ok(true) {
            self.flush_topics().await;
        } else if self.depart(false).await.is_ok() {
            return;
        }
        self.close_as_member().await;
    }

    /// The first step of [`Mesh::close`] for a permanent member: waits until a peer holds its
    /// topic messages.
    #[doc(hidden)]
    pub async fn flush_topics(&self) {
        if let Some(count @ 1..) = hand_over_topics(self.handle()).await {
            tracing::warn!(
                target: "knhk_mesh",
                count,
                "no peer has confirmed the last topic messages; with a data folder, the next \
                 start sends them"
            );
        }
    }

    /// The last step of [`Mesh::close`]: gives up the seats and stops, without a handover.
    #[doc(hidden)]
    pub async fn close_as_member(&self) {
        give_up_seats(&self.inner.leaders.voters, false).await;
        self.stop(Farewell::Silent).await;
    }

    /// Stops the node without telling the mesh, and closes its files cleanly.
    #[doc(hidden)]
    pub async fn vanish(&self) {
        self.stop(Farewell::None).await;
    }

    /// Stops the node without a checkpoint: queued writes are lost, and the next start replays the
    /// write-ahead logs. This is for tests and drills.
    #[doc(hidden)]
    pub async fn crash(&self) {
        self.inner.leaders.voters.is_crashing.store(true, Ordering::Relaxed);
        self.stop(Farewell::Crash).await;
    }

    /// Whether this node has stopped because it left the mesh.
    #[must_use]
    #[doc(hidden)]
    pub fn has_left(&self) -> bool {
        self.inner.has_left.load(Ordering::Acquire)
    }

    /// Whether this node joined with an invitation of [`Mesh::invite_ephemeral`].
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn is_ephemeral(&self) -> Result<bool, Stopped> {
        self.handle().is_ephemeral().await.ok_or(Stopped)
    }

    /// Whether a later process uses this node's key, and this one is still passing its records to
    /// it. That takes five seconds or a little more, in which the node should not be closed.
    #[doc(hidden)]
    pub async fn is_yielding(&self) -> bool {
        self.handle().read(|view| view.node.is_yielding()).await.unwrap_or(false)
    }

    /// Ends the node task. The caller has done any handover.
    async fn stop(&self, farewell: Farewell) {
        if let Some(stopped) = self.inner.owner.stop(farewell).await {
            if matches!(farewell, Farewell::Goodbye | Farewell::Purge) {
                self.inner.has_left.store(true, Ordering::Release);
            }
            // If another handle stopped the node first, there is no reply.
            let _ = stopped.await;
        }
        self.inner.owner.stopped().await;
        self.inner.leaders.voters.stopped().await;
    }
}
