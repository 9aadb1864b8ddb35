//! Keeps each commit of a worker in its clone, because the queue forgets a task whether or not
//! somebody has fetched it.

use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::Offset;

use super::remote::FETCH_OPTIONS;
use super::repository::Repository;
use super::worktree::Work;
use crate::failure::Failure;

/// The refs are `FOLDER/mesh/QUEUE/ID/DAY.COMMIT`. The date in a commit is the command's choice.
const FOLDER: &str = "refs/knhk-mesh/kept";
const RETENTION: Duration = Duration::from_hours(90 * 24);

impl Work {
    /// Stores it in the clone, and returns the name of its ref.
    pub(crate) async fn keep_in(
        &self,
        clone: &Repository,
        branch: &str,
    ) -> Result<String, Failure> {
        let now = Timestamp::now();
        let name = format!("{FOLDER}/{branch}/{}.{}", day_of(now), self.header.commit.short());
        let _lock = clone.lock().await?;

        // The command may have written the objects, so git has to check them.
        let settings = ["-c", "protocol.file.allow=always", "-c", "fetch.fsckObjects=true"];
        let fetch = clone.git(&[&settings[..], &["fetch"]].concat()).arguments(FETCH_OPTIONS);
        fetch.arguments([&self.git_dir]).arguments([format!("HEAD:{name}")]).run().await?;

        // The work is kept even if this fails, and the next attempt tries it again.
        let _ = remove_before(clone, day_of(now - RETENTION)).await;
        Ok(name)
    }
}

fn day_of(time: Timestamp) -> Date {
    Offset::UTC.to_datetime(time).date()
}

async fn remove_before(clone: &Repository, oldest: Date) -> Result<(), Failure> {
    let all = clone.git(&["for-each-ref", "--format=%(refname)", FOLDER]).text().await?;
    // A ref without a day may be the only copy of work that a worker has pointed its user to.
    let expired = all.lines().filter(|name| day_in(name).is_some_and(|day| day < oldest));
    let commands: String = expired.flat_map(|name| ["delete ", name, "\n"]).collect();
    if commands.is_empty() {
        return Ok(());
    }
    clone.git(&["update-ref", "--stdin"]).input(commands).run().await
}

fn day_in(name: &str) -> Option<Date> {
    let (day, _commit) = name.rsplit('/').next()?.split_once('.')?;
    day.parse().ok()
}
