//! Decides when an agent has to be told of its mail: once for the same messages.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use knhk_mesh::storage::text_file;
use knhk_mesh_gateway::Unread;
use tokio::time::sleep;

use crate::coding_agent::sessions;
use crate::coding_agent::waking::{self, MIN_WAKE_INTERVAL};
use crate::control::link::Link;
use crate::output::formatting::counted;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A message that the agent has just read leaves its inbox within this time.
const SETTLE_TIME: Duration = Duration::from_millis(2_500);

/// The inbox of an agent, and what it has been told of it.
pub(super) struct Mailbox {
    link: Link,
    agent: String,
    pub(super) sessions: PathBuf,
    /// The file with the mark of the last wake-up.
    told: PathBuf,
    /// The file that exists from a failed turn to the next one that succeeds.
    failed: PathBuf,
}

/// Mail of which the agent has not been told.
pub(super) struct News {
    /// The prompt for the agent. It quotes no message, because senders are not trusted.
    pub(super) text: String,
    /// Identifies what the inbox holds.
    mark: String,
}

impl Mailbox {
    pub(super) fn new(link: Link, agent: &str) -> Mailbox {
        let sessions = sessions::folder(&link);
        let [told, failed] =
            ["told", "failed"].map(|it| sessions::state_file(&sessions, agent, it));
        let link = link.for_agent(Some(agent.into()));
        Mailbox { link, agent: agent.into(), sessions, told, failed }
    }

    /// Waits for news, or returns `None` once `is_wanted` is false.
    pub(super) async fn until_new(&self, is_wanted: impl Fn() -> bool) -> Option<News> {
        tokio::select! {
            news = self.next() => is_wanted().then_some(news),
            () = async { while is_wanted() { sleep(POLL_INTERVAL).await } } => None,
        }
    }

    async fn next(&self) -> News {
        loop {
            // An error means that the node restarts.
            if self.link.until_unread().await.ok().and_then(|all| self.news(&all)).is_none() {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            let ago = waking::since_woken(&self.sessions, &self.agent).unwrap_or(MIN_WAKE_INTERVAL);
            sleep(SETTLE_TIME.max(MIN_WAKE_INTERVAL.saturating_sub(ago))).await;
            if let Some(news) = self.link.unread().await.ok().and_then(|all| self.news(&all)) {
                return news;
            }
        }
    }

    fn news(&self, unread: &Unread) -> Option<News> {
        let mark = format!("{} {}", unread.messages.last()?.id, unread.left);
        let count = counted(unread.messages.len() + unread.left, "unread message");
        let text =
            format!("Your mesh inbox has {count}. The tool `inbox` of the server mesh reads it.");
        (!text_file::read(&self.told).is_ok_and(|last| last == mark)).then_some(News { text, mark })
    }

    pub(super) fn remember(&self, news: &News) -> Option<()> {
        fs::write(&self.told, &news.mark).ok()
    }

    /// Makes the unread messages new again.
    pub(super) fn forget(&self) {
        // Usually there is no such file.
        let _ = fs::remove_file(&self.told);
    }

    /// The agent may not have reached its inbox. It is told again only after a turn has succeeded,
    /// so that an outage of its provider causes no loop.
    pub(super) fn turn_failed(&self) {
        // If this fails, the next message wakes it.
        let _ = fs::write(&self.failed, "");
    }

    pub(super) fn turn_succeeded(&self) {
        if fs::remove_file(&self.failed).is_ok() {
            self.forget();
        }
    }
}
