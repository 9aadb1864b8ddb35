//! Nodes whose UDP does not get through. Nothing listens for UDP at a further TCP port, so whoever
//! knows only that port needs TCP.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use knhk_mesh::admission::{Grant, Invitation};
use knhk_mesh::{Mesh, MeshBuilder, Path};
use knhk_mesh_testkit::{Folder, MINUTE, on_loopback, within};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// A founder that announces only `hole`, where UDP is lost, and that listens there for TCP.
async fn without_udp() -> (Mesh, UdpSocket) {
    for _ in 0..100 {
        let hole = UdpSocket::bind("127.0.0.1:0").unwrap();
        let addr = hole.local_addr().unwrap();
        let ada = on_loopback().name("ada").found().advertise(addr).tcp_port(addr.port());
        let ada = ada.join().await.unwrap();
        // Another test may have the TCP port of that number.
        if ada.tcp().await.unwrap().listening.contains(&addr) {
            return (ada, hole);
        }
    }
    panic!("no port is free for both UDP and TCP");
}

/// A TCP port, and a socket that loses the UDP of the same number. A node tries UDP first, so it
/// would otherwise reach whichever test has that port.
async fn tcp_only_port() -> (tokio::net::TcpListener, UdpSocket) {
    for _ in 0..100 {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        if let Ok(hole) = UdpSocket::bind(listener.local_addr().unwrap()) {
            return (listener, hole);
        }
    }
    panic!("no port is free for both UDP and TCP");
}

/// A node that nobody can dial.
fn hidden(hole: &UdpSocket, invitation: Invitation) -> MeshBuilder {
    let nowhere = SocketAddr::from(([127, 0, 0, 9], hole.local_addr().unwrap().port()));
    on_loopback().advertise(nowhere).invitation(invitation)
}

async fn await_path(from: &Mesh, to: &Mesh, path: Option<Path>) {
    within(MINUTE, async || match from.path(&to.node_id()).await.unwrap() {
        found if found == path => Ok(()),
        found => Err(format!("the path is {found:?}, not {path:?}")),
    })
    .await;
}

async fn await_value(writer: &Mesh, reader: &Mesh, key: &str) {
    let mut watch = reader.watch(key).await.unwrap();
    // It does not compress, so it takes many packets.
    let mut rng = knhk_mesh_core::rng::Rng::new(7);
    let value = Vec::from_iter((0..40_000).map(|_| rng.below(256) as u8));
    writer.set(key, value).await.unwrap();
    timeout(MINUTE, watch.next()).await.unwrap().unwrap().unwrap();
}

#[tokio::test]
async fn a_node_joins_and_works_over_tcp_and_the_port_is_free_after_the_end() {
    let (ada, hole) = without_udp().await;
    let invitation = ada.invite(Grant::default()).await.unwrap();
    let bob = hidden(&hole, invitation).join().await.unwrap();
    await_path(&bob, &ada, Some(Path::Tcp)).await;
    await_path(&ada, &bob, Some(Path::Tcp)).await;
    assert_eq!(bob.links().await.unwrap()[0].address, hole.local_addr().unwrap());
    // These are more packets than a stranger may send.
    for round in 0..12 {
        await_value(&bob, &ada, &format!("up/{round}")).await;
    }
    await_value(&ada, &bob, "down").await;
    ada.close().await;
    assert!(std::net::TcpStream::connect(hole.local_addr().unwrap()).is_err());
    await_path(&bob, &ada, None).await;
}

#[tokio::test(start_paused = true)]
async fn the_udp_port_is_free_after_the_end_although_a_connection_drains() {
    let hole = UdpSocket::bind("127.0.0.1:0").unwrap();
    // No other test binds this address.
    let ada = on_loopback().bind(([127, 0, 0, 6], 0)).seed(hole.local_addr().unwrap());
    let ada = ada.join().await.unwrap();
    sleep(Duration::from_millis(100)).await;
    ada.close().await;
    UdpSocket::bind(ada.local_addr()).unwrap();

    // The connection drains without its socket, and then no task of the node is left.
    drop(ada);
    let runtime = tokio::runtime::Handle::current().metrics();
    knhk_mesh_testkit::eventually(|| async { runtime.num_alive_tasks() == 0 }).await;
}

/// Passes a connection on to `node` only if its TLS hello has the name `localhost`.
async fn route_by_name(mut client: TcpStream, node: SocketAddr) -> std::io::Result<()> {
    let mut hello = vec![0; 5];
    client.read_exact(&mut hello).await?;
    hello.resize(5 + usize::from(u16::from_be_bytes([hello[3], hello[4]])), 0);
    client.read_exact(&mut hello[5..]).await?;
    if hello.windows(9).any(|bytes| bytes == b"localhost") {
        let mut node = TcpStream::connect(node).await?;
        node.write_all(&hello).await?;
        tokio::io::copy_bidirectional(&mut client, &mut node).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_seed_and_a_via_host_get_through_a_router_that_goes_by_names() {
    let (ada, hole) = without_udp().await;
    let (router, _front_hole) = tcp_only_port().await;
    let (front, node) = (router.local_addr().unwrap(), hole.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((client, _)) = router.accept().await {
            tokio::spawn(route_by_name(client, node));
        }
    });
    let name = format!("localhost:{}", front.port());
    for is_seed in [true, false] {
        let mut invitation = ada.invite(Grant::default()).await.unwrap();
        invitation.addresses = vec![front];
        let bob = hidden(&hole, invitation);
        let bob = if is_seed { bob.seed(&name) } else { bob.via([name.parse().unwrap()]) };
        await_path(&bob.join().await.unwrap(), &ada, Some(Path::Tcp)).await;
    }
}

#[tokio::test]
async fn the_name_of_a_seed_gets_through_such_a_router_after_a_restart() {
    let (router, _front_hole) = tcp_only_port().await;
    let front = router.local_addr().unwrap();
    let (ada, node) = within(MINUTE, async || {
        let ada = on_loopback().found().advertise(front).tcp(true).join().await.unwrap();
        let node = ada.tcp().await.unwrap().listening.pop();
        node.map(|node| (ada, node)).ok_or_else(|| "the TCP port is taken".to_owned())
    })
    .await;
    tokio::spawn(async move {
        while let Ok((client, _)) = router.accept().await {
            tokio::spawn(route_by_name(client, node));
        }
    });
    let (folder, seed) = (Folder::new(), format!("localhost:{}", front.port()));
    let mut invitation = ada.invite(Grant::default()).await.unwrap();
    invitation.addresses = vec![front];
    let hidden = || on_loopback().advertise(SocketAddr::from(([127, 0, 0, 9], node.port())));
    for bob in [hidden().invitation(invitation), hidden()] {
        let bob = bob.data_dir(folder.path("bob")).seed(&seed).join().await.unwrap();
        await_path(&bob, &ada, Some(Path::Tcp)).await;
        assert_eq!(bob.links().await.unwrap()[0].address.port(), front.port());
        bob.close().await;
    }
}

#[tokio::test]
async fn udp_replaces_tcp_when_it_gets_through() {
    let (ada, port, _tcp_hole) = within(MINUTE, async || {
        let (_, hole) = tcp_only_port().await;
        let addr = hole.local_addr().unwrap();
        let ada = on_loopback().found().tcp_port(addr.port()).join().await.unwrap();
        if !ada.tcp().await.unwrap().listening.contains(&addr) {
            return Err("the TCP port is taken".to_owned());
        }
        Ok((ada, addr.port(), hole))
    })
    .await;
    let mut invitation = ada.invite(Grant::default()).await.unwrap();
    assert_eq!(invitation.addresses, [ada.local_addr(), ([127, 0, 0, 1], port).into()]);
    invitation.addresses.remove(0);
    let hole = UdpSocket::bind("127.0.0.1:0").unwrap();
    let bob = hidden(&hole, invitation).join().await.unwrap();
    await_path(&bob, &ada, Some(Path::Direct)).await;
    await_value(&bob, &ada, "key").await;
}

#[tokio::test]
async fn a_taken_port_is_reported_and_not_announced_and_tcp_can_be_turned_off() {
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = other.local_addr().unwrap();
    let ada = on_loopback().tcp_port(taken.port()).join().await.unwrap();
    assert!(ada.tcp().await.unwrap().failures.iter().any(|(addr, _)| *addr == taken));
    assert_eq!(ada.addresses().await.unwrap(), [ada.local_addr()]);
    let bob = on_loopback().tcp(false).seed(ada.local_addr()).join().await.unwrap();
    await_path(&bob, &ada, Some(Path::Direct)).await;
    let status = bob.tcp().await.unwrap();
    assert!(!status.is_on && status.listening.is_empty());
}

#[tokio::test]
async fn the_tcp_port_is_left_to_the_program_unless_it_asks_for_tcp() {
    let plain = on_loopback().join().await.unwrap().tcp().await.unwrap();
    assert!(plain.is_on && plain.listening.is_empty() && plain.failures.is_empty());
    let asked = on_loopback().tcp(true).join().await.unwrap().tcp().await.unwrap();
    assert_eq!(asked.listening.len() + asked.failures.len(), 1);
}
