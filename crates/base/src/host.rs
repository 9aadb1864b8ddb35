//! Host names and IP addresses, with an optional port.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The default port of a node.
pub const USUAL_PORT: u16 = 9_000;
/// The longest name in the DNS.
const MAX_NAME: usize = 253;
/// The maximum number of addresses taken from one DNS lookup.
const MAX_ADDRESSES: usize = 8;
/// A lookup that takes longer has failed.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A DNS name or an IP address, with an optional port.
///
/// ```
/// # use knhk_mesh_base::host as knhk_mesh;
/// use knhk_mesh::Host;
/// for text in ["vm.example.org", "vm.example.org:443", "203.0.113.2", "[2001:db8::2]:9000"] {
///     assert_eq!(text.parse::<Host>().unwrap().to_string(), text);
/// }
/// ```
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Host {
    /// An IPv6 address has no brackets here.
    name: String,
    port: Option<u16>,
}

/// The text is not a [`Host`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "this is not HOST or HOST:PORT, such as vm.example.org, 203.0.113.2:9000 or [2001:db8::2]:9000"
)]
#[non_exhaustive]
pub struct NotAHost;

impl Host {
    /// The IP address, unless this is a name.
    #[must_use]
    pub fn ip(&self) -> Option<IpAddr> {
        self.name.parse().ok()
    }

    /// The name without a final dot, or the IP address without brackets.
    #[doc(hidden)]
    pub fn name(&self) -> &str {
        self.name.trim_end_matches('.')
    }

    /// The port, if one was given.
    #[must_use]
    pub const fn port(&self) -> Option<u16> {
        self.port
    }

    /// This host with `port`, unless it has a port of its own.
    #[must_use]
    pub fn or_port(&self, port: u16) -> Host {
        self.with_port(self.port.unwrap_or(port))
    }

    #[doc(hidden)]
    pub fn with_port(&self, port: u16) -> Host {
        Host { name: self.name.clone(), port: Some(port) }
    }

    /// The address, if this is an IP address with a port.
    #[doc(hidden)]
    pub fn address(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.ip()?, self.port?))
    }

    /// Resolves the host with the system's resolver. IPv4 addresses come first.
    #[doc(hidden)]
    pub async fn look_up(&self) -> Result<Vec<SocketAddr>, String> {
        let lookup = tokio::net::lookup_host((&*self.name, self.port.unwrap_or(USUAL_PORT)));
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await;
        let found =
            found.map_err(|_| format!("no answer within {} s", LOOKUP_TIMEOUT.as_secs()))?;
        let found = found.map_err(|error| error.to_string())?;
        let mut found: Vec<_> = found.map(canonical).filter(|one| is_one_host(*one)).collect();
        found.sort_unstable();
        found.dedup();
        found.truncate(MAX_ADDRESSES);
        Ok(found)
    }
}

impl From<SocketAddr> for Host {
    fn from(address: SocketAddr) -> Self {
        Host { name: address.ip().to_canonical().to_string(), port: Some(address.port()) }
    }
}

impl From<Host> for String {
    fn from(host: Host) -> Self {
        host.to_string()
    }
}

impl TryFrom<String> for Host {
    type Error = NotAHost;

    fn try_from(text: String) -> Result<Self, NotAHost> {
        text.parse()
    }
}

impl FromStr for Host {
    type Err = NotAHost;

    fn from_str(text: &str) -> Result<Self, NotAHost> {
        let (name, port) = match text.rsplit_once(':') {
            Some((name, port)) if !text.ends_with(']') && text.parse::<Ipv6Addr>().is_err() => {
                let is_plain = port.bytes().all(|byte| byte.is_ascii_digit());
                let is_ambiguous = name.contains(':') && !name.ends_with(']');
                let port = port.parse().ok().filter(|port| *port != 0 && is_plain && !is_ambiguous);
                (name, Some(port.ok_or(NotAHost)?))
            }
            _ => (text, None),
        };
        let bare = name.strip_prefix('[').and_then(|name| name.strip_suffix(']'));
        match bare.unwrap_or(name).parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            Ok(ip) if is_one_host(SocketAddr::new(ip, USUAL_PORT)) => {
                Ok(Host { name: ip.to_string(), port })
            }
            Err(_) if is_name(name) => Ok(Host { name: name.to_ascii_lowercase(), port }),
            _ => Err(NotAHost),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            None => f.write_str(&self.name),
            Some(port) if self.name.contains(':') => write!(f, "[{}]:{port}", self.name),
            Some(port) => write!(f, "{}:{port}", self.name),
        }
    }
}

/// Whether `text` is a DNS name. One that ends in a number is a mistyped address or a port.
fn is_name(text: &str) -> bool {
    let text = text.strip_suffix('.').unwrap_or(text);
    let is_label = |label: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
        (1..=63).contains(&label.len()) && !label.starts_with('-') && label.chars().all(is_allowed)
    };
    let last = text.rsplit('.').next().unwrap_or_default();
    let is_number = last.bytes().all(|byte| byte.is_ascii_digit());
    text.len() <= MAX_NAME && text.split('.').all(is_label) && !is_number
}

/// Converts an IPv4-mapped IPv6 address, as a dual-stack socket reports it, to plain IPv4.
pub fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        ip @ IpAddr::V4(_) => SocketAddr::new(ip, address.port()),
        IpAddr::V6(_) => address,
    }
}

/// Whether `address` can be dialled: it is neither a wildcard nor multicast, and has a port.
pub fn is_one_host(address: SocketAddr) -> bool {
    !address.ip().is_unspecified() && !address.ip().is_multicast() && address.port() != 0
}

/// Whether `ip` is valid only inside one machine or one private network.
pub fn is_private(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            // Providers and VPNs use 100.64.0.0/10 (RFC 6598).
            let is_shared = matches!(ip.octets(), [100, 64..=127, _, _]);
            ip.is_private() || ip.is_loopback() || ip.is_link_local() || is_shared
        }
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn names_and_addresses_are_read_with_and_without_a_port() {
        for (text, with_port) in [
            ("VM.example.org", "vm.example.org:7"),
            ("vm:443", "vm:443"),
            ("203.0.113.2", "203.0.113.2:7"),
            ("2001:db8::2", "[2001:db8::2]:7"),
            ("[2001:db8::2]", "[2001:db8::2]:7"),
            ("[2001:db8::2]:443", "[2001:db8::2]:443"),
            ("::ffff:10.0.0.1", "10.0.0.1:7"),
        ] {
            assert_eq!(text.parse::<Host>().unwrap().or_port(7).to_string(), with_port);
        }
        let wrong = ["", ":9", "vm:", "vm:0", "vm:+1", "vm:65536", "9000", "10.0.0", "10.0.0.256"];
        let more = ["0.0.0.0", "[::]:9", "224.0.0.1", "a b", "https://vm", "a..b", "[vm]", "-x"];
        for text in wrong.iter().chain(&more) {
            assert_eq!(text.parse::<Host>(), Err(NotAHost), "{text}");
        }
    }

    #[test]
    fn addresses_of_one_network_are_private() {
        let private = ["10.1.2.3", "172.17.0.1", "192.168.1.1", "100.64.0.1", "::1", "fd00::1"];
        assert!(private.iter().all(|ip| is_private(ip.parse().unwrap())));
        let public = ["203.0.113.2", "100.128.0.1", "172.32.0.1", "2001:db8::1"];
        assert!(!public.iter().any(|ip| is_private(ip.parse().unwrap())));
    }

    proptest! {
        #[test]
        fn what_is_read_is_written_so_that_it_is_read_again(text in "[a-f0-9.:\\[\\]_-]{0,16}") {
            if let Ok(host) = text.parse::<Host>() {
                prop_assert_eq!(host.to_string().parse(), Ok(host));
            }
        }
    }
}
