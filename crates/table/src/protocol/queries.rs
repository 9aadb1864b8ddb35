//! The queries that read a queue, and their replies.

use serde::{Deserialize, Serialize};

use super::Name;
use super::attachments::SharedBytes;
use super::attempts::{Fingerprint, Novelty, WorkerRow};
use super::changes::{ChangePage, ChangesQuery};
use super::forgotten::ForgottenFailures;
use super::inspection::{BatchQuery, FailureGroup, LastHour, Search, SearchStep};
use super::kept::{WorkPage, WorkQuery};
use super::keys::{KeyPage, KeyQuery};
use super::merge::EventRow;
use super::output::{AttemptPage, AttemptQuery};
use super::results::{FinishedIds, LogTime, ResultPage, ResultQuery};
use super::settings::Settings;
use super::steps::StepRow;
use super::subtasks::{EarlierStarts, QuestionPage, TreeRow};
use super::tasks::{Counts, Task, TaskState};
use super::throttle::Obstacles;

/// A read-only query about a queue.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum TaskQuery {
    /// How many tasks are in each state.
    Counts,
    /// A long poll for the counts. It returns when a task is ready, with `until_empty` also when
    /// the queue is empty, and after ten seconds at the latest.
    Wait {
        /// Whether an empty queue ends the wait too.
        until_empty: bool,
    },
    /// A page of the queues whose names follow the name.
    Queues,
    /// A page of tasks.
    Tasks {
        /// Only tasks in this state.
        state: Option<TaskState>,
        /// Only tasks with a greater number.
        after: u64,
    },
    /// One task.
    Task {
        /// Its id.
        id: String,
    },
    /// Some held, failed and done tasks, with the starts of their texts.
    Sample,
    /// The counts, the number of forgotten tasks, and the epoch of the group. Since version 3, like
    /// all that follow.
    AllCounts,
    /// Like [`TaskQuery::Tasks`] with the details.
    TasksInFull {
        /// Only tasks in this state.
        state: Option<TaskState>,
        /// Only tasks with a greater number.
        after: u64,
        /// Whether the attempts are wanted too.
        with_history: bool,
    },
    /// Like [`TaskQuery::Task`], with the details and the history.
    TaskInFull {
        /// Its id.
        id: String,
    },
    /// How these ids and bodies compare with the tasks of the queue.
    Compare(Vec<(String, Fingerprint)>),
    /// The workers of the queue, or of all queues of the region if the name is empty.
    Workers,
    /// Which of these stored contents a task of the region refers to.
    InUse(Vec<Fingerprint>),
    /// Like [`TaskQuery::Sample`], with whole texts and their signatures.
    SampleInFull,
    /// What a node did to the claims and the tasks of the region.
    ChangesBy(Box<ChangesQuery>),
    /// One step of a search.
    Search {
        /// Which tasks to find.
        search: Box<Search>,
        /// The most tasks in the reply.
        limit: u16,
    },
    /// The failed tasks, grouped by the cause of their errors.
    Failures,
    /// The attempts of the last hour.
    LastHour,
    /// A page of the events of tasks. Since version 4, like all that follow.
    TaskEvents {
        /// Only tasks with a greater number.
        after: u64,
    },
    /// The events of claims that are done.
    DoneEvents {
        /// The claims to look at.
        names: Vec<String>,
    },
    /// A long poll for the tasks that finish. It returns after ten seconds at the latest.
    Finished {
        /// Without a position, it returns the present one at once.
        after: Option<LogTime>,
    },
    /// A page of finished tasks.
    Results(Box<ResultQuery>),
    /// A long poll for one task. It returns when an attempt has begun or ended, when the task is
    /// finished or gone, and after ten seconds at the latest.
    Attempt {
        /// Its id.
        id: String,
        /// The fence that the asker has seen.
        fence: u64,
        /// The state that the asker has seen.
        state: TaskState,
    },
    /// The obstacles of the queue. If the name is empty, a page of those of all queues.
    Obstacles {
        /// Only queues whose names follow this one.
        after: String,
    },
    /// A page of the tasks that wait for a reply.
    Questions {
        /// Only tasks with a greater number.
        after: u64,
    },
    /// The first of these tasks. If it is finished, also the finished ones that follow it directly,
    /// as far as they fit into a page.
    InOrder(Vec<String>),
    /// A page of the settings of all queues of the region. Since version 5, like all that follow.
    Settings {
        /// Only queues whose names follow this one. Without it, the budget comes first.
        after: Option<String>,
    },
    /// A page of tasks for a backup, with those of frozen nodes. Only a node that may lead gets it.
    Export {
        /// Only tasks with a greater number.
        after: u64,
    },
    /// A page of a batch, with the placeholders of lost tasks whose ids are unknown.
    Batch(Box<BatchQuery>),
    /// A page of the counts of forgotten failures. Since version 6.
    ForgottenFailures {
        /// The first batch. Without it, the count of the whole queue comes first.
        from: Option<String>,
    },
    /// A task and a sample of its descendants. Since version 6.
    Tree {
        /// Its id.
        id: String,
    },
    /// The bytes of those contents of the region that the table stores itself. Since version 7.
    Contents(Vec<Fingerprint>),
    /// What the earlier starts of a task have left for the running one. Since version 7, like the
    /// next two.
    EarlierStarts {
        /// Its id.
        id: String,
        /// The fence of the checkpoint with which the running start has begun, or 0.
        since: u64,
    },
    /// The questions of the descendants of the queue's tasks.
    SubtaskQuestions {
        /// Only those of this task.
        id: Option<String>,
        /// The `next` of the last page.
        after: Option<(Name, u64)>,
    },
    /// A number that changes with the open questions of all subtasks.
    QuestionDigest {
        /// The leader waits while it is this one.
        known: Option<u64>,
    },
    /// A page of what a denial of a node would keep in the region. Since version 8.
    FinishedWork(Box<WorkQuery>),
    /// Some attempts of a task and of its descendants, also as a long poll. Since version 8.
    TreeAttempts(Box<AttemptQuery>),
    /// A page of the steps and waits of a task. Since version 8.
    Steps {
        /// Its id.
        id: String,
        /// Only those with a greater number.
        after: u64,
    },
    /// A page of the tasks of a key or of a prefix. Since version 8.
    OfKeys(Box<KeyQuery>),
}

impl TaskQuery {
    /// The protocol version that has it.
    pub(crate) const fn version(&self) -> u8 {
        use TaskQuery::{Counts, Queues, Sample, Task, Tasks, Wait};
        match self {
            Counts | Wait { .. } | Queues | Tasks { .. } | Task { .. } | Sample => 2,
            Self::TaskEvents { .. } | Self::DoneEvents { .. } => 4,
            Self::Obstacles { .. } | Self::Questions { .. } | Self::InOrder(_) => 4,
            Self::Finished { .. } | Self::Results(_) | Self::Attempt { .. } => 4,
            Self::Settings { .. } | Self::Export { .. } | Self::Batch(_) => 5,
            Self::ForgottenFailures { .. } | Self::Tree { .. } => 6,
            Self::Contents(_) | Self::EarlierStarts { .. } => 7,
            Self::SubtaskQuestions { .. } | Self::QuestionDigest { .. } => 7,
            Self::FinishedWork(_) | Self::Steps { .. } => 8,
            Self::TreeAttempts(_) | Self::OfKeys(_) => 8,
            _ => 3,
        }
    }

    /// Whether its time grows with the size of the table.
    pub const fn is_scan(&self) -> bool {
        matches!(self, Self::ChangesBy(_) | Self::Search { .. } | Self::Failures | Self::LastHour)
    }

    /// An estimate of its encoded length in bytes; 0 if it is always short.
    pub fn weight(&self) -> usize {
        match self {
            TaskQuery::Compare(tasks) => tasks.iter().map(|(id, _)| id.len() + 18).sum(),
            TaskQuery::DoneEvents { names } | TaskQuery::InOrder(names) => {
                names.iter().map(|name| name.len() + 2).sum()
            }
            TaskQuery::InUse(contents) | TaskQuery::Contents(contents) => {
                size_of_val(&contents[..])
            }
            _ => 0,
        }
    }
}

/// The reply to a [`TaskQuery`].
#[derive(Debug, Serialize, Deserialize)]
pub enum TaskReply {
    /// How many tasks are in each state.
    Counts(Counts),
    /// A page of queues, sorted by name.
    Queues(Vec<(String, Counts)>),
    /// A page or a sample of tasks, or the one that was asked for.
    Tasks(Vec<Task>),
    /// The counts with the fields that version 2 lacks.
    AllCounts {
        /// The fields of version 2.
        counts: Counts,
        /// See [`Counts::forgotten`].
        forgotten: u64,
        /// See [`Counts::epoch`].
        epoch: u16,
    },
    /// One for each task of a [`TaskQuery::Compare`].
    Compared(Vec<Novelty>),
    /// The workers that the leader knows.
    Workers(Vec<WorkerRow>),
    /// Which stored contents tasks refer to.
    InUse(ContentUse),
    /// What a node did.
    Changes(ChangePage),
    /// What one step of a search has found.
    Found(SearchStep),
    /// The largest groups of failures, the largest first.
    Failures(Vec<FailureGroup>),
    /// The attempts of the last hour.
    LastHour(Box<LastHour>),
    /// A page of the events of tasks or of done claims.
    Events(Vec<EventRow>),
    /// The tasks that have finished.
    Finished(FinishedIds),
    /// A page of finished tasks.
    Results(Box<ResultPage>),
    /// Sorted by the name of the queue.
    Obstacles(Vec<Obstacles>),
    /// Like [`TaskReply::Counts`], with [`Counts::needs_input`].
    NeedsInput(Counts),
    /// Sorted by the name of the queue.
    Settings(Vec<Settings>),
    /// Sorted by the name of the batch.
    ForgottenFailures(Vec<ForgottenFailures>),
    /// Empty if the task is unknown.
    Tree(Vec<TreeRow>),
    /// One for each content of the query, as far as they fit into a page.
    Contents(Vec<Option<SharedBytes>>),
    /// Empty if the task is unknown.
    EarlierStarts(Box<EarlierStarts>),
    /// A page of them.
    SubtaskQuestions(Box<QuestionPage>),
    /// The present one.
    QuestionDigest(u64),
    /// A page of it.
    FinishedWork(Box<WorkPage>),
    /// `None` if the task is unknown.
    TreeAttempts(Option<Box<AttemptPage>>),
    /// A page, and whether more follow; `None` if the task is unknown.
    Steps(Option<(Vec<Task>, bool)>),
    /// Like [`TaskReply::Tree`], with the [`TreeRow::step`] of each row.
    TreeWithSteps(Vec<(TreeRow, Option<StepRow>)>),
    /// A page of the tasks of some keys.
    OfKeys(Box<KeyPage>),
}

/// The reply to a [`TaskQuery::InUse`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ContentUse {
    /// One for each content of the query.
    pub are_used: Vec<bool>,
    /// A digest of all contents in use. While it stays the same, so do the answers.
    pub digest: u64,
}
