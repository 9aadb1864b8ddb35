//! The right that an operation needs, and its check against the client's token and the node's pass
//! (ADR 0096).

use std::sync::Arc;

use knhk_mesh::{Rights, Verb};

use super::readable::{Kind, Readable};
use crate::error::{Code, Error};
use crate::state::AgentToken;
use crate::state::workers::ConnectedWorkers;

/// What a client needs for the operation `O`.
pub enum Needs<O> {
    /// Nothing. The operation only describes the mesh, or its handler leaves out the names that the
    /// client may not read.
    Look,
    /// The operation only reads, and the function checks that the client may read those names.
    Read(fn(&O, &Authority) -> Result<(), Error>),
    /// Any right, if the client has an agent token. The operation changes only what belongs to the
    /// agent itself, such as its inbox.
    Own,
    /// The right that the text names for the OpenAPI document, and that the function checks.
    Right(&'static str, fn(&O, &Authority) -> Result<(), Error>),
    /// The socket or the node's token. An agent token is not enough.
    Node,
    /// The socket without a token: the operation names local files, returns a secret, or changes
    /// who has access.
    Socket,
    /// The socket without a token, or the token of `knhk-mesh page --allow-freeze`.
    Freeze,
}

impl<O> Needs<O> {
    /// Returns the value of `x-right` in the OpenAPI document.
    pub(crate) const fn name(&self) -> &'static str {
        match self {
            Needs::Look | Needs::Read(_) => "look",
            Needs::Own => "own",
            Needs::Right(name, _) => name,
            Needs::Node => "node",
            Needs::Socket => "socket",
            Needs::Freeze => "freeze",
        }
    }

    /// Checks all that does not depend on the parameters.
    pub(super) fn admit(&self, may: &Authority) -> Result<(), Error> {
        match self {
            Needs::Look | Needs::Read(_) | Needs::Right(..) => Ok(()),
            Needs::Own => may.act(),
            Needs::Node => may.without_agent_token(),
            Needs::Socket => may.socket(),
            Needs::Freeze => may.freeze(),
        }
    }

    /// Checks the rest.
    pub(super) fn check(&self, operation: &O, may: &Authority) -> Result<(), Error> {
        match self {
            Needs::Right(_, check) | Needs::Read(check) => check(operation, may),
            _ => Ok(()),
        }
    }
}

/// How a request has reached the node.
#[derive(Clone)]
pub(crate) struct Origin {
    /// Whether it arrived on the socket, which only the owner of the node can open.
    pub(crate) is_socket: bool,
    /// Whether it came with the token that may freeze members.
    pub(crate) has_freeze_token: bool,
    /// The agent token that came with it. On the socket too, it limits the request.
    pub(crate) token: Option<Arc<AgentToken>>,
    /// The workers of its connection, if that is a long one.
    pub(crate) workers: Option<Arc<ConnectedWorkers>>,
}

/// What a request may do: all that both its token and the node's pass allow.
pub struct Authority {
    pub(super) origin: Origin,
    pub(super) pass: Rights,
}

impl Authority {
    pub(crate) const fn new(origin: Origin, pass: Rights) -> Self {
        Authority { origin, pass }
    }

    /// The token, for work that outlasts the request.
    pub(crate) fn owned_token(&self) -> Option<Arc<AgentToken>> {
        self.origin.token.clone()
    }

    pub(crate) fn workers(&self) -> Option<&Arc<ConnectedWorkers>> {
        self.origin.workers.as_ref()
    }

    pub(crate) fn token(&self) -> Option<&AgentToken> {
        self.origin.token.as_deref()
    }

    /// Whether the token or the pass lacks some right.
    pub(crate) fn is_limited(&self) -> bool {
        self.token().is_some() || !self.pass.is_all()
    }

    /// The names of this kind that the request may read.
    pub(crate) fn readable(&self, kind: Kind) -> Readable {
        Readable::of(self.token(), kind)
    }

    /// Checks that the request may read the tasks of `queue`.
    pub(crate) fn read_queue(&self, queue: &str) -> Result<(), Error> {
        self.readable(Kind::Queue).require(queue)
    }

    /// The same for the queue of `QUEUE/ID`.
    pub(crate) fn read_task(&self, task: &str) -> Result<(), Error> {
        self.read_queue(task.split_once('/').map_or(task, |(queue, _)| queue))
    }

    /// Checks for the right to do `verb` with `name`.
    pub(crate) fn require(&self, verb: Verb, name: impl AsRef<[u8]>) -> Result<(), Error> {
        self.require_bytes(verb, name.as_ref())
    }

    fn require_bytes(&self, verb: Verb, name: &[u8]) -> Result<(), Error> {
        self.pass.require_bytes(verb, name)?;
        let Some(token) = self.token() else { return Ok(()) };
        token.rights.actions.require_bytes(verb, name).map_err(|missing| {
            let message = format!("{missing} in the token of {}", token.agent);
            let help = "nothing was changed; the user of the node can grant it, with --allow for \
                        `knhk-mesh token create` or `knhk-mesh mcp`";
            Error { message, help: help.into(), ..Error::from(missing) }
        })
    }

    /// Checks that `verb` is allowed for some name. A refusal names `name`.
    pub(crate) fn require_any(&self, verb: Verb, name: &str) -> Result<(), Error> {
        let has_verb = self.token().is_none_or(|token| token.rights.actions.allows_any(verb));
        if has_verb && self.pass.allows_any(verb) { Ok(()) } else { self.require(verb, name) }
    }

    /// Checks that the request may speak as `agent`.
    pub(crate) fn name(&self, agent: &str) -> Result<(), Error> {
        let Some(token) = self.token().filter(|token| token.agent != agent) else { return Ok(()) };
        let message = format!("this token is for the agent {}, not for {agent:?}", token.agent);
        Err(Error::with_code(Code::Denied, message, "use the name of the token"))
    }

    /// Checks that the request may do more than look.
    pub(crate) fn act(&self) -> Result<(), Error> {
        let Some(token) = self.token().filter(|token| token.rights.actions.iter().next().is_none())
        else {
            return Ok(());
        };
        let message = format!("the token of {} is read-only", token.agent);
        Err(Error::with_code(Code::Denied, message, "use a token with a right besides `read`"))
    }

    fn without_agent_token(&self) -> Result<(), Error> {
        let Some(_) = self.token() else { return Ok(()) };
        let message = "no agent token allows this operation";
        Err(Error::with_code(Code::Denied, message, "ask the user of the node to do it"))
    }

    /// Checks that the request may ask the node to freeze or unfreeze a member.
    pub(crate) fn freeze(&self) -> Result<(), Error> {
        self.without_agent_token()?;
        if self.origin.is_socket || self.origin.has_freeze_token {
            return Ok(());
        }
        let message = "this token cannot freeze or unfreeze a member";
        let help = "use the command line on the node's socket, or the address that `knhk-mesh page \
                    --allow-freeze` prints";
        Err(Error::with_code(Code::Denied, message, help))
    }

    /// Checks that the request came on the socket, and without an agent token.
    pub(crate) fn socket(&self) -> Result<(), Error> {
        self.without_agent_token()?;
        if self.origin.is_socket {
            return Ok(());
        }
        let message = "this operation is only available on the node's socket";
        let help = "use the command line, or control.sock in the data folder";
        Err(Error::with_code(Code::Denied, message, help))
    }
}
