//! Sorts the failed dials of a join by what the user can do about them.
//!
//! The released errors `DialError` and `InvitationRefused::NoAnswer` hold nothing but text. So the
//! code that writes a cause and the code that recognises it share the constants of this module.

/// Begins the cause if a TCP connection did not become a WebSocket.
pub(super) const TCP_CONNECTS: &str = "TCP connects, but ";
/// Begins the cause if a proxy has opened no tunnel.
pub(super) const THE_PROXY: &str = "the proxy ";
pub(super) const PROXY_UNREACHABLE: &str = "cannot be reached (";
pub(super) const PROXY_WANTS_PASSWORD: &str = "wants another user or password";
pub(super) const PROXY_IS_NOT_HTTP: &str = "does not answer as an HTTP proxy";
pub(super) const NAME_NOT_FOUND: &str = "name not found";

/// Why no address of an invitation has answered. Of several causes, the first of these counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum NoAnswerCause {
    /// Something accepts TCP connections at an address, but it is not a node.
    NotANode,
    /// The proxy cannot be reached, wants another password, or is not an HTTP proxy.
    ProxyFailed,
    /// The proxy works, but has opened no tunnel to an address.
    ProxyRefused,
    /// The name of a host was not found.
    NameNotFound,
    /// Nothing more is known, as after a timeout.
    Unknown,
}

impl NoAnswerCause {
    /// The cause in the text of an `InvitationRefused::NoAnswer`.
    #[must_use]
    pub fn of(failed_dials: &str) -> Self {
        if failed_dials.contains(TCP_CONNECTS) {
            return Self::NotANode;
        }

        if failed_dials.contains(THE_PROXY) {
            let faults = [PROXY_UNREACHABLE, PROXY_WANTS_PASSWORD, PROXY_IS_NOT_HTTP];
            let has_failed = faults.iter().any(|fault| failed_dials.contains(fault));
            return if has_failed { Self::ProxyFailed } else { Self::ProxyRefused };
        }

        if failed_dials.contains(NAME_NOT_FOUND) {
            return Self::NameNotFound;
        }
        Self::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::DialError;
    use crate::transport::quic::websocket::proxy::Refusal;

    fn cause_of(error: &DialError) -> NoAnswerCause {
        NoAnswerCause::of(&format!("10.0.0.1:9000 ({}), ada ({error})", DialError::TimedOut))
    }

    #[test]
    fn each_failed_dial_has_its_cause() {
        let not_a_node = DialError::Handshake(format!("{TCP_CONNECTS}ada answers 404"));
        assert_eq!(cause_of(&not_a_node), NoAnswerCause::NotANode);
        assert_eq!(cause_of(&DialError::NotFound("ada".into())), NoAnswerCause::NameNotFound);
        assert_eq!(cause_of(&DialError::TimedOut), NoAnswerCause::Unknown);

        for (refusal, cause) in [
            (Refusal::Unreachable("refused".into()), NoAnswerCause::ProxyFailed),
            (Refusal::Password, NoAnswerCause::ProxyFailed),
            (Refusal::NoHttp, NoAnswerCause::ProxyFailed),
            (Refusal::Forbidden, NoAnswerCause::ProxyRefused),
            (Refusal::Status(502), NoAnswerCause::ProxyRefused),
            (Refusal::Silent, NoAnswerCause::ProxyRefused),
        ] {
            let error = DialError::Unreachable(format!("{THE_PROXY}squid:3128 {refusal}"));
            assert_eq!(cause_of(&error), cause, "{error}");
        }
    }
}
