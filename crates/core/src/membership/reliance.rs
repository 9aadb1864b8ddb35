//! The part of a member record that says how much the member depends on relays.

use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::identity::NodeId;

/// How much a member depends on relays. Voters are preferably members that depend on them least.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[non_exhaustive]
pub enum Relayed {
    /// None of its links is relayed.
    #[default]
    Never,
    /// Fewer than half of them are, which may be due to the other ends.
    Partly,
    /// At least half of them are.
    Mostly,
}

/// The last field of a member record. It is left out unless the member needs relays.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Reliance {
    /// How many of its links were relayed lately.
    pub relayed: Relayed,
    /// The members with which it keeps links so that others can reach it, at most
    /// [`Reliance::MAX_RELAYS`].
    pub relays: Vec<NodeId>,
}

impl Reliance {
    /// The maximum number of relays that a member names.
    pub const MAX_RELAYS: usize = 2;

    pub(super) fn write(&self, w: &mut Writer) {
        let relays = &self.relays[..self.relays.len().min(Self::MAX_RELAYS)];
        w.u8(self.relayed as u8).u8(relays.len() as u8);
        for relay in relays {
            w.bytes(&relay.0);
        }
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let relayed = match r.u8()? {
            0 => Relayed::Never,
            1 => Relayed::Partly,
            _ => Relayed::Mostly,
        };
        let relays = (0..r.u8()?).map(|_| r.array().map(NodeId));
        let mut relays = relays.collect::<Result<Vec<_>, _>>()?;
        // Later versions may name more.
        relays.truncate(Self::MAX_RELAYS);
        Ok(Reliance { relayed, relays })
    }
}
