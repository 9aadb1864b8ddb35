//! The messages of the long connection, which docs/reference/http.md describes. Each is one
//! WebSocket message: a line that begins with the id of a request, lines with headers, an empty
//! line, and a body.
//!
//! ```text
//! client: 7 PUT /v1/keys/k?agent=ada      client: 8 GET /v1/topics/build
//!         idempotency-key: 5f1c           node:   8 OPEN
//!                                         node:   8 EVENT 9c4e-7-19b-19c
//!         hello
//! node:   7 200                                   {"topic":"build",...}
//!                                         client: 8 MORE 131072
//!         {"key":"k",...}                 client: 8 CANCEL
//! ```

use hyper::body::Bytes;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

/// The path at which an HTTP connection is upgraded to a long one.
pub(crate) const PATH: &str = "/v1/connection";
/// The header in which each HTTP answer, and so the handshake, names the release of the node.
pub(crate) const RELEASE_HEADER: &str = "knhk-mesh-release";
/// The initial flow-control window of a stream, in bytes. The client extends it with `MORE`.
pub(crate) const WINDOW: u64 = 256 << 10;
/// Limit on the first line and the headers of a message.
pub(crate) const MAX_HEAD_BYTES: usize = 8 << 10;

/// Returns the WebSocket settings for accepting messages of up to `longest` bytes. The buffers are
/// small, because thousands of connections may be idle.
pub(crate) fn settings(longest: usize) -> WebSocketConfig {
    WebSocketConfig::default()
        .read_buffer_size(4 << 10)
        .write_buffer_size(16 << 10)
        .max_message_size(Some(longest))
        .max_frame_size(Some(longest))
}

/// A parsed message.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Parts<'a> {
    pub(crate) id: u64,
    /// The word after the id: a method, a status, or a word such as `CANCEL`.
    pub(crate) verb: &'a str,
    /// The rest of the first line.
    pub(crate) rest: &'a str,
    /// The lines with headers.
    pub(crate) headers: &'a str,
    pub(crate) body: Bytes,
}

/// Returns `None` if the message does not begin with an id and a word, or its head is too long.
pub(crate) fn split(message: &Bytes) -> Option<Parts<'_>> {
    let end = message.windows(2).take(MAX_HEAD_BYTES).position(|pair| pair == b"\n\n");
    let (head, body) = match end {
        Some(end) => (&message[..end], message.slice(end + 2..)),
        None if message.len() <= MAX_HEAD_BYTES => (&message[..], Bytes::new()),
        None => return None,
    };
    let head = std::str::from_utf8(head).ok()?;
    let (line, headers) = head.split_once('\n').unwrap_or((head, ""));
    let (id, line) = line.split_once(' ')?;
    let (verb, rest) = line.split_once(' ').unwrap_or((line, ""));
    Some(Parts { id: id.parse().ok()?, verb, rest, headers, body })
}
