//! Describes a refused request for the debug log. A path, a query or a header can hold a secret, so
//! a line names the route, and repeats only what has been checked.

use std::fmt::{self, Display};
use std::net::SocketAddr;
use std::sync::Arc;

use knhk_mesh::config::is_name;
use knhk_mesh::refusals::RefusalLog;

use super::page;
use crate::error::Error;
use crate::state::Served;
use crate::{proxy, wire};

/// A longer word of an unknown path or method could be a token, which has 16 characters or more.
const MAX_WORD_BYTES: usize = 15;

/// The other end of a connection.
#[derive(Clone, Copy)]
pub(super) enum Peer {
    /// A process on the socket.
    Socket {
        pid: Option<i32>,
    },
    Loopback(SocketAddr),
}

impl Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Peer::Socket { pid: Some(pid) } => write!(f, "process {pid}"),
            Peer::Socket { pid: None } => f.write_str("a process"),
            Peer::Loopback(address) => address.fmt(f),
        }
    }
}

/// Who sends requests, as the log names it.
pub(super) struct Sender {
    log: Arc<RefusalLog>,
    /// Its token and its listener. All senders with the same text share a rate limit.
    caller: String,
    peer: Peer,
}

impl Sender {
    /// `token` describes the token, and is not the secret.
    pub(super) fn new(served: &Served, token: &str, peer: Peer) -> Arc<Self> {
        let listener = if matches!(peer, Peer::Socket { .. }) { "the socket" } else { "loopback" };
        let caller = format!("{token} on {listener}");
        Arc::new(Sender { log: Arc::clone(&served.refusals), caller, peer })
    }

    /// The process at the other end of the socket, if the system names it.
    pub(super) const fn pid(&self) -> Option<i32> {
        if let Peer::Socket { pid } = self.peer { pid } else { None }
    }

    /// Keeps what a line needs of a request. Returns `None` if refusals are not logged.
    pub(super) fn request(self: &Arc<Self>, method: &str, target: &str) -> Option<Logged> {
        let sender = RefusalLog::is_enabled().then(|| Arc::clone(self))?;
        Some(Logged { sender, method: method.into(), target: target.into() })
    }

    /// Logs that the node closes the connection.
    pub(super) fn disconnected(&self, cause: impl Display) {
        self.log.record(&self.caller, format_args!("the connection from {}", self.peer), cause);
    }
}

/// A request that is logged if it is refused.
pub(super) struct Logged {
    sender: Arc<Sender>,
    method: String,
    /// The path and the query.
    target: String,
}

impl Logged {
    pub(super) fn refused(&self, error: &Error) {
        let Sender { log, caller, peer } = &*self.sender;
        let (path, query) = self.target.split_once('?').unwrap_or((&self.target, ""));
        let request = describe(&self.method, path, query);
        // These two repeat the path without quotes.
        let cause = if *error == Error::no_such_path(path) {
            format!("{}: there is nothing at this path", error.code)
        } else if *error == Error::no_such_method(path, &self.method) {
            format!("{}: this path does not support the method", error.code)
        } else {
            error.cause_for_log()
        };
        log.record(caller, format_args!("{request} from {peer}"), cause);
    }
}

/// The method and the route, with the agent and the node that the query selects.
fn describe(method: &str, path: &str, query: &str) -> String {
    let mut text = format!("{} {}", word(method), route(path));
    let parameters = form_urlencoded::parse(query.as_bytes());
    let parameter = |name| parameters.clone().find(|(key, _)| key == name).map(|(_, value)| value);
    if let Some(agent) = parameter("agent").filter(|agent| is_name(agent)) {
        text += &format!(" as {agent}");
    }
    if let Some(node) = parameter("node").and_then(|node| node.parse::<u16>().ok()) {
        text += &format!(" at node {node}");
    }
    text
}

/// The pattern of the route that `path` leads to, or else the first word of the path.
fn route(path: &str) -> String {
    if let Some((_, entry)) = super::OPERATIONS.iter().find(|(_, it)| it.route.matches(path)) {
        return entry.route.path.into();
    }
    if path == wire::PATH || page::has_file(path) {
        return path.into();
    }
    if path.starts_with(proxy::CALL_PATH) {
        return format!("{}{{*target}}", proxy::CALL_PATH);
    }
    let prefix = if path.starts_with("/v1/") { "/v1/" } else { "/" };
    let rest = path.strip_prefix(prefix).unwrap_or(path);
    match rest.split_once('/') {
        Some((first, _)) => format!("{prefix}{}/...", word(first)),
        None => format!("{prefix}{}", word(rest)),
    }
}

fn word(text: &str) -> &str {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphabetic() || b"._-".contains(&byte));
    if is_plain && text.len() <= MAX_WORD_BYTES { text } else { "..." }
}
