//! Reading an inbox: one message after the other, or a page at a time.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::mail::MailId;
use knhk_mesh_node::node_task::inboxes::{DirectMessage, InboxTable, Next};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::Mesh;
use crate::error::Stopped;

/// # The inbox
///
/// An inbox holds the direct messages and the [questions](Mesh::ask) to this node itself, or those
/// to the agent of [`Mesh::named`], until they are removed.
impl Mesh {
    /// Returns a reader of the inbox. If there are several, each message goes to one of them.
    #[must_use]
    pub fn inbox(&self) -> Inbox {
        Inbox { consumer: self.consumer(1), read: None }
    }

    /// Returns a reader that has up to `limit` messages at a time, at least one, and that removes
    /// them itself with [`Mesh::remove_message`].
    #[must_use]
    pub fn consumer(&self, limit: usize) -> Consumer {
        if !self.agent.is_empty() {
            self.inner.agents.change(|table| table.note_name(&self.agent));
        }
        let (number, turn, freed) =
            self.inner.inboxes.lock().add_consumer(&self.agent, limit.max(1));
        Consumer { mesh: self.clone(), number, turn, freed }
    }

    /// The unread messages, the oldest first, and how many there are besides. Up to 256 KiB are
    /// returned at a time, also those that a [`Consumer`] has. They remain in the inbox until
    /// [`Mesh::remove_read`] is called.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn unread(&self) -> Result<(Vec<DirectMessage>, usize), Stopped> {
        let _reading = Reading::begin(self);
        self.peek_unread().await
    }

    /// Like [`Mesh::unread`], for somebody who only looks: it is no sign that the agent is there.
    #[doc(hidden)]
    pub async fn peek_unread(&self) -> Result<(Vec<DirectMessage>, usize), Stopped> {
        self.until_caught_up().await?;
        self.handle().unread(self.agent.clone()).await.ok_or(Stopped)
    }

    /// How often the message `id` was handed out to an [`Inbox`] or a [`Consumer`], including to
    /// the one that has it now. The node counts in memory, so its restart begins anew.
    #[must_use]
    pub fn deliveries(&self, id: MailId) -> u32 {
        self.inner.inboxes.lock().deliveries(&self.agent, id)
    }

    /// Notes that the reader of the message `id` will begin with no further one, so its consumer
    /// gets none, and its end counts as no delivery of others.
    #[doc(hidden)]
    pub fn note_last_message(&self, id: MailId) {
        self.inner.inboxes.lock().note_last(&self.agent, id);
    }

    /// The agents of this node with unread messages, and how many these are. Those to the node
    /// itself belong to the agent without a name.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    #[doc(hidden)]
    pub async fn unread_by_agent(&self) -> Result<BTreeMap<String, usize>, Stopped> {
        self.handle().unread_counts().await.ok_or(Stopped)
    }

    /// Waits until there are unread messages.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn until_unread(&self) -> Result<(), Stopped> {
        let _reading = Reading::begin(self);
        let bell = self.inner.inboxes.lock().notifier(&self.agent);
        loop {
            // Register before checking the inbox, so that no wake-up is lost.
            let arrived = bell.notified();
            if self.handle().has_unread(self.agent.clone()).await.ok_or(Stopped)? {
                return Ok(());
            }
            tokio::select! {
                () = arrived => {}
                () = self.inner.owner.stopped() => return Err(Stopped),
            }
        }
    }

    /// Removes the messages up to this one from the inbox, also those that a [`Consumer`] has.
    /// Returns when that is on disk.
    ///
    /// # Errors
    /// Fails if the node has stopped or its disk has failed. The messages may then be read again
    /// after a restart.
    pub async fn remove_read(&self, up_to: MailId) -> Result<(), WriteError> {
        self.handle().remove_mail_range(self.agent.clone(), MailId::default()..=up_to).await
    }

    /// Removes this one message from the inbox, unless it is gone already. Returns when that is on
    /// disk. Removals at the same time share a commit, and a question needs none.
    ///
    /// # Errors
    /// Fails like [`Mesh::remove_read`].
    pub async fn remove_message(&self, id: MailId) -> Result<(), WriteError> {
        if self.remove_question(id) {
            return Ok(());
        }
        self.handle().remove_mail_range(self.agent.clone(), id..=id).await
    }

    /// Removes `id` if it is a question. Returns false if it is not known as one.
    fn remove_question(&self, id: MailId) -> bool {
        let mut inboxes = self.inner.inboxes.lock();
        let is_question = inboxes.answer_by(id).is_some();
        if is_question {
            inboxes.remove(&self.agent, &(id..=id));
        }
        is_question
    }

    /// Changes the inboxes, and wakes the node task if it has to act on the change.
    pub(super) fn change_inboxes(&self, change: impl FnOnce(&mut InboxTable)) {
        self.handle().change_inboxes(&self.inner.inboxes, change);
    }
}

/// While this exists, the agent of the handle counts as reading its inbox.
struct Reading<'a>(&'a Mesh);

impl<'a> Reading<'a> {
    fn begin(mesh: &'a Mesh) -> Self {
        mesh.inner.inboxes.lock().begin_reading(&mesh.agent);
        Reading(mesh)
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.0.change_inboxes(|inboxes| inboxes.end_reading(&self.0.agent));
    }
}

/// One of the readers of an inbox. The node lends each message to one of them, the oldest first.
/// When a consumer is dropped, the others get what it has not removed.
#[derive(Debug)]
pub struct Consumer {
    mesh: Mesh,
    number: u64,
    turn: Arc<Notify>,
    freed: Arc<Notify>,
}

/// A message wakes only one consumer. This guard passes the wake-up on when that one stops waiting.
struct Turn<'a>(&'a Mesh);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.inner.inboxes.lock().pass_turn(&self.0.agent);
    }
}

impl Consumer {
    /// Lets the consumer hold `count` messages beyond its limit while the inbox has no other
    /// consumer. A reader in another process then needs no round trip for each message.
    pub fn set_prefetch(&mut self, count: usize) {
        self.mesh.inner.inboxes.lock().set_prefetch(&self.mesh.agent, self.number, count);
    }

    /// Lets a message return to its sender, with the cause, if it was handed out `count` times, at
    /// least once, and its reader has ended each time without removing it. A question then fails.
    /// A message that cannot be returned stays in the inbox, and this consumer skips it.
    pub fn set_max_deliveries(&mut self, count: u32) {
        let Consumer { mesh, number, .. } = self;
        mesh.inner.inboxes.lock().set_max_deliveries(&mesh.agent, *number, count.max(1));
    }

    /// For a reader that borrows more than it uses: what it leaves counts as no delivery.
    #[doc(hidden)]
    pub fn ignore_failures(&mut self) {
        self.mesh.inner.inboxes.lock().ignore_failures(&self.mesh.agent, self.number);
    }

    /// Takes the message `id` from the consumer that holds it, if one does. [`Consumer::next`] does
    /// not return it. So a reader can drop its former consumer, and keep only this message.
    pub fn take_over(&mut self, id: MailId) {
        self.mesh.inner.inboxes.lock().take_over(&self.mesh.agent, self.number, id);
    }

    /// Waits until the consumer is below its limit and there is a message for it. Cancel safe.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn next(&mut self) -> Result<DirectMessage, Stopped> {
        self.next_within(Duration::MAX).await?.ok_or(Stopped)
    }

    /// Does the same as [`Consumer::next`], but returns `None` when the consumer has been below its
    /// limit without a message for the time `idle`, which may be zero.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn next_within(&mut self, idle: Duration) -> Result<Option<DirectMessage>, Stopped> {
        let (mesh, number) = (&self.mesh, self.number);
        let _turn = Turn(mesh);
        let mut idle_since = None;
        loop {
            if mesh.inner.owner.has_stopped() {
                return Err(Stopped);
            }
            mesh.until_caught_up().await?;

            let freed = self.freed.notified();
            let mut turn = pin!(self.turn.notified());
            let next = {
                let mut inboxes = mesh.inner.inboxes.lock();
                let next = inboxes.next(&mesh.agent, number);
                // Under the lock, so that two messages wake two consumers.
                if matches!(next, Next::WaitForTurn) {
                    turn.as_mut().enable();
                }
                next
            };
            match next {
                Next::Take(message) => return Ok(Some(message)),
                Next::Fetch => self.fetch().await?,
                Next::WaitForCapacity => self.unless_stopped(freed).await?,
                Next::WaitUntil(end) => self.unless_stopped(sleep_until(end)).await?,
                Next::WaitForTurn => {
                    let end = idle_since.get_or_insert_with(Instant::now).checked_add(idle);
                    if end.is_some_and(|end| end <= Instant::now()) {
                        return Ok(None);
                    }
                    tokio::select! {
                        woken = self.unless_stopped(turn) => woken?,
                        () = sleep_until(end.unwrap_or_else(Instant::now)), if end.is_some() => {}
                    }
                }
            }
        }
    }

    /// Waits until all messages that the consumer has are removed.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn until_empty(&self) -> Result<(), Stopped> {
        loop {
            let freed = self.freed.notified();
            if self.mesh.inner.inboxes.lock().borrowed(&self.mesh.agent, self.number) == 0 {
                return Ok(());
            }
            self.unless_stopped(freed).await?;
        }
    }

    async fn fetch(&self) -> Result<(), Stopped> {
        self.mesh.handle().lend_mail(self.mesh.agent.clone(), self.number).await.ok_or(Stopped)
    }

    async fn unless_stopped(&self, event: impl Future<Output = ()>) -> Result<(), Stopped> {
        tokio::select! {
            biased;
            () = event => Ok(()),
            () = self.mesh.inner.owner.stopped() => Err(Stopped),
        }
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.mesh.change_inboxes(|inboxes| inboxes.remove_consumer(&self.mesh.agent, self.number));
    }
}

/// The direct messages to a node or agent, one after the other. Each goes to one of the readers of
/// the inbox, and to another one if that reader is dropped before it has removed the message.
#[derive(Debug)]
pub struct Inbox {
    consumer: Consumer,
    /// The message that [`Inbox::next`] returned last.
    read: Option<MailId>,
}

impl Inbox {
    /// Returns this reader with the limit of [`Consumer::set_max_deliveries`].
    #[must_use]
    pub fn max_deliveries(mut self, count: u32) -> Self {
        self.consumer.set_max_deliveries(count);
        self
    }

    /// Waits for the next message. The message before it is removed from the inbox now, so an
    /// application that ends while it handles a message gets this one again. Cancel safe.
    ///
    /// # Errors
    /// Fails only if the node has stopped.
    pub async fn next(&mut self) -> Result<DirectMessage, Stopped> {
        let mesh = &self.consumer.mesh;
        if let Some(read) = self.read.filter(|read| !mesh.remove_question(*read)) {
            mesh.inner.handle.remove_mail(mesh.agent.clone(), read).await.ok_or(Stopped)?;
        }
        self.read = None;
        let next = self.consumer.next().await?;
        self.read = Some(next.id);
        Ok(next)
    }
}
