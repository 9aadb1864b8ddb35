//! The codes of errors, and the HTTP status of each.

use std::fmt;

use axum::http::StatusCode;

/// Declares [`Code`] from groups of codes that have the same status.
macro_rules! codes {
    ($($status:ident { $($(#[$doc:meta])+ $code:ident = $name:literal,)+ })+) => {
        /// What kind of error a node answered. Programs branch on this, and never on the message.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[non_exhaustive]
        pub enum Code {
            $($($(#[$doc])+ $code,)+)+
        }

        impl Code {
            /// All codes.
            pub const ALL: &[Code] = &[$($(Code::$code,)+)+];

            /// Returns the name in JSON, which does not change.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $($(Code::$code => $name,)+)+
                }
            }

            pub(crate) const fn status(self) -> StatusCode {
                match self {
                    $($(Code::$code)|+ => StatusCode::$status,)+
                }
            }
        }
    };
}

// A node that refuses a request because of the state of the mesh works as it should, so that is a
// conflict and not a server error.
codes! {
    BAD_REQUEST {
        /// The request is wrong.
        Usage = "usage",
    }
    UNAUTHORIZED {
        /// The token is missing or wrong.
        Unauthorized = "unauthorized",
    }
    FORBIDDEN {
        /// The client or the node may not do this.
        Denied = "denied",
    }
    NOT_FOUND {
        /// No key, node, agent or message has this name.
        NotFound = "not_found",
        /// No operation has this path.
        NoSuchPath = "no_such_path",
        /// A key, a topic or the name of a claim is empty or too long.
        KeyLength = "key_length",
        /// The name of a topic has a `*` in the wrong place.
        TopicName = "topic_name",
    }
    CONFLICT {
        /// Something exists already, or is in a state that does not allow this.
        Conflict = "conflict",
        /// Several nodes or agents have this name.
        Ambiguous = "ambiguous",
        /// Somebody else holds the claim.
        Taken = "taken",
        /// The claim is done.
        Done = "done",
        /// The claim has expired.
        Lost = "lost",
        /// A number would be too large.
        Overflow = "overflow",
        /// There is no capacity for more.
        QuotaExceeded = "quota_exceeded",
        /// The node does not reach a majority of the voters. The request may still take effect.
        NoMajority = "no_majority",
        /// The node knows no voters.
        NoLeaders = "no_leaders",
        /// The node is cut off from the quorum, and refuses writes.
        Partitioned = "partitioned",
        /// The clock of the node is too far from those of the others.
        WrongClock = "wrong_clock",
        /// There was no answer in time. The request may still take effect.
        Timeout = "timeout",
        /// The node has stopped, or did not answer.
        Unreachable = "unreachable",
        /// The node has left the mesh.
        Left = "left",
        /// Another process runs with the key of the node.
        KeyInUse = "key_in_use",
        /// The node has no data folder.
        NoStore = "no_store",
        /// The mesh has no operator's key.
        NoAdmissionKey = "no_admission_key",
        /// The process is not a `knhk-mesh dev` that makes faults.
        NoChaos = "no_chaos",
        /// This fault needs links over QUIC.
        NeedsQuic = "needs_quic",
        /// The mesh was not founded with `up`, so it has no invitations.
        OpenMesh = "open_mesh",
        /// The file could not be written.
        Output = "output",
        /// The node is not a member, or its writes or claims fail.
        NotReady = "not_ready",
        /// Nobody can answer the question. The field `cause` says why.
        Unanswerable = "unanswerable",
        /// Nobody waits for the answer any more.
        TooLate = "too_late",
        /// The disk has no room for the file. Nothing of it was kept.
        DiskFull = "disk_full",
        /// No node that is online sends the right bytes of the file, or takes a permanent copy.
        Unavailable = "unavailable",
    }
    PRECONDITION_FAILED {
        /// `If-Match` or another precondition is false at this node. Nothing has changed.
        PreconditionFailed = "precondition_failed",
    }
    UNPROCESSABLE_ENTITY {
        /// The `Idempotency-Key` was used for another request. Nothing has changed.
        KeyReused = "idempotency_key_reused",
    }
    PAYLOAD_TOO_LARGE {
        /// The request or its answer is too large.
        TooLarge = "too_large",
    }
    TOO_MANY_REQUESTS {
        /// The node has too much to do. Nothing has changed.
        Busy = "busy",
    }
    INTERNAL_SERVER_ERROR {
        /// The request failed for another reason, or with a code of a later release.
        Failed = "failed",
        /// The write is not on the disk of the node, but peers may have it.
        NotStored = "not_stored",
        /// The disk of the node has failed. Nothing was written.
        DiskFailed = "disk_failed",
        /// A killed node of `knhk-mesh dev` did not start again.
        Start = "start",
        /// The client does not understand the answer. A node never sends this code.
        Protocol = "protocol",
    }
}

impl Code {
    /// The errors with which any request can end.
    pub(crate) const OF_ANY_REQUEST: &[Code] = &[
        Code::Usage,
        Code::Unauthorized,
        Code::Denied,
        Code::NotFound,
        Code::Timeout,
        Code::Unreachable,
        Code::PreconditionFailed,
        Code::TooLarge,
        Code::Failed,
    ];

    /// The additional errors of a request that writes a record.
    pub(crate) const WRITE_ERRORS: &[Code] = &[
        Code::KeyLength,
        Code::Overflow,
        Code::QuotaExceeded,
        Code::Partitioned,
        Code::WrongClock,
        Code::Left,
        Code::KeyInUse,
        Code::Busy,
        Code::NotStored,
        Code::DiskFailed,
    ];

    /// Returns whether the error usually ends by itself, so that the same request may succeed
    /// later: after an election, a partition, an overload or a restart of the node.
    ///
    /// This does not say that a repetition is safe. After [`Code::NoMajority`], [`Code::Timeout`]
    /// and [`Code::Unreachable`], the request may have taken effect.
    #[must_use]
    pub const fn is_transient(self) -> bool {
        matches!(
            self,
            Code::NoMajority
                | Code::NoLeaders
                | Code::Partitioned
                | Code::NotReady
                | Code::Busy
                | Code::Timeout
                | Code::Unreachable
                | Code::Left
        )
    }

    /// Returns the code with this name, if this release knows one.
    #[must_use]
    pub fn named(name: &str) -> Option<Code> {
        Code::ALL.iter().copied().find(|code| code.name() == name)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
