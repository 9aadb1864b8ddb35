//! `task results`: the results that a queue has now.

use std::collections::VecDeque;

use clap::Args;
use knhk_mesh_gateway::operations::GetQueue;

use super::outcome::{End, MAX_CONCURRENT_FETCHES, Outcome, Tally, fetch, fetched};
use super::read::{PAGE_SIZE, page, total};
use super::{SCOPE, batch, warn};
use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::InScope;
use crate::output::eprint;
use crate::output::formatting::counted;
use crate::output::stdout::{self, Reader};

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(SCOPE)))]
pub(crate) struct Results {
    /// The name of the queue
    queue: String,
    /// Only the tasks NAME-1, NAME-2 and so on
    #[arg(long, value_name = "NAME")]
    batch: Option<String>,
    #[command(flatten)]
    at: InScope,
}

pub(super) async fn run(Results { queue, batch, at }: Results, json: bool) -> Result<(), Failure> {
    let link = Link::in_scope(&at)?.persistent();
    let before = link.call_retrying(GetQueue::new(&queue)).await?;
    let (mut tally, mut after, mut batch_size) = (Tally::default(), 0, 0);
    loop {
        let mut tasks = page(&link, &queue, None, after).await?;
        let is_last = tasks.len() < PAGE_SIZE;
        after = tasks.last().map_or(after, |last| last.number);
        if let Some(batch) = &batch {
            tasks.retain(|task| batch::index(batch, &task.id).is_some());
            for index in tasks.iter().filter_map(|task| batch::index(batch, &task.id)) {
                if std::mem::replace(&mut batch_size, index as u64 + 1) > index as u64 {
                    let id = batch::id(batch, index);
                    let message = format!("{id} was added after later tasks of its batch");
                    let help = format!(
                        "`task run {queue} --resume {batch} --count N` prints them in order"
                    );
                    return Err(Failure::new(Code::Conflict, &message, &help));
                }
            }
        }
        let (mut tasks, mut ahead) = (tasks.into_iter(), VecDeque::new());
        loop {
            let next = tasks.by_ref().take(MAX_CONCURRENT_FETCHES - ahead.len());
            ahead.extend(next.map(|task| (fetch(&link, &task), task)));
            let Some((fetching, task)) = ahead.pop_front() else { break };
            let outcome = Outcome::new(task, fetched(fetching).await, json);
            tally.add(outcome.end, 1);
            // A queue that has just been filled would name all its tasks.
            if outcome.end != End::Unfinished {
                eprint(&outcome.remark);
            }
            if stdout::write(&outcome.output)? == Reader::Gone {
                return Ok(());
            }
        }
        if is_last {
            break;
        }
    }
    let expected = if batch.is_some() { batch_size } else { total(&before) + before.forgotten };
    tally.add(End::Forgotten, expected.saturating_sub(tally.total()));
    if batch.is_some() && before.forgotten > 0 {
        let count = counted(before.forgotten as usize, "finished task");
        warn(&format!("warning: the queue has forgotten {count}, perhaps of this batch"), json);
    }
    if tally.total() == 0 {
        let of = batch.map(|name| format!(" of the batch {name}")).unwrap_or_default();
        let help = "`knhk-mesh task list` shows the queues, and with a queue its tasks";
        let message = format!("the queue {queue} has no tasks{of}");
        return Err(Failure::new(Code::NotFound, &message, help));
    }
    tally.verdict(&queue, &format!("`knhk-mesh task retry {queue} --all` tries them again"))
}
