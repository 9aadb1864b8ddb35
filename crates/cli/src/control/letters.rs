//! Borrows messages from an inbox: the node shows them to no other reader until they are removed or
//! given back.

use std::collections::VecDeque;

use knhk_mesh_gateway::operations::{BorrowLetters, RemoveRead};
use knhk_mesh_gateway::{EventStream, Lent, Letter};
use tokio::task::JoinSet;

use super::link::Link;
use crate::failure::Failure;

/// The oldest messages that no other reader has borrowed. Dropping this gives back those that were
/// not removed.
#[derive(Default)]
pub(crate) struct Letters {
    pub(crate) all: Vec<Letter>,
    /// Whether the inbox may have further ones.
    pub(crate) has_more: bool,
    /// The streams that hold the loans, each with its number of messages.
    streams: VecDeque<(EventStream<Lent>, usize)>,
}

impl Letters {
    /// Waits, without a timeout, for at least one message. `link` has to be persistent.
    pub(crate) async fn first(link: &Link) -> Result<Letters, Failure> {
        let mut letters = Letters::default();
        letters.borrow(link, BorrowLetters::new(), 1).await?;
        Ok(letters)
    }

    /// Borrows the messages that are available now, up to `max` in all.
    pub(crate) async fn fill(&mut self, link: &Link, max: usize) -> Result<(), Failure> {
        if let missing @ 1.. = max.saturating_sub(self.all.len()) {
            let request = BorrowLetters::new().idle_ms(0);
            self.borrow(link, request, missing).await?;
        }
        Ok(())
    }

    async fn borrow(
        &mut self,
        link: &Link,
        request: BorrowLetters,
        max: usize,
    ) -> Result<(), Failure> {
        let mut stream = link.stream(request.limit(max).once(true)).await?;
        let mut new = Vec::new();
        while new.len() < max
            && let Lent::Letter(letter) = stream.next().await?.parse()?
        {
            new.push(*letter);
        }
        self.has_more = new.len() == max;
        if !new.is_empty() {
            self.streams.push_back((stream, new.len()));
            self.all.extend(new);
        }
        Ok(())
    }

    /// Removes the first `count` messages from the inbox and from this set.
    pub(crate) async fn remove(&mut self, link: &Link, count: usize) -> Result<(), Failure> {
        let ids = self.all.iter().take(count).map(|letter| letter.id.clone());
        // Concurrently, so that the node commits them together.
        let mut removals = JoinSet::new();
        for id in ids {
            let link = link.clone();
            removals.spawn(async move { link.json(RemoveRead::new(id).only(true)).await });
        }
        removals.join_all().await.into_iter().try_for_each(|removed| removed.map(drop))?;
        for _ in self.all.drain(..count) {
            self.streams.front_mut().into_iter().for_each(|(_, held)| *held -= 1);
            self.streams.retain(|(_, held)| *held > 0);
        }
        Ok(())
    }
}
