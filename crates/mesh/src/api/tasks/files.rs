//! Lists the long bodies and results of tasks among the files, with their copies.

use std::collections::BTreeMap;

use super::{Payload, TaskInfo};
use crate::api::Mesh;
use crate::api::files::FileInfo;
use crate::dropped::Dropped;
use crate::error::Stopped;
use crate::protocol::files::Content;

const UNLISTED: &str = "a list of files lacks the bodies and results of tasks";
/// How many tasks are read at a time.
const PAGE: usize = 1_000;

fn files_of(task: TaskInfo) -> impl Iterator<Item = FileInfo> {
    let author = task.author.map(|author| author.1).unwrap_or_default();
    let stored =
        [(Some(task.body), author), (task.result.or(task.checkpoint), task.agent)].into_iter();
    stored.filter_map(move |(payload, agent)| {
        let Payload::File(name) = payload? else { return None };
        let file = FileInfo::of_task(&name)?;
        Some(FileInfo { agent, written: task.added.unwrap_or(file.written), ..file })
    })
}

impl Mesh {
    /// The first `limit` stored bodies and results whose names follow `after` and begin with
    /// `prefix`, if that is a whole name, or reaches from `tasks/` at most to the hash.
    pub(crate) async fn task_files(
        &self,
        prefix: &str,
        after: &str,
        limit: usize,
    ) -> Result<Vec<FileInfo>, Stopped> {
        let Some(rest) = prefix.strip_prefix("tasks/") else { return Ok(Vec::new()) };
        let is_stem = |rest| ["body-", "result-"].iter().any(|stem| stem.starts_with(rest));
        let queues = match rest.split_once('/') {
            None => {
                let all = self.queues().await.or_warn(UNLISTED).into_iter().flatten();
                all.map(|queue| queue.0).filter(|name| name.starts_with(rest)).collect()
            }
            Some((queue, rest)) if is_stem(rest) => vec![queue.to_owned()],
            // Clients look a name up before each download, so this asks no other member.
            Some(_) => {
                let file = FileInfo::of_task(prefix).filter(|_| prefix > after);
                return Ok(Vec::from_iter(file.map(|file| self.with_known_holders(file))));
            }
        };
        let mut files = BTreeMap::new();
        for queue in queues.iter().map(|name| self.queue(name)) {
            let mut number = 0;
            while let Some(page) = queue.list(None, number, PAGE).await.or_warn(UNLISTED)
                && let Some(last) = page.last()
            {
                number = last.number;
                let found = page.into_iter().flat_map(files_of);
                for file in found.filter(|it| it.name.starts_with(prefix) && *it.name > *after) {
                    files.entry(file.name.clone()).or_insert(file);
                    if files.len() > limit {
                        files.pop_last();
                    }
                }
            }
        }
        self.with_holders(files.into_values().collect()).await
    }

    const fn content_of(&self, file: &FileInfo) -> Content {
        Content { of_task: true, scope: self.scope, hash: file.hash, size: file.size }
    }

    fn with_known_holders(&self, file: FileInfo) -> FileInfo {
        let holders = self.inner.blobs.known_holders(&self.content_of(&file), self.node_id());
        FileInfo { holders, ..file }
    }

    async fn with_holders(&self, files: Vec<FileInfo>) -> Result<Vec<FileInfo>, Stopped> {
        let contents = Vec::from_iter(files.iter().map(|file| self.content_of(file)));
        let in_sync = self.inner.leaders.context.copies_in_sync(self.scope);
        let likely = files.iter().map(|file| file.author).chain(in_sync).collect();
        let region = self.name_of_claim("").region;
        let answers = self.inner.blobs.ask_for_copies(&region, &contents, likely).await?;
        let complete = |(at, file): (usize, FileInfo)| {
            let mut file = self.with_known_holders(file);
            for (node, held) in &answers {
                file.holders.retain(|holder| holder != node);
                file.holders.extend(held[at].then_some(*node));
            }
            file
        };
        Ok(files.into_iter().enumerate().map(complete).collect())
    }
}
