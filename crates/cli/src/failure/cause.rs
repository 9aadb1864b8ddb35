//! Error codes, and the exit code that each leads to.

use knhk_mesh_gateway::Code;
use serde::Serialize;

use super::exit;

/// The codes that only the command line has. In JSON they are in snake case, and do not change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Local {
    Admission,
    AgentRefused,
    AgentUnavailable,
    Backup,
    BadConfiguration,
    Bind,
    Certificate,
    Command,
    ControlSocket,
    Damaged,
    DataDir,
    Declined,
    Detach,
    Drill,
    Exercise,
    File,
    Folder,
    Git,
    Identity,
    InUse,
    Input,
    Interrupted,
    Invitation,
    Invite,
    Json,
    Key,
    Latency,
    Man,
    Mcp,
    Membership,
    MissingCommit,
    NeedsWorktree,
    NoSystemd,
    NodeStopped,
    NotAMember,
    NotConverged,
    NotHandedOver,
    NotRunnable,
    /// The node runs an older release than this command.
    OlderNode,
    OpenFiles,
    Process,
    Report,
    Runtime,
    Scenario,
    Service,
    Signals,
    Simulation,
    Time,
    /// The command's own timeout. If the node reports a timeout, the code is [`Code::Timeout`].
    Timeout,
    Unhealthy,
    Unreadable,
    UnreadyWorktree,
    Unwritable,
    Upgrade,
    Verdict,
    Write,
}

/// The code of any error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    /// A code of the gateway, which a node can return too.
    Shared(Code),
    Local(Local),
}

impl From<Code> for Cause {
    fn from(code: Code) -> Self {
        Cause::Shared(code)
    }
}

impl From<Local> for Cause {
    fn from(code: Local) -> Self {
        Cause::Local(code)
    }
}

impl Cause {
    pub(super) fn name(self) -> serde_json::Value {
        match self {
            Cause::Shared(code) => code.name().into(),
            Cause::Local(code) => serde_json::json!(code),
        }
    }

    pub(super) fn exit_code(self) -> u8 {
        use {Code as C, Local as L};
        match self {
            Cause::Shared(C::Usage | C::KeyLength | C::TopicName | C::Ambiguous)
            | Cause::Local(L::Latency) => exit::WRONG_USAGE,
            Cause::Shared(C::Unreachable | C::Left | C::Protocol | C::Unavailable) => {
                exit::UNREACHABLE
            }
            Cause::Shared(C::TooLate) | Cause::Local(L::Timeout) => exit::TIMEOUT,
            Cause::Shared(C::NotFound) => exit::NOT_FOUND,
            Cause::Shared(C::Conflict) | Cause::Local(L::InUse) => exit::CONFLICT,
            Cause::Shared(C::Partitioned | C::NoMajority | C::NoLeaders) => exit::PARTITIONED,
            Cause::Shared(C::Denied) => exit::DENIED,
            Cause::Shared(C::Taken) => exit::TAKEN,
            Cause::Shared(C::Done) => exit::DONE,
            Cause::Shared(C::Lost) => exit::LOST,
            Cause::Shared(C::Unanswerable) => exit::UNANSWERABLE,
            Cause::Local(
                L::Admission | L::BadConfiguration | L::NotAMember | L::NotRunnable | L::Upgrade,
            ) => exit::BAD_CONFIGURATION,
            Cause::Shared(C::KeyInUse) => exit::KEY_IN_USE,
            Cause::Local(L::Interrupted) => exit::INTERRUPTED,
            _ => exit::FAILED,
        }
    }
}
