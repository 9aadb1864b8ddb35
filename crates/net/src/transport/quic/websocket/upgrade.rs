//! The client's TLS handshake and WebSocket upgrade. Their errors name the likely cause, because
//! the other end is often a reverse proxy or a load balancer.

use std::io;

use rustls::AlertDescription;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

use super::proxy::HTTPS_PORT;
use super::{PATH, pump};
use crate::host::Host;

pub(super) type Socket = WebSocketStream<TlsStream<TcpStream>>;

/// Opens a WebSocket on `stream`. A name goes into SNI and `Host` (RFC 6455, section 4.1). An error
/// continues a sentence whose subject is `host`, and quotes nothing that the server has sent.
pub(super) async fn upgrade(
    tls: &TlsConnector,
    stream: TcpStream,
    host: &Host,
) -> Result<Socket, String> {
    let name = ServerName::try_from(host.name().to_owned())
        .map_err(|_| "is not a valid TLS server name")?;
    let stream = tls.connect(name, stream).await.map_err(|error| of_tls(&error))?;
    let authority = match host.port() {
        Some(HTTPS_PORT) if host.ip().is_none() => host.name().to_owned(),
        _ => host.to_string(),
    };
    let url = format!("wss://{authority}{PATH}");
    match client_async_with_config(url, stream, Some(pump::limits())).await {
        Ok((socket, _)) => Ok(socket),
        Err(Error::Http(response)) => Err(of_status(response.status().as_u16())),
        Err(_) => Err("does not complete the WebSocket upgrade".into()),
    }
}

fn of_tls(error: &io::Error) -> String {
    use rustls::Error::{AlertReceived, InvalidMessage, PeerIncompatible};
    match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(AlertReceived(AlertDescription::UnrecognisedName)) => {
            "refuses TLS, because it has no site of this name".into()
        }
        Some(AlertReceived(AlertDescription::ProtocolVersion) | PeerIncompatible(_)) => {
            "does not offer TLS 1.3".into()
        }
        Some(AlertReceived(AlertDescription::HandshakeFailure)) => {
            "refuses TLS: it needs TLS 1.3, and a certificate for this name".into()
        }
        Some(InvalidMessage(_)) => "does not speak TLS".into(),
        Some(other) => format!("fails the TLS handshake: {other}"),
        None => "closes the connection during the TLS handshake: it has no route for this name, \
                 or the node is down or busy"
            .into(),
    }
}

fn of_status(status: u16) -> String {
    let cause = match status {
        400 | 426 => "it does not pass a WebSocket upgrade on",
        401 | 403 | 407 => "it wants a login, or refuses this machine",
        500..=599 => {
            "it does not reach the node. The node has to run, and needs HTTPS with TLS 1.3, no \
             certificate check, and the headers Upgrade and Connection"
        }
        _ => {
            return format!(
                "answers HTTP {status}: it does not route this name and {PATH} to a node"
            );
        }
    };
    format!("answers HTTP {status}: {cause}")
}
