//! The hello: the first stream that each end of a connection sends. It holds the node's pass or
//! the proof of its user, and its newest digest or a question. With the digest, two nodes know
//! whether they differ as soon as they are linked.
//!
//! Its first byte is the version of the protocol. All versions begin like this, so that two nodes
//! can say which of them is outdated.
//!
//! An attacker can replay 0-RTT data, so an early hello may hold only a digest or nothing. A digest
//! that is received twice does no harm.

use bytes::Bytes;
use knhk_mesh_core::WIRE_VERSION;
use knhk_mesh_core::admission::Pass;
use knhk_mesh_core::identity::{NodeId, ScopeId};
use knhk_mesh_core::messages::{Digest, Lane, Message};
use knhk_mesh_core::time::WallMs;
use parking_lot::Mutex;
use quinn::{Connection, RecvStream};

use super::ask::Question;
use super::close::{dial_error, malformed};
use super::writer::write_stream;
use crate::admission::{Application, UserProof};
use crate::protocol::batch::{self, BatchError};
use crate::transport::DialError;
use crate::transport::link::outbox::Priority;

const REDEEM: u8 = 33;
const PASS: u8 = 34;
const RENEW: u8 = 35;
const FIND: u8 = 36;
const RELAY: u8 = 37;
const APPLY: u8 = 38;
const USER_PROOF: u8 = 39;
const MAX_BYTES: usize = 4_096;
/// A pass or the proof of a user, and a digest or a question.
const MAX_MESSAGES: usize = 2;

/// The first stream of one end.
#[derive(Default)]
pub(super) struct Hello {
    pub(super) pass: Option<Pass>,
    pub(super) user_proof: Option<UserProof>,
    /// If set, the connection serves only this request and does not become a link.
    pub(super) question: Option<Question>,
    pub(super) digest: Option<Bytes>,
}

impl Hello {
    /// The hello of a node that needs no pass.
    pub(super) fn of_digest(digest: Option<Bytes>) -> Self {
        Hello { digest, ..Hello::default() }
    }

    /// Encodes the hello as the version byte and a batch. The batch has the digest lane if it holds
    /// at most a digest, and otherwise the control lane.
    pub(super) fn encode(&self) -> Vec<u8> {
        let tagged = |tag: u8, bytes: &[u8]| Bytes::from([&[tag][..], bytes].concat());
        let mut messages = Vec::new();
        messages.extend(self.pass.iter().map(|pass| tagged(PASS, &pass.encode())));
        messages.extend(self.user_proof.iter().map(|proof| tagged(USER_PROOF, proof)));
        messages.extend(self.question.iter().map(|question| match question {
            Question::Redeem(secret) => tagged(REDEEM, secret),
            Question::Renew => tagged(RENEW, &[]),
            Question::Find(node) => tagged(FIND, &node.0),
            Question::Relay(node) => tagged(RELAY, &node.0),
            Question::Apply(application) => tagged(APPLY, &application.encode()),
        }));
        let lane = if messages.is_empty() { Lane::Digest } else { Lane::Control };
        messages.extend(self.digest.clone());
        [&[WIRE_VERSION][..], &batch::encode(lane, &messages, false)].concat()
    }

    /// Decodes one stream, which may be `early` data.
    pub(super) fn decode(bytes: &Bytes, early: bool) -> Result<Self, BatchError> {
        match bytes.first() {
            Some(&WIRE_VERSION) => {}
            Some(&other) => return Err(BatchError::Version(other)),
            None => return Err(BatchError::Truncated),
        }
        let (lane, messages) = batch::decode(&bytes.slice(1..))?;
        if messages.len() > MAX_MESSAGES || (early && lane != Lane::Digest) {
            return Err(BatchError::Unknown);
        }
        let mut hello = Hello::default();
        for message in messages {
            let (tag, rest) = message.split_first().ok_or(BatchError::Unknown)?;
            let unknown = |_| BatchError::Unknown;
            match *tag {
                PASS if lane == Lane::Control && hello.pass.is_none() => {
                    hello.pass = Some(Pass::decode(rest).map_err(|_| BatchError::Unknown)?);
                }
                USER_PROOF if lane == Lane::Control && hello.user_proof.is_none() => {
                    hello.user_proof = Some(rest.try_into().map_err(unknown)?);
                }
                REDEEM | RENEW | FIND | RELAY | APPLY
                    if lane == Lane::Control && hello.question.is_none() =>
                {
                    hello.question = Some(match *tag {
                        REDEEM => Question::Redeem(rest.try_into().map_err(unknown)?),
                        FIND => Question::Find(NodeId(rest.try_into().map_err(unknown)?)),
                        RELAY => Question::Relay(NodeId(rest.try_into().map_err(unknown)?)),
                        APPLY => Question::Apply(
                            Application::decode(rest).map_err(|_| BatchError::Unknown)?.into(),
                        ),
                        _ if rest.is_empty() => Question::Renew,
                        _ => return Err(BatchError::Unknown),
                    });
                }
                _ if hello.digest.is_none()
                    && matches!(Message::decode(&message), Ok(Message::Digest(_))) =>
                {
                    hello.digest = Some(message);
                }
                _ => return Err(BatchError::Unknown),
            }
        }
        Ok(hello)
    }

    /// Sends the hello.
    pub(super) async fn send(&self, connection: &Connection) -> Result<(), DialError> {
        let sent = write_stream(connection, Priority::Control, self.encode().into()).await;
        sent.map(drop).map_err(|error| DialError::Handshake(error.to_string()))
    }

    /// Reads the hello on `stream`.
    pub(super) async fn read(stream: &mut RecvStream) -> Result<Hello, BatchError> {
        let early = stream.is_0rtt();
        let bytes = stream.read_to_end(MAX_BYTES).await.map_err(|_| BatchError::Truncated)?;
        Hello::decode(&Bytes::from(bytes), early)
    }

    /// Waits for the next hello of the peer.
    pub(super) async fn receive(connection: &Connection) -> Result<Hello, DialError> {
        let mut stream = connection.accept_uni().await.map_err(|error| dial_error(&error))?;
        // If the peer closed the connection, its reason tells more than a stream that ended early.
        Hello::read(&mut stream).await.map_err(|error| {
            connection.close_reason().map_or_else(|| malformed(&error), |why| dial_error(&why))
        })
    }
}

/// The newest digest of the mesh's scope, for the next hello.
#[derive(Default)]
pub struct HelloDigest(Mutex<Option<Digest>>);

impl HelloDigest {
    /// Keeps `message` if it is a digest of the mesh's scope.
    pub fn update(&self, message: &Message) {
        if let Message::Digest(digest) = message
            && digest.scope == ScopeId::MESH
        {
            *self.0.lock() = Some(*digest);
        }
    }

    /// Drops a digest that is outdated.
    pub fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Encodes the digest with the current time `wall`, because the peer compares it with its own
    /// clock.
    pub(super) fn encode(&self, reply: bool, wall: WallMs) -> Option<Bytes> {
        let digest = *self.0.lock();
        digest.map(|digest| Message::Digest(Digest { reply, wall, ..digest }).encode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use knhk_mesh_core::admission::{NEVER, Terms};
    use knhk_mesh_core::digest::Root;
    use knhk_mesh_core::identity::{Keypair, MeshId, Signer};

    fn digest() -> Bytes {
        let root = Root([7; 32]);
        let wall = WallMs(1);
        let digest = Digest { scope: ScopeId::MESH, reply: false, root, count: 1, wall };
        Message::Digest(digest).encode()
    }

    fn pass() -> Pass {
        let pair = Keypair::from_secret(&[1; 32]);
        let terms = Terms {
            node: pair.node_id(),
            region: None,
            inviter: true,
            may_lead: true,
            until: NEVER,
        };
        Pass::by_operator(&pair, &MeshId([5; 32]), terms)
    }

    fn read(hello: &Hello, early: bool) -> Result<Hello, BatchError> {
        Hello::decode(&hello.encode().into(), early)
    }

    #[test]
    fn only_a_digest_or_nothing_is_accepted_as_early_data() {
        let plain = Hello::of_digest(Some(digest()));
        assert_eq!(read(&plain, true).unwrap().digest, Some(digest()));
        assert!(read(&Hello::default(), true).unwrap().digest.is_none());
        let ask = |question| Hello { question: Some(question), ..Hello::default() };
        let hellos = [
            Hello { pass: Some(pass()), ..Hello::of_digest(Some(digest())) },
            Hello { pass: Some(pass()), ..ask(Question::Renew) },
            Hello { user_proof: Some([7; 32]), ..Hello::of_digest(Some(digest())) },
            ask(Question::Redeem([7; 16])),
            ask(Question::Find(NodeId([7; 32]))),
            ask(Question::Relay(NodeId([7; 32]))),
        ];
        for hello in &hellos {
            assert!(read(hello, true).is_err());
            let decoded = read(hello, false).unwrap();
            assert_eq!(decoded.encode(), hello.encode());
        }
        for lane in Lane::ALL {
            let other = batch::encode(lane, &[Message::Prune(ScopeId::MESH).encode()], false);
            let other = [&[WIRE_VERSION][..], &other].concat();
            assert!(Hello::decode(&other.into(), false).is_err(), "no other message is a hello");
        }
        let smuggled = [&[PASS][..], &pass().encode()].concat();
        let smuggled = batch::encode(Lane::Digest, &[smuggled.into()], false);
        let smuggled = [&[WIRE_VERSION][..], &smuggled].concat();
        assert!(Hello::decode(&smuggled.into(), true).is_err());
    }

    #[test]
    fn the_proof_of_a_user_has_these_bytes() {
        let hello = Hello { user_proof: Some([7; 32]), ..Hello::default() }.encode();
        let (lane, messages) = batch::decode(&Bytes::from(hello).slice(1..)).unwrap();
        assert_eq!(lane, Lane::Control);
        assert_eq!(messages, [[&[39][..], &[7; 32]].concat()]);
    }

    #[test]
    fn another_version_is_recognised_whatever_follows() {
        for rest in [&b""[..], b"what nobody knows yet"] {
            let hello = Bytes::from([&[WIRE_VERSION + 1][..], rest].concat());
            let read = Hello::decode(&hello, false).err();
            assert_eq!(read, Some(BatchError::Version(WIRE_VERSION + 1)));
        }
    }
}
