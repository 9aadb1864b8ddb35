//! Finds the first free address of the node, as `run` does.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, UdpSocket};

use knhk_mesh::config_file::{NodeConfig, Transport};

use super::{Check, port_owner};
use crate::node::run::start;

const PORT: &str = "port";

/// The result for the port.
pub(super) struct Port {
    pub(super) check: Check,
    /// The addresses of this node. A seed with one of them is the node itself. Empty if the node
    /// cannot listen.
    ours: Vec<SocketAddr>,
    /// The address at which another process listens, which may be this node.
    pub(super) taken: Option<SocketAddr>,
}

impl Port {
    /// Whether a seed at `addr` is this node itself.
    pub(super) fn is_ours(&self, addr: &SocketAddr) -> bool {
        if self.ours.contains(addr) {
            return true;
        }

        // Only an address of this host can be bound.
        self.ours.iter().any(|own| own.ip().is_unspecified() && own.port() == addr.port())
            && UdpSocket::bind((addr.ip(), 0)).is_ok()
    }
}

/// The addresses that `run` would try.
pub(super) fn candidates(config: &NodeConfig) -> Box<dyn Iterator<Item = SocketAddr>> {
    start::listen_addresses(config, config.membership().is_some(), false)
}

/// Tries the addresses in order until one is free.
pub(super) fn check(config: &NodeConfig) -> Port {
    let quic = config.network.transport == Transport::Quic;
    let protocol = if quic { "UDP" } else { "TCP" };
    let bind = |addr: SocketAddr| -> io::Result<()> {
        if quic { UdpSocket::bind(addr).map(drop) } else { TcpListener::bind(addr).map(drop) }
    };
    let mut refused = None;
    let mut taken = 0;
    for addr in candidates(config) {
        match bind(addr) {
            Ok(()) => {
                let before = match taken {
                    0 => String::new(),
                    _ => format!("; {taken} ports before it are in use"),
                };
                let detail = format!("{addr} ({protocol}) is free{before}");
                let mut ours = config.core_config().addresses;
                ours.push(addr);
                return Port { check: Check::ok(PORT, detail), ours, taken: None };
            }
            Err(error) => {
                taken += 1;
                refused.get_or_insert((addr, error));
            }
        }
    }
    let in_use = |(addr, error): &(SocketAddr, io::Error)| {
        (error.kind() == ErrorKind::AddrInUse).then_some(*addr)
    };
    let held = refused.as_ref().and_then(in_use);
    let check = match refused {
        Some((addr, error)) => refusal(addr, &error, protocol, taken),
        None => Check::fail(
            PORT,
            "the configuration has no address to listen on",
            "choose an address: --bind IP:PORT",
        ),
    };
    Port { check, ours: Vec::new(), taken: held }
}

fn refusal(addr: SocketAddr, error: &io::Error, protocol: &str, tried: usize) -> Check {
    let others =
        if tried > 1 { format!(", as are the {} after it", tried - 1) } else { String::new() };
    match error.kind() {
        ErrorKind::AddrInUse => {
            let held = port_owner::of_port(addr.port(), protocol);
            let by = held.map_or(String::new(), |name| format!(" by {name}"));
            let detail = format!("{addr} ({protocol}) is in use{by}{others}");
            Check::fail(PORT, detail, "stop that process, or choose another port: --bind IP:PORT")
        }
        ErrorKind::AddrNotAvailable => {
            let detail = format!("{} is not an address of this host", addr.ip());
            let help = "listen on an address of this host (--bind), and announce another one with \
                        --advertise";
            Check::fail(PORT, detail, help)
        }
        ErrorKind::PermissionDenied => {
            let detail = format!("this user may not listen on {addr} ({protocol})");
            Check::fail(PORT, detail, "choose a port above 1023: --bind IP:PORT")
        }
        _ => Check::fail(
            PORT,
            format!("{addr} ({protocol}): {error}"),
            "choose an address: --bind IP:PORT",
        ),
    }
}
