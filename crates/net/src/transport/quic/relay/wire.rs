//! The datagrams that nodes exchange with their relays. The first byte tells them from a batch.
//!
//! ```text
//!   32 forward   node (32)  packet             to the relay: pass this on to the node
//!   33 deliver   node (32)  packet             from the relay: the node has sent this
//!   34 seek      node (32)                     to the relay: do you reach the node?
//!   35 found     node (32)  ip (16)  port (2)  from the relay: yes, and I see it there
//!   36 first     number (2)  bytes             the two fragments of a datagram that exceeds
//!   37 second    number (2)  bytes             the path MTU
//!   38 of guest  node (32)  packet             like deliver, for a node that has no pass
//! ```

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use bytes::Bytes;
use knhk_mesh_core::codec::{Reader, Writer};
use knhk_mesh_core::identity::NodeId;

/// The largest relayed packet: QUIC's minimum MTU. Larger probes are dropped, so a relayed
/// connection stays at this size.
pub(super) const MAX_PACKET: usize = 1_200;
const MAX_DATAGRAM: usize = 1 + 32 + MAX_PACKET;
/// The range of first bytes that is reserved for relaying. Unknown kinds in it are skipped.
const KINDS: RangeInclusive<u8> = 32..=63;
const FORWARD: u8 = 32;
const DELIVER: u8 = 33;
const SEEK: u8 = 34;
const FOUND: u8 = 35;
const FIRST: u8 = 36;
const SECOND: u8 = 37;
const OF_GUEST: u8 = 38;
/// The maximum number of fragments that wait for reassembly.
const MAX_FRAGMENTS: usize = 16;

/// A whole datagram.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Datagram<'a> {
    Forward(NodeId, &'a [u8]),
    Deliver(NodeId, &'a [u8]),
    OfGuest(NodeId, &'a [u8]),
    Seek(NodeId),
    /// There is no address if the relay's link with the node does not use UDP.
    Found(NodeId, Option<SocketAddr>),
}

/// Whether `bytes` are meant for this module, and are not a batch.
pub(super) fn is_for_relays(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|kind| KINDS.contains(kind))
}

impl<'a> Datagram<'a> {
    pub(super) fn encode(&self) -> Bytes {
        let (kind, node, packet): (_, _, &[u8]) = match *self {
            Datagram::Forward(node, packet) => (FORWARD, node, packet),
            Datagram::Deliver(node, packet) => (DELIVER, node, packet),
            Datagram::OfGuest(node, packet) => (OF_GUEST, node, packet),
            Datagram::Seek(node) => (SEEK, node, &[]),
            Datagram::Found(node, _) => (FOUND, node, &[]),
        };
        let mut w = Writer::with_capacity(1 + 32 + packet.len());
        w.u8(kind).bytes(&node.0).bytes(packet);
        if let Datagram::Found(_, addr) = self {
            let ip = match addr.map(|addr| addr.ip()) {
                Some(IpAddr::V4(ip)) => ip.to_ipv6_mapped(),
                Some(IpAddr::V6(ip)) => ip,
                None => Ipv6Addr::UNSPECIFIED,
            };
            w.bytes(&ip.octets()).u16(addr.map_or(0, |addr| addr.port()));
        }
        w.into_vec().into()
    }

    /// Returns `None` for what is malformed or not known.
    pub(super) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut r = Reader::new(bytes);
        let (kind, node) = (r.u8().ok()?, NodeId(r.array().ok()?));
        let is_packet = (1..=MAX_PACKET).contains(&r.remaining());
        match kind {
            FORWARD if is_packet => Some(Datagram::Forward(node, r.rest())),
            DELIVER if is_packet => Some(Datagram::Deliver(node, r.rest())),
            OF_GUEST if is_packet => Some(Datagram::OfGuest(node, r.rest())),
            SEEK => Some(Datagram::Seek(node)),
            FOUND => {
                let ip = IpAddr::from(r.array::<16>().ok()?).to_canonical();
                let addr = SocketAddr::new(ip, r.u16().ok()?);
                Some(Datagram::Found(node, Some(addr).filter(is_of_one_host)))
            }
            _ => None,
        }
    }
}

fn is_of_one_host(addr: &SocketAddr) -> bool {
    let is_broadcast = matches!(addr.ip(), IpAddr::V4(ip) if ip.is_broadcast());
    addr.port() != 0 && !addr.ip().is_unspecified() && !addr.ip().is_multicast() && !is_broadcast
}

/// Splits a datagram into two fragments, which `number` identifies.
pub(in super::super) fn split(datagram: &[u8], number: u16) -> [Bytes; 2] {
    let (first, second) = datagram.split_at(datagram.len() / 2);
    [(FIRST, first), (SECOND, second)]
        .map(|(kind, half)| [&[kind][..], &number.to_le_bytes(), half].concat().into())
}

/// Reassembles fragments. It holds the unmatched ones of one link, the oldest first.
#[derive(Default)]
pub(super) struct Reassembler(VecDeque<(u8, u16, Vec<u8>)>);

impl Reassembler {
    /// Returns an unfragmented datagram as it is, and a fragmented one when its second half
    /// arrives.
    pub(super) fn join(&mut self, bytes: Bytes) -> Option<Bytes> {
        let &[kind @ (FIRST | SECOND), low, high, ref half @ ..] = &bytes[..] else {
            return Some(bytes);
        };
        if half.len() > MAX_DATAGRAM.div_ceil(2) {
            return None;
        }
        let number = u16::from_le_bytes([low, high]);
        let at = self.0.iter().position(|other| other.0 != kind && other.1 == number);
        if let Some((.., other)) = at.and_then(|at| self.0.remove(at)) {
            let halves = if kind == FIRST { [half, &other] } else { [&other, half] };
            return Some(halves.concat().into());
        }
        if self.0.len() == MAX_FRAGMENTS {
            self.0.pop_front();
        }
        self.0.push_back((kind, number, half.to_vec()));
        None
    }
}

/// The entry point for fuzzing: reads `datagrams` as a link would, and returns the encodings of the
/// valid ones.
///
/// # Panics
/// If a limit does not hold, or a datagram changes when it is encoded, split and read again.
pub fn exercise<'a>(datagrams: impl IntoIterator<Item = &'a [u8]>) -> Vec<Vec<u8>> {
    let mut halves = Reassembler::default();
    let mut valid = Vec::new();
    for bytes in datagrams {
        let whole = halves.join(Bytes::copy_from_slice(bytes));
        assert!(halves.0.len() <= MAX_FRAGMENTS);
        assert!(halves.0.iter().all(|(.., half)| half.len() < MAX_DATAGRAM));
        let Some(datagram) = whole.as_deref().and_then(Datagram::decode) else { continue };
        let encoded = datagram.encode();
        assert!(is_for_relays(bytes) && encoded.len() <= MAX_DATAGRAM);
        let (mut again, [first, second]) = (Reassembler::default(), split(&encoded, 7));
        assert_eq!(again.join(second), None);
        assert_eq!(again.join(first).as_deref().and_then(Datagram::decode), Some(datagram));
        valid.push(encoded.to_vec());
    }
    valid
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const NODE: NodeId = NodeId([7; 32]);

    #[test]
    fn the_bytes_are_those_of_the_protocol() {
        let at = Some(SocketAddr::from(([192, 0, 2, 1], 9_000)));
        let mapped = b"\0\0\0\0\0\0\0\0\0\0\xff\xff\xc0\0\x02\x01\x28\x23";
        let all: [(_, u8, &[u8]); 6] = [
            (Datagram::Forward(NODE, b"abc"), 32, b"abc"),
            (Datagram::Deliver(NODE, b"abc"), 33, b"abc"),
            (Datagram::OfGuest(NODE, b"abc"), 38, b"abc"),
            (Datagram::Seek(NODE), 34, b""),
            (Datagram::Found(NODE, at), 35, mapped),
            (Datagram::Found(NODE, None), 35, &[0; 18]),
        ];
        for (datagram, kind, rest) in all {
            let bytes = [&[kind][..], &NODE.0, rest].concat();
            assert_eq!(datagram.encode(), bytes);
            assert_eq!(Datagram::decode(&bytes), Some(datagram));
        }
        assert_eq!(split(b"abcde", 258), [&b"\x24\x02\x01ab"[..], b"\x25\x02\x01cde"]);
    }

    #[test]
    fn long_packets_and_addresses_of_groups_are_not_taken() {
        let long = Datagram::Forward(NODE, &[0; MAX_PACKET + 1]).encode();
        assert_eq!(Datagram::decode(&long), None);
        for addr in ["239.0.0.1:1", "255.255.255.255:9", "[ff02::1]:9", "0.0.0.0:9"] {
            let found = Datagram::Found(NODE, addr.parse().ok()).encode();
            assert_eq!(Datagram::decode(&found), Some(Datagram::Found(NODE, None)));
        }
    }

    #[test]
    fn halves_find_each_other_in_any_order_and_lone_ones_are_forgotten() {
        let whole = |n: u16| Datagram::Deliver(NODE, &[n as u8; MAX_PACKET]).encode();
        let half = |n: u16, which: usize| split(&whole(n), n)[which].clone();
        let mut halves = Reassembler::default();
        assert!((0..100).all(|n| halves.join(half(n, usize::from(n % 2))).is_none()));
        assert_eq!(halves.join(half(99, 0)), Some(whole(99)));
        assert_eq!(halves.join(half(90, 1)), Some(whole(90)));
        assert_eq!(halves.join(half(0, 1)), None);
    }

    proptest! {
        #[test]
        fn arbitrary_datagrams_do_no_harm(
            datagrams in vec((30..40u8, 0..2u8, vec(any::<u8>(), 0..1_300)), 0..40),
        ) {
            let bytes = |(kind, number, rest): (u8, u8, Vec<u8>)| [vec![kind, number, 0], rest];
            let datagrams: Vec<_> = datagrams.into_iter().map(|one| bytes(one).concat()).collect();
            prop_assert!(exercise(datagrams.iter().map(Vec::as_slice)).len() <= datagrams.len());
        }
    }
}
