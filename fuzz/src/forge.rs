//! Makes messages from the input and signs them with the keys of hostile authors, because a fuzzer
//! cannot find a signature.

use std::sync::OnceLock;

use bytes::Bytes;
use knhk_mesh_core::codec::Writer;
use knhk_mesh_core::crdt::value::{Body, Payload};
use knhk_mesh_core::frame::{
    Chain, Hash, Kind, RecordHead, Slot, Verified, merkle, sign_frame, write_head, write_proof,
};
use knhk_mesh_core::identity::{Genesis, Incarnation, Keypair, ScopeId, Seq, Signer as _};
use knhk_mesh_core::membership::Member;
use knhk_mesh_core::time::{Hlc, WallMs};

/// The input as a sequence of decisions. When it ends, all further decisions are 0.
pub struct Plan<'a>(&'a [u8]);

impl<'a> Plan<'a> {
    /// Reads `input` from its start.
    #[must_use]
    pub const fn new(input: &'a [u8]) -> Self {
        Plan(input)
    }

    /// Whether the input has ended.
    #[must_use]
    pub const fn done(&self) -> bool {
        self.0.is_empty()
    }

    /// The next byte.
    pub fn byte(&mut self) -> u8 {
        let Some((&first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        first
    }

    /// The next byte modulo `bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        usize::from(self.byte()) % bound.max(1)
    }

    /// As many bytes as the next two bytes say, or fewer at the end of the input.
    pub fn bytes(&mut self) -> &'a [u8] {
        let len = usize::from(u16::from_le_bytes([self.byte(), self.byte()]));
        let (taken, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        taken
    }

    /// A copy of `bytes` with one byte changed.
    #[must_use]
    pub fn altered(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut bytes = bytes.to_vec();
        let place = usize::from(u16::from_le_bytes([self.byte(), self.byte()]));
        let value = self.byte();
        if !bytes.is_empty() {
            let place = place % bytes.len();
            bytes[place] ^= value;
        }
        bytes
    }
}

/// The wall clock at the start of every run.
pub const WALL: WallMs = WallMs(1_800_000_000_000);

/// The key of author or node `n`.
#[must_use]
pub fn keypair(n: usize) -> &'static Keypair {
    static KEYS: OnceLock<Vec<Keypair>> = OnceLock::new();
    let make = || (0..8).map(|n| Keypair::from_secret(&[n + 1; 32])).collect();
    &KEYS.get_or_init(make)[n % 8]
}

/// All frames that were signed.
#[derive(Default)]
pub struct Forge {
    made: Vec<Verified>,
}

impl Forge {
    /// Signs a frame, or takes an earlier one, and returns it, a part of it or a fork.
    pub fn message(&mut self, plan: &mut Plan<'_>) -> Bytes {
        let frame = match plan.below(3) {
            2 if !self.made.is_empty() => self.made[plan.below(self.made.len())].clone(),
            _ => {
                let frame = self.sign_frame(plan);
                self.made.push(frame.clone());
                frame
            }
        };
        let message = match plan.below(8) {
            0..=2 => frame.bytes().clone(),
            3..=5 => proof(&frame, plan),
            6 => write_head(frame.header(), None),
            _ => {
                let other = &self.made[plan.below(self.made.len())];
                write_head(frame.header(), Some(other.header()))
            }
        };
        if plan.byte() < 240 { message } else { plan.altered(&message).into() }
    }

    fn sign_frame(&self, plan: &mut Plan<'_>) -> Verified {
        // The node under test is 7; another process may have its key.
        let who = keypair([0, 1, 2, 7][plan.below(4)]);
        let incarnation = Incarnation(plan.below(4) as u64);
        let next = match plan.byte() {
            255 => Seq(u64::MAX - 8),
            seq => Seq(u64::from(seq % 48)),
        };
        let floor = match plan.byte() {
            0..192 => (Incarnation(0), Seq(0)),
            byte => (incarnation, Seq(u64::from(byte % 16).min(next.0))),
        };
        let count = 1 + plan.below(4);
        let records: Vec<Vec<u8>> = (0..count).map(|_| record(plan)).collect();
        let scope = if plan.byte() == 255 { ScopeId(1) } else { ScopeId::MESH };
        let mut chain = Chain { next, floor, ..Chain::start(scope, incarnation, floor) };
        if next.0 > 0 {
            let before = |v: &&Verified| {
                let f = &v.header().fields;
                (f.incarnation, f.seq_end()) == (incarnation, next)
            };
            let last = self.made.iter().rev().find(before).map(|v| v.header().fields.root);
            chain.last_root = match last {
                Some(root) if plan.byte() < 240 => root,
                _ => [1; 32],
            };
        }
        sign_frame(&mut chain, &records, &Genesis::default().mesh_id(), who)
    }
}

/// A proof of the records at `indexes` of `frame`.
#[must_use]
pub fn proof_of(frame: &Verified, indexes: &[u16]) -> Bytes {
    let ids: Vec<Hash> = frame.leaves().iter().map(|leaf| leaf.id).collect();
    let paths = merkle::paths(&ids, indexes);
    let part = |(&index, path)| -> (u16, &[Hash], &[u8]) {
        (index, path, frame.record_bytes(&frame.leaves()[usize::from(index)]))
    };
    let parts: Vec<_> = indexes.iter().zip(paths.iter().map(Vec::as_slice)).map(part).collect();
    write_proof(frame.header(), &parts)
}

fn proof(frame: &Verified, plan: &mut Plan<'_>) -> Bytes {
    let mask = plan.byte();
    let all = 0..frame.leaves().len() as u16;
    let mut indexes: Vec<u16> = all.filter(|i| mask >> (i % 8) & 1 == 1).collect();
    if indexes.is_empty() {
        indexes.push(0);
    }
    proof_of(frame, &indexes)
}

/// A record of any kind, with a valid or an invalid payload.
pub fn record(plan: &mut Plan<'_>) -> Vec<u8> {
    let slot = plan.byte();
    let kind = plan.byte();
    let value = plan.byte();
    let slot = Slot(if slot < 16 { u16::from(slot % 2) } else { 16 + u16::from(slot % 24) });
    let key = [b'k', value % 4];
    let mut seen = Writer::default();
    seen.u8(1).bytes(&keypair(usize::from(value % 3)).node_id().0[..8]);
    seen.u64(Hlc::at(WALL).0);
    let seen = seen.into_vec();
    let mut payload = match kind % 10 {
        0..=2 => Payload { key: &key, body: Body::Lww(&[value]) }.encode(),
        3 => Payload { key: &key, body: Body::Counter { up: value.into(), down: 1 } }.encode(),
        4 => Payload { key: &key, body: Body::Max(value.into()) }.encode(),
        5 => Payload { key: &key, body: Body::Min(value.into()) }.encode(),
        6 => [&[2], &key[..], &seen, &[value]].concat(),
        7 => [&[2], &key[..], &[1, 0, value % 3], &seen].concat(),
        8 => member(value).encode(),
        _ => vec![value; usize::from(value)],
    };
    let kind = match kind % 10 {
        0..=2 => Kind::LWW,
        3 => Kind::COUNTER,
        4 => Kind::MAX,
        5 => Kind::MIN,
        6 => Kind::MULTI,
        7 if value < 128 => Kind::SET_ADD,
        7 => Kind::SET_REMOVE,
        8 => Kind::MEMBER,
        _ => Kind(200),
    };
    let how = plan.byte();
    if how & 0x70 == 0x70 {
        payload = plan.altered(&payload);
    }
    let lead = match how >> 2 & 3 {
        0 | 1 => u64::from(value),
        2 => 700,
        _ if how & 0x80 != 0 => 9_000,
        _ => 0,
    };
    let head = RecordHead {
        tombstone: how & 1 != 0,
        ephemeral: how & 2 != 0,
        ttl_ds: u32::from(how & 0x40),
        trace: (how & 0x21 == 0x21).then_some([value; 24]),
        ..RecordHead::new(slot, kind, Hlc::at(WallMs(WALL.0 + lead)))
    };
    head.encode_by(&"a".repeat(usize::from(value % 3)), &payload)
}

fn member(value: u8) -> Member {
    let address = ([127, 0, 0, value], 7_000).into();
    Member {
        name: "node".into(),
        left: value > 200,
        wire_version: 1,
        region: "north".into(),
        zone: String::new(),
        leads: false,
        reports: false,
        level: Default::default(),
        addresses: vec![address; usize::from(value % 5)],
        proof: vec![value; usize::from(value % 3)].into(),
    }
}
