//! The QUIC handshake: both ends prove their keys, check each other's admission, and make sure that
//! there is only one link between them.
//!
//! ```text
//!   dialler                                   acceptor
//!   TLS: certificates          ─────────────► verify               (a new peer: two round trips)
//!   hello: pass, digest ────────────────────► check again, add the link
//!   Up ◄──────────────────────────────────── hello: pass, digest
//!
//!   ticket; early hello: digest ────────────► check, reply at once (a known peer: one round trip)
//!   Up ◄──────────────────────────────────── hello: digest
//!   end of TLS                 ─────────────► check again, add the link
//! ```
//!
//! The dialler knows that it is admitted only when it has the acceptor's hello: in TLS 1.3 the
//! client is done before the server has seen its certificate. A resumed session does not verify
//! certificates, so the peer is checked again after every handshake. The acceptor adds the link
//! only after the end of the handshake, which a replay of early data cannot reach. A hello may also
//! hold a question, which [`super::ask`] answers instead.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use knhk_mesh_core::admission::NotAdmitted;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::{Close, Lane};
use quinn::{Connection, Incoming, ZeroRttAccepted};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::super::limits::{HalfOpen, HandshakeRefused};
use super::super::state::{Dial, Handshake, TransportState};
use super::super::tls::server_name;
use super::super::tls::tickets::DialCrypto;
use super::super::{DialError, Down, Event, Link, LinkId, Path, Target};
use super::carrier::is_mapped;
use super::close::{self, close_for, code, dial_error, malformed};
use super::hello::Hello;
use super::{QuicConnection, Shared, ask, endpoint, relay, streams, user, version};
use crate::admission::{Proven, Role};
use crate::host::canonical;

/// The capacity of the queue for digests and heartbeats, on a link that supports relaying.
const WAITING_DATAGRAMS: usize = 64;

/// An admitted peer and its hello.
struct Admitted {
    peer: Proven,
    hello: Hello,
    /// The hello was early data.
    early: bool,
    /// The acceptor has sent its own hello already.
    answered: bool,
}

/// Creates a hello with the newest digest. The dialler's digest asks for a reply, and the
/// acceptor's is the `reply`.
fn hello_with_digest(local: &TransportState, reply: bool) -> Hello {
    Hello::of_digest(local.hello_digest.encode(reply, local.trust.now()))
}

/// Creates a hello with the pass of this node, or the proof of its user, if it has one.
fn hello_with_credentials(local: &TransportState, connection: &Connection, role: Role) -> Hello {
    Hello {
        pass: local.trust.pass(),
        user_proof: user::proof(local, connection, role),
        ..hello_with_digest(local, matches!(role, Role::Acceptor))
    }
}

/// Accepts connections until the endpoint closes.
pub(super) async fn accept_loop(shared: Arc<Shared>) {
    while let Some(incoming) = shared.endpoint.accept().await {
        let ip = shared.carriers.origin(incoming.remote_address()).ip();
        let proved = incoming.remote_address_validated();
        let mapped = shared.carriers.find(incoming.remote_address());
        let relayed = mapped.and_then(|mapped| mapped.carrier().relayed());
        match shared.local.begin_handshake((ip, relayed), proved, Instant::now()) {
            Ok(half_open) => {
                tokio::spawn(shared.watch_link(accept(shared.clone(), half_open, incoming)));
            }
            Err(HandshakeRefused::NotProved) if incoming.may_retry() => {
                let _ = incoming.retry();
            }
            Err(_) => incoming.refuse(),
        }
    }
}

/// Accepts a connection and reads from it until the link ends.
async fn accept(shared: Arc<Shared>, half_open: HalfOpen, incoming: Incoming) {
    let local = &shared.local;
    let begun = Instant::now();
    shared.tls.follow_clock();
    let connection = match incoming.accept() {
        Ok(connecting) => connecting.into_0rtt(),
        Err(error) => return local.count_failure(&dial_error(&error)),
    };
    let Ok((connection, established)) = connection else { return };
    let admitted = accept_hello(&shared, &connection, established);
    let admitted = match timeout(local.settings.handshake_timeout, admitted).await {
        Ok(Ok(Some(admitted))) => admitted,
        Ok(Ok(None)) => return,
        Ok(Err(why)) => {
            close::close(&connection, close_for(&why), &local.trust);
            if let (DialError::OtherVersion(version), Ok(peer)) =
                (&why, shared.identify(&connection))
            {
                let addr = canonical(shared.carriers.origin(connection.remote_address()));
                let other = Event::OtherVersion { node: peer.node, addr, version: *version };
                // If the node has stopped, nobody needs to know.
                let _ = local.events.send(other).await;
            }
            return local.accept_failed(&why);
        }
        Err(_) => {
            connection.close(code(Close::Leaving), b"");
            return local.count_failure(&DialError::TimedOut);
        }
    };
    drop(half_open);
    // After a full handshake, the dialler knows all links that came up before it. With 0-RTT it may
    // not know the newest.
    let length = if admitted.early { local.settings.handshake_timeout } else { begun.elapsed() };
    let handshake = Handshake { length, early: admitted.early };
    let added = local.admits(admitted.peer.node);
    let added =
        added.and_then(|()| add_link(&shared, &connection, admitted.peer, false, handshake));
    let (link, replaced) = match added {
        Ok(added) => added,
        Err(why) => {
            local.count_failure(&DialError::from(why));
            return close::close(&connection, why, &local.trust);
        }
    };
    if !admitted.answered {
        // A new connection has flow control credit, so this does not wait.
        let hello = hello_with_credentials(local, &connection, Role::Acceptor);
        if hello.send(&connection).await.is_err() {
            link.end(Down::Lost);
        }
    }
    endpoint::widen(&connection, local.settings.profile);
    run(&shared, connection, link, replaced, admitted.hello.digest).await;
}

/// Waits for the dialler's hello and checks its admission. Returns `None` if the hello was a
/// question, which is answered then, or if this node is only waiting for its inviter.
async fn accept_hello(
    shared: &Shared,
    connection: &Connection,
    established: ZeroRttAccepted,
) -> Result<Option<Admitted>, DialError> {
    let local = &shared.local;
    let mut stream = connection.accept_uni().await.map_err(|error| dial_error(&error))?;
    if let Ok(peer) = shared.identify(connection)
        && let Err(outdated) = version::check(local, connection, peer.node).await
    {
        // Before the end of the handshake, QUIC cannot tell the peer the reason.
        established.await;
        return Err(outdated);
    }

    let early = stream.is_0rtt();
    let mut answered = false;
    let mut early_hello = None;
    if early {
        let Ok(peer) = shared.admitted(connection) else {
            // Before the end of the handshake, QUIC cannot tell the peer the reason.
            established.await;
            return Err(DialError::NotAdmitted);
        };
        let hello = Hello::read(&mut stream).await.map_err(|error| malformed(&error))?;
        if local.links.would_accept(&peer.node) {
            hello_with_digest(local, true).send(connection).await?;
            answered = true;
        }
        early_hello = Some(hello);
    }
    if !established.await
        && let Some(error) = connection.close_reason()
    {
        return Err(dial_error(&error));
    }
    let hello = match early_hello {
        Some(hello) => hello,
        None => Hello::read(&mut stream).await.map_err(|error| malformed(&error))?,
    };
    let node = shared.identify(connection).map_err(|_| DialError::NotAdmitted)?.node;
    if let Some(joining) = shared.joining.get() {
        joining.ask(shared, connection, node).await?;
        return Ok(None);
    }
    if let Some(question) = hello.question {
        ask::answer(shared, connection, node, question, hello.pass.as_ref()).await?;
        return Ok(None);
    }
    // An early hello has no pass, also if it was lost and comes again after the handshake. Then the
    // pass that this key has shown before must still admit it.
    if hello.pass.is_some() {
        check_pass(shared, node, &hello)?;
    }
    user::check(local, connection, node, Role::Dialler, hello.user_proof).await?;
    let peer = shared.admitted(connection).map_err(|_| DialError::NotAdmitted)?;
    Ok(Some(Admitted { peer, hello, early, answered }))
}

/// Checks the pass of a peer, if nodes need one.
fn check_pass(shared: &Shared, node: NodeId, hello: &Hello) -> Result<(), DialError> {
    let trust = &shared.local.trust;
    if !trust.uses_passes() {
        return Ok(());
    }
    let shown = hello.pass.as_ref().ok_or(NotAdmitted::Malformed);
    shown.and_then(|pass| trust.check_pass(&node, pass)).map_err(|why| match why {
        NotAdmitted::Expired => DialError::PassEnded,
        _ => DialError::NotAdmitted,
    })
}

/// Dials a target and reads from it until the link ends. A dial that `renews` a link reports no
/// failure, because the old link is still up or ends by itself, or another dial is under way. If
/// `resumes` is set, an earlier TLS session is used if there is one.
pub(super) async fn dial(shared: Arc<Shared>, target: Target, renews: bool, resumes: bool) {
    match shared.local.links.begin_dial(target, renews) {
        Ok(dial) => run_dial(&shared, target, dial, renews, resumes).await,
        Err(why) => {
            target.node.inspect(|node| shared.relays.end_search(node));
            if !renews {
                let addr = shared.carriers.origin(target.addr);
                shared.local.dial_failed(Target { addr, ..target }, why).await;
            }
        }
    }
}

/// Dials to replace a link, but gives up if the `silent` link gets an ACK meanwhile.
pub(super) async fn dial_unless_heard(
    shared: Arc<Shared>,
    target: Target,
    silent: Option<(LinkId, u64)>,
) {
    if let Ok(mut dial) = shared.local.links.begin_dial(target, true) {
        dial.silent = silent;
        run_dial(&shared, target, dial, true, false).await;
    }
}

async fn run_dial(
    shared: &Arc<Shared>,
    target: Target,
    mut dial: Dial<'_>,
    renews: bool,
    resumes: bool,
) {
    let path = shared.carriers.path(target.addr);
    dial.set_path(path);
    let connected = connect(shared, target, &mut dial, resumes).await;
    if let (Some(node), None) = (&target.node, path.relay())
        && connected.as_ref().map_or_else(is_refused_by_target, |_| true)
    {
        shared.relays.end_search(node);
    }
    let added = connected.and_then(|(connection, admitted)| {
        let handshake = Handshake { length: dial.age(), early: false };
        match add_link(shared, &connection, admitted.peer, true, handshake) {
            Ok((link, replaced)) => Ok((connection, link, replaced, admitted.hello.digest)),
            Err(why) => {
                connection.close(code(why), b"");
                Err(DialError::from(why))
            }
        }
    });
    drop(dial);
    match added {
        Ok((connection, link, replaced, digest)) => {
            run(shared, connection, link, replaced, digest).await;
        }
        Err(error) if renews => {
            let address = target.addr;
            tracing::debug!(target: "knhk_mesh", %address, %error, "a link cannot be renewed");
        }
        Err(why) => {
            let addr = shared.carriers.origin(target.addr);
            shared.local.dial_failed(Target { addr, ..target }, why).await;
        }
    }
}

/// Whether the error comes from the target itself, so that a relay would not help. Other errors may
/// come from another machine with the same private address.
const fn is_refused_by_target(why: &DialError) -> bool {
    matches!(
        why,
        DialError::AlreadyLinked
            | DialError::AlreadyDialling
            | DialError::NotAdmitted
            | DialError::PassEnded
            | DialError::OtherUser
            | DialError::OtherVersion(_)
            | DialError::Full
    )
}

/// Connects to a target, resuming an earlier session if `resumes` is set. Falls back to a full
/// handshake if the resumed one is refused.
async fn connect(
    shared: &Shared,
    target: Target,
    dial: &mut Dial<'_>,
    resumes: bool,
) -> Result<(Connection, Admitted), DialError> {
    shared.tls.follow_clock();
    let mut resumed = resumes;
    let connected = connect_once(shared, target, dial, &mut resumed).await;
    match connected {
        // The session may be stale: certificates were renewed, or the peer has forgotten our pass.
        // A full handshake presents both again.
        Err(DialError::NotAdmitted) if resumed => {
            if let Some((tickets, node)) = shared.tls.tickets().zip(target.node) {
                tickets.forget(node);
            }
            connect_once(shared, target, dial, &mut false).await
        }
        other => other,
    }
}

/// The configuration of one dial, with the ticket of `peer` if there is one. Unless 0-RTT is off,
/// also returns what will receive the next ticket.
pub(super) fn dial_config(
    shared: &Shared,
    peer: Option<NodeId>,
) -> (quinn::ClientConfig, Option<Arc<DialCrypto>>) {
    if let Some(tickets) = shared.tls.tickets()
        && let Ok(initial) = endpoint::initial_suite()
    {
        let ticket = peer.and_then(|peer| tickets.get(peer));
        if let Some(crypto) = DialCrypto::new(&shared.tls.client, initial, ticket) {
            let config = endpoint::client_config(crypto.clone(), shared.transport.clone());
            return (config, Some(crypto));
        }
    }
    (shared.without_resumption.clone(), None)
}

/// Connects under an earlier session if `resume` is set, and sets it to whether there was one. If
/// this is cancelled, quinn closes the connection with code 0, [`Close::Leaving`].
///
/// TLS and the hellos have a timeout each. The peer gives up its old link for our hello, so a dial
/// that ends before the answer on a slow line would leave none.
async fn connect_once(
    shared: &Shared,
    target: Target,
    dial: &mut Dial<'_>,
    resume: &mut bool,
) -> Result<(Connection, Admitted), DialError> {
    let limit = shared.local.settings.handshake_timeout;
    let (config, crypto) = dial_config(shared, if *resume { target.node } else { None });
    let connecting = shared
        .endpoint
        .connect_with(config, target.addr, &server_name(target.node))
        .map_err(|error| DialError::Unreachable(error.to_string()))?;
    let (connection, early) = match connecting.into_0rtt() {
        Ok((connection, accepted)) => (connection, Some(accepted)),
        Err(connecting) => {
            let connected = timeout(limit, connecting).await.map_err(|_| DialError::TimedOut)?;
            (connected.map_err(|error| dial_error(&error))?, None)
        }
    };
    *resume = early.is_some();
    let admitted = exchange(shared, target, &connection, early, dial).await;
    if let Err(why) = &admitted {
        close::receive_denial(&connection, &shared.local.trust);
        match close_for(why) {
            Close::Version => close::close(&connection, Close::Version, &shared.local.trust),
            other => connection.close(code(other), b""),
        }
    }

    let admitted = admitted?;
    if let Some((tickets, crypto)) = shared.tls.tickets().zip(crypto) {
        tickets.keep(admitted.peer.node, crypto);
    }
    Ok((connection, admitted))
}

/// Exchanges hellos, with ours as `early` data if the peer accepts that.
async fn exchange(
    shared: &Shared,
    target: Target,
    connection: &Connection,
    early: Option<ZeroRttAccepted>,
    dial: &mut Dial<'_>,
) -> Result<Admitted, DialError> {
    let limit = shared.local.settings.handshake_timeout;
    if let Some(accepted) = early {
        let sent = timeout(limit, send_early_hello(shared, target, connection, accepted)).await;
        if sent.unwrap_or(Err(DialError::TimedOut))? {
            let answer = timeout(limit, receive_early_answer(shared, connection, dial)).await;
            return answer.unwrap_or(Err(DialError::TimedOut));
        }
    }

    let answer = timeout(limit, exchange_hellos(shared, connection, dial)).await;
    answer.unwrap_or(Err(DialError::TimedOut))
}

/// Sends our hello as 0-RTT data, and waits for the end of TLS. Returns false if the peer has lost
/// the session, and so has dropped the hello.
async fn send_early_hello(
    shared: &Shared,
    target: Target,
    connection: &Connection,
    accepted: ZeroRttAccepted,
) -> Result<bool, DialError> {
    let sent = hello_with_digest(&shared.local, false).send(connection).await;

    // After a partition, both ends dial. Once TLS ends, the peer may give up a link that has come
    // up meanwhile for this hello, so the dial has to end before that.
    let links = &shared.local.links;
    let other_link =
        links.wait_for(|| links.get(&target.node?).filter(|link| link.path() == Path::Direct));
    let is_accepted = tokio::select! {
        biased;
        is_accepted = accepted => is_accepted,
        _ = other_link => return Err(DialError::AlreadyLinked),
    };

    if is_accepted {
        return sent.map(|()| true);
    }
    match connection.close_reason() {
        Some(error) => Err(dial_error(&error)),
        None => Ok(false),
    }
}

/// Waits for the hello of a peer that has resumed the session.
async fn receive_early_answer(
    shared: &Shared,
    connection: &Connection,
    dial: &mut Dial<'_>,
) -> Result<Admitted, DialError> {
    let peer = shared.admitted(connection).map_err(|_| DialError::NotAdmitted)?;
    dial.set_node(peer.node)?;
    version::check(&shared.local, connection, peer.node).await?;
    let hello = Hello::receive(connection).await?;
    Ok(Admitted { peer, hello, early: true, answered: true })
}

/// Exchanges hellos after a full handshake.
async fn exchange_hellos(
    shared: &Shared,
    connection: &Connection,
    dial: &mut Dial<'_>,
) -> Result<Admitted, DialError> {
    let peer = shared.identify(connection).map_err(|_| DialError::NotAdmitted)?;
    version::check(&shared.local, connection, peer.node).await?;
    dial.take_turn(peer.node).await?;
    let own = hello_with_credentials(&shared.local, connection, Role::Dialler);
    let sent = own.send(connection).await;
    let hello = Hello::receive(connection).await;
    if matches!(hello, Err(DialError::Dates)) {
        shared.local.trust.dates_refused_by(peer.node);
    }
    let hello = hello?;
    sent?;
    if let Some(question @ ask::Question::Redeem(_)) = hello.question {
        ask::answer(shared, connection, peer.node, question, None).await?;
        return Err(DialError::Handshake("it is still joining".into()));
    }
    check_pass(shared, peer.node, &hello)?;
    user::check(&shared.local, connection, peer.node, Role::Acceptor, hello.user_proof).await?;
    let peer = shared.admitted(connection).map_err(|_| DialError::NotAdmitted)?;
    Ok(Admitted { peer, hello, early: false, answered: true })
}

/// Adds a link to the table. Returns it and the link that it replaces.
fn add_link(
    shared: &Shared,
    connection: &Connection,
    peer: Proven,
    dialled: bool,
    handshake: Handshake,
) -> Result<(Link, Option<Link>), Close> {
    let local = &shared.local;
    let remote = connection.remote_address();
    let mapped = shared.carriers.find(remote);
    let addr = match mapped.as_ref().map(|mapped| mapped.carrier()) {
        Some(carrier) => match carrier.path() {
            Path::Relayed(_) => SocketAddr::from(([0; 4], 0)),
            Path::Direct | Path::Tcp => carrier.origin(),
        },
        // Its carrier has ended during the handshake.
        None if is_mapped(remote) => return Err(Close::Leaving),
        None => remote,
    };
    let (connection, trust) = (connection.clone(), local.trust.clone());
    let connection = QuicConnection { connection, trust, mapped };
    let link = Link::new(peer.node, addr, dialled, connection);
    link.set_admitted_until(peer.until, local.trust.now());
    link.set_handshake(handshake.length);
    let replaced = local.links.add(&link, handshake)?;
    Ok((link, replaced))
}

/// Reports a new link, reads from it until it ends, and reports its end.
async fn run(
    shared: &Arc<Shared>,
    connection: Connection,
    link: Link,
    replaced: Option<Link>,
    digest: Option<Bytes>,
) {
    let local = &shared.local;
    let was_relayed = |old: &Link| old.path().relay().is_some();
    let is_punched = replaced
        .as_ref()
        .is_some_and(|old| was_relayed(old) || shared.relays.is_punched(&link.node()));
    if local.up(&link, replaced).await {
        tokio::spawn(shared.watch_link(super::writer::write_batches(
            link.clone(),
            connection.clone(),
            local.settings.compression,
            local.settings.profile,
        )));
        let digest: Vec<Bytes> = digest.into_iter().collect();
        let bytes = digest.iter().map(Bytes::len).sum();
        let reads = async |datagrams| {
            if local.deliver(&link, bytes, Lane::Digest, digest).await {
                streams::read_batches(local, &link, &connection, datagrams).await;
            }
        };
        let (datagram_sender, datagrams) =
            relay::is_offered(&connection).then(|| mpsc::channel(WAITING_DATAGRAMS)).unzip();
        // Boxed, to keep the futures of links without relaying small.
        let serves = async {
            let Some(datagram_sender) = datagram_sender else {
                return std::future::pending().await;
            };
            Box::pin(relay::serve(shared, &link, &connection, is_punched, datagram_sender)).await;
        };
        tokio::select! {
            biased;
            () = reads(datagrams) => {}
            () = serves => {}
        }
    }
    close::receive_denial(&connection, &local.trust);
    local.down(&link, close::link_error(&connection)).await;
}
