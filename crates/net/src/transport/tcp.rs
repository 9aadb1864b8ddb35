//! Unencrypted TCP, for development on one host. Peers prove their keys in the handshake, but what
//! follows is neither encrypted nor authenticated. Therefore it binds to loopback only, unless the
//! settings are insecure.
//!
//! ```text
//! dialler ──► magic; mesh, id, nonce
//!         ◄── status; if good: mesh, id, nonce; signature; proof of the user
//!         ──► status; if good: signature; proof of the user
//!         ◄── status: a full node or a duplicate link is refused here
//! both    ──► batches ... ──► 0xff, close code
//! ```
//!
//! Each signature covers both ids, both nonces, the mesh, and the role of the signer. So it is
//! valid for one end of one connection only. The proof of a user also covers the addresses of both
//! sockets. Otherwise a stranger could forward the handshake, and then use the link itself.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::identity::{NodeId, Signer};
use knhk_mesh_core::messages::Close;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::limits::HalfOpen;
use super::link::{Connection, Link};
use super::state::{Dial, TransportState};
use super::user_check::{self, Peer, Socket};
use super::{BindError, DialError, Down, Event, Settings, Target};
use crate::admission::{Role, Trust, UserProof};
use crate::dropped::Dropped;
use crate::host::canonical;
use crate::protocol::batch::{self, BatchError, HEADER_BYTES, Header};

/// A link ends if its peer reads nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long it may take to send the close code.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);
/// The first byte of the close message, with which no batch starts. The close code follows, then
/// zeros.
const CLOSE_BYTE: u8 = 0xff;
/// The delay after a failed accept, such as for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
const BACKLOG: u32 = 1_024;
/// The buffer of a body grows in steps, so that an announced length alone allocates little.
const STEP_BYTES: usize = 64 * 1_024;

/// The TCP transport.
pub struct Tcp {
    local: Arc<TransportState>,
    local_addr: SocketAddr,
    runtime: Handle,
    tasks: [JoinHandle<()>; 2],
}

impl Tcp {
    pub(super) fn bind(settings: Settings, events: mpsc::Sender<Event>) -> Result<Self, BindError> {
        Self::bind_with(settings.trust(Default::default())?, settings, events)
    }

    pub(super) fn bind_with(
        trust: Arc<Trust>,
        settings: Settings,
        events: mpsc::Sender<Event>,
    ) -> Result<Self, BindError> {
        let addr = settings.bind;
        let listener = listen(addr).map_err(|source| BindError::Socket { addr, source })?;
        let local_addr =
            listener.local_addr().map_err(|source| BindError::Socket { addr, source })?;

        let local = Arc::new(TransportState::new(settings, trust, events));
        let runtime = Handle::current();
        let tasks = [
            runtime.spawn(
                local.background.watch("TCP listener", accept_loop(local.clone(), listener)),
            ),
            runtime.spawn(
                local
                    .background
                    .watch("admission checks", local.clone().watch_admission(|| {}, |_| {})),
            ),
        ];
        Ok(Tcp { local, local_addr, runtime, tasks })
    }

    pub(super) fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    pub(super) fn local(&self) -> &TransportState {
        &self.local
    }

    pub(super) fn dial(&self, target: Target) {
        self.runtime.spawn(self.local.background.watch("link", dial(self.local.clone(), target)));
    }

    pub(super) async fn shutdown(&self, grace: Duration) {
        self.tasks.iter().for_each(JoinHandle::abort);
        self.local.shutdown(grace).await;
    }
}

impl Drop for Tcp {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
        self.local.close_links();
    }
}

/// Tells the tasks of a link to end.
#[derive(Clone, Default)]
struct TcpConnection(Arc<Notify>);

impl Connection for TcpConnection {
    /// The peer gets the reason from the writer.
    fn close(&self, _why: Close) {
        // Unlike `notify_waiters`, this also reaches a task that is busy now.
        self.0.notify_one();
    }
}

fn listen(addr: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)
}

async fn accept_loop(local: Arc<TransportState>, listener: TcpListener) {
    loop {
        let Some((stream, addr)) = listener.accept().await.or_debug("no connection was accepted")
        else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        // To refuse a connection, the stream is dropped.
        if let Ok(half_open) = local.begin_handshake((addr.ip(), None), true, Instant::now()) {
            tokio::spawn(
                local.background.watch("link", accept(local.clone(), half_open, stream, addr)),
            );
        }
    }
}

async fn accept(
    local: Arc<TransportState>,
    half_open: HalfOpen,
    mut stream: TcpStream,
    addr: SocketAddr,
) {
    let handshake = accept_handshake(&local, &mut stream);
    let node = match timeout(local.settings.handshake_timeout, handshake).await {
        Ok(Ok(node)) => node,
        Ok(Err(why)) => return local.accept_failed(&why),
        Err(_) => return local.count_failure(&DialError::TimedOut),
    };
    drop(half_open);
    let connection = TcpConnection::default();
    let link = Link::new(node, addr, false, connection.clone());
    let added = local.add_link(&link);
    let status = added.as_ref().err().map_or(GOOD, |why| CLOSE | why.code() as u8);
    let sent = timeout(CLOSE_TIMEOUT, stream.write_all(&[status])).await;
    match added {
        Ok(replaced) => {
            if !matches!(sent, Ok(Ok(()))) {
                link.end(Down::Lost);
            }
            run(&local, link, replaced, stream, connection).await;
        }
        Err(why) => local.count_failure(&why.into()),
    }
}

async fn dial(local: Arc<TransportState>, target: Target) {
    let mut dial = match local.links.begin_dial(target, false) {
        Ok(dial) => dial,
        Err(why) => return local.dial_failed(target, why).await,
    };
    let connect = async {
        let mut stream = TcpStream::connect(target.addr)
            .await
            .map_err(|error| DialError::Unreachable(error.to_string()))?;
        let node = dial_handshake(&local, target.node, &mut dial, &mut stream).await?;
        Ok((stream, node))
    };
    let connected = timeout(local.settings.handshake_timeout, connect).await;
    let connected = connected.unwrap_or(Err(DialError::TimedOut));
    let added = connected.and_then(|(stream, node)| {
        let connection = TcpConnection::default();
        let link = Link::new(node, target.addr, true, connection.clone());
        let replaced = local.add_link(&link)?;
        Ok((link, replaced, stream, connection))
    });
    drop(dial);
    match added {
        Ok((link, replaced, stream, connection)) => {
            run(&local, link, replaced, stream, connection).await;
        }
        Err(why) => local.dial_failed(target, why).await,
    }
}

async fn run(
    local: &TransportState,
    link: Link,
    replaced: Option<Link>,
    stream: TcpStream,
    connection: TcpConnection,
) {
    let mut why = Down::Lost;
    if stream.set_nodelay(true).is_ok() && local.up(&link, replaced).await {
        let (from_peer, to_peer) = stream.into_split();
        let compress = local.settings.compression;
        let mut writer = tokio::spawn(
            local
                .background
                .watch("link", write_batches(link.clone(), to_peer, compress, connection.clone())),
        );
        why = tokio::select! {
            why = read_batches(local, &link, from_peer) => why,
            () = connection.0.notified() => Down::Lost,
        };
        link.end(link.ended().unwrap_or(why));
        // The writer sends the close code. A peer that reads nothing must not delay the end.
        if timeout(2 * CLOSE_TIMEOUT, &mut writer).await.is_err() {
            writer.abort();
        }
    }
    link.outbox().set_flushed();
    local.down(&link, why).await;
}

async fn write_batches(
    link: Link,
    mut to_peer: OwnedWriteHalf,
    compress: bool,
    connection: TcpConnection,
) {
    while let Some(batch) = link.outbox().next().await {
        let bytes = batch::encode(batch.lane, &batch.messages, compress);
        link.traffic_counters().sent(bytes.len(), batch.messages.len());
        match timeout(STALL_TIMEOUT, to_peer.write_all(&bytes)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => break,
            Err(_) => {
                link.will_end(Down::Stalled);
                return connection.0.notify_one();
            }
        }
    }
    // Without another reason, this node is shutting down. The peer closes its end when it has read
    // everything, and then the reader ends.
    link.will_end(Down::ClosedHere(Close::Leaving));
    let code = link.ended().map_or(Close::Leaving, Down::code);
    let mut end = [0; HEADER_BYTES];
    end[..2].copy_from_slice(&[CLOSE_BYTE, code.code() as u8]);
    let _ = timeout(CLOSE_TIMEOUT, to_peer.write_all(&end)).await;
    let _ = timeout(CLOSE_TIMEOUT, to_peer.shutdown()).await;
}

async fn read_batches(local: &TransportState, link: &Link, mut from_peer: OwnedReadHalf) -> Down {
    loop {
        let mut head = [0; HEADER_BYTES];
        if from_peer.read_exact(&mut head).await.is_err() {
            return Down::Lost;
        }
        if head[0] == CLOSE_BYTE {
            return Down::ClosedByPeer(Close::ALL.get(usize::from(head[1])).copied());
        }
        let read = match Header::parse(&head) {
            Ok(header) => read_body(&mut from_peer, &head, header.body_bytes).await,
            Err(error) => Err(error),
        };
        match read.and_then(|bytes| Ok((bytes.len(), batch::decode(&bytes)?))) {
            Ok((bytes, (lane, messages))) => {
                if !local.deliver(link, bytes, lane, messages).await {
                    return Down::Lost;
                }
            }
            Err(error) => {
                local.protocol_error(link, error);
                return Down::Protocol(error);
            }
        }
    }
}

async fn read_body(
    from_peer: &mut OwnedReadHalf,
    head: &[u8; HEADER_BYTES],
    body_bytes: usize,
) -> Result<Bytes, BatchError> {
    let mut bytes = head.to_vec();
    let length = HEADER_BYTES + body_bytes;
    while bytes.len() < length {
        let filled = bytes.len();
        bytes.resize(length.min(filled + STEP_BYTES), 0);
        let read = from_peer.read_exact(&mut bytes[filled..]).await;
        read.map_err(|_| BatchError::Truncated)?;
    }
    Ok(bytes.into())
}

const MAGIC: [u8; 16] = *b"knhk-mesh tcp/1\n";
const DOMAIN: &[u8] = b"knhk-mesh tcp hello v1\0";
/// The status byte is zero, or the position in [`FAULTS`] plus one, or a close code with [`CLOSE`].
const GOOD: u8 = 0;
const CLOSE: u8 = 0x80;
const FAULTS: [DialError; 6] = [
    DialError::OtherMesh,
    DialError::NotAdmitted,
    DialError::WrongKey,
    DialError::Myself,
    DialError::AlreadyLinked,
    DialError::OtherUser,
];
/// The status of [`DialError::AlreadyLinked`].
const LINKED: u8 = 5;
/// Ends the nonce of a node that has a user's key. Protocol version 7 reads no further field, and
/// the signatures keep anybody from removing this.
const HAS_USER_KEY: &[u8; 8] = b"userkey1";

struct Hello {
    mesh: [u8; 32],
    node: [u8; 32],
    nonce: [u8; 32],
}

impl Hello {
    fn own(local: &TransportState) -> Result<Self, DialError> {
        let mut nonce = [0; 32];
        getrandom::fill(&mut nonce).map_err(|error| DialError::Handshake(error.to_string()))?;
        if local.trust.user.is_some() {
            nonce[32 - HAS_USER_KEY.len()..].copy_from_slice(HAS_USER_KEY);
        }
        Ok(Hello { mesh: local.settings.mesh.0, node: local.own.0, nonce })
    }

    async fn read(stream: &mut TcpStream) -> Result<Self, DialError> {
        let mut hello = Hello { mesh: [0; 32], node: [0; 32], nonce: [0; 32] };
        for part in [&mut hello.mesh, &mut hello.node, &mut hello.nonce] {
            stream.read_exact(part).await.map_err(io_error)?;
        }
        Ok(hello)
    }

    fn to_bytes(&self) -> [u8; 96] {
        let mut bytes = [0; 96];
        bytes[..32].copy_from_slice(&self.mesh);
        bytes[32..64].copy_from_slice(&self.node);
        bytes[64..].copy_from_slice(&self.nonce);
        bytes
    }
}

/// The exchange of the users' proofs on one connection.
struct UserProofs {
    /// Whether both ends have a key, so that each sends a proof behind its signature.
    are_sent: bool,
    binding: Vec<u8>,
    peer_addr: SocketAddr,
}

impl UserProofs {
    /// For the end that has `role`.
    fn new(stream: &TcpStream, role: Role, hellos: [&Hello; 2]) -> Result<Self, DialError> {
        let own_addr = canonical(stream.local_addr().map_err(io_error)?);
        let peer_addr = canonical(stream.peer_addr().map_err(io_error)?);
        let addresses = match role {
            Role::Dialler => format!("{own_addr} {peer_addr}"),
            Role::Acceptor => format!("{peer_addr} {own_addr}"),
        };

        let [dialler, acceptor] = hellos.map(Hello::to_bytes);
        let binding = [&dialler[..], &acceptor[..], addresses.as_bytes()].concat();
        let are_sent = hellos.iter().all(|hello| hello.nonce.ends_with(HAS_USER_KEY));
        Ok(UserProofs { are_sent, binding, peer_addr })
    }

    /// What the end with `role` sends behind its signature.
    fn own(&self, local: &TransportState, role: Role) -> Vec<u8> {
        match &local.trust.user {
            Some(user) if self.are_sent => user.key.prove(role, &self.binding).to_vec(),
            _ => Vec::new(),
        }
    }

    /// Reads and checks the proof of `node`, which has `role`. A refusal is sent to it.
    async fn check(
        &self,
        local: &TransportState,
        stream: &mut TcpStream,
        node: NodeId,
        role: Role,
    ) -> Result<(), DialError> {
        let mut proof: Option<UserProof> = None;
        if self.are_sent {
            stream.read_exact(proof.insert([0; 32])).await.map_err(io_error)?;
        }

        let old_socket = proof.is_none().then_some(Socket::Tcp(self.peer_addr));
        let peer = Peer { node, role, proof, binding: &self.binding, old_socket };
        let checked = user_check::check(local, peer).await;
        if let Err(why) = &checked {
            // Protocol version 7 does not know the status of another user.
            let status = status_of(if self.are_sent { why } else { &DialError::NotAdmitted });
            stream.write_all(&[status]).await.map_err(io_error)?;
        }
        checked
    }
}

/// What the end with this `role` signs.
fn signed_bytes(role: Role, dialler: &Hello, acceptor: &Hello) -> Vec<u8> {
    [DOMAIN, &[role as u8], &dialler.to_bytes(), &acceptor.to_bytes()].concat()
}

/// Runs the handshake as the dialler. Returns the node that answered.
async fn dial_handshake(
    local: &TransportState,
    expected: Option<NodeId>,
    dial: &mut Dial<'_>,
    stream: &mut TcpStream,
) -> Result<NodeId, DialError> {
    let own = Hello::own(local)?;
    stream.write_all(&[MAGIC.as_slice(), &own.to_bytes()].concat()).await.map_err(io_error)?;
    read_status(stream).await?;
    let theirs = Hello::read(stream).await?;
    let mut signature = [0; 64];
    stream.read_exact(&mut signature).await.map_err(io_error)?;
    let node = NodeId(theirs.node);
    let fault = if theirs.mesh != own.mesh {
        Some(DialError::OtherMesh)
    } else if !node.has_signed(&signed_bytes(Role::Acceptor, &own, &theirs), &signature) {
        return Err(no_proof());
    } else if expected.is_some_and(|expected| expected != node) {
        Some(DialError::WrongKey)
    } else if local.trust.check_node(&node).is_err() {
        Some(DialError::NotAdmitted)
    } else {
        dial.set_node(node).err()
    };
    if let Some(why) = fault {
        stream.write_all(&[status_of(&why)]).await.map_err(io_error)?;
        return Err(why);
    }

    let proofs = UserProofs::new(stream, Role::Dialler, [&own, &theirs])?;
    proofs.check(local, stream, node, Role::Acceptor).await?;

    let signature = local.settings.keypair.sign(&signed_bytes(Role::Dialler, &own, &theirs));
    let answer = [&[GOOD], signature.as_slice(), &proofs.own(local, Role::Dialler)].concat();
    stream.write_all(&answer).await.map_err(io_error)?;
    read_status(stream).await?;
    Ok(node)
}

/// Runs the handshake as the acceptor, except for the final status. Returns the node that dialled.
async fn accept_handshake(
    local: &TransportState,
    stream: &mut TcpStream,
) -> Result<NodeId, DialError> {
    let mut magic = [0; MAGIC.len()];
    stream.read_exact(&mut magic).await.map_err(io_error)?;
    if magic != MAGIC {
        return Err(no_proof());
    }
    let theirs = Hello::read(stream).await?;
    let own = Hello::own(local)?;
    let node = NodeId(theirs.node);
    let fault = if theirs.mesh != own.mesh {
        Some(DialError::OtherMesh)
    } else if node == local.own {
        Some(DialError::Myself)
    } else if local.trust.check_node(&node).is_err() {
        Some(DialError::NotAdmitted)
    } else {
        None
    };
    if let Some(why) = fault {
        stream.write_all(&[status_of(&why)]).await.map_err(io_error)?;
        return Err(why);
    }
    let signature = local.settings.keypair.sign(&signed_bytes(Role::Acceptor, &theirs, &own));
    let proofs = UserProofs::new(stream, Role::Acceptor, [&theirs, &own])?;
    let proof = proofs.own(local, Role::Acceptor);
    let answer = [&[GOOD], own.to_bytes().as_slice(), &signature, &proof].concat();
    stream.write_all(&answer).await.map_err(io_error)?;
    read_status(stream).await?;
    let mut signature = [0; 64];
    stream.read_exact(&mut signature).await.map_err(io_error)?;
    if !node.has_signed(&signed_bytes(Role::Dialler, &theirs, &own), &signature) {
        return Err(no_proof());
    }

    proofs.check(local, stream, node, Role::Dialler).await?;
    Ok(node)
}

async fn read_status(stream: &mut TcpStream) -> Result<(), DialError> {
    let mut status = [0];
    stream.read_exact(&mut status).await.map_err(io_error)?;
    let [status] = status;
    if status == GOOD {
        return Ok(());
    }
    if status & CLOSE != 0 {
        let close = Close::ALL.get(usize::from(status & !CLOSE));
        return Err(close.map_or_else(no_proof, |close| (*close).into()));
    }
    Err(FAULTS.get(usize::from(status) - 1).cloned().unwrap_or_else(no_proof))
}

fn status_of(why: &DialError) -> u8 {
    let fault = FAULTS.iter().position(|fault| fault == why);
    // All other faults mean that there is a link or a dial already.
    fault.map_or(LINKED, |at| at as u8 + 1)
}

#[expect(clippy::needless_pass_by_value, reason = "map_err passes the error by value")]
fn io_error(error: std::io::Error) -> DialError {
    DialError::Handshake(error.to_string())
}

fn no_proof() -> DialError {
    DialError::Handshake("no valid proof of a node key".into())
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::identity::{Keypair, MeshId};
    use knhk_mesh_core::messages::Lane;
    use tokio::sync::mpsc::{Receiver, channel};

    use super::super::{Profile, Refusal};
    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);

    fn settings(secret: u8) -> Settings {
        let keypair = Arc::new(Keypair::from_secret(&[secret; 32]));
        Settings::new(keypair, MeshId([5; 32]), Profile::Normal)
    }

    fn bound() -> (Tcp, Receiver<Event>) {
        let (events, received) = channel(16);
        (Tcp::bind(settings(1), events).unwrap(), received)
    }

    async fn next(events: &mut Receiver<Event>) -> Event {
        timeout(LIMIT, events.recv()).await.unwrap().unwrap()
    }

    async fn until_closed(stream: &mut TcpStream) {
        let mut rest = Vec::new();
        let closed = timeout(LIMIT, stream.read_to_end(&mut rest)).await;
        // The connection may also be reset.
        let _ = closed.expect("the server closes the connection");
    }

    #[tokio::test]
    async fn without_a_valid_proof_there_is_no_link() {
        let hello = [[5u8; 32], settings(2).keypair.node_id().0, [0; 32]].concat();
        let forged = [&MAGIC[..], &hello, &[GOOD], &[0x33; 64]].concat();
        let weak_key = [&MAGIC[..], &[5; 32], &[0; 32], &[0; 32], &[GOOD], &[0; 64]].concat();
        for sent in [vec![0x16; 400], forged, weak_key] {
            let (server, events) = bound();
            let mut stream = TcpStream::connect(server.local_addr()).await.unwrap();
            stream.write_all(&sent).await.unwrap();
            until_closed(&mut stream).await;
            assert_eq!(server.local().counters.refused(Refusal::BadProof), 1);
            assert!(events.is_empty());
        }
    }

    #[tokio::test]
    async fn a_malformed_batch_after_a_valid_handshake_closes_the_link() {
        let whole = batch::encode(Lane::Delta, &["fine".into()], false).to_vec();
        let mut oversize = whole.clone();
        oversize[2..6].fill(0x7f);
        let mut inside = whole.clone();
        inside[6] = 200;
        for (sent, error, reason) in [
            (vec![0x42; 64], BatchError::Unknown, Refusal::Malformed),
            (oversize, BatchError::Oversize, Refusal::Oversize),
            (inside, BatchError::Truncated, Refusal::Truncated),
        ] {
            let (server, mut events) = bound();
            let trust = settings(2).trust(Default::default()).unwrap();
            let local = TransportState::new(settings(2), trust, channel(1).0);
            let target = Target { node: None, addr: server.local_addr() };
            let mut dial = local.links.begin_dial(target, false).unwrap();
            let mut stream = TcpStream::connect(target.addr).await.unwrap();
            dial_handshake(&local, None, &mut dial, &mut stream).await.unwrap();
            stream.write_all(&sent).await.unwrap();
            assert!(matches!(next(&mut events).await, Event::Up(_)));
            let Event::Down { why, .. } = next(&mut events).await else { panic!("still up") };
            assert_eq!(why, Down::Protocol(error));
            assert_eq!(server.local().counters.refused(reason), 1);
            until_closed(&mut stream).await;
        }
    }
}
