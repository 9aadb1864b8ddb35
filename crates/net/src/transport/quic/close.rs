//! Maps between QUIC close codes and the errors of links and dials. A connection is closed with one
//! of the codes of [`Close`]. A denied node also gets its signed denial as the close reason:
//!
//! ```text
//!   close ── code 3; reason: the denial, as a message ──► checked and stored by the denied node
//! ```
//!
//! It has no link over which it could learn of the denial, and would otherwise go on as if it were
//! alone. A denied node that dials gets the denial at most every 10 s, and is refused by TLS in
//! between.

use knhk_mesh_core::OLDEST_PROTOCOL_VERSION;
use knhk_mesh_core::messages::Close;
use quinn::{Connection, ConnectionError, TransportErrorCode, VarInt};
use rustls::AlertDescription;

use super::certificates_of;
use crate::admission::Trust;
use crate::protocol::batch::BatchError;
use crate::transport::{DialError, Down};

/// The part of QUIC's error codes that carries TLS alerts (RFC 9001, 4.8).
const ALERTS: std::ops::RangeInclusive<u64> = 0x100..=0x1ff;

/// The reason of [`Close::Denied`] for a peer without the user's key. No denial is this short.
const OTHER_USER: &[u8] = b"user";

pub(super) fn code(why: Close) -> VarInt {
    VarInt::from_u32(why.code())
}

fn close_of(code: VarInt) -> Option<Close> {
    Close::ALL.into_iter().find(|close| u64::from(close.code()) == code.into_inner())
}

/// Closes a connection. The reason carries the peer's denial, or the oldest protocol version with
/// which this node links.
pub(super) fn close(connection: &Connection, why: Close, trust: &Trust) {
    // A denial has at most 533 bytes, so QUIC does not truncate it. Only a node's own departure
    // can be longer, which that node knows already.
    let denial = match why {
        Close::Denied => certificates_of(connection).map(|chain| trust.denial_of(&chain)),
        Close::Version => Some(vec![OLDEST_PROTOCOL_VERSION].into()),
        _ => None,
    };
    connection.close(code(why), &denial.unwrap_or_default());
}

/// Closes a connection whose peer has not shown this user's key.
pub(super) fn refuse_other_user(connection: &Connection) {
    connection.close(code(Close::Denied), OTHER_USER);
}

/// If the peer closed the connection with a denial of this node, gives it to `trust`.
pub(super) fn receive_denial(connection: &Connection, trust: &Trust) {
    if let Some(ConnectionError::ApplicationClosed(end)) = connection.close_reason()
        && close_of(end.error_code) == Some(Close::Denied)
    {
        trust.receive_denial(&end.reason);
    }
}

/// Converts the close reason of a link's connection.
pub(super) fn link_error(connection: &Connection) -> Down {
    match connection.close_reason() {
        Some(ConnectionError::ApplicationClosed(close)) => {
            Down::ClosedByPeer(close_of(close.error_code))
        }
        Some(ConnectionError::TimedOut) => Down::Silent,
        _ => Down::Lost,
    }
}

/// The close code for a handshake that failed at this end.
pub(super) fn close_for(why: &DialError) -> Close {
    match why {
        DialError::NotAdmitted | DialError::PassEnded | DialError::OtherUser => Close::Denied,
        DialError::OtherVersion(_) => Close::Version,
        DialError::AlreadyLinked | DialError::AlreadyDialling | DialError::Myself => {
            Close::Duplicate
        }
        DialError::NoRoom | DialError::Full => Close::Full,
        DialError::Handshake(_) | DialError::Dates => Close::Protocol,
        _ => Close::Leaving,
    }
}

pub(super) fn malformed(error: &BatchError) -> DialError {
    match error {
        BatchError::Version(theirs) => DialError::OtherVersion(*theirs),
        _ => DialError::Handshake(error.to_string()),
    }
}

/// Converts the error of a failed handshake. Text that the peer sent is left out, because this
/// error may be printed to a terminal.
pub(super) fn dial_error(error: &ConnectionError) -> DialError {
    match error {
        ConnectionError::TransportError(error) => handshake_error(error.code, || error.to_string()),
        ConnectionError::ConnectionClosed(close) => {
            handshake_error(close.error_code, || close.error_code.to_string())
        }
        ConnectionError::ApplicationClosed(close)
            if close_of(close.error_code) == Some(Close::Version) && !close.reason.is_empty() =>
        {
            DialError::OtherVersion(close.reason[0])
        }
        ConnectionError::ApplicationClosed(close)
            if close_of(close.error_code) == Some(Close::Denied) && close.reason == OTHER_USER =>
        {
            DialError::OtherUser
        }
        ConnectionError::ApplicationClosed(close) => close_of(close.error_code).map_or_else(
            || DialError::Handshake(format!("closed with code {}", close.error_code)),
            DialError::from,
        ),
        ConnectionError::TimedOut => DialError::TimedOut,
        other => DialError::Handshake(other.to_string()),
    }
}

/// Finds the reason of a failed TLS handshake by its alert, which both ends see.
fn handshake_error(error: TransportErrorCode, text: impl Fn() -> String) -> DialError {
    let number = u64::from(error);
    if error == TransportErrorCode::CONNECTION_REFUSED {
        return DialError::Busy;
    }
    if !ALERTS.contains(&number) {
        return DialError::Handshake(text());
    }
    match AlertDescription::from((number & 0xff) as u8) {
        AlertDescription::BadCertificate => DialError::WrongKey,
        AlertDescription::AccessDenied => DialError::NotAdmitted,
        AlertDescription::CertificateExpired => DialError::Dates,
        AlertDescription::NoApplicationProtocol => DialError::OtherMesh,
        _ => DialError::Handshake(text()),
    }
}
