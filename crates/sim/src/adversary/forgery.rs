//! The messages that adversaries forge: forks, messages with a flipped bit, and well-formed frames
//! in which only the root or the signature is wrong.

use bytes::{Bytes, BytesMut};
use knhk_mesh_core::codec::{Reader, Writer};
use knhk_mesh_core::config::Settings;
use knhk_mesh_core::frame::{
    self, Chain, Record, RecordHead, SignedHeader, Tag, Unverified, sign_frame,
};
use knhk_mesh_core::identity::{Incarnation, Keypair, MeshId, NodeId, ScopeId, Signer};
use knhk_mesh_core::rng::Rng;
use knhk_mesh_core::time::{Hlc, WallMs};

/// The key of the forked record, with its length in front.
const COIN: &[u8] = b"\x04coin";
/// The slot of the forked record.
pub(crate) const FORKED: frame::Slot = frame::Slot(20);

/// Two different frames at sequence number 0 of one incarnation. Together they prove a fork.
pub(crate) fn forked(settings: &Settings, key: &[u8; 32], wall: WallMs) -> [Bytes; 2] {
    let signer = Keypair::from_secret(key);
    [b"heads".as_slice(), b"tails"].map(|value| {
        let mut chain = Chain::start(ScopeId::MESH, Incarnation(wall.0), Default::default());
        let payload = [COIN, value].concat();
        let record = RecordHead::new(FORKED, frame::Kind::LWW, Hlc::at(wall)).encode(&payload);
        sign_frame(&mut chain, &[record], &settings.mesh, &signer).bytes().clone()
    })
}

/// The author that a signed message names.
pub(super) fn author_of(bytes: &Bytes) -> Option<NodeId> {
    let mut reader = Reader::new(bytes);
    let header = reader.u8().and_then(|_| SignedHeader::read(&mut reader));
    header.ok().map(|header| header.fields.author)
}

/// Whether the message withdraws its author's suspicions. The real node inside an adversary does
/// that by itself.
pub(super) fn withdraws_suspicions(bytes: &Bytes) -> bool {
    let message = Unverified::read(bytes);
    let empty =
        |record: &Record<'_>| record.head.slot == frame::Slot::SUSPICIONS && record.payload == [0];
    message.is_ok_and(|message| message.records().any(|(_, record)| empty(&record)))
}

/// `bytes` with one bit changed, anywhere after the tag.
pub(super) fn altered(bytes: &Bytes, rng: &mut Rng) -> Bytes {
    let mut copy = BytesMut::from(&bytes[..]);
    if copy.len() > 1 {
        let at = 1 + rng.below(copy.len() as u32 - 1) as usize;
        copy[at] ^= 1 << rng.below(8);
    }
    copy.freeze()
}

/// Claims to be `named` and signs with another key.
struct Impostor<'a> {
    named: NodeId,
    key: &'a [u8; 32],
}

impl Signer for Impostor<'_> {
    fn node_id(&self) -> NodeId {
        self.named
    }
    fn sign(&self, message: &[u8]) -> [u8; 64] {
        Keypair::from_secret(self.key).sign(message)
    }
}

/// Changes the frames of others into different well-formed frames.
#[derive(Debug)]
pub(super) struct Tampering {
    key: [u8; 32],
    own: NodeId,
    /// The number of messages changed so far, which selects the next kind of change.
    turn: usize,
    /// The records of the latest frame.
    latest: Vec<Vec<u8>>,
}

impl Tampering {
    /// `key` is the secret key of the adversary.
    pub(super) fn new(key: [u8; 32]) -> Self {
        let own = Keypair::from_secret(&key).node_id();
        Tampering { key, own, turn: 0, latest: Vec::new() }
    }

    /// Whether the adversary signed the message. Changing its own frames would be a fork.
    pub(super) fn is_own(&self, bytes: &Bytes) -> bool {
        author_of(bytes) == Some(self.own)
    }

    /// A changed version of the message; it always differs from `bytes`.
    pub(super) fn tamper(&mut self, bytes: &Bytes, mesh: &MeshId, rng: &mut Rng) -> Bytes {
        self.turn += 1;
        let out = match Unverified::read(bytes) {
            Ok(message) if Tag::of(bytes) == Some(Tag::Frame) => {
                let records = message.records().map(|(_, record)| encoded(&record)).collect();
                let before = core::mem::replace(&mut self.latest, records);
                self.frame(message.header(), before, mesh, rng)
            }
            Ok(message) => {
                let mut header = (**message.header()).clone();
                change_header(&mut header, rng);
                let mut out = Writer::default();
                out.u8(bytes[0]);
                header.write(&mut out);
                out.bytes(&bytes[1 + frame::header::HEADER_LEN..]);
                Bytes::from(out.into_vec())
            }
            Err(_) => altered(bytes, rng),
        };
        if out == bytes { altered(bytes, rng) } else { out }
    }

    fn frame(
        &self,
        header: &SignedHeader,
        before: Vec<Vec<u8>>,
        mesh: &MeshId,
        rng: &mut Rng,
    ) -> Bytes {
        let mut header = header.clone();
        let mut records = self.latest.clone();
        match self.turn % 5 {
            0 => change_payloads(&mut records, rng),
            1 => change_header(&mut header, rng),
            2 if records.len() > 1 => drop(records.pop()),
            2 => records.iter_mut().for_each(shorten),
            3 if !before.is_empty() => records = before,
            _ => {
                change_payloads(&mut records, rng);
                return self.sealed_again(&header, &records, mesh);
            }
        }
        let latest = records.iter().filter_map(|record| Record::stored(record));
        header.fields.hlc_max = latest.map(|record| record.head.hlc).max().unwrap_or_default();
        header.fields.count = records.len() as u16;
        header.fields.body_len = records.iter().map(Vec::len).sum::<usize>() as u32;
        let mut out = Writer::default();
        out.u8(Tag::Frame as u8);
        header.write(&mut out);
        out.bytes(&records.concat());
        Bytes::from(out.into_vec())
    }

    /// A frame with a correct root, signed with the adversary's key in the name of the author.
    fn sealed_again(&self, header: &SignedHeader, records: &[Vec<u8>], mesh: &MeshId) -> Bytes {
        let fields = &header.fields;
        let mut chain = Chain {
            scope: fields.scope,
            incarnation: fields.incarnation,
            next: fields.seq_lo,
            last_root: fields.prev_root,
            floor: fields.floor,
        };
        let signer = Impostor { named: fields.author, key: &self.key };
        sign_frame(&mut chain, records, mesh, &signer).bytes().clone()
    }
}

fn encoded(record: &Record<'_>) -> Vec<u8> {
    record.head.encode_by(record.agent, record.payload)
}

/// Changes the last byte of each record.
fn change_payloads(records: &mut [Vec<u8>], rng: &mut Rng) {
    for record in records {
        if let Some(last) = record.last_mut() {
            *last ^= 1 + rng.below(255) as u8;
        }
    }
}

fn shorten(record: &mut Vec<u8>) {
    let short = Record::stored(record)
        .and_then(|r| Some(r.head.encode(r.payload.split_last().map(|(_, rest)| rest)?)));
    if let Some(short) = short {
        *record = short;
    }
}

/// Changes one field of the header.
fn change_header(header: &mut SignedHeader, rng: &mut Rng) {
    let fields = &mut header.fields;
    match rng.below(4) {
        // In the first frame of a chain these fields have only one well-formed value.
        1 if fields.seq_lo.0 > 0 => fields.seq_lo.0 += 1,
        2 if fields.seq_lo.0 > 0 => fields.floor = (fields.incarnation, fields.seq_lo),
        3 if fields.seq_lo.0 > 0 => fields.prev_root[0] ^= 1,
        _ => fields.incarnation.0 += 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use knhk_mesh_core::frame::{Job, verify};

    #[test]
    fn an_altered_message_differs_in_one_bit() {
        let mut rng = Rng::new(1);
        let bytes = Bytes::from_static(&[1; 40]);
        let forged = altered(&bytes, &mut rng);
        let bits: u32 = bytes.iter().zip(&forged).map(|(a, b)| (a ^ b).count_ones()).sum();
        assert_eq!((bits, forged[0]), (1, 1));
    }

    #[test]
    fn what_is_tampered_with_keeps_its_form_and_is_refused() {
        let settings = Settings::new(knhk_mesh_core::config::Config::default()).unwrap();
        let mut tampering = Tampering::new([8; 32]);
        let mut rng = Rng::new(1);
        let author = Keypair::from_secret(&[9; 32]);
        let mut chain = Chain::start(ScopeId::MESH, Incarnation(7), Default::default());
        let mut well_formed = 0;
        let mut refused = std::collections::BTreeSet::new();
        for n in 0..100u8 {
            let record = |i: u8| {
                let payload = [COIN, &[n, i]].concat();
                let slot = frame::Slot(16 + u16::from(i));
                RecordHead::new(slot, frame::Kind::LWW, Hlc::at(WallMs(5))).encode(&payload)
            };
            let records: Vec<_> = (0..=n % 3).map(record).collect();
            let good = sign_frame(&mut chain, &records, &settings.mesh, &author);
            assert!(verify(job(good.bytes(), &settings)).is_ok());
            let bad = tampering.tamper(good.bytes(), &settings.mesh, &mut rng);
            assert_ne!(bad, good.bytes());
            assert_eq!(author_of(&bad), Some(author.node_id()), "in the name of its author");
            well_formed += usize::from(Unverified::read(&bad).is_ok());
            refused.insert(verify(job(&bad, &settings)).map(|_| ()).unwrap_err() as u8);
        }
        assert_eq!(well_formed, 100);
        assert!(refused.len() >= 2, "for the root and for the signature: {refused:?}");
    }

    fn job(bytes: &Bytes, settings: &Settings) -> Job {
        Job::new(Unverified::read(bytes).unwrap(), settings.mesh)
    }
}
