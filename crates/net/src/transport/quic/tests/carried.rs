//! Tests of links over carriers.

use std::net::IpAddr;
use std::sync::{OnceLock, Weak};

use bytes::Bytes;

use super::super::carrier::{Carrier, MappedAddr};
use super::super::faults::Network;
use super::*;
use crate::transport::Path;

/// Only reported by the carrier; nothing is sent to it.
const ORIGIN: SocketAddr = SocketAddr::new(IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 7)), 443);

/// Hands each packet to the mapped address at the other end.
struct Pipe(Arc<OnceLock<Weak<MappedAddr>>>);

impl Carrier for Pipe {
    fn send(&self, packet: &[u8]) {
        if let Some(other) = self.0.get().and_then(Weak::upgrade) {
            other.receive(Bytes::copy_from_slice(packet));
        }
    }

    fn path(&self) -> Path {
        Path::Tcp
    }

    fn origin(&self) -> SocketAddr {
        ORIGIN
    }
}

fn pipe(a: &Quic, b: &Quic) -> [Arc<MappedAddr>; 2] {
    let others = [(); 2].map(|()| Arc::new(OnceLock::new()));
    let ends = [(a, 0), (b, 1)].map(|(quic, i)| quic.shared.carriers.add(Pipe(others[i].clone())));
    others[0].set(Arc::downgrade(&ends[1])).unwrap();
    others[1].set(Arc::downgrade(&ends[0])).unwrap();
    ends
}

fn at(net: &Network, secret: u8, bind: &str) -> Node {
    let network = Some(net.of_node(secret.into()));
    bound_with(Settings { network, bind: bind.parse().unwrap(), ..settings(secret) })
}

#[tokio::test(start_paused = true)]
async fn a_carrier_links_sockets_of_different_families_without_a_datagram() {
    let net = Network::in_memory(1);
    let (mut a, mut b) = (at(&net, 1, "[::1]:0"), at(&net, 2, "127.0.0.1:0"));
    let ends = pipe(&a.0, &b.0);
    a.0.dial(Target { node: Some(node(2)), addr: ends[0].addr() });
    let links = [up(&mut a.1).await, up(&mut b.1).await];
    drop(ends);
    assert!(links.iter().all(|link| (link.path(), link.addr()) == (Path::Tcp, ORIGIN)));
    links[0].send(Lane::Bulk, vec![7; 200_000].into()).unwrap();
    assert!(matches!(next(&mut b.1).await, Event::Batch { .. }));
    assert_eq!(net.trace().datagrams, 0);
}

#[tokio::test(start_paused = true)]
async fn a_direct_link_replaces_a_carried_one_whichever_end_dials() {
    for direct_from_dialler in [true, false] {
        let net = Network::in_memory(1);
        let (mut a, mut b) = (at(&net, 1, "127.0.0.1:0"), at(&net, 2, "127.0.0.1:0"));
        let ends = pipe(&a.0, &b.0);
        a.0.dial(Target { node: Some(node(2)), addr: ends[0].addr() });
        let carried = [up(&mut a.1).await, up(&mut b.1).await];
        let (from, to) = if direct_from_dialler { (&a.0, &b.0) } else { (&b.0, &a.0) };
        from.dial_all(target(to).node, &[to.local_addr()], true);
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(carried.iter().all(|link| link.ended().is_some()));
        for quic in [&a.0, &b.0] {
            let [link] = &quic.shared.local.links.all()[..] else { panic!("expected one link") };
            assert_eq!(link.path(), Path::Direct);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_packet_from_the_network_cannot_spoof_a_mapped_address() {
    let net = Network::in_memory(1);
    let (mut a, b) = (at(&net, 1, "127.0.0.1:0"), at(&net, 2, "127.0.0.1:0"));
    let ends = pipe(&a.0, &b.0);
    let mut forger = at(&net, 3, &ends[0].addr().to_string());
    forger.0.dial(target(&a.0));
    assert_eq!(refused(&mut forger.1).await, DialError::TimedOut);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(a.1.try_recv().is_err());
    assert_eq!(a.0.shared.local.counters.refused(Refusal::TimedOut), 0, "no handshake began");
}
