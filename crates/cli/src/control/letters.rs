//! Takes letters from an inbox so that no other reader gets them.
//!
//! A node of release 0.1.0 lends nothing. It shows all readers the same letters, and removes all
//! up to an id.

use std::collections::VecDeque;

use knhk_mesh_gateway::operations::{BorrowLetters, RemoveRead};
use knhk_mesh_gateway::{EventStream, Lent, WholeLetter};
use tokio::task::JoinSet;

use super::link::Link;
use crate::failure::Failure;

/// The oldest letters that no other reader had. Dropping this gives back those that were not
/// removed.
#[derive(Default)]
pub(crate) struct Letters {
    pub(crate) all: Vec<WholeLetter>,
    /// Whether the inbox may have further ones.
    pub(crate) has_more: bool,
    /// The streams that have them, and how many each has.
    streams: VecDeque<(EventStream<Lent>, usize)>,
}

impl Letters {
    /// Waits without a limit until there is at least one letter. `link` has to be a lasting one.
    pub(crate) async fn first(link: &Link) -> Result<Letters, Failure> {
        let mut letters = Letters::default();
        if link.is_current().await? {
            letters.borrow(link, BorrowLetters::new(), 1).await?;
        } else {
            let unread = link.until_unread().await?;
            (letters.all, letters.has_more) = (unread.messages, unread.left > 0);
        }
        Ok(letters)
    }

    /// Adds the letters that are there now, until these are `most`.
    pub(crate) async fn fill(&mut self, link: &Link, most: usize) -> Result<(), Failure> {
        if !link.is_current().await? {
            let unread = link.unread().await?;
            (self.all, self.has_more) = (unread.messages, unread.left > 0);
        } else if let missing @ 1.. = most.saturating_sub(self.all.len()) {
            let request = BorrowLetters::new().idle_ms(0);
            self.borrow(link, request, missing).await?;
        }
        Ok(())
    }

    async fn borrow(
        &mut self,
        link: &Link,
        request: BorrowLetters,
        most: usize,
    ) -> Result<(), Failure> {
        let mut stream = link.stream(request.limit(most).once(true)).await?;
        let mut new = Vec::new();
        while new.len() < most
            && let Lent::Letter(letter) = stream.next().await?.parse()?
        {
            new.push(*letter);
        }
        self.has_more = new.len() == most;
        if !new.is_empty() {
            self.streams.push_back((stream, new.len()));
            self.all.extend(new);
        }
        Ok(())
    }

    /// Removes the first `count` letters from the inbox, and from these.
    pub(crate) async fn remove(&mut self, link: &Link, count: usize) -> Result<(), Failure> {
        let is_lent = !self.streams.is_empty();
        let ids = self.all.iter().take(count).map(|it| it.letter.id.clone());
        // All at once, so that they share a commit.
        let mut removals = JoinSet::new();
        for id in ids.skip(if is_lent { 0 } else { count.saturating_sub(1) }) {
            let link = link.clone();
            removals.spawn(async move { link.json(RemoveRead::new(id).only(is_lent)).await });
        }
        removals.join_all().await.into_iter().try_for_each(|removed| removed.map(drop))?;
        for _ in self.all.drain(..count) {
            self.streams.front_mut().into_iter().for_each(|(_, held)| *held -= 1);
            self.streams.retain(|(_, held)| *held > 0);
        }
        Ok(())
    }
}
