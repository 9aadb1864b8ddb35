//! What was added as a task, and its encoding.

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::TraceContext;
use super::options::{KEY, Options, WEIGHT};
use super::tasks::Payload;

/// The immutable part of a task, as it was added.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TaskSpec {
    /// Unique in its queue.
    pub id: String,
    /// What a worker gets.
    pub body: Payload,
    /// The ids of earlier tasks of the same queue, so there can be no cycle.
    pub after: Vec<String>,
    /// The task fails when this many attempts have failed.
    pub max_attempts: u32,
    /// The longest time of one attempt.
    pub limit: Duration,
    /// In a box, because most tasks have none.
    pub trace: Option<Box<TraceContext>>,
    /// Since version 4.
    pub options: Options,
}

impl TaskSpec {
    /// Ids are shown to language models and put into environment variables, so they allow no free
    /// text.
    pub fn is_id(id: &str) -> bool {
        id.starts_with(|first: char| first.is_ascii_alphanumeric())
            && id.len() <= 128
            && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./:".contains(&byte))
    }

    /// How many tokens of a throttle each attempt takes.
    pub fn tokens(&self) -> u32 {
        self.options.get(WEIGHT).unwrap_or(1)
    }

    /// The key by which it is ordered with other tasks of its queue (ADR 0164).
    pub fn key(&self) -> Option<String> {
        self.options.get(KEY)
    }

    /// Whether `key` is short enough, and is one line of text.
    pub fn is_key(key: &str) -> bool {
        (1..=256).contains(&key.chars().count()) && !key.contains(char::is_control)
    }

    /// Whether the encoding of version 3 cannot hold it.
    pub(crate) fn needs_version_4(&self) -> bool {
        !self.options.is_empty() || self.body.is_typed()
    }

    /// An estimate of its encoded length in bytes.
    pub fn weight(&self) -> usize {
        let after: usize = self.after.iter().map(|id| id.len() + 2).sum();
        let trace = if self.trace.is_some() { size_of::<TraceContext>() } else { 0 };
        24 + self.id.len() + self.body.weight() + after + trace + self.options.weight()
    }
}

#[derive(Serialize, Deserialize)]
struct EncodedSpec<'a> {
    id: Cow<'a, str>,
    body: Cow<'a, Payload>,
    after: Cow<'a, [String]>,
    max_attempts: u32,
    limit: Duration,
    end: EncodedEnd<'a>,
}

/// Up to version 3, a spec ends with an `Option<TraceContext>`, which postcard encodes as it does
/// the first two variants.
#[derive(Serialize, Deserialize)]
enum EncodedEnd<'a> {
    Empty,
    Trace(TraceContext),
    Options(Option<TraceContext>, Cow<'a, Options>),
}

impl Serialize for TaskSpec {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let trace = self.trace.as_deref().copied();
        let end = if self.options.is_empty() {
            trace.map_or(EncodedEnd::Empty, EncodedEnd::Trace)
        } else {
            EncodedEnd::Options(trace, Cow::Borrowed(&self.options))
        };

        let encoded = EncodedSpec {
            id: Cow::Borrowed(&self.id),
            body: Cow::Borrowed(&self.body),
            after: Cow::Borrowed(&self.after),
            max_attempts: self.max_attempts,
            limit: self.limit,
            end,
        };
        encoded.serialize(to)
    }
}

impl<'de> Deserialize<'de> for TaskSpec {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let encoded = EncodedSpec::deserialize(from)?;
        let (trace, options) = match encoded.end {
            EncodedEnd::Empty => (None, Options::default()),
            EncodedEnd::Trace(trace) => (Some(trace), Options::default()),
            EncodedEnd::Options(trace, options) => (trace, options.into_owned()),
        };

        Ok(TaskSpec {
            id: encoded.id.into_owned(),
            body: encoded.body.into_owned(),
            after: encoded.after.into_owned(),
            max_attempts: encoded.max_attempts,
            limit: encoded.limit,
            trace: trace.map(Box::new),
            options,
        })
    }
}
