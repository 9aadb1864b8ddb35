//! A request as HTTP carries it.

use std::fmt::{Display, Write as _};

use hyper::Method;
use hyper::body::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_encode, utf8_percent_encode};
use serde::Serialize;

use crate::operation::{Arguments, Caller, Operation, Route};

/// What is escaped in a path or a query.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// A request with any method, path and body. For the operations that this release knows,
/// [`Client::call`](super::Client::call) is safer.
#[derive(Clone, Debug)]
pub struct Request {
    pub(super) method: Method,
    pub(super) target: String,
    /// Their values have no line breaks.
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: Bytes,
}

impl Request {
    /// A request for `path`, such as `/v1/status`.
    #[must_use]
    pub fn new(method: Method, path: &str) -> Self {
        Request { method, target: path.into(), headers: Vec::new(), body: Bytes::new() }
    }

    /// A request for something that is named by the last part of its path, such as a key.
    #[must_use]
    pub fn named(method: Method, path: &str, name: &str) -> Self {
        Request::new(method, &format!("{path}/{}", utf8_percent_encode(name, ESCAPED)))
    }

    pub(super) fn of<O: Operation>(operation: O, caller: &Caller) -> Self {
        Request::encoded(O::ROUTE, operation.encode(), caller)
    }

    fn encoded(route: Route, mut arguments: Arguments, caller: &Caller) -> Self {
        caller.put(&mut arguments);
        let target = format!("{}{}", route.start(), percent_encode(&arguments.name, ESCAPED));
        let request = Request::new(route.method, &target).body(arguments.body);
        arguments.query.iter().fold(request, |request, (name, value)| request.with(name, value))
    }

    /// Adds a parameter to the query.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Display) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        let value = value.to_string();
        // Writing into a text cannot fail.
        let _ = write!(self.target, "{separator}{name}={}", utf8_percent_encode(&value, ESCAPED));
        self
    }

    /// Adds a header, such as `idempotency-key`. What is not printable ASCII is percent-encoded.
    #[must_use]
    pub fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, utf8_percent_encode(value, CONTROLS).to_string()));
        self
    }

    /// Sends these bytes as the body.
    #[must_use]
    pub fn body(self, body: impl Into<Bytes>) -> Self {
        Request { body: body.into(), ..self }
    }

    /// Sends `body` as JSON.
    #[must_use]
    pub fn json(self, body: &impl Serialize) -> Self {
        // The types of this crate can always be written as JSON.
        self.body(serde_json::to_vec(body).unwrap_or_default())
    }
}
