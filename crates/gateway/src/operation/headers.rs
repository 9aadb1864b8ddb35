//! The headers of a request that concern its operation. HTTP and the long connection both carry
//! them.

use std::time::Duration;

use knhk_mesh::{Condition, Position, Version};
use serde_json::{Value, json};

use super::Route;
use super::arguments::in_milliseconds;
use crate::error::{Code, Error};

/// Stands for no limit. Unlike `Duration::MAX`, it can be added to an `Instant`.
const NO_TIMEOUT: Duration = Duration::from_secs(u32::MAX as u64);

/// Limit on the length of an idempotency key.
const MAX_KEY_BYTES: usize = 255;

const PREFER_DOC: &str = "`wait=SECONDS` says how long the request waits.";
const LAST_EVENT_ID_DOC: &str = "The stream goes on after the event with this id. If the node \
    cannot do that exactly, the first event reports a gap of 0 items, which stands for an unknown \
    number.";
const KEY_DOC: &str = "A random text. A repetition of the request under the same key has no second \
    effect and gets the same answer, also after a crash. The node remembers its last 600,000 \
    writes.";
const VOLATILE_KEY_DOC: &str = "A random text. A repetition of the request under the same key has \
    no second effect and gets the same answer, until the node stops.";
const TRACEPARENT_DOC: &str = "The request continues this trace (W3C Trace Context). A value that \
    is not valid is ignored.";
const IF_MATCH_DOC: &str = "The value has to have one of these ETags, or with `*` to exist. Of the \
    writes with a precondition on one version, at most one succeeds in the mesh. That needs the \
    voters, unless the node is alone.";
const IF_NONE_MATCH_DOC: &str = "The value has to have none of these ETags, or with `*` to be \
    absent. A write checks that in the whole mesh, as for `If-Match`.";

/// The parsed request headers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Headers {
    /// How long the client wants to wait, if the operation waits (`Prefer`, RFC 7240).
    pub(crate) wait: Option<Duration>,
    /// `Prefer: inline`: tasks come with the bytes of their long payloads, as far as that is cheap.
    pub(crate) prefers_inline: bool,
    pub(super) idempotency_key: Option<String>,
    pub(super) traceparent: Option<String>,
    /// `Last-Event-ID`: the last event of this stream that the client received.
    last_event_id: Option<String>,
    if_match: Option<String>,
    if_none_match: Option<String>,
    if_unmodified_since: bool,
}

impl Headers {
    /// Reads headers. Those that concern no operation are ignored.
    pub(crate) fn read<'a>(lines: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut headers = Headers::default();
        for (name, value) in lines {
            let is = |wanted| name.eq_ignore_ascii_case(wanted);
            // Several lines with one name are a list (RFC 9110, 5.3).
            let append = |list: &mut Option<String>| match list {
                Some(list) => list.extend([",", value.trim()]),
                None => *list = Some(value.trim().into()),
            };
            if is("idempotency-key") {
                append(&mut headers.idempotency_key);
            } else if is("traceparent") {
                append(&mut headers.traceparent);
            } else if is("prefer") {
                headers.wait = headers.wait.or_else(|| preferred_wait(value));
                headers.prefers_inline |= value.split([',', ';']).any(|it| it.trim() == "inline");
            } else if is("last-event-id") && !value.trim().is_empty() {
                append(&mut headers.last_event_id);
            } else if is("if-match") {
                append(&mut headers.if_match);
            } else if is("if-none-match") {
                append(&mut headers.if_none_match);
            } else if is("if-unmodified-since") {
                headers.if_unmodified_since = true;
            }
        }
        headers
    }

    /// Refuses what `route` cannot honour, and drops what has no meaning there.
    pub(super) fn check_for(&mut self, route: &Route) -> Result<(), Error> {
        if !route.counts_once {
            self.idempotency_key = None;
        }
        if !route.is_traced {
            self.traceparent = None;
        }
        if self.idempotency_key.as_ref().is_some_and(|key| !is_key(key)) {
            let message = "an Idempotency-Key must have 1 to 255 ASCII characters, and no spaces";
            return Err(Error::usage(message));
        }
        let reads = route.method == "GET";
        let unmet = |header| {
            let message = format!("the node cannot evaluate {header} for this request");
            let help = "leave it out: only the values of keys have an ETag, and nothing has a date";
            Err(Error::with_code(Code::PreconditionFailed, message, help))
        };
        if self.if_unmodified_since && !reads && self.if_match.is_none() {
            return unmet("If-Unmodified-Since");
        }
        if route.is_conditional {
            return Ok(());
        }
        // Other routes have no ETag. `If-Match: *` still holds for a GET: if its target does not
        // exist, the request fails anyway.
        if self.if_match.as_ref().is_some_and(|tags| !(reads && is_any(tags))) {
            return unmet("If-Match");
        }
        if self.if_none_match.as_deref().is_some_and(is_any) {
            return unmet("If-None-Match");
        }
        Ok(())
    }

    /// Describes the headers that have an effect on `route`, for the OpenAPI document.
    pub(crate) fn describe(route: &Route) -> impl Iterator<Item = Value> {
        let text = || json!({ "type": "string" });
        let key = json!({ "type": "string", "maxLength": MAX_KEY_BYTES, "pattern": "^[!-~]+$" });
        let wait = json!({ "type": "string", "examples": ["wait=2"] });
        let all = [
            (route.waits && !route.has_own_timeout, "Prefer", PREFER_DOC, wait),
            (route.resumes, "Last-Event-ID", LAST_EVENT_ID_DOC, text()),
            (
                route.counts_once,
                "Idempotency-Key",
                if route.persists_key { KEY_DOC } else { VOLATILE_KEY_DOC },
                key,
            ),
            (route.is_traced, "traceparent", TRACEPARENT_DOC, text()),
            (route.is_conditional, "If-Match", IF_MATCH_DOC, text()),
            (route.is_conditional, "If-None-Match", IF_NONE_MATCH_DOC, text()),
        ];
        all.into_iter().filter(|(applies, ..)| *applies).map(|(_, name, about, schema)| {
            json!({
                "name": name, "in": "header", "required": false,
                "description": about, "schema": schema,
            })
        })
    }

    /// Returns the id of the last event that the client has.
    pub(crate) fn last_event_id(&self) -> Option<&str> {
        self.last_event_id.as_deref()
    }

    /// Returns where a stream resumes. An invalid id leads to a reported gap.
    pub(crate) fn position(&self) -> Option<Position> {
        self.last_event_id.as_ref().map(|id| id.parse().unwrap_or_default())
    }

    /// Returns what `If-Match` asks for.
    pub(crate) fn matching(&self) -> Condition {
        match self.if_match.as_deref() {
            None => Condition::default(),
            Some(tags) if is_any(tags) => Condition::default().exists(),
            Some(tags) => Condition::default().one_of(versions(tags, "")),
        }
    }

    /// Returns what both `If-Match` and `If-None-Match` ask for.
    pub(crate) fn condition(&self) -> Condition {
        match self.if_none_match.as_deref() {
            None => self.matching(),
            Some(tags) if is_any(tags) => self.matching().absent(),
            Some(tags) => self.matching().none_of(versions(tags, "W/")),
        }
    }

    /// Returns how long the operation may wait.
    pub(crate) fn wait_limit(&self) -> Duration {
        self.wait.unwrap_or(NO_TIMEOUT)
    }
}

fn preferred_wait(preferences: &str) -> Option<Duration> {
    let seconds = preferences.split([',', ';']).find_map(|preference| {
        let time = preference.trim().strip_prefix("wait=")?;
        time.parse().ok().or_else(|| Some(in_milliseconds(time).ok()?.div_ceil(1_000)))
    });
    Some(Duration::from_secs(seconds?).min(NO_TIMEOUT))
}

fn is_key(text: &str) -> bool {
    (1..=MAX_KEY_BYTES).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn is_any(tags: &str) -> bool {
    tags.split(',').any(|tag| tag.trim().trim_matches('"') == "*")
}

/// Parses entity tags into versions, skipping invalid ones. `weak` is the prefix to accept for weak
/// tags. The quotes are optional, because shells remove them.
fn versions(tags: &str, weak: &str) -> impl Iterator<Item = Version> {
    let tags = tags.split(',').map(str::trim);
    tags.filter_map(move |tag| tag.strip_prefix(weak).unwrap_or(tag).trim_matches('"').parse().ok())
}
