//! Requests of nodes that want a pass, which run before admission. Each has its own connection,
//! which never becomes a link:
//!
//! ```text
//!   TLS: both ends prove their keys
//!   hello: question ────────────────────────► redeem an invitation, renew a pass, find a member
//!   answer ◄─────────────────────────────────  membership, addresses, or why not
//!   close
//! ```
//!
//! The secret of an invitation is shown only to the node that made it.

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_core::admission::Pass;
use knhk_mesh_core::codec::{Reader, Writer};
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::{Close, Lane};
use quinn::{ClientConfig, Connection, Endpoint};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use super::carrier::{Carriers, MappedAddr};
use super::close::{code, dial_error, malformed};
use super::endpoint::Opened;
use super::hello::Hello;
use super::relay::{self, guest};
use super::websocket::{CONNECT_TIMEOUT, Connector, HEAD_START, TcpSettings};
use super::writer::write_stream;
use super::{Quic, Shared, certificates_of, endpoint};
use crate::admission::{Application, Doubt, InvitationRefused, Membership, Trust};
use crate::protocol::batch::{self, BatchError};
use crate::transport::link::outbox::Priority;
use crate::transport::tls::{Tls, server_name};
use crate::transport::{BindError, DialError, Event, Settings, Target};

const MEMBERSHIP: u8 = 0;
const ADDRESSES: u8 = 1;
const REFUSED: u8 = 2;
/// The size limit of an answer.
const MAX_ANSWER: usize = 4_096;
const MAX_ADDRESSES: usize = 4;
/// The time to let the last packet of a relayed connection leave.
const LINGER: Duration = Duration::from_millis(10);
/// Dials over TCP end this long before the total timeout, which would hide their errors.
const TIMEOUT_MARGIN: Duration = Duration::from_millis(200);

/// A request before admission.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Question {
    /// For a pass, with the secret of an invitation.
    Redeem([u8; 16]),
    /// For a new pass, with the valid one in the hello.
    Renew,
    /// For the addresses of a member.
    Find(NodeId),
    /// To be relayed to this inviter. An empty list of addresses grants it.
    Relay(NodeId),
    /// For a pass, with a standing invitation. A member that is no inviter names some.
    Apply(Box<Application>),
}

/// The reply to a [`Question`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The genesis and the new pass.
    Membership(Box<Membership>),
    /// The addresses of the member, or of other inviters.
    Addresses(Vec<SocketAddr>),
    /// The request was refused.
    Refused(InvitationRefused),
}

impl Answer {
    fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        match self {
            Answer::Membership(given) => drop(w.u8(MEMBERSHIP).bytes(&given.encode())),
            Answer::Addresses(all) => {
                w.u8(ADDRESSES);
                for address in all.iter().take(MAX_ADDRESSES) {
                    let ip = match address.ip() {
                        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                        IpAddr::V6(ip) => ip,
                    };
                    w.bytes(&ip.octets()).u16(address.port());
                }
            }
            Answer::Refused(why) => {
                w.u8(REFUSED).u8(match why {
                    InvitationRefused::Used => 1,
                    InvitationRefused::Excluded => 2,
                    InvitationRefused::Busy => 3,
                    InvitationRefused::Revoked => 4,
                    InvitationRefused::Outdated => 5,
                    _ => 0,
                });
            }
        }
        w.into_vec()
    }

    fn decode(bytes: &[u8]) -> Result<Self, BatchError> {
        let unknown = BatchError::Unknown;
        let mut r = Reader::new(bytes);
        let answer = match r.u8().map_err(|_| unknown)? {
            MEMBERSHIP => {
                let given = Membership::decode(r.rest()).map_err(|_| unknown)?;
                Answer::Membership(Box::new(given))
            }
            ADDRESSES => {
                let mut all = Vec::new();
                while r.remaining() > 0 && all.len() < MAX_ADDRESSES {
                    let ip = IpAddr::from(r.array::<16>().map_err(|_| unknown)?).to_canonical();
                    all.push(SocketAddr::new(ip, r.u16().map_err(|_| unknown)?));
                }
                Answer::Addresses(all)
            }
            REFUSED => Answer::Refused(match r.u8().map_err(|_| unknown)? {
                1 => InvitationRefused::Used,
                2 => InvitationRefused::Excluded,
                3 => InvitationRefused::Busy,
                4 => InvitationRefused::Revoked,
                5 => InvitationRefused::Outdated,
                _ => InvitationRefused::Ended,
            }),
            _ => return Err(unknown),
        };
        r.end().map_err(|_| unknown).map(|()| answer)
    }
}

/// The client that sends a [`Question`].
pub struct Asker {
    endpoint: Endpoint,
    carriers: Arc<Carriers>,
    client: ClientConfig,
    trust: Arc<Trust>,
    handshake_timeout: Duration,
    tcp: Option<Arc<Connector>>,
}

/// A connection, the node at its other end, and the WebSocket that carries it, if one does.
type Connected = (Connection, NodeId, Option<Arc<MappedAddr>>);

impl Asker {
    /// An endpoint that accepts no connections, for a node that is not a member yet.
    pub fn open(settings: &Settings, tcp: &TcpSettings) -> Result<Self, BindError> {
        let trust = settings.trust(Default::default())?;
        let tls = Tls::new(settings, &trust)?;
        let opened = endpoint::open(settings, &tls)?;
        opened.endpoint.set_server_config(None);
        let handshake_timeout = settings.handshake_timeout;
        let Opened { endpoint, carriers, client, .. } = opened;
        let tcp = tcp.connector(settings, &carriers, None);
        Ok(Asker { endpoint, carriers, client, trust, handshake_timeout, tcp })
    }

    /// Asks the node at `target`. `question` depends on which node that is.
    pub async fn ask(
        &self,
        target: Target,
        question: impl FnOnce(NodeId) -> Question + Send,
    ) -> Result<Answer, DialError> {
        let answer = timeout(self.total_timeout(), self.exchange(target, question)).await;
        answer.unwrap_or(Err(DialError::TimedOut))
    }

    /// Asks `inviter` through the member at `addr`. Returns `None` if that one does not relay.
    pub async fn ask_through(
        &self,
        addr: SocketAddr,
        inviter: NodeId,
        question: Question,
    ) -> Result<Option<Answer>, DialError> {
        let asking = async {
            let (connection, member, _carrier) = self.connect(Target { node: None, addr }).await?;
            if !relay::is_offered(&connection)
                || request(&self.trust, &connection, member, Question::Relay(inviter)).await?
                    != Answer::Addresses(Vec::new())
            {
                return Ok(None);
            }
            let mapped = guest::to_inviter(&self.carriers, &connection, member, inviter);
            let target = Target { node: Some(inviter), addr: mapped.addr() };
            let answer = tokio::select! {
                biased;
                answer = self.exchange(target, |_| question) => answer?,
                () = guest::from_inviter(&connection, &mapped) => return Err(DialError::TimedOut),
            };
            tokio::time::sleep(LINGER).await;
            Ok(Some(answer))
        };
        timeout(self.total_timeout(), asking).await.unwrap_or(Err(DialError::TimedOut))
    }

    /// If a handshake failed because of clock skew: by how many milliseconds the peer's clock is at
    /// least ahead; negative if behind.
    pub fn far_clock(&self) -> Option<i64> {
        self.trust.doubts.lock().recent().into_iter().find_map(|(_, doubt)| match doubt {
            Doubt::FarClock(ahead_ms) => Some(ahead_ms),
            _ => None,
        })
    }

    async fn exchange(
        &self,
        target: Target,
        question: impl FnOnce(NodeId) -> Question + Send,
    ) -> Result<Answer, DialError> {
        let (connection, peer, _carrier) = self.connect(target).await?;
        let answer = request(&self.trust, &connection, peer, question(peer)).await;
        connection.close(code(Close::Leaving), b"");
        answer
    }

    /// The total timeout of a request.
    fn total_timeout(&self) -> Duration {
        self.handshake_timeout
            + self.tcp.as_ref().map_or(Duration::ZERO, |_| HEAD_START + CONNECT_TIMEOUT)
    }

    /// Connects over UDP, and over TCP if UDP stays silent.
    async fn connect(&self, target: Target) -> Result<Connected, DialError> {
        let mut over_udp = pin!(timeout(self.handshake_timeout, self.handshake(target, None)));
        let Some(tcp) = self.tcp.as_ref().filter(|tcp| tcp.may_dial(target.addr)) else {
            return over_udp.await.unwrap_or(Err(DialError::TimedOut));
        };
        let mut over_tcp = pin!(async {
            tokio::time::sleep(HEAD_START).await;
            self.connect_over_tcp(tcp, target).await
        });
        tokio::select! {
            biased;
            ended = &mut over_udp => match ended {
                Ok(ended) => ended,
                Err(_) => over_tcp.await,
            },
            ended = &mut over_tcp => match ended {
                Ok(connected) => Ok(connected),
                Err(why) => over_udp.await.unwrap_or(Err(why)),
            },
        }
    }

    /// Tries the hosts of the address in order, and returns the first error if all fail.
    async fn connect_over_tcp(
        &self,
        tcp: &Connector,
        target: Target,
    ) -> Result<Connected, DialError> {
        let deadline = Instant::now() + self.total_timeout() - HEAD_START - TIMEOUT_MARGIN;
        let mut first = None;
        for host in tcp.hosts_of(target.addr) {
            let connecting = async {
                let mapped = tcp.open(target.addr, &host).await?;
                self.handshake(Target { addr: mapped.addr(), ..target }, Some(mapped)).await
            };
            match timeout_at(deadline, connecting).await {
                Ok(Ok(connected)) => return Ok(connected),
                Ok(Err(DialError::TimedOut)) | Err(_) => break,
                Ok(Err(why)) => first = first.or(Some(why)),
            }
        }
        Err(first.unwrap_or(DialError::TimedOut))
    }

    async fn handshake(
        &self,
        target: Target,
        carrier: Option<Arc<MappedAddr>>,
    ) -> Result<Connected, DialError> {
        let connecting = self
            .endpoint
            .connect_with(self.client.clone(), target.addr, &server_name(target.node))
            .map_err(|error| DialError::Unreachable(error.to_string()))?;
        let connection = connecting.await.map_err(|error| dial_error(&error))?;
        let chain = certificates_of(&connection).ok_or(DialError::NotAdmitted)?;
        let peer = self.trust.identify(&chain).map_err(|_| DialError::NotAdmitted)?;
        Ok((connection, peer.node, carrier))
    }
}

/// Sends `question` to `peer` as the hello of `connection`, and reads the answer.
pub(super) async fn request(
    trust: &Trust,
    connection: &Connection,
    peer: NodeId,
    question: Question,
) -> Result<Answer, DialError> {
    let pass = if question == Question::Renew { trust.pass() } else { None };
    let sent = Hello { pass, question: Some(question), ..Hello::default() }.send(connection).await;
    let stream = connection.accept_uni().await.map_err(|error| dial_error(&error));
    if matches!(stream, Err(DialError::Dates)) {
        trust.dates_refused_by(peer);
    }
    let mut stream = stream?;
    sent?;
    let read = stream.read_to_end(MAX_ANSWER).await;
    let bytes = Bytes::from(read.map_err(|_| malformed(&BatchError::Truncated))?);
    let (_, messages) = batch::decode(&bytes).map_err(|error| malformed(&error))?;
    let [answer] = &messages[..] else { return Err(malformed(&BatchError::Unknown)) };
    Answer::decode(answer).map_err(|error| malformed(&error))
}

impl Quic {
    /// A client that uses this node's endpoint.
    pub(crate) fn asker(&self) -> Asker {
        let Shared { endpoint, without_resumption, local, .. } = &*self.shared;
        Asker {
            endpoint: endpoint.clone(),
            carriers: self.shared.carriers.clone(),
            client: without_resumption.clone(),
            trust: local.trust.clone(),
            handshake_timeout: local.settings.handshake_timeout,
            tcp: self.shared.tcp.get().map(|tcp| tcp.connector.clone()),
        }
    }
}

/// Answers the question of `node`, and waits until it has closed the connection.
pub(super) async fn answer(
    shared: &Shared,
    connection: &Connection,
    node: NodeId,
    question: Question,
    pass: Option<&Pass>,
) -> Result<(), DialError> {
    let trust = &shared.local.trust;
    let mut visit = None;
    let answer = match question {
        Question::Redeem(_) | Question::Renew if !trust.may_admit() => {
            Answer::Refused(InvitationRefused::Busy)
        }
        Question::Redeem(secret) => trust.redeem(node, &secret).await.into(),
        Question::Renew => match pass {
            Some(pass) => trust.renew(node, pass).await.into(),
            None => Answer::Refused(InvitationRefused::Ended),
        },
        Question::Apply(application) => match trust.apply(node, &application).await {
            Ok(Ok(given)) => Answer::Membership(Box::new(given)),
            Ok(Err(inviters)) => Answer::Addresses(inviters),
            Err(why) => Answer::Refused(why),
        },
        Question::Find(member) => Answer::Addresses(addresses_of_inviter(shared, member).await),
        Question::Relay(inviter) => {
            if !addresses_of_inviter(shared, inviter).await.is_empty() {
                visit = shared.relays.receive_guest(connection, node, inviter);
            }
            let refused = Answer::Refused(InvitationRefused::Busy);
            visit.as_ref().map_or(refused, |_| Answer::Addresses(Vec::new()))
        }
    };
    let bytes = batch::encode(Lane::Control, &[answer.encode().into()], false);
    let sent = write_stream(connection, Priority::Control, bytes).await;
    sent.map_err(|error| DialError::Handshake(error.to_string()))?;
    match visit {
        Some(visit) => visit.serve().await,
        None => drop(connection.closed().await),
    }
    Ok(())
}

/// The addresses of `member`; none unless it may invite.
async fn addresses_of_inviter(shared: &Shared, member: NodeId) -> Vec<SocketAddr> {
    let (reply, found) = oneshot::channel();
    // If the node has stopped, there is no reply.
    let _ = shared.local.events.send(Event::Find { member, reply }).await;
    found.await.unwrap_or_default()
}

impl From<Result<Membership, InvitationRefused>> for Answer {
    fn from(result: Result<Membership, InvitationRefused>) -> Self {
        match result {
            Ok(given) => Answer::Membership(Box::new(given)),
            Err(why) => Answer::Refused(why),
        }
    }
}
