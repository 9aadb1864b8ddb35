//! The host names behind the addresses that a node dials. Members are dialled by address, but
//! reverse proxies, load balancers and HTTP proxies decide by name.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::host::{Host, canonical};

/// The maximum number of names. Those that were looked up last stay.
const MAX_NAMES: usize = 64;
/// The maximum number of addresses of a name. A load balancer may give others at each lookup.
const MAX_ADDRESSES: usize = 32;
/// The maximum number of names that one dial tries.
const MAX_TRIED: usize = 8;

/// The results of a node's DNS lookups. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Names(Arc<Mutex<VecDeque<Entry>>>);

#[derive(Debug)]
struct Entry {
    host: Host,
    /// The newest first. Empty if no lookup has succeeded.
    addresses: Vec<SocketAddr>,
    /// Why the last WebSocket to this name was refused, unless one has opened since.
    refusal: Option<String>,
}

impl Names {
    /// Resolves `host` like [`Host::look_up`], and records the result.
    pub async fn look_up(&self, host: &Host) -> Result<Vec<SocketAddr>, String> {
        let found = host.look_up().await;
        self.insert(host, found.as_deref().unwrap_or_default());
        found
    }

    /// Resolves `host:port` like [`tokio::net::lookup_host`], and records the result.
    pub async fn look_up_seed(&self, seed: &str) -> std::io::Result<Vec<SocketAddr>> {
        let host = seed.parse::<Host>().ok();
        // The caller may give up on a resolver that does not answer.
        host.iter().for_each(|host| self.insert(host, &[]));
        let found: Vec<_> = tokio::net::lookup_host(seed).await?.collect();
        host.iter().for_each(|host| self.insert(host, &found));
        Ok(found)
    }

    fn insert(&self, host: &Host, found: &[SocketAddr]) {
        if host.ip().is_some() {
            return;
        }
        let mut entries = self.0.lock();
        let known = entries.iter().position(|entry| entry.host == *host);
        let new = || Entry { host: host.clone(), addresses: Vec::new(), refusal: None };
        let mut entry = known.and_then(|at| entries.remove(at)).unwrap_or_else(new);
        let found: Vec<_> = found.iter().copied().map(canonical).collect();
        entry.addresses.retain(|address| !found.contains(address));
        entry.addresses.splice(..0, found);
        entry.addresses.truncate(MAX_ADDRESSES);
        entries.push_back(entry);
        if entries.len() > MAX_NAMES {
            entries.pop_front();
        }
    }

    /// The hosts under which `addr` is dialled, in order: its names, then the address itself, then
    /// the names with its port that this machine cannot resolve, as is usual behind a proxy. A
    /// wrong host does no harm, because the QUIC handshake checks the key.
    pub(super) fn hosts_of(&self, addr: SocketAddr) -> Vec<Host> {
        let addr = canonical(addr);
        let entries = self.0.lock();
        let known = entries.iter().filter(|entry| entry.addresses.contains(&addr));
        let unresolved = entries
            .iter()
            .filter(|entry| entry.addresses.is_empty() && entry.host.port() == Some(addr.port()));
        let name = |entry: &Entry| entry.host.with_port(addr.port());
        let known = known.take(MAX_TRIED).map(name).chain([addr.into()]);
        known.chain(unresolved.map(name)).take(MAX_TRIED + 1).collect()
    }

    /// Records why a WebSocket to `host` was refused, or that it has opened. Returns whether `host`
    /// is a name, and had another result before.
    pub(super) fn set_refusal(&self, host: &Host, refusal: Option<&str>) -> bool {
        let mut entries = self.0.lock();
        let Some(entry) = entries.iter_mut().find(|entry| entry.host == *host) else {
            return false;
        };
        std::mem::replace(&mut entry.refusal, refusal.map(Into::into)).as_deref() != refusal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(names: &Names, addr: &str) -> String {
        let hosts = names.hosts_of(addr.parse().unwrap());
        Vec::from_iter(hosts.iter().map(Host::to_string)).join(" ")
    }

    #[test]
    fn an_address_is_dialled_under_its_names_then_itself_then_unresolved_names() {
        let names = Names::default();
        let insert = |host: &str, found: &[&str]| {
            let found = Vec::from_iter(found.iter().map(|it| it.parse().unwrap()));
            names.insert(&host.parse().unwrap(), &found);
        };
        insert("lost:443", &[]);
        insert("a:443", &["192.0.2.1:443"]);
        insert("b:443", &["[::ffff:192.0.2.1]:443"]);
        insert("192.0.2.1:443", &["192.0.2.1:443"]);
        assert_eq!(hosts(&names, "192.0.2.1:443"), "a:443 b:443 192.0.2.1:443 lost:443");
        assert_eq!(hosts(&names, "192.0.2.1:9000"), "192.0.2.1:9000");
        // Neither another answer nor a failure drops an address that a member may still announce.
        insert("lost:443", &["192.0.2.2:443"]);
        insert("lost:443", &["192.0.2.3:443"]);
        insert("lost:443", &[]);
        assert_eq!(hosts(&names, "192.0.2.2:443"), "lost:443 192.0.2.2:443");
        (0..1_000).for_each(|n| insert(&format!("n{n}:443"), &["192.0.2.1:443"]));
        assert_eq!(names.0.lock().len(), MAX_NAMES);
        assert_eq!(names.hosts_of("192.0.2.1:443".parse().unwrap()).len(), MAX_TRIED + 1);
    }
}
