//! Classifies a failed export: its reason, and whether OTLP allows a retry.

use std::error::Error;
use std::time::Duration;

use hyper::StatusCode;
use hyper::header::{HeaderMap, RETRY_AFTER};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use prost::Message;
use tonic::Code;

/// Longer reasons are truncated in the log.
const MAX_REASON_CHARS: usize = 300;

pub(super) struct Failure {
    pub(super) why: String,
    /// The minimum delay before a retry, or `None` if the request must not be retried.
    pub(super) retry: Option<Duration>,
}

/// `google.rpc.Status`.
#[derive(Clone, PartialEq, Message)]
struct Status {
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Detail>,
}

/// `google.protobuf.Any`.
#[derive(Clone, PartialEq, Message)]
struct Detail {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// `google.rpc.RetryInfo`.
#[derive(Clone, PartialEq, Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    delay: Option<Delay>,
}

/// `google.protobuf.Duration`.
#[derive(Clone, Copy, PartialEq, Message)]
struct Delay {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

impl Failure {
    /// The collector was not reached, or has not answered.
    pub(super) fn unanswered(why: &str) -> Self {
        Failure { why: why.into(), retry: Some(Duration::ZERO) }
    }

    /// Like [`Failure::unanswered`], with the root cause of `error`. The outer errors only say
    /// "transport error".
    pub(super) fn caused_by(error: &dyn Error) -> Self {
        error.source().map_or_else(|| Failure::unanswered(&error.to_string()), Failure::caused_by)
    }

    pub(super) fn of_grpc(status: &tonic::Status) -> Self {
        // tonic reports a connection error as a status with an arbitrary code.
        if let Some(cause) = status.source() {
            return Failure::caused_by(cause);
        }
        let delay = retry_delay(status.details());
        let retry = match status.code() {
            Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Aborted
            | Code::OutOfRange
            | Code::Unavailable
            | Code::DataLoss => Some(delay.unwrap_or_default()),
            Code::ResourceExhausted => delay,
            _ => None,
        };
        Failure { why: format!("{:?}: {}", status.code(), status.message()), retry }
    }

    pub(super) fn of_http(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Self {
        let is_transient = matches!(status.as_u16(), 429 | 502 | 503 | 504);
        let message = Status::decode(body).map(|status| status.message).unwrap_or_default();
        let why =
            if message.is_empty() { status.to_string() } else { format!("{status}: {message}") };
        Failure { why, retry: is_transient.then(|| retry_after(headers).unwrap_or_default()) }
    }

    /// The reason with all header values masked, because a collector may echo the token that it
    /// refuses.
    pub(super) fn redacted(&self, secrets: &HeaderMap) -> String {
        let values = secrets.values().filter_map(|value| value.to_str().ok());
        let words = values.flat_map(str::split_whitespace);
        let why = words.fold(self.why.clone(), |why, word| why.replace(word, "***"));
        why.chars().take(MAX_REASON_CHARS).collect()
    }
}

fn retry_delay(details: &[u8]) -> Option<Duration> {
    let details = Status::decode(details).ok()?.details;
    let info = details.iter().find(|detail| detail.kind.ends_with("/google.rpc.RetryInfo"))?;
    let Delay { seconds, nanos } =
        RetryInfo::decode(&info.value[..]).ok()?.delay.unwrap_or_default();
    let fraction = Duration::from_nanos(nanos.try_into().ok()?);
    Duration::from_secs(seconds.try_into().ok()?).checked_add(fraction)
}

/// Parses `Retry-After`, which is a number of seconds or a date.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    text.parse().map(Duration::from_secs).ok().or_else(|| {
        let time = DateTimeParser::new().parse_timestamp(text).ok()?;
        time.duration_since(Timestamp::now()).try_into().ok()
    })
}
