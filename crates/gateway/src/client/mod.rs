//! The client: one connection to a node, over its Unix socket.

mod request;
mod short_path;
mod typed;

use std::fmt::Display;
use std::io;
use std::path::Path;

use http_body_util::{BodyExt, Full, Limited};
use hyper::Response;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use knhk_mesh::Stopped;
use tokio::net::UnixStream;

pub use request::Request;
pub use short_path::ShortPath;
pub use typed::{EventStream, Json};

use crate::error::{Code, Error, Failed, MAX_BODY};
use crate::operation::Caller;

/// The longest answer in bytes, and the longest event.
const MAX_ANSWER: usize = 256 << 20;

/// A connection to a node.
#[derive(Debug)]
pub struct Client {
    requests: SendRequest<Full<Bytes>>,
    process: Option<i32>,
    caller: Caller,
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
        Ok(Client { requests, process, caller: Caller::default() })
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
                return Err(Stopped.into());
            };
            self.read.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
        }
    }
}

fn lost(why: &dyn Display) -> Error {
    let help = "the node may have stopped: check its log, and start it again";
    Error::with_code(Code::Unreachable, format!("the node did not answer: {why}"), help)
}
