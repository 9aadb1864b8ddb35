//! Streamed request and response bodies, for files that are too large to hold in memory.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::Bytes;
use parking_lot::Mutex;
use schemars::SchemaGenerator;
use serde_json::{Value, json};

use super::{Answer, Arguments, Body, Reply};
use crate::error::Error;

/// How long the body of a refused upload is drained, so that the client can still read the error.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Discards the rest of a refused upload in the background.
pub(crate) fn drain(mut body: axum::body::Body) {
    let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(tokio::time::timeout(DRAIN_TIMEOUT, discard));
    }
}

/// A body that is drained if no handler takes it, because the request was refused before.
#[derive(Debug, Default)]
struct Unread(Option<axum::body::Body>);

impl Drop for Unread {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(drain);
    }
}

/// The bytes of a file in a request. Up to [`MAX_BODY`](crate::MAX_BODY) of them can be given here,
/// and [`Client::upload`](crate::Client::upload) sends any number.
#[derive(Clone, Debug, Default)]
pub struct Upload {
    bytes: Bytes,
    /// The body of a request over HTTP, which has not been read.
    stream: Arc<Mutex<Unread>>,
}

impl<T: Into<Bytes>> From<T> for Upload {
    fn from(bytes: T) -> Self {
        Upload { bytes: bytes.into(), stream: Arc::default() }
    }
}

impl Upload {
    pub(crate) fn into_body(self) -> axum::body::Body {
        let stream = self.stream.lock().0.take();
        stream.unwrap_or_else(|| self.bytes.into())
    }
}

impl Body for Upload {
    fn encode(self) -> Bytes {
        self.bytes
    }

    fn decode(bytes: Bytes) -> Result<Self, Error> {
        Ok(bytes.into())
    }

    fn take(arguments: &mut Arguments) -> Result<Self, Error> {
        let stream = Arc::new(Mutex::new(Unread(arguments.stream.take())));
        Ok(Upload { bytes: std::mem::take(&mut arguments.body), stream })
    }

    fn describe() -> Value {
        let about = "Any number of bytes over HTTP, and up to 512 KiB on the long connection.";
        json!({ "description": about, "content": binary() })
    }
}

/// The answer of an operation that sends bytes. A client reads them with
/// [`Client::download`](crate::Client::download).
pub struct Download {
    pub(crate) length: u64,
    pub(crate) etag: String,
    /// After an error, the connection ends before `length` bytes.
    pub(crate) body: axum::body::Body,
}

impl Answer for Download {
    fn into_reply(self) -> Reply {
        Reply::Bytes(self)
    }

    fn describe(_: &mut SchemaGenerator) -> Value {
        binary()
    }
}

fn binary() -> Value {
    json!({ "application/octet-stream": { "schema": { "type": "string", "format": "binary" } } })
}
