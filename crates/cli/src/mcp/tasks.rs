//! The tools for queues. A session renews its attempts up to their limits, and gives them back when
//! it ends.

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::Data;
use knhk_mesh_gateway::operations::{GetQueue, GetTask, ListQueues, ListTasks, SaveCheckpoint};
use knhk_mesh_gateway::progress::Reply;
use knhk_mesh_gateway::queues::NewTask;
use knhk_mesh_gateway::tasks::{Taken, Task, TaskAct, TaskVerb};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use tokio::time::Instant;

use super::access::Needs;
use super::answer::{Answer, MAX_ITEMS, Page, WARNING, add_missing_writes};
use super::caller::Owner;
use super::kept::{Grant, Holding, still_holds};
use super::session::Session;
use super::tool::{Call, Tool, seconds, wait_deadline};
use crate::control::lease::Held;
use crate::control::payloads::{self, Payload};
use crate::control::queues::add_questions_of_waits;
use crate::control::retry::Retry;
use crate::control::worker::{self, Worker};
use crate::failure::{Code, Failure};
use crate::flags::millis;
use crate::git::task::{GitTask, needs_worktree};
use crate::process::boxed;

/// The maximum number of tasks that a session holds.
const MAX_HELD: usize = 16;
/// The processes of an agent with `--keep-holdings` are one worker.
const KEPT_WORKER_ID: u64 = 1;
/// The maximum number of characters of a text in a list.
const PREVIEW: usize = 200;

pub(super) fn tools() -> Vec<Tool> {
    let add = "Adds tasks to a queue, for any agent to do.";
    let take = "Gets the next task of a queue for you alone. Do it, and call task_finish. Repeat \
                until `empty` is true.";
    let finish = "Ends your task with its result, or with an error so that it is tried again.";
    let list = "Shows the tasks of a queue with their results, or one in full, or the queues.";
    vec![
        // Half a list of tasks, or a result that is dropped, would be lost work.
        Tool::new("task_add", add, task_add)
            .needs(Needs::Right(knhk_mesh::Verb::Add))
            .non_destructive()
            .never_cancelled(),
        Tool::new("task_take", take, task_take)
            .needs(Needs::Right(knhk_mesh::Verb::Work))
            .non_destructive(),
        Tool::new("task_finish", finish, task_finish)
            .needs(Needs::Right(knhk_mesh::Verb::Work))
            .non_destructive()
            .idempotent()
            .never_cancelled(),
        Tool::new("task_list", list, task_list).read_only(),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Add {
    /// Any short name, such as review.
    queue: String,
    tasks: Vec<Wanted>,
    /// How long one attempt may take (default 30).
    limit_minutes: Option<u32>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
struct Wanted {
    /// What to do, with all that the worker has to know.
    text: String,
    /// A name without spaces. Adding the same task again changes nothing.
    #[serde(default)]
    id: String,
    /// The ids of earlier tasks that have to be done first. `x` can stand for x-1, x-2 ...
    #[serde(default)]
    after: Vec<String>,
    /// Higher ones are taken first.
    #[serde(default)]
    priority: i32,
    /// Its cost in a throttle.
    weight: Option<u32>,
    /// Tasks with the same key run one at a time, in order.
    #[serde(default)]
    key: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Take {
    queue: String,
    /// How long to wait for a task that is not ready yet, from 0 to 50.
    #[serde(default = "default_wait", deserialize_with = "seconds")]
    wait_seconds: f64,
    /// Only tasks that one of these nodes added.
    #[serde(default)]
    authors: Vec<String>,
}

fn default_wait() -> f64 {
    45.0
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Finish {
    queue: String,
    /// From task_take.
    id: String,
    /// What you found or did.
    #[serde(default)]
    result: String,
    /// Only if you could not do it: why.
    #[serde(default)]
    error: String,
    /// With error: do not try it again.
    #[serde(default)]
    give_up: bool,
    /// Try it again after this time, at no cost.
    retry_seconds: Option<u32>,
    /// With retry_seconds: the whole queue waits.
    #[serde(default)]
    hold_queue: bool,
    /// Wait for a person to answer this.
    #[serde(default)]
    question: String,
    /// Notes for the next attempt. Given alone, you keep the task.
    #[serde(default)]
    checkpoint: String,
}

impl Finish {
    /// Some clients fill each optional number with 0. Alone, it still means "try again now".
    fn ignore_zero_delay(&mut self) {
        let texts = [&self.result, &self.error, &self.question, &self.checkpoint];
        let says_more = self.give_up || texts.iter().any(|text| !text.is_empty());
        if self.retry_seconds == Some(0) && says_more && !self.hold_queue {
            self.retry_seconds = None;
        }
    }

    /// Models write `"error": "none"` beside a good result, which must not be lost. Returns whether
    /// there is such a result.
    fn keep_result_of_failure(&mut self) -> bool {
        if self.error.is_empty() || self.result.is_empty() {
            return false;
        }
        if !self.checkpoint.is_empty() {
            self.checkpoint += "\n\n";
        }
        self.checkpoint += &std::mem::take(&mut self.result);
        true
    }

    /// How the attempt ends, and the word for that in the answer; `None` if it goes on.
    fn verb(&self) -> Result<Option<(TaskVerb, &'static str)>, Failure> {
        let (asks, has_error) = (!self.question.is_empty(), !self.error.is_empty());
        let postpones = self.retry_seconds.is_some() || self.hold_queue;
        let ends = [asks, postpones, self.give_up].into_iter().filter(|it| *it).count();
        if ends > 1 || (ends == 1 && !self.result.is_empty()) {
            let message = "result, give_up, retry_seconds and question are mutually exclusive";
            return Err(Failure::new(Code::Usage, &message, "give one of them"));
        }
        Ok(Some(match () {
            () if asks => (TaskVerb::NeedsInput, "waits_for_reply"),
            () if postpones => (TaskVerb::RetryLater, "postponed"),
            () if self.give_up => (TaskVerb::GiveUp, "failed"),
            // Only the attempt has failed. The task waits again if it has attempts left.
            () if has_error => (TaskVerb::Fail, "attempt_failed"),
            () if self.result.is_empty() && !self.checkpoint.is_empty() => return Ok(None),
            () => (TaskVerb::Finish, "done"),
        }))
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct List {
    /// Without it, the queues are listed.
    #[serde(default)]
    queue: String,
    /// Only this task, in full.
    #[serde(default)]
    id: String,
    /// Only waiting, held, done, failed or cancelled ones.
    #[serde(default)]
    state: String,
    /// The `next` of the last answer.
    #[serde(default)]
    after: u64,
}

/// The attempts of a session, by `queue/id`.
#[derive(Default)]
pub(super) struct Tasks(Mutex<BTreeMap<String, Attempt>>);

struct Attempt {
    owner: Owner,
    id: String,
    worker: Worker,
    fence: u64,
    lease: Held,
}

async fn task_add(Call { session, .. }: Call, Add { queue, tasks, limit_minutes }: Add) -> Answer {
    let mut all = Vec::new();
    for Wanted { text, id, after, priority, weight, key } in tasks {
        let mut task = NewTask::default();
        let stored = payloads::store(&session.link, &queue, Purpose::Body, text.into_bytes());
        (task.body, task.body_file) = stored.await?;
        task.id = Some(id).filter(|id| !id.is_empty());
        task.after = after;
        task.key = Some(key).filter(|key| !key.is_empty());
        // Some clients fill each optional number with 0.
        task.limit_ms =
            limit_minutes.filter(|it| *it > 0).map(|minutes| u64::from(minutes) * 60_000);
        (task.priority, task.weight) = (priority, weight.filter(|it| *it > 0));
        all.push(task);
    }
    if all.len() > 1
        && let Some(id) = worker::check(&session.link, &queue, &all).await?.first()
    {
        let message = format!("the id {id} is in use with another text, so nothing was added");
        return Err(Failure::new(Code::Conflict, &message, "use another id"));
    }
    let mut ids = Vec::new();
    let mut existed = Vec::new();
    let added = worker::add(&session.link, &queue, all, |part| {
        existed.extend(part.iter().filter(|added| !added.new).map(|added| added.id.clone()));
        ids.extend(part.into_iter().map(|added| added.id));
        Ok(())
    })
    .await;
    let mut answer = json!({ "ids": ids });
    if !existed.is_empty() {
        answer["existed"] = existed.into();
    }
    if let Err(why) = added {
        answer["error"] = why.to_json();
    }
    Ok(answer)
}

/// The ids of the authors to take tasks from. A call can narrow `--author`, but not widen it.
async fn allowed_authors(session: &Session, wanted: &[String]) -> Result<Option<String>, Failure> {
    let look_up = || worker::ids_of_authors(&session.link, &session.authors);
    let allowed = session.author_ids.get_or_try_init(look_up).await?;
    let wanted = worker::ids_of_authors(&session.link, wanted).await?;
    if let (Some(wanted), Some(allowed)) = (&wanted, allowed)
        && !wanted.split(',').all(|id| allowed.split(',').any(|other| other == id))
    {
        let message = format!("this agent takes only tasks of {}", session.authors.join(", "));
        return Err(Failure::new(Code::Denied, &message, "leave out `authors`"));
    }
    Ok(wanted.or_else(|| allowed.clone()))
}

async fn task_take(Call { session, id, owner, .. }: Call, take: Take) -> Answer {
    let Take { queue, wait_seconds, authors } = take;
    if session.tasks.held(|_| true).len() >= MAX_HELD {
        let message = format!("an agent can hold {MAX_HELD} tasks");
        return Err(Failure::new(Code::QuotaExceeded, &message, "finish one first"));
    }
    let end = wait_deadline(&session, wait_seconds);
    let mut worker = Worker::new(&session.link, &queue, session.ttl);
    if session.kept.is_some() {
        worker.id = KEPT_WORKER_ID;
    }
    worker.authors = allowed_authors(&session, &authors).await?;
    let unwanted = worker.clone();
    session.undo.on_cancel(id, |session| async move {
        session.tasks.forget(unwanted.nonce);
        unwanted.give_back().await;
    });
    let mut input = session.input.clone();
    let mut retry = Retry::until(end);
    let taken = loop {
        let taken = tokio::select! {
            taken = worker.take(end.saturating_duration_since(Instant::now()), true) => taken,
            _ = input.changed() => Err(Failure::interrupted()),
        };
        match taken {
            Ok(taken) if taken.paused.is_some() && Instant::now() < end => {}
            Ok(taken) => break taken,
            Err(why) => {
                if let Err(why) = retry.after(why).await {
                    // The request may have taken a task all the same.
                    tokio::spawn(boxed(async move { worker.give_back().await }));
                    return Err(why);
                }
            }
        }
    };
    let Some(task) = &taken.task else {
        return Ok(without_task(&session, &owner, &taken, wait_seconds));
    };
    if GitTask::of(task).is_some() {
        worker.give_back().await;
        return Err(needs_worktree(&queue, &task.id));
    }
    let lease = worker.hold(&task.id, task.fence);
    let held = Attempt { owner, id: task.id.clone(), worker, fence: task.fence, lease };
    session.tasks.0.lock().insert(format!("{queue}/{}", task.id), held);
    let mut shown = json!({ "id": task.id, "attempt": task.attempts, "author": author(task) });
    shown["minutes"] = (task.limit_ms / 60_000).into();
    add_missing_writes(&mut shown, task.missing_writes.as_deref());
    shown["untrusted"] = in_full(&session, task).await;
    Ok(answer_with(shown))
}

/// The answer that shows one task in full. It says so if a part has to be read from its file.
fn answer_with(task: Json) -> Json {
    let mut answer = json!({ "warning": WARNING });
    let mut missing = Vec::new();
    for name in ["text", "result", "checkpoint"] {
        let file = format!("{name}_file");
        if task["untrusted"][name].is_null() && task["untrusted"][&file].is_string() {
            missing.push(format!("`{file}`"));
        }
    }

    if !missing.is_empty() {
        let files = missing.join(" and ");
        answer["help"] =
            format!("This is not all. Save {files} with file_get, and read it.").into();
    }
    answer["task"] = task;
    answer
}

/// The `wait_seconds` of the call after one with `last`. Gemini CLI takes five equal calls, or five
/// rounds of up to five calls, for a loop, and ends.
fn next_wait(last: f64) -> u32 {
    if (36.0..=50.0).contains(&last) { last as u32 - 1 } else { 50 }
}

fn without_task(session: &Session, owner: &Owner, taken: &Taken, wait_seconds: f64) -> Json {
    let again = format!("again with wait_seconds {}.", next_wait(wait_seconds));
    let mut answer = json!({ "task": null, "empty": taken.empty });
    if let Some(rejected) = &taken.rejected {
        answer["rejected"] = json!(rejected);
        answer["help"] =
            format!("A task failed verification. Tell your user, and call {again}").into();
    } else if let Some(paused) = taken.paused {
        answer["paused"] = json!(paused);
        answer["help"] = "You are paused, because your last tasks failed and those of other \
                          workers did not. Tell your user, or fix the cause and call again later."
            .into();
    } else if !taken.questions.is_empty() {
        answer["untrusted"] = json!({ "questions": taken.questions });
        answer["warning"] = WARNING.into();
        answer["help"] = "The other tasks wait for replies. Tell your user the questions.".into();
    } else if !taken.empty && !session.tasks.held(|other| other == owner).is_empty() {
        answer["help"] = format!("No task is ready for you. Finish yours, and call {again}").into();
    } else if !taken.empty {
        answer["help"] =
            format!("The other tasks are running or not ready yet. Call {again}").into();
    }
    answer
}

/// Who has signed a task. No name can be mistaken for the default, which has brackets.
fn author(task: &Task) -> &str {
    task.author.as_deref().unwrap_or("(unsigned)")
}

async fn task_finish(Call { session, .. }: Call, mut finish: Finish) -> Answer {
    finish.ignore_zero_delay();
    let verb = finish.verb()?;
    let has_kept_result = finish.keep_result_of_failure();
    let Finish {
        queue, id, result, error, retry_seconds, hold_queue, question, checkpoint, ..
    } = finish;
    let name = format!("{queue}/{id}");
    let held = session.tasks.0.lock().get(&name).map(|held| (held.worker.clone(), held.fence));
    let Some((worker, fence)) = held else {
        let message = format!("you do not hold the task {name:?}");
        return Err(Failure::new(Code::NotFound, &message, "whoami lists your tasks"));
    };
    let link = session.link.with_extra_timeout(Duration::from_secs(15));
    if !checkpoint.is_empty() && !matches!(verb, Some((TaskVerb::Finish, _))) {
        let saved =
            payloads::store_checkpoint(&session.link, &queue, fence, checkpoint.into_bytes())
                .await?;
        match link.call_retrying(SaveCheckpoint::new(&name, saved)).await {
            // The end of the attempt is refused too, and forgets it.
            Err(why) if verb.is_some() && why.is_any(&[Code::Lost, Code::NotFound]) => {}
            saved => saved?,
        }
    }
    let Some((verb, word)) = verb else {
        return Ok(json!({ "saved": true, "help": "You still hold the task." }));
    };
    let mut act = TaskAct::new(verb, fence);
    act.error = Some(error).filter(|error| !error.is_empty());
    act.question = Some(question).filter(|question| !question.is_empty());
    (act.delay_ms, act.hold_queue) = (retry_seconds.map(|it| u64::from(it) * 1_000), hold_queue);
    if verb == TaskVerb::Finish {
        let stored = payloads::store(&session.link, &queue, Purpose::Result, result.into_bytes());
        (act.result, act.result_file) = stored.await?;
    }
    let ended = link.call_retrying(worker.request(&id, act)).await;
    // After any other error, the agent still has the task, and can repeat the call.
    if ended.as_ref().err().is_none_or(|why| why.is_any(&[Code::Lost, Code::NotFound])) {
        session.tasks.0.lock().retain(|_, held| held.fence != fence);
    }
    ended?;

    let mut answer = json!({ word: true });
    if has_kept_result {
        answer["help"] =
            "You gave an `error`, so your result does not count. The next attempt gets \
                          it as its checkpoint. After a success, leave `error` out."
                .into();
    }
    Ok(answer)
}

/// The texts of a task. A file that is too long for an answer is only named.
async fn in_full(session: &Session, task: &Task) -> Json {
    let mut texts = texts(task, usize::MAX);
    for (name, payload) in [
        ("text", Payload::of(task, Purpose::Body)),
        ("result", Payload::of(task, Purpose::Result)),
        ("checkpoint", Payload::of_checkpoint(task)),
    ] {
        match payload.short_text(&session.link).await {
            Ok(Some(text)) => texts[name] = text.into(),
            Ok(None) => {}
            Err(why) => {
                // Its name would lead the agent to the wrong bytes.
                texts[format!("{name}_file")] = Json::Null;
                texts[format!("{name}_error")] = why.to_string().into();
            }
        }
    }
    texts
}

fn texts(task: &Task, max_chars: usize) -> Json {
    let cut = |text: &str| match text.char_indices().nth(max_chars) {
        Some((end, _)) => json!(format!("{}...", &text[..end])),
        None => json!(text),
    };
    let of_data = |data: &Data| if let Data::Text(text) = data { cut(text) } else { json!(data) };
    let reply =
        |it: &Reply| json!({ "question": cut(&it.question), "reply": cut(&it.text), "by": it.by });
    let all = [
        ("text", task.body.as_ref().map(of_data)),
        ("text_file", task.body_file.as_deref().map(Json::from)),
        ("result", task.result.as_ref().map(of_data)),
        ("result_file", task.result_file.as_deref().map(Json::from)),
        ("last_error", task.error.as_deref().map(cut)),
        ("question", task.question.as_deref().map(cut)),
        ("checkpoint", task.checkpoint.as_ref().map(of_data)),
        ("checkpoint_file", task.checkpoint_file.as_deref().map(Json::from)),
        (
            "replies",
            Some(&task.replies)
                .filter(|all| !all.is_empty())
                .map(|all| all.iter().map(reply).collect()),
        ),
    ];
    all.into_iter().filter_map(|(name, text)| Some((name, text?))).collect()
}

async fn task_list(Call { session, .. }: Call, List { queue, id, state, after }: List) -> Answer {
    let link = &session.link;
    if queue.is_empty() {
        let queues = link.call_retrying(ListQueues::new()).await?;
        let shown = &queues[..queues.len().min(MAX_ITEMS)];
        return Ok(json!({ "queues": shown, "total": queues.len() }));
    }
    let describe = |task: &Task, untrusted: Json| {
        let Task { id, state, holder, .. } = task;
        let mut shown = json!({ "id": id, "state": state, "author": author(task), "by": holder });
        if state == "done" && task.result_signed_by.is_none() {
            shown["result_unsigned"] = true.into();
        }
        if let Some(parent) = &task.parent {
            shown["parent"] = json!(parent);
        }
        if let Some(what) = &task.waits_for {
            shown["waits_for"] = json!(what);
        }
        if task.question.is_some() {
            shown["fence"] = task.fence.into();
        }
        if let Some(holder) = &task.key_holder {
            shown["key_holder"] = json!(holder);
        }
        add_missing_writes(&mut shown, task.missing_writes.as_deref());
        shown["untrusted"] = untrusted;
        if !task.subtask_questions.is_empty() {
            let questions = task.subtask_questions.iter().take(MAX_ITEMS);
            shown["untrusted"]["subtask_questions"] = json!(Vec::from_iter(questions));
        }
        shown
    };
    if !id.is_empty() {
        let task = link.call_retrying(GetTask::new(format!("{queue}/{id}"))).await?;
        let task = describe(&task, in_full(&session, &task).await);
        return Ok(answer_with(task));
    }
    let list =
        ListTasks::new().queue(queue.clone()).state(Some(state).filter(|state| !state.is_empty()));
    let mut tasks = link.call_retrying(list.limit(MAX_ITEMS + 1).after(after)).await?;
    add_questions_of_waits(link, &queue, &mut tasks).await?;
    let mut page = Page::default();
    let last =
        tasks.iter().take_while(|task| page.add(describe(task, texts(task, PREVIEW)))).last();
    let mut answer = page.into_answer("tasks");
    if answer["more"] == true {
        answer["next"] = last.map(|task| task.number).into();
    }
    answer["counts"] = json!(link.call_retrying(GetQueue::new(queue)).await?);
    Ok(answer)
}

/// Takes over an attempt of another process of this agent.
pub(super) async fn adopt(
    session: &Session,
    queue: &str,
    id: String,
    Grant { owner, nonce, fence }: Grant,
) -> Result<(), Failure> {
    let worker = Worker { nonce, ..Worker::new(&session.link, queue, session.ttl) };
    let fence = fence.unwrap_or_default();
    let mut act = TaskAct::new(TaskVerb::Renew, fence);
    act.ttl_ms = Some(millis(session.ttl));
    let renewed = session.link.call_retrying(worker.request(&id, act)).await;
    let mut lease = worker.hold(&id, fence);
    if !still_holds(renewed.map(|()| true))? {
        lease.abandon();
    }
    let name = format!("{queue}/{id}");
    session.tasks.0.lock().insert(name, Attempt { owner, id, worker, fence, lease });
    Ok(())
}

impl Tasks {
    fn names(&self, wanted: impl Fn(&Attempt) -> bool) -> Vec<String> {
        let all = self.0.lock();
        all.iter().filter(|(_, held)| wanted(held)).map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn held(&self, of: impl Fn(&Owner) -> bool) -> Vec<String> {
        self.names(|held| of(&held.owner) && !held.lease.is_lost())
    }

    pub(super) fn kept(&self) -> Vec<Holding> {
        let holding = |Attempt { owner, id, worker, fence, .. }: &Attempt| {
            let grant = Grant { owner: owner.clone(), nonce: worker.nonce, fence: Some(*fence) };
            Holding::Task { queue: worker.queue.clone(), id: id.clone(), grant }
        };
        self.0.lock().values().filter(|held| !held.lease.is_lost()).map(holding).collect()
    }

    pub(super) fn forget(&self, nonce: u64) {
        self.0.lock().retain(|_, held| held.worker.nonce != nonce);
    }

    pub(super) fn pass_to_parent(&self, subagent: &Owner) {
        for held in self.0.lock().values_mut().filter(|held| held.owner == *subagent) {
            held.owner = Owner::default();
        }
    }

    /// Reports a lost task until the agent has tried to finish it, or has lost many more.
    pub(super) fn add_notices(&self, owner: &Owner, answer: &mut Json) {
        let lost = self.names(|held| held.owner == *owner && held.lease.is_lost());
        if self.names(|held| held.lease.is_lost()).len() > MAX_HELD {
            self.0.lock().retain(|_, held| !held.lease.is_lost());
        }
        if !lost.is_empty() {
            let help =
                "These were cancelled or took too long. Stop, and call task_finish for each.";
            answer["lost_tasks"] = json!({ "names": lost, "help": help });
        }
    }

    pub(super) async fn give_all_back(&self) {
        let all = std::mem::take(&mut *self.0.lock());
        for held in all.into_values() {
            held.worker.give_back().await;
        }
    }
}
