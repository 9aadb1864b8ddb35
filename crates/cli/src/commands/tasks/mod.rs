//! `task` and `work`: queues.

mod add;
mod budget;
mod clear;
mod git;
mod key_filter;
mod lines;
mod listing;
mod log_tree;
mod logs;
mod new_batch;
mod outcome;
mod previews;
mod questions;
mod read;
mod records;
mod results;
mod run;
mod show;
mod steps;
mod table;
mod throttle;
mod waiting;

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use knhk_mesh_gateway::operations::{ActOnTask, CancelTasks, GetTask};
use knhk_mesh_gateway::tasks::{TaskAct, TaskVerb};
use serde_json::json;

use self::key_filter::KeyFilter;
use super::until_interrupted;
use crate::control::batch;
use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::{InScope, QUEUE_SCOPE};
use crate::output::formatting::counted;
use crate::output::stdout;
use crate::process::{block_on_current_thread, spawn};
use crate::worker;

/// How many tasks are retried or cancelled at a time.
const MAX_CONCURRENT: usize = 64;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add tasks to a queue, and follow their progress
    ///
    /// A task runs at least once, and exactly one result is accepted. `knhk-mesh work` does the
    /// tasks, and so can agents. docs/TASKS.md is a guide.
    #[command(subcommand)]
    Task(Task),
    /// Run a command for each task of a queue
    ///
    /// For example: `knhk-mesh work lint -j 4 -I{} --ok-exit 0,1 -- pyflakes {}`
    ///
    /// The command gets the body of a task on standard input, and KNHK_QUEUE, KNHK_TASK,
    /// KNHK_ATTEMPT and KNHK_FENCE. If it succeeds, its standard output is the result. Otherwise
    /// the end of its output is kept, and the task is tried again after a pause. It has no
    /// terminal, so a prompt for a password fails at once.
    ///
    /// With -I, the body is an argument instead, byte for byte and without a shell. If a body may
    /// begin with a hyphen, end the options of the command first: `-- wc -l -- {}`.
    ///
    /// Processes that the command has started end with it, and all are terminated when the task is
    /// cancelled, lost or over its limit. Ctrl-C ends them too, and gives the tasks back. After
    /// SIGTERM, they first get 20 seconds to finish.
    ///
    /// In a clone, `knhk-mesh work shop --agent claude` gives each task of `task add --git` to a
    /// coding agent in a worktree of its own. docs/BRANCHES.md is a guide.
    Work(worker::options::Work),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// Add a task, and print its id
    Add(add::Add),
    /// Add a task for each line of a list, and print their results in the order of the lines
    ///
    /// For example: `ls *.py | knhk-mesh task run lint`, while `knhk-mesh work lint ...` runs on
    /// any machines.
    ///
    /// A result is printed as soon as all earlier ones have arrived, with nothing between them, but
    /// the JSON that a function returns is a line. Standard error shows the progress, and the lines
    /// that failed. The exit code is 1 unless all are done. After Ctrl-C, the tasks stay in the
    /// queue, and the command says how to resume.
    Run(run::Run),
    /// List the tasks of a queue, or the queues
    List(read::List),
    /// Wait until the tasks of a queue are finished
    ///
    /// The exit code is 0 if all are done, and 1 if some failed or were cancelled.
    Wait(read::Wait),
    /// Print the result of a task
    Result(read::OneTask),
    /// Print the results of all tasks, in the order in which these were added
    ///
    /// Nothing is printed between them. The exit code is 1 if a task is unfinished, has failed, was
    /// cancelled, or was forgotten since the last `task clear`. With --follow, it prints each
    /// result as it arrives, and continues through restarts and elections.
    Results(results::Results),
    /// Make the local branch mesh/QUEUE/ID for each result of `task add --git`
    ///
    /// It prints each branch with the size of its change and its prompt, and what a reviewer has to
    /// know. No branch with your commits is moved.
    /// The exit code is 1 if a task is done and gets no branch.
    Fetch(git::fetch::Fetch),
    /// Show a task with its author, its attempts, its subtasks, its steps and its open waits
    Show(read::OneTask),
    /// Print what the command of a task has written to standard output and standard error
    ///
    /// Each goes to the same stream of this command. The last 1 MiB of each is kept, however the
    /// attempt ends.
    Logs(logs::Logs),
    /// List the workers, with their running tasks and their pauses
    Workers(show::Workers),
    /// Give failed or cancelled tasks all their attempts again
    ///
    /// Tasks that failed because of them wait again too. With --all, it takes the failed ones.
    Retry(Chosen),
    /// Cancel waiting or running tasks
    ///
    /// Tasks that depend on them fail. A worker hears of it within a second.
    Cancel(Chosen),
    /// Answer the question of a task, which then runs again
    ///
    /// `task list` and `task wait` show the questions. The next attempt gets the answer, and the
    /// checkpoint of the task. For a finished git task, this adds a new one that starts from your
    /// branch mesh/QUEUE/ID.
    Reply(questions::Reply),
    /// End a wait of a task with a value
    ///
    /// For example: `knhk-mesh task signal turns t-1 refund-7 true`
    ///
    /// `task show` lists the open waits. A signal that comes before its wait is kept. One that
    /// comes after the deadline, or after a signal with another value, is refused.
    Signal(steps::Signal),
    /// Show or change how fast the tasks of a queue run, for all its workers together
    ///
    /// For example: `knhk-mesh task throttle summarize --rate 60/m --concurrency 8`
    ///
    /// A limit that is not named stays as it is. The limits also stay while the queue is empty.
    Throttle(throttle::Options),
    /// Forget the finished tasks of a queue and their results, unless their job still runs
    ///
    /// With ids, --key or --key-prefix, it forgets exactly those tasks, with their subtasks, steps
    /// and logs, and cancels what still runs among them. Only that forgets the last result of a key
    /// whose tasks read it.
    ///
    /// While a member has release 0.1.6, it fails instead of keeping a running job. A leader of
    /// that release clears such a job too.
    Clear(clear::Clear),
    /// Show or change the storage budget for tasks
    ///
    /// Unfinished tasks get two thirds of the budget, and those of one node in one queue a sixth.
    /// Finished tasks get the rest; beyond it, they are forgotten before their seven days. Bodies
    /// and results of 4 to 32 KiB get a separate quota of half the budget. Longer ones, and those
    /// beyond that, count against the file quota. An admin or a voter can change the budget.
    Budget(budget::Options),
}

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help(QUEUE_SCOPE)))]
#[command(mut_group("KeyFilter", |keys| keys.conflicts_with_all(["ids", "all", "batch"])))]
pub(crate) struct Chosen {
    /// The name of the queue
    queue: String,
    /// The ids of the tasks
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// All tasks of the queue for which this is possible
    #[arg(long, conflicts_with = "ids")]
    all: bool,
    /// Like --all, but only among the tasks NAME-1, NAME-2 and so on
    #[arg(long, value_name = "NAME", conflicts_with = "ids")]
    batch: Option<String>,
    #[command(flatten)]
    keys: KeyFilter,
    #[command(flatten)]
    at: InScope,
}

pub(crate) fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        // It ends its commands when a signal arrives.
        Command::Work(options) => block_on_current_thread(worker::run(options, json)),
        // It says how to go on when a signal arrives.
        Command::Task(command @ Task::Run(_)) => block_on_current_thread(task(command, json)),
        Command::Task(command) => until_interrupted(task(command, json)),
    }
}

async fn task(command: Task, json: bool) -> Result<(), Failure> {
    match command {
        Task::Add(options) => add::run(options, json).await,
        Task::List(options) => read::list(options, json).await,
        Task::Wait(options) => read::wait(options, json).await,
        Task::Result(options) => read::result(options, json).await,
        Task::Run(options) => run::run(options, json).await,
        Task::Results(options) => results::run(options, json).await,
        Task::Fetch(options) => git::fetch::run(options, json).await,
        Task::Show(options) => show::task(options, json).await,
        Task::Logs(options) => logs::run(options, json).await,
        Task::Workers(options) => show::workers(options, json).await,
        Task::Retry(chosen) => act(chosen, TaskVerb::Retry, json).await,
        Task::Cancel(chosen) => act(chosen, TaskVerb::Cancel, json).await,
        Task::Clear(options) => clear::run(options, json).await,
        Task::Reply(options) => questions::reply(options, json).await,
        Task::Signal(options) => steps::signal(options, json).await,
        Task::Throttle(options) => throttle::run(options, json).await,
        Task::Budget(options) => budget::run(options, json).await,
    }
}

/// Checks that all `ids` exist before anything changes. Leaves out duplicates, and for a retry the
/// tasks that wait or are running.
async fn applicable_ids(
    link: &Link,
    queue: &str,
    ids: Vec<String>,
    is_retry: bool,
) -> Result<Vec<String>, Failure> {
    let mut applicable_ids = Vec::new();
    let mut seen = BTreeSet::new();
    for id in ids {
        let task = link.call_retrying(GetTask::new(format!("{queue}/{id}"))).await?;
        let is_open = ["waiting", "held"].contains(&task.state.as_str());
        if !(is_retry && is_open) && seen.insert(id.clone()) {
            applicable_ids.push(id);
        }
    }
    Ok(applicable_ids)
}

/// The ids of the tasks of a queue, a batch or some keys that are in one of `states`, the oldest
/// first.
async fn ids_in_states(
    link: &Link,
    queue: &str,
    batch: Option<&str>,
    keys: &KeyFilter,
    states: &[&str],
) -> Result<Vec<String>, Failure> {
    if let Some(batch) = batch {
        // A placeholder without an id can be neither retried nor cancelled.
        return batch::ids(link, queue, batch, |task| {
            states.contains(&task.state.as_str()) && !batch::has_lost_id(task)
        })
        .await;
    }

    let mut found = Vec::new();
    for &state in states {
        let mut pages = keys.pages(link, queue, Some(state));
        while let Some(page) = pages.next().await? {
            found.extend(page.into_iter().map(|task| (task.number, task.id)));
        }
    }
    found.sort_unstable();
    Ok(found.into_iter().map(|(_, id)| id).collect())
}

async fn act(chosen: Chosen, verb: TaskVerb, json: bool) -> Result<(), Failure> {
    let Chosen { queue, mut ids, all, batch, keys, at } = chosen;
    let all = all || batch.is_some() || keys.is_given();
    if !all && ids.is_empty() {
        let help = "give the ids of the tasks, or --all, or --batch, --key or --key-prefix";
        return Err(Failure::new(Code::Usage, &"no task is named", help));
    }
    let link = Link::in_scope(&at)?.persistent();
    let is_retry = verb == TaskVerb::Retry;
    if all && !is_retry {
        let mut cancel = CancelTasks::new(&queue).batch(batch.clone());
        (cancel.key, cancel.key_prefix) = (keys.key.clone(), keys.key_prefix.clone());
        match link.call_retrying(cancel).await {
            // For 0, the listing below tells whether the queue or the batch exists.
            Ok(answer) if answer.cancelled == 0 => {}
            Ok(answer) => return print_changed("cancelled", answer.cancelled as usize, json),
            // Without the right `manage`, it goes one by one.
            Err(why) if why.is(Code::Denied) => {}
            Err(why) => return Err(why),
        }
    }
    if all {
        let states = if is_retry { &["failed"][..] } else { &["waiting", "held"] };
        ids = ids_in_states(&link, &queue, batch.as_deref(), &keys, states).await?;
        // Dependencies are retried first and cancelled last, so that no other task fails for them.
        if !is_retry {
            ids.reverse();
        }
    } else {
        ids = applicable_ids(&link, &queue, ids, is_retry).await?;
    }
    let mut changed = 0;
    for part in ids.chunks(if all { MAX_CONCURRENT } else { 1 }) {
        let send = |id: &String| {
            let request = ActOnTask::new(format!("{queue}/{id}"), TaskAct::new(verb, 0));
            let link = link.clone();
            spawn(async move { link.call_retrying(request).await })
        };
        let mut results = Vec::new();
        for pending in part.iter().map(send).collect::<Vec<_>>() {
            results.push(pending.await.unwrap_or_else(|_| Err(Failure::interrupted())));
        }
        for (result, id) in results.into_iter().zip(part) {
            match result {
                Ok(()) => changed += 1,
                // It has finished meanwhile, or its dependency was cancelled.
                Err(why) if all && why.is_any(&[Code::Conflict, Code::NotFound]) => {}
                Err(mut why) => {
                    why.message = format!("{id}: {}", why.message);
                    if changed > 0 {
                        why.message += &format!("; before that, the command changed {changed}");
                    }
                    return Err(why);
                }
            }
        }
    }
    print_changed(if is_retry { "retried" } else { "cancelled" }, changed, json)
}

fn print_changed(word: &str, changed: usize, json: bool) -> Result<(), Failure> {
    match json {
        true => stdout::print_line(&json!({ word: changed })),
        false => stdout::print_line(&format!("{word} {}", counted(changed, "task"))),
    }
}
