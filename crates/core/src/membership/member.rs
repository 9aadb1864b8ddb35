//! The member record, in which a node describes itself. It is kept in slot 0.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;

use crate::admission::Proof;
use crate::codec::{Reader, Writer};
use crate::config::{Level, is_name};
use crate::error::Refused;
use crate::peer_registry::PeerInfo;

/// The content of a member record.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Member {
    /// Whether it left the mesh.
    pub left: bool,
    /// The highest protocol version that it reads.
    pub wire_version: u8,
    /// Its name: see [`is_name`].
    pub name: String,
    /// Its region.
    pub region: String,
    /// Its zone.
    pub zone: String,
    /// Where others dial it; at most [`PeerInfo::MAX_ADDRESSES`].
    pub addresses: Vec<SocketAddr>,
    /// The proof that it was admitted, if the mesh asks for one; at most `MAX_PROOF`
    /// bytes.
    pub proof: Bytes,
    /// Whether it says that it is a leader of its region.
    pub leads: bool,
    /// Whether its agents report numbers, so that a summary without it is incomplete.
    pub reports: bool,
    /// Its intended role in the hierarchy.
    pub level: Level,
}

impl Member {
    /// The maximum length of a proof in bytes.
    pub(crate) const MAX_PROOF: usize = Proof::MAX_LEN;

    /// The payload of the member record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        w.u8(u8::from(self.left)).u8(self.wire_version);
        for text in [&self.name, &self.region, &self.zone] {
            w.text(text);
        }
        w.u8(self.addresses.len() as u8);
        for address in &self.addresses {
            match address.ip() {
                IpAddr::V4(ip) => w.u8(4).bytes(&ip.octets()),
                IpAddr::V6(ip) => w.u8(6).bytes(&ip.octets()),
            };
            w.u16(address.port());
        }
        w.u16(self.proof.len() as u16).bytes(&self.proof);
        w.u8(u8::from(self.leads) | u8::from(self.reports) << 1 | (self.level as u8) << 2);
        w.into_vec()
    }

    /// Reads the payload of a member record. Later versions may append bytes. Addresses that do not
    /// name a single host are left out.
    ///
    /// # Errors
    /// [`Refused`] if it is not a member record. Then the author is not a member.
    pub fn decode(payload: &[u8]) -> Result<Self, Refused> {
        Self::read(&mut Reader::new(payload))
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let left = r.u8()?;
        let wire_version = r.u8()?;
        let name = read_text(r)?;
        let region = read_text(r)?;
        let zone = read_text(r)?;
        let count = usize::from(r.u8()?);
        if left > 1 || !is_name(&name) || region.is_empty() || count > PeerInfo::MAX_ADDRESSES {
            return Err(Refused::Malformed);
        }
        let read = (0..count).map(|_| read_address(r));
        let mut addresses = read.collect::<Result<Vec<_>, _>>()?;
        addresses.retain(is_dialable);
        let proof = usize::from(r.u16()?);
        if proof > Self::MAX_PROOF {
            return Err(Refused::Oversize);
        }
        let proof = Bytes::copy_from_slice(r.take(proof)?);
        let flags = r.u8().unwrap_or(0);
        let level = match flags >> 2 & 3 {
            1 => Level::Aggregator,
            2 => Level::Coordinator,
            _ => Level::Edge,
        };
        Ok(Member {
            left: left == 1,
            wire_version,
            name,
            region,
            zone,
            addresses,
            proof,
            leads: flags & 1 != 0,
            reports: flags & 2 != 0,
            level,
        })
    }
}

fn read_text(r: &mut Reader<'_>) -> Result<String, Refused> {
    let text = r.text()?;
    if text.len() > PeerInfo::MAX_NAME { Err(Refused::Oversize) } else { Ok(text.into()) }
}

fn read_address(r: &mut Reader<'_>) -> Result<SocketAddr, Refused> {
    let ip = match r.u8()? {
        4 => IpAddr::from(r.array::<4>()?),
        6 => IpAddr::from(r.array::<16>()?),
        _ => return Err(Refused::Malformed),
    };
    Ok(SocketAddr::new(ip, r.u16()?))
}

/// Whether the address is a unicast address with a port: not unspecified, multicast or broadcast.
fn is_dialable(address: &SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    let everybody = matches!(ip, IpAddr::V4(ip) if ip.is_broadcast());
    address.port() != 0 && !ip.is_unspecified() && !ip.is_multicast() && !everybody
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_member_survives_its_encoding(
            left: bool, leads: bool, wire_version: u8, name in "[a-z0-9][a-zA-Z0-9._-]{0,20}",
            region in "[a-z0-9-]{1,20}", zone in "\\PC{0,8}", reports: bool, level in 0..3usize,
            addresses in proptest::collection::vec(any::<SocketAddr>(), 0..4),
            proof in proptest::collection::vec(any::<u8>(), 0..400),
        ) {
            // The flow and the scope of an IPv6 address are not written.
            let plain = |a: SocketAddr| SocketAddr::new(a.ip(), a.port());
            let addresses = addresses.into_iter().map(plain).filter(is_dialable).collect();
            let proof = proof.into();
            let level = [Level::Edge, Level::Aggregator, Level::Coordinator][level];
            let member = Member {
                left, wire_version, name, region, zone, addresses, proof, leads, reports, level,
            };
            let mut bytes = member.encode();
            prop_assert_eq!(Member::decode(&bytes), Ok(member.clone()));
            bytes.extend_from_slice(b"of a later version");
            prop_assert_eq!(Member::decode(&bytes), Ok(member));
        }

        #[test]
        fn arbitrary_bytes_do_no_harm(
            bytes in proptest::collection::vec(any::<u8>(), 0..200),
        ) {
            if let Ok(member) = Member::decode(&bytes) {
                prop_assert!(member.addresses.len() <= PeerInfo::MAX_ADDRESSES);
            }
        }
    }

    #[test]
    fn addresses_that_do_not_name_one_host_are_left_out() {
        let texts = ["10.0.0.1:0", "0.0.0.0:9", "[::]:9", "224.0.0.1:9", "[ff02::1]:9"];
        let more = ["255.255.255.255:9", "[::ffff:0.0.0.0]:9", "127.0.0.1:9", "[2001:db8::1]:9"];
        let mut kept = Vec::new();
        for text in texts.iter().chain(&more) {
            let addresses = vec![text.parse().unwrap()];
            let name = "ada".into();
            let member = Member { name, region: "eu".into(), addresses, ..Member::default() };
            kept.extend(Member::decode(&member.encode()).unwrap().addresses);
        }
        let good: Vec<SocketAddr> = more[2..].iter().map(|text| text.parse().unwrap()).collect();
        assert_eq!(kept, good);
    }
}
