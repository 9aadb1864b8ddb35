//! What the network of a running node allows. The node knows that from its links with members, so
//! no outside service is asked.

use std::net::SocketAddr;

use knhk_mesh_gateway::{Path, Reach, Status};

use super::Check;

/// The maximum number of members that one check names.
const MAX_NAMED: usize = 5;

pub(super) fn not_running() -> Check {
    Check::ok("network", "not checked: a node learns what its network allows from its links")
}

pub(super) fn check(status: &Status) -> Vec<Check> {
    let reach = &status.reach;
    let on = |wanted: &str| {
        let paths = status.paths.iter().filter(|(_, path)| path.path.as_deref() == Some(wanted));
        paths.map(|(name, path)| (name.as_str(), path)).collect::<Vec<_>>()
    };
    let mut checks = vec![addresses(reach)];
    checks.extend(reach.unknown_names.iter().map(|(name, why)| {
        let help = "correct --advertise, or the name server; the node keeps trying";
        Check::warn("addresses", format!("{name} cannot be looked up: {why}"), help)
    }));
    let has_others = !status.others.is_empty();
    checks.push(links(&on("direct"), &on("tcp"), has_others));
    if cfg!(target_os = "macos") && has_others && on("direct").is_empty() && on("tcp").is_empty() {
        checks.push(local_network());
    }
    checks.extend(tcp(reach));
    checks.extend(relays(reach, &on("relayed")));
    checks
}

type Peers<'a> = [(&'a str, &'a Path)];

fn abbreviated(names: impl ExactSizeIterator<Item = String>) -> String {
    let more = names.len().saturating_sub(MAX_NAMED);
    let named = names.take(MAX_NAMED).collect::<Vec<_>>().join(", ");
    if more == 0 { named } else { format!("{named} and {more} more") }
}

fn names(peers: &Peers<'_>) -> String {
    abbreviated(peers.iter().map(|(name, _)| (*name).into()))
}

fn addresses(reach: &Reach) -> Check {
    let mut detail = format!("this node announces {}", reach.addresses.join(", "));
    if !reach.seen_at.is_empty() {
        detail += &format!("; it is behind NAT, and is seen at {}", reach.seen_at.join(", "));
    }
    let host = |address: &String| address.parse().ok().map(|address: SocketAddr| address.ip());
    let is_announced = |seen| reach.addresses.iter().any(|own| host(own) == host(seen));
    if reach.seen_at.is_empty() || reach.seen_at.iter().any(is_announced) {
        return Check::ok("addresses", detail);
    }
    let help = "that is normal for a laptop; if others have to dial this node, correct --advertise";
    Check::warn("addresses", detail, help)
}

fn links(direct: &Peers<'_>, tcp: &Peers<'_>, has_others: bool) -> Check {
    let works = names(direct);
    match (direct, tcp) {
        ([], []) if has_others => Check::warn(
            "network",
            "no other member is reached",
            "start one that all can reach, and let its port through for UDP and TCP; if its \
             address has changed, join again with a new invitation",
        ),
        ([], []) => Check::ok("network", "not checked: the mesh has no other member yet"),
        (_, []) => Check::ok("network", format!("the path is direct to {works}")),
        _ => {
            let mut detail = format!("UDP does not get through to {}, so TCP is used", names(tcp));
            if !direct.is_empty() {
                detail += &format!("; the path is direct to {works}");
            }
            Check::warn("network", detail, "everything works; let UDP through for shorter delays")
        }
    }
}

/// macOS has no interface that tells whether it denies the local network to a process.
fn local_network() -> Check {
    Check::warn(
        "local_network",
        "macOS 15 and newer may deny the local network to a node that does not run in a terminal \
         (\"No route to host\")",
        "allow it in System Settings > Privacy & Security > Local Network; or run the node as a \
         daemon: sudo knhk-mesh service install --system --data-dir DIR",
    )
}

fn tcp(reach: &Reach) -> Vec<Check> {
    let mut checks: Vec<_> = reach
        .tcp_failures
        .iter()
        .map(|(address, why)| {
            let help =
                "members without UDP cannot reach it there: free the port, or set --tcp-port";
            Check::warn("tcp", format!("this node cannot listen on {address}: {why}"), help)
        })
        .collect();
    if !reach.tcp_addresses.is_empty() {
        let addresses = reach.tcp_addresses.join(", ");
        checks.push(Check::ok("tcp", format!("this node listens on {addresses}")));
    }
    checks.extend(reach.proxy.iter().map(|proxy| match &reach.proxy_failure {
        None => Check::ok("proxy", format!("{proxy} is asked if TCP does not get through")),
        Some(why) => Check::warn(
            "proxy",
            format!("the last attempt through {proxy} failed: {why}"),
            "check HTTPS_PROXY; many proxies allow only port 443, which --tcp-port 443 opens on \
             the member that all reach",
        ),
    }));
    checks
}

fn relays(reach: &Reach, relayed: &Peers<'_>) -> Vec<Check> {
    let by = |(name, path): &(&str, &Path)| {
        format!("{name} (by {})", path.relay.as_deref().unwrap_or_default())
    };
    let used = (!relayed.is_empty()).then(|| {
        let peers = abbreviated(relayed.iter().map(by));
        let why = "the routers or IP versions of both ends have allowed no direct path";
        Check::ok("relay", format!("{why}, so these are relayed: {peers}"))
    });
    let served = match (reach.relay_budget, reach.relay_dropped) {
        (None, _) => Check::ok("relay", "this node does not relay for others"),
        (Some(_), 0) => {
            let detail = format!("this node has relayed {} bytes for others", reach.relayed_bytes);
            Check::ok("relay", detail)
        }
        (Some(budget), dropped) => Check::warn(
            "relay",
            format!("this node dropped {dropped} packets above {budget} bytes a second"),
            "their senders slow down; if this machine can carry more, raise reach.relay_budget",
        ),
    };
    used.into_iter().chain([served]).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::super::State;
    use super::*;

    fn reach() -> Reach {
        let reach = json!({
            "addresses": ["10.0.0.2:9000"], "seen_at": ["192.0.2.2:9000"],
            "unknown_names": {}, "tcp_addresses": [], "tcp_failures": { "[::]:443": "denied" },
            "proxy": "proxy:3128", "proxy_failure": "403 Forbidden",
            "relay_budget": 1000, "relayed_bytes": 5000, "relay_dropped": 3,
        });
        from_value(reach).unwrap()
    }

    #[test]
    fn what_does_not_get_through_is_a_warning_that_names_the_member() {
        let path: Path = from_value(json!({ "path": "relayed", "relay": "vm" })).unwrap();
        let (vm, office) = ([("vm", &path)], [("office", &path)]);
        let told = |check: Check| (check.state, check.detail);
        let direct = (State::Ok, "the path is direct to vm".into());
        assert_eq!(told(links(&vm, &[], true)), direct);
        let mixed = "UDP does not get through to office, so TCP is used; the path is direct to vm";
        assert_eq!(told(links(&vm, &office, true)), (State::Warn, mixed.into()));
        assert_eq!(links(&[], &[], true).state, State::Warn);
        assert_eq!(links(&[], &[], false).state, State::Ok);
        let mut reach_of_nat = reach();
        assert_eq!(addresses(&reach_of_nat).state, State::Warn, "it announces another address");
        reach_of_nat.addresses.push("192.0.2.2:443".into());
        let (state, detail) = told(addresses(&reach_of_nat));
        assert!(state == State::Ok && detail.ends_with("NAT, and is seen at 192.0.2.2:9000"));
        assert!(tcp(&reach()).iter().map(|check| check.state).eq([State::Warn; 2]));
        let [used, served] = &relays(&reach(), &office)[..] else { panic!() };
        assert!(used.detail.ends_with("office (by vm)") && served.state == State::Warn);
    }
}
