//! The addresses at which others reach a node that listens on all interfaces. They change when the
//! machine moves to another network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use knhk_mesh_core::peer_registry::PeerInfo;
use knhk_mesh_core::time::WallMs;
use tokio::time::Instant;

/// The time between two checks.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// If the wall clock advanced this much between two checks, the machine slept.
const SLEPT: Duration = Duration::from_secs(5);
/// Interfaces whose names start like this lead to containers and virtual machines of this host.
const INTERNAL: [&str; 7] = ["docker", "br-", "veth", "virbr", "cni", "lxc", "bridge"];
/// Addresses for documentation (RFC 5737 and 3849). Nothing is sent to them.
const ANYWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// The addresses of a node, and when they were checked.
pub(crate) struct OwnAddresses {
    found: Vec<SocketAddr>,
    /// Whether the configuration says them.
    given: bool,
    pub(crate) next_check: Instant,
    checked_at: WallMs,
}

impl OwnAddresses {
    /// The addresses `given` in the configuration, or those of a node that listens at `bound`.
    pub(crate) fn new(given: &[SocketAddr], bound: SocketAddr, now: WallMs) -> Self {
        let found = if given.is_empty() { at(bound) } else { given.to_vec() };
        let next_check = Instant::now() + CHECK_EVERY;
        OwnAddresses { found, given: !given.is_empty(), next_check, checked_at: now }
    }

    pub(crate) fn all(&self) -> &[SocketAddr] {
        &self.found
    }

    /// Checks the addresses again. Returns whether they changed or the machine slept, so that old
    /// links may be dead.
    pub(crate) fn check(&mut self, bound: SocketAddr, now: WallMs) -> bool {
        self.next_check = Instant::now() + CHECK_EVERY;
        let since = Duration::from_millis(now.0.saturating_sub(self.checked_at.0));
        self.checked_at = now;
        let found = if self.given { self.found.clone() } else { at(bound) };
        let changed = found != self.found;
        self.found = found;
        changed || since > SLEPT
    }
}

/// The addresses of a node that listens at `bound`.
fn at(bound: SocketAddr) -> Vec<SocketAddr> {
    if !bound.ip().is_unspecified() {
        return vec![bound];
    }
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let interfaces = interfaces.into_iter().map(|one| (one.ip(), one.name)).collect();
    choose(bound, interfaces, &ANYWHERE.map(source))
}

/// The address from which this machine sends to `to`.
fn source(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match to {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    // This only looks up the route.
    socket.connect((to, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Chooses at most four addresses, first those from which this machine reaches the internet. Those
/// of loopback are left out if there are others.
fn choose(
    bound: SocketAddr,
    interfaces: Vec<(IpAddr, String)>,
    first: &[Option<IpAddr>],
) -> Vec<SocketAddr> {
    let rank = |(ip, name): &(IpAddr, String)| match ip {
        _ if ip.is_loopback() => 3,
        _ if first.contains(&Some(*ip)) => 0,
        _ if INTERNAL.iter().any(|start| name.starts_with(start)) => 2,
        _ => 1,
    };
    let is_usable = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_link_local(),
        // A node that listens on all IPv6 addresses also listens on those of IPv4.
        IpAddr::V6(ip) => bound.is_ipv6() && !ip.is_unicast_link_local(),
    };
    let usable = interfaces.into_iter().filter(|(ip, _)| is_usable(ip));
    let mut ranked: Vec<(i32, IpAddr)> = usable.map(|one| (rank(&one), one.0)).collect();
    ranked.sort_unstable();
    ranked.dedup();
    if ranked.first().is_some_and(|(rank, _)| *rank < 3) {
        ranked.retain(|(rank, _)| *rank < 3);
    }
    ranked.truncate(PeerInfo::MAX_ADDRESSES);
    ranked.into_iter().map(|(_, ip)| SocketAddr::new(ip, bound.port())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(bound: &str, interfaces: &[(&str, &str)], first: &str) -> Vec<String> {
        let interfaces = interfaces.iter().map(|(ip, name)| (ip.parse().unwrap(), (*name).into()));
        let first = first.parse().ok();
        let chosen = choose(bound.parse().unwrap(), interfaces.collect(), &[first]);
        chosen.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn the_way_to_the_internet_comes_first_and_containers_last() {
        let laptop = [
            ("127.0.0.1", "lo"),
            ("::1", "lo"),
            ("172.17.0.1", "docker0"),
            ("100.64.0.7", "tailscale0"),
            ("fe80::1", "wlan0"),
            ("192.168.1.5", "wlan0"),
            ("2001:db8::5", "wlan0"),
        ];
        assert_eq!(
            chosen("[::]:9000", &laptop, "192.168.1.5"),
            ["192.168.1.5:9000", "100.64.0.7:9000", "[2001:db8::5]:9000", "172.17.0.1:9000"]
        );
        assert_eq!(
            chosen("0.0.0.0:9000", &laptop, ""),
            ["100.64.0.7:9000", "192.168.1.5:9000", "172.17.0.1:9000"]
        );
        assert_eq!(chosen("0.0.0.0:9000", &laptop[..2], ""), ["127.0.0.1:9000"]);
        assert_eq!(chosen("0.0.0.0:9000", &[], ""), [""; 0]);
    }

    #[tokio::test]
    async fn a_machine_has_addresses_and_a_long_gap_between_two_checks_means_that_it_slept() {
        let bound = "0.0.0.0:9000".parse().unwrap();
        let mut own = OwnAddresses::new(&[], bound, WallMs(0));
        assert!(own.all().iter().all(|address| address.port() == 9_000) && !own.all().is_empty());
        assert!(!own.check(bound, WallMs(1_000)));
        assert!(own.check(bound, WallMs(60_000)));
        let moved = "192.0.2.7:9000".parse().unwrap();
        assert!(own.check(moved, WallMs(61_000)) && own.all() == [moved]);
    }
}
