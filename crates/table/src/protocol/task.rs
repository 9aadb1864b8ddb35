//! A task with all that the table knows of it, and its encoding.

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::attempts::Details;
use super::changes::Marks;
use super::positions::NodePosition;
use super::progress::Progress;
use super::signatures::Signature;
use super::tasks::{FIXED_BYTES, Payload, TaskSpec, TaskState};
use super::{Holder, NodeKey, StoredName};

/// The most bytes of a body, a result or an error in a sample.
const PREVIEW: usize = 200;

/// The state of a task, with the time at which that state ends by itself. The encoding lets any
/// state lack its time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Status {
    /// See [`TaskState::Waiting`].
    Waiting {
        /// The end of its delay or its backoff, if it has one.
        not_before: Option<Duration>,
    },
    /// See [`TaskState::Held`].
    Held {
        /// When the attempt is lost, unless its worker renews it.
        lease_ends: Option<Duration>,
    },
    /// See [`TaskState::Done`].
    Done {
        /// When the task is forgotten.
        kept_until: Option<Duration>,
    },
    /// See [`TaskState::Failed`].
    Failed {
        /// When the task is forgotten.
        kept_until: Option<Duration>,
    },
    /// See [`TaskState::Cancelled`].
    Cancelled {
        /// When the task is forgotten.
        kept_until: Option<Duration>,
    },
}

impl Status {
    /// The status in `state` that ends at `timer`.
    pub(crate) const fn new(state: TaskState, timer: Option<Duration>) -> Self {
        match state {
            TaskState::Waiting => Status::Waiting { not_before: timer },
            TaskState::Held => Status::Held { lease_ends: timer },
            TaskState::Done => Status::Done { kept_until: timer },
            TaskState::Failed => Status::Failed { kept_until: timer },
            TaskState::Cancelled => Status::Cancelled { kept_until: timer },
        }
    }

    /// When it ends by itself.
    pub const fn timer(self) -> Option<Duration> {
        match self {
            Status::Waiting { not_before } => not_before,
            Status::Held { lease_ends } => lease_ends,
            Status::Done { kept_until }
            | Status::Failed { kept_until }
            | Status::Cancelled { kept_until } => kept_until,
        }
    }
}

/// A task, as the table of a group keeps it. There its times count from the start of the table's
/// clock, and everywhere else from now.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Task {
    /// Its sequence number in its queue.
    pub number: u64,
    /// What was added.
    pub spec: TaskSpec,
    /// Its state, and when that ends.
    pub status: Status,
    /// How many attempts count against [`TaskSpec::max_attempts`].
    pub attempts: u32,
    /// Who made the last attempt.
    pub holder: Option<Holder>,
    /// The fence of the last attempt; 0 before the first one.
    pub fence: u64,
    /// When the last attempt reaches its limit. Until there is one, [`Task::delay_end`] has this
    /// time, because a merge can replace the fence and keep it.
    pub(crate) deadline: Duration,
    /// What the accepted attempt has produced.
    pub result: Option<Payload>,
    /// Why the last attempt that failed did so.
    pub error: String,
    /// What protocol version 3 adds.
    pub details: Details,
}

impl Task {
    /// How far it has come.
    #[inline]
    pub const fn state(&self) -> TaskState {
        match self.status {
            Status::Waiting { .. } => TaskState::Waiting,
            Status::Held { .. } => TaskState::Held,
            Status::Done { .. } => TaskState::Done,
            Status::Failed { .. } => TaskState::Failed,
            Status::Cancelled { .. } => TaskState::Cancelled,
        }
    }

    /// The end of the delay with which it was added, if it has had no attempt.
    pub(crate) fn delay_end(&self) -> Option<Duration> {
        if self.fence == 0 { Some(self.deadline) } else { None }
    }

    /// Moves its times to another clock.
    pub(crate) fn shift_times(&mut self, shift: impl Fn(Duration) -> Duration) {
        self.status = Status::new(self.state(), self.status.timer().map(&shift));
        self.deadline = shift(self.deadline);
    }

    pub(crate) fn has_dependencies(&self) -> bool {
        !self.spec.after.is_empty() || !self.details.after_batches.is_empty()
    }

    /// The node that added it; `None` if that was before version 3.
    pub fn author(&self) -> Option<NodeKey> {
        self.details.author.as_ref().map(|author| author.node)
    }

    pub(crate) fn marks(&self) -> Marks {
        self.details.marks.as_deref().copied().unwrap_or_default()
    }

    pub(crate) fn change_marks(&mut self, change: impl FnOnce(&mut Marks)) {
        let mut marks = self.marks();
        change(&mut marks);
        self.details.marks = if marks == Marks::default() { None } else { Some(Box::new(marks)) };
    }

    /// Whether it counts against the capacity for finished tasks. One that was only hidden keeps
    /// its room among the others, so that a freeze displaces no results.
    pub(crate) fn counts_as_finished(&self) -> bool {
        self.state().is_finished()
            && !self.details.marks.as_ref().is_some_and(|marks| marks.was_open)
    }

    /// Whether its author is frozen or denied.
    pub(crate) fn is_hidden(&self) -> bool {
        self.details.marks.as_ref().is_some_and(|marks| marks.is_hidden)
    }

    /// A copy for a reader, whose times count from `clock`.
    pub(crate) fn seen_at(&self, clock: Duration) -> Task {
        let mut seen = self.clone();
        seen.shift_times(|time| time.saturating_sub(clock));
        seen
    }

    /// An upper bound of its encoded length in bytes.
    pub fn weight(&self) -> usize {
        let agent = self.holder.as_ref().map_or(0, |holder| holder.agent.len());
        let Details { blocked_by, author, .. } = &self.details;
        let author = author.as_ref().map_or(0, |author| 56 + author.agent.len());
        let details = author + blocked_by.as_ref().map_or(0, String::len) + self.details.weight();
        let signatures: usize = self.details.signatures().map(Signature::weight).sum();
        let marks = self.details.marks.as_deref().map_or(0, size_of_val);
        let result = self.result.as_ref().map_or(0, Payload::weight);

        let metadata = agent + details + signatures + marks;
        FIXED_BYTES + self.spec.weight() + result + self.error.len() + metadata
    }

    /// Cuts its texts for a sample.
    pub fn shorten(&mut self) {
        for payload in self.result.iter_mut().chain([&mut self.spec.body]) {
            if let Payload::Bytes(bytes) | Payload::TypedBytes(_, bytes) = payload {
                let end =
                    str::from_utf8(bytes).map_or(PREVIEW, |text| text.floor_char_boundary(PREVIEW));
                bytes.truncate(end);
            }
        }

        self.error.truncate(self.error.floor_char_boundary(PREVIEW));
        self.details.change_progress(|progress| {
            if let Some(question) = &mut progress.question {
                question.truncate(question.floor_char_boundary(PREVIEW));
            }
        });
    }

    /// Whether the encoding of version 3 cannot hold it.
    pub(crate) fn needs_version_4(&self) -> bool {
        self.spec.needs_version_4()
            || self.details.progress.is_some()
            || self.result.as_ref().is_some_and(Payload::is_typed)
    }

    /// The contents that nodes store for its body, its result, its checkpoint and its logs.
    pub fn stored(&self) -> impl Iterator<Item = StoredName> {
        let logs = self.details.history.iter().filter_map(|attempt| attempt.logs.as_deref());
        let logs = logs.flatten().map(|tail| &tail.bytes);
        let checkpoint = self.details.checkpoint().map(|checkpoint| &checkpoint.state);
        logs.chain([&self.spec.body])
            .chain(&self.result)
            .chain(checkpoint)
            .filter_map(Payload::stored)
    }
}

/// A [`Task`] in messages, logs, snapshots and backups.
#[derive(Serialize, Deserialize)]
struct EncodedTask<'a> {
    number: u64,
    spec: Cow<'a, TaskSpec>,
    state: TaskState,
    attempts: u32,
    holder: Option<Cow<'a, Holder>>,
    fence: u64,
    timer: Option<Duration>,
    deadline: Duration,
    result: Option<Cow<'a, Payload>>,
    error: Cow<'a, str>,
    details: EncodedDetails<'a>,
}

/// In version 2, a task ends with an `Option<String>`, which postcard encodes as it does the first
/// two variants. So logs, snapshots and backups need no second format.
#[derive(Serialize, Deserialize)]
enum EncodedDetails<'a> {
    Empty,
    BlockedBy(Cow<'a, str>),
    All(Cow<'a, Details>),
    WithProgress(Cow<'a, Details>, Cow<'a, Progress>),
    /// Only in answers, since version 8.
    WithPositions(Cow<'a, Details>, Option<Cow<'a, Progress>>, Cow<'a, [NodePosition]>),
}

impl Serialize for Task {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        // A task gets the oldest encoding that holds it, so that its stored bytes never change.
        let details = if !self.details.positions.is_empty() {
            EncodedDetails::WithPositions(
                Cow::Borrowed(&self.details),
                self.details.progress.as_deref().map(Cow::Borrowed),
                Cow::Borrowed(&self.details.positions),
            )
        } else if let Some(progress) = &self.details.progress {
            EncodedDetails::WithProgress(Cow::Borrowed(&self.details), Cow::Borrowed(progress))
        } else if self.details.needs_version_3() {
            EncodedDetails::All(Cow::Borrowed(&self.details))
        } else if let Some(id) = &self.details.blocked_by {
            EncodedDetails::BlockedBy(Cow::Borrowed(id))
        } else {
            EncodedDetails::Empty
        };

        let encoded = EncodedTask {
            number: self.number,
            spec: Cow::Borrowed(&self.spec),
            state: self.state(),
            attempts: self.attempts,
            holder: self.holder.as_ref().map(Cow::Borrowed),
            fence: self.fence,
            timer: self.status.timer(),
            deadline: self.deadline,
            result: self.result.as_ref().map(Cow::Borrowed),
            error: Cow::Borrowed(&self.error),
            details,
        };
        encoded.serialize(to)
    }
}

impl<'de> Deserialize<'de> for Task {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let encoded = EncodedTask::deserialize(from)?;
        let details = match encoded.details {
            EncodedDetails::Empty => Details::default(),
            EncodedDetails::BlockedBy(id) => {
                Details { blocked_by: Some(id.into_owned()), ..Details::default() }
            }
            EncodedDetails::All(details) => details.into_owned(),
            EncodedDetails::WithProgress(details, progress) => {
                Details { progress: Some(Box::new(progress.into_owned())), ..details.into_owned() }
            }
            EncodedDetails::WithPositions(details, progress, positions) => Details {
                progress: progress.map(|progress| Box::new(progress.into_owned())),
                positions: positions.into(),
                ..details.into_owned()
            },
        };

        Ok(Task {
            number: encoded.number,
            spec: encoded.spec.into_owned(),
            status: Status::new(encoded.state, encoded.timer),
            attempts: encoded.attempts,
            holder: encoded.holder.map(Cow::into_owned),
            fence: encoded.fence,
            deadline: encoded.deadline,
            result: encoded.result.map(Cow::into_owned),
            error: encoded.error.into_owned(),
            details,
        })
    }
}
