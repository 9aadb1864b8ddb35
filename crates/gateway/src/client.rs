//! The client: one connection to a node, over its Unix socket.

use std::fmt::{Display, Write as _};
use std::io;
use std::path::Path;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Method, Response};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use tokio::net::UnixStream;

use crate::error::{Error, Failed};
use crate::routes::MAX_BODY;
use crate::short_path::ShortPath;

/// The longest answer in bytes, and the longest event.
const MAX_ANSWER: usize = 256 << 20;
/// What is escaped in a path or a query.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// A request to a node.
#[derive(Clone, Debug)]
pub struct Request {
    method: Method,
    target: String,
    body: Bytes,
}

impl Request {
    /// A request for `path`, such as `/v1/status`.
    #[must_use]
    pub fn new(method: Method, path: &str) -> Self {
        Request { method, target: path.into(), body: Bytes::new() }
    }

    /// A request for something that is named by the last part of its path, such as a key.
    #[must_use]
    pub fn named(method: Method, path: &str, name: &str) -> Self {
        Request::new(method, &format!("{path}/{}", utf8_percent_encode(name, ESCAPED)))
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

/// A connection to a node.
#[derive(Debug)]
pub struct Client {
    requests: SendRequest<Full<Bytes>>,
    process: Option<i32>,
}

impl Client {
    /// Connects to the node that listens at `path`.
    ///
    /// # Errors
    /// No node listens there, or this user may not open the socket.
    pub async fn connect(path: &Path) -> io::Result<Client> {
        let stream = UnixStream::connect(&ShortPath::to(path)?).await?;
        let process = stream.peer_cred().ok().and_then(|peer| peer.pid());
        let connected = http1::handshake(TokioIo::new(stream)).await;
        let (requests, connection) = connected.map_err(io::Error::other)?;
        // An error of the connection is also one of the request that it interrupts.
        tokio::spawn(async move { drop(connection.await) });
        Ok(Client { requests, process })
    }

    /// The process id of the node, if the system tells it.
    #[must_use]
    pub fn process(&self) -> Option<i32> {
        self.process
    }

    /// Sends a request and returns the JSON of the answer.
    ///
    /// # Errors
    /// What the node answered instead, or `unreachable` if it did not answer.
    pub async fn ask(&mut self, request: Request) -> Result<String, Error> {
        let answer = self.send(request).await?;
        let body = Limited::new(answer.into_body(), MAX_ANSWER).collect().await;
        let body = body.map_err(|error| lost(&error))?.to_bytes();
        String::from_utf8(body.into()).map_err(|error| lost(&error))
    }

    /// Sends a request whose answer is a stream of events, such as `/v1/watch`.
    ///
    /// # Errors
    /// As [`Client::ask`].
    pub async fn events(&mut self, request: Request) -> Result<Events, Error> {
        let answer = self.send(request).await?;
        Ok(Events { body: answer.into_body(), read: Vec::new() })
    }

    async fn send(&mut self, request: Request) -> Result<Response<Incoming>, Error> {
        let Request { method, target, body } = request;
        if body.len() > MAX_BODY {
            // The node would refuse it before all of it was sent, and close the connection.
            return Err(Error::body_too_large());
        }
        let request = hyper::Request::builder().method(method).uri(target).header("host", "node");
        let request = request.body(Full::new(body)).map_err(|error| lost(&error))?;
        self.requests.ready().await.map_err(|error| lost(&error))?;
        let answer = self.requests.send_request(request).await.map_err(|error| lost(&error))?;
        if answer.status().is_success() {
            return Ok(answer);
        }
        let status = answer.status();
        let body = Limited::new(answer.into_body(), MAX_ANSWER).collect().await;
        let body = body.map_err(|error| lost(&error))?.to_bytes();
        let failed: Result<Failed, _> = serde_json::from_slice(&body);
        Err(failed.map_or_else(|_| lost(&status), |failed| failed.error))
    }
}

/// The events of a watch. Dropping them ends it.
#[derive(Debug)]
pub struct Events {
    body: Incoming,
    /// What was read and not yet returned.
    read: Vec<u8>,
}

impl Events {
    /// Waits for the JSON of the next event.
    ///
    /// # Errors
    /// `unreachable` if the node stopped.
    pub async fn next(&mut self) -> Result<String, Error> {
        loop {
            while let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.read.drain(..=end).collect();
                if let Some(data) = line.strip_prefix(b"data: ") {
                    return String::from_utf8(data.trim_ascii_end().into())
                        .map_err(|error| lost(&error));
                }
            }
            if self.read.len() > MAX_ANSWER {
                return Err(lost(&"an event is too long"));
            }
            let Some(Ok(frame)) = self.body.frame().await else {
                return Err(Error::new("unreachable", "the node stopped", "start it again"));
            };
            self.read.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
        }
    }
}

fn lost(why: &dyn Display) -> Error {
    let help = "the node may have stopped: check its log, and start it again";
    Error::new("unreachable", format!("the node did not answer: {why}"), help)
}
