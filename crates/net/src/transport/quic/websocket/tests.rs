//! Tests of unauthenticated clients at a node's TCP port. `crates/mesh/tests/tcp.rs` tests the
//! nodes that use it.

use futures_util::{SinkExt, StreamExt};
use knhk_mesh_core::identity::{Keypair, MeshId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::client::TlsStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::{WebSocketStream, client_async};

use super::*;
use crate::transport::{Event, HandshakeLimits};

const LIMIT: Duration = Duration::from_secs(60);

fn on() -> TcpSettings {
    TcpSettings { is_on: true, listens: true, port: None, proxy: None, names: Names::default() }
}

fn settings() -> Settings {
    Settings::new(Arc::new(Keypair::from_secret(&[1; 32])), MeshId([7; 32]), Profile::Normal)
}

fn node(settings: &Settings) -> (Quic, mpsc::Receiver<Event>) {
    // Another test may have the TCP port of that number.
    let nodes = std::iter::repeat_with(|| {
        let (sender, events) = mpsc::channel(8);
        let quic = Quic::bind(settings.clone(), sender).unwrap();
        quic.open_tcp(&on());
        (quic, events)
    });
    nodes.take(100).find(|(quic, _)| quic.tcp_status().failures.is_empty()).unwrap()
}

async fn open(
    node: &Quic,
    path: &str,
    origin: Option<&str>,
) -> Option<WebSocketStream<TlsStream<TcpStream>>> {
    let addr = node.local_addr;
    let stream = TcpStream::connect(addr).await.unwrap();
    let connecting = tls::connector(false).unwrap().connect(addr.ip().into(), stream);
    let stream = timeout(LIMIT, connecting).await.unwrap().ok()?;
    let mut request = format!("wss://{addr}{path}").into_client_request().unwrap();
    origin.map(|origin| request.headers_mut().insert("origin", origin.parse().unwrap()));
    Some(timeout(LIMIT, client_async(request, stream)).await.unwrap().ok()?.0)
}

#[tokio::test]
async fn web_pages_other_paths_and_plain_text_are_refused() {
    let (node, _events) = node(&settings());
    assert!(open(&node, PATH, None).await.is_some());
    assert!(open(&node, PATH, Some("https://example.org")).await.is_none());
    assert!(open(&node, "/", None).await.is_none());
    let mut plain = TcpStream::connect(node.local_addr).await.unwrap();
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let mut answer = Vec::new();
    let _ = timeout(LIMIT, plain.read_to_end(&mut answer)).await.unwrap();
    assert!(!answer.starts_with(b"HTTP"));
}

#[tokio::test]
async fn a_stranger_is_cut_off_after_too_many_too_long_or_wrong_messages() {
    let (node, _events) = node(&settings());
    let many = vec![Message::binary(vec![0; 9]); pump::MAX_UNAUTHENTICATED_MESSAGES + 1];
    for messages in [many, vec![Message::binary(vec![0; 5_000])], vec![Message::text("hello")]] {
        let mut socket = open(&node, PATH, None).await.unwrap();
        for message in messages {
            socket.send(message).await.unwrap();
        }
        // A stranger who keeps to the rules has longer than this.
        let ended = timeout(pump::UNAUTHENTICATED_TIMEOUT / 2, socket.next()).await.unwrap();
        assert!(!matches!(ended, Some(Ok(Message::Binary(_)))));
    }
}

#[tokio::test]
async fn strangers_are_limited_in_number_and_time() {
    let handshakes = HandshakeLimits { under_way: 2, ..HandshakeLimits::default() };
    let (node, _events) = node(&Settings { handshakes, ..settings() });
    let mut idle = open(&node, PATH, None).await.unwrap();
    let mut mute = TcpStream::connect(node.local_addr).await.unwrap();
    assert!(open(&node, PATH, None).await.is_none());
    tokio::time::pause();
    assert_eq!(mute.read(&mut [0; 8]).await.unwrap_or(0), 0);
    assert!(!matches!(idle.next().await, Some(Ok(Message::Binary(_)))));
    tokio::time::resume();
    assert!(open(&node, PATH, None).await.is_some());
}

#[tokio::test]
async fn only_addresses_at_which_a_member_can_be_are_dialled_and_each_once_at_a_time() {
    let at = |text: &str| text.parse::<SocketAddr>().unwrap();
    let connector = |bind| on().connector(&Settings { bind, ..settings() }, &Arc::default(), None);
    let (wide, local) = (connector(at("[::]:0")).unwrap(), connector(at("127.0.0.1:0")).unwrap());
    assert!(wide.may_dial(at("192.0.2.1:9")) && !local.may_dial(at("192.0.2.1:9")));
    for addr in ["169.254.0.7:9", "[::ffff:169.254.0.7]:9", "[fe80::7]:9", "239.0.0.1:9"] {
        assert!(!wide.may_dial(at(addr)), "{addr}");
    }
    let begin = |port| wide.begin(Target { node: None, addr: ([192, 0, 2, 1], port).into() });
    let pending: Vec<_> = [1].into_iter().chain(1..1_000).filter_map(begin).collect();
    assert_eq!(pending.len(), connect::MAX_PENDING_DIALS);
    drop(pending);
    assert!(begin(1).is_some());
}

/// Dials a server under the name `host`. It sends `answer`, inside TLS or instead of it. Returns
/// the error, and the SNI and the request that the server has got.
async fn refusal(host: &str, has_tls: bool, answer: &[u8]) -> (String, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let serving = async {
        let (mut stream, mut request) = (listener.accept().await.unwrap().0, [0; 4_096]);
        if !has_tls {
            assert_ne!(stream.read(&mut request).await.unwrap(), 0);
            stream.write_all(answer).await.unwrap();
            return String::new();
        }
        let mut stream = tls::acceptor(false).unwrap().accept(stream).await.unwrap();
        let length = stream.read(&mut request).await.unwrap();
        stream.write_all(answer).await.unwrap();
        stream.flush().await.unwrap();
        let name = stream.get_ref().1.server_name().unwrap_or("none");
        format!("{name} {}", String::from_utf8_lossy(&request[..length]))
    };
    let dialling = async {
        let (tls, stream) = (tls::connector(false).unwrap(), TcpStream::connect(addr).await);
        upgrade::upgrade(&tls, stream.unwrap(), &host.parse().unwrap()).await.err().unwrap()
    };
    timeout(LIMIT, async { tokio::join!(dialling, serving) }).await.unwrap()
}

#[tokio::test]
async fn a_name_is_sent_in_sni_and_host() {
    for (host, sni, header) in [
        ("vm.example.org.:443", "vm.example.org", "vm.example.org"),
        ("vm:8443", "vm", "vm:8443"),
        ("[2001:db8::1]:443", "none", "[2001:db8::1]:443"),
    ] {
        let (_, seen) = refusal(host, true, b"HTTP/1.1 404 -\r\n\r\n").await;
        assert!(seen.starts_with(&format!("{sni} GET {PATH} ")), "{seen}");
        assert!(seen.contains(&format!("Host: {header}\r\n")), "{seen}");
    }
}

#[tokio::test]
async fn the_refusal_of_a_reverse_proxy_names_its_cause() {
    for (has_tls, answer, cause) in [
        (true, &b"HTTP/1.1 404 -\r\n\r\n"[..], "404: it does not route this name"),
        (true, b"HTTP/1.1 502 -\r\n\r\n", "502: it does not reach the node"),
        (true, b"HTTP/1.1 401 -\r\n\r\n", "401: it wants a login"),
        (false, b"HTTP/1.1 400 -\r\n\r\n", "does not speak TLS"),
        // The alerts protocol_version and unrecognized_name.
        (false, b"\x15\x03\x03\x00\x02\x02\x46", "does not offer TLS 1.3"),
        (false, b"\x15\x03\x03\x00\x02\x02\x70", "no site of this name"),
        (false, b"", "closes the connection"),
    ] {
        let (error, _) = refusal("vm:443", has_tls, answer).await;
        assert!(error.contains(cause), "{error}");
    }
}
