//! Free ports for the servers that the command of an attempt starts.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;

use crate::control::claimant::random_nonce;

/// The kernel gives none of these to a connection.
const RANGE: Range<u16> = 20_000..32_000;
const COUNT: u16 = 10;

/// A block of ports. The listener on the port behind it keeps other jobs and workers away.
pub(super) struct Ports {
    pub(super) range: Range<u16>,
    _lock: TcpListener,
}

impl Ports {
    /// Returns `None` if no block is free, or if this process may not listen.
    pub(super) fn reserve() -> Option<Self> {
        let blocks = RANGE.step_by(usize::from(COUNT) + 1);
        let (count, bind) =
            (blocks.len(), |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok());
        blocks.cycle().skip(random_nonce() as usize % count).take(count).find_map(|first| {
            let (range, lock) = (first..first + COUNT, bind(first + COUNT)?);
            range.clone().all(|port| bind(port).is_some()).then_some(Ports { range, _lock: lock })
        })
    }
}
