//! Reads the budget, and the settings and forgotten failures of queues, from the leader.

use super::Client;
use crate::protocol::forgotten::{FAILURES_PER_PAGE, ForgottenFailures};
use crate::protocol::quotas::Size;
use crate::protocol::settings::Settings;
use crate::protocol::tasks::TaskQuery;
use crate::protocol::{ClaimError, Name, PAGE, typed};

impl Client {
    /// A page of the counts of a queue, from that of the batch `from` on.
    pub(crate) async fn forgotten_failures(
        &self,
        queue: &Name,
        from: Option<String>,
    ) -> Result<Vec<ForgottenFailures>, ClaimError> {
        match self.task_query(queue, typed::forgotten_failures(from)).await {
            // A table counts them from version 6 on.
            Err(ClaimError::Version(_)) => Ok(Vec::new()),
            page => page,
        }
    }

    /// All counts of the queues that have these settings.
    pub(crate) async fn all_forgotten_failures(
        &self,
        queues: &[Settings],
    ) -> Result<Vec<ForgottenFailures>, ClaimError> {
        let mut all = Vec::new();
        for queue in queues.iter().filter(|queue| queue.forgotten > 0) {
            let mut from = None;
            loop {
                let mut page = self.forgotten_failures(&queue.name, from.clone()).await?;
                // The last count of a full page begins the next one.
                let next = if page.len() == FAILURES_PER_PAGE { page.pop() } else { None };
                all.extend(page);
                match next {
                    Some(next) if next.batch > from => from = next.batch,
                    _ => break,
                }
            }
        }
        Ok(all)
    }

    /// The settings of the group of `region` and of each of its queues, also the defaults.
    pub(crate) async fn settings(&self, region: &str) -> Result<Vec<Settings>, ClaimError> {
        let group = Name { region: region.into(), text: String::new() };
        let mut all: Vec<Settings> = Vec::new();
        loop {
            let after = all.last().map(|last| last.name.text.clone());
            let mut page = self.task_query(&group, typed::settings(after.clone())).await?;
            page.retain(|it| it.name.region == region && Some(&it.name.text) > after.as_ref());
            let is_last = page.len() < PAGE;
            all.extend(page);
            if is_last {
                return Ok(all);
            }
        }
    }

    /// What a leader of protocol version 4 tells of them.
    pub(crate) async fn settings_in_version_4(
        &self,
        region: &str,
    ) -> Result<Vec<Settings>, ClaimError> {
        let group = Name { region: region.into(), text: String::new() };
        let mut names = self.queue_names(region).await?;
        let mut after = String::new();
        loop {
            let page = self.task_query(&group, typed::obstacles(after.clone())).await?;
            let Some(last) = page.last().filter(|last| last.queue > after) else { break };
            after.clone_from(&last.queue);
            names.extend(page.into_iter().map(|row| Name { text: row.queue, ..group.clone() }));
        }
        names.insert(group);

        let mut all = Vec::new();
        for name in names {
            all.push(self.one_setting_in_version_4(name).await?);
        }
        Ok(all)
    }

    /// The same for one queue, or for the group if the text of `name` is empty.
    pub(crate) async fn one_setting_in_version_4(
        &self,
        name: Name,
    ) -> Result<Settings, ClaimError> {
        let mut settings = Settings::new(name.clone());
        if name.text.is_empty() {
            let query = typed::group_quotas(name.clone(), self.context.me);
            let budget = self.ask_from_version(4, &name.region, query).await?.budget;
            settings.budget.value = budget.filter(|budget| *budget != Size::DEFAULT_BUDGET);
            return Ok(settings);
        }

        if let Some(row) = self.task_query(&name, typed::obstacles(String::new())).await?.pop() {
            settings.rate.value = row.throttle.rate;
            settings.concurrency.value = row.throttle.concurrency;
            settings.hold = row.hold;
        }
        let counts = self.task_query(&name, typed::counts(TaskQuery::AllCounts)).await?;
        settings.forgotten = counts.forgotten;
        Ok(settings)
    }
}
