//! Reads how a streamed response begins. Model servers send the status 200 before they run the
//! model, so only the first event shows whether a call works.

use hyper::header::CONTENT_TYPE;
use hyper::{HeaderMap, StatusCode};
use serde_json::Value;

/// Server-sent events, and lines of JSON.
const STREAM_TYPES: [&str; 2] = ["text/event-stream", "application/x-ndjson"];
/// A longer first line counts as content.
const MAX_LINE: usize = 16 << 10;

/// What a stream begins with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Start {
    Good,
    /// It has the status that its event names, if any.
    Error(Option<StatusCode>),
}

pub(super) fn is_stream(headers: &HeaderMap) -> bool {
    let media_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = media_type.unwrap_or_default().to_ascii_lowercase();
    STREAM_TYPES.iter().any(|known| media_type.starts_with(known))
}

/// The bytes of a stream until its first event.
#[derive(Default)]
pub(super) struct FirstEvent {
    line: Vec<u8>,
    start: Option<Start>,
}

impl FirstEvent {
    /// Returns how the stream begins, as soon as that is known.
    pub(super) fn read(&mut self, bytes: &[u8]) -> Option<Start> {
        for &byte in bytes {
            if self.start.is_some() {
                break;
            }

            if byte == b'\n' || byte == b'\r' {
                self.start = judge(&std::mem::take(&mut self.line));
            } else if self.line.len() < MAX_LINE {
                self.line.push(byte);
            } else {
                self.start = Some(Start::Good);
            }
        }
        self.start
    }

    /// How a stream began that has ended. One without an event has failed.
    pub(super) fn at_end(&mut self) -> Start {
        self.read(b"\n").unwrap_or(Start::Error(None))
    }
}

/// Returns `None` for a line that is no content, such as the comment that keeps a connection alive.
fn judge(line: &[u8]) -> Option<Start> {
    if let Some(name) = line.strip_prefix(b"event:") {
        return if name.trim_ascii() == b"error" { Some(Start::Error(None)) } else { None };
    }
    // llama.cpp has used this field.
    if line.starts_with(b"error:") {
        return Some(Start::Error(None));
    }
    if line.starts_with(b":") || line.starts_with(b"id:") || line.starts_with(b"retry:") {
        return None;
    }

    let data = line.strip_prefix(b"data:").unwrap_or(line).trim_ascii();
    if data.is_empty() {
        return None;
    }

    let Ok(event) = serde_json::from_slice::<Value>(data) else { return Some(Start::Good) };
    let error = if event["object"] == "error" { &event } else { &event["error"] };
    let has_error = error.is_object() || error.as_str().is_some_and(|text| !text.is_empty());
    // An error of JSON-RPC answers its caller, so the server works.
    if !has_error || !event["jsonrpc"].is_null() {
        return Some(Start::Good);
    }

    let code = error["code"].as_u64().and_then(|code| u16::try_from(code).ok());
    Some(Start::Error(code.and_then(|code| StatusCode::from_u16(code).ok())))
}
