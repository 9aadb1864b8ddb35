//! An untyped request: method, target, headers and body.

use std::fmt::{Display, Write as _};

use hyper::Method;
use hyper::body::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, percent_encode, utf8_percent_encode};
use serde::Serialize;

use crate::operation::{Arguments, Caller, Operation};

/// The characters to percent-encode in a path or a query.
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

    /// The request for `operation`, which [`Client::call_request`](super::Client::call_request)
    /// sends. Code that retries or queues requests need not be generic over their operations then.
    #[must_use]
    pub fn for_operation<O: Operation>(operation: O) -> Self {
        Request::from_arguments(O::ROUTE.method, O::ROUTE.start(), operation.encode())
    }

    fn from_arguments(method: Method, path: &str, mut arguments: Arguments) -> Self {
        let target = format!("{path}{}", percent_encode(&arguments.name, ESCAPED));
        let body = std::mem::take(&mut arguments.body);
        Request::new(method, &target).body(body).with_query(&arguments)
    }

    pub(super) fn of<O: Operation>(operation: O, caller: &Caller) -> Self {
        Request::for_operation(operation).with_caller(caller)
    }

    pub(super) fn with_caller(self, caller: &Caller) -> Self {
        let mut arguments = Arguments::default();
        caller.put(&mut arguments);
        self.with_query(&arguments)
    }

    fn with_query(self, arguments: &Arguments) -> Self {
        arguments.query.iter().fold(self, |request, (name, value)| request.with(name, value))
    }

    /// Adds a parameter to the query.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Display) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        let value = value.to_string();
        // Writing to a `String` cannot fail.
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
