//! The byte streams that carry calls to exposed servers, in virtual time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh::streams::{Stream, StreamError};
use knhk_mesh::transport::quic::faults::{Conditions, Network};
use knhk_mesh::{Mesh, MeshBuilder, Path, Rights};
use knhk_mesh_testkit::{agree, eventually, invited, over, started};
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, split};
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const ONE_WAY: Duration = Duration::from_millis(10);

fn node(net: &Network, number: u8) -> MeshBuilder {
    let address = SocketAddr::from(([198, 51, number, 2], 0));
    over(net, number.into()).name(format!("n{number}")).bind(address)
}

async fn mesh<const N: usize>(net: &Network) -> [Mesh; N] {
    net.set_one_way(|_, _, _| ONE_WAY);
    let mut nodes = vec![node(net, 0).found().join().await.unwrap()];
    for number in 1..N as u8 {
        nodes.push(invited(node(net, number), &nodes[0]).await);
    }
    agree(&nodes).await;
    nodes.try_into().unwrap()
}

/// Lets the agent `echo` of `node` send back what it gets.
fn echo(node: &Mesh) {
    let mut listener = node.named("echo").listen();
    tokio::spawn(async move {
        while let Some(accepted) = listener.accept().await {
            let (mut from, mut to) = split(accepted.stream.io);
            tokio::spawn(async move { copy(&mut from, &mut to).await });
        }
    });
}

async fn open(from: &Mesh, to: &Mesh, agent: &str) -> Stream {
    from.open_stream(to.node_id(), agent).await.unwrap()
}

/// Sends `count` bytes to an echo, and checks what comes back.
async fn echoes(stream: &mut Stream, count: usize) {
    let sent: Vec<u8> = (0..count).map(|at| (at % 251) as u8).collect();
    let mut got = vec![0; count];
    let (mut from, mut to) = split(&mut stream.io);
    let both = async { tokio::try_join!(to.write_all(&sent), from.read_exact(&mut got)) };
    let done = timeout(300 * SECOND, both).await.unwrap();
    assert!(done.is_ok() && sent == got, "{:?}", stream.status.error());
}

async fn end(stream: &Stream) -> StreamError {
    timeout(15 * SECOND, stream.status.ended()).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_first_answer_takes_one_round_trip_and_none_at_the_same_node() {
    let [ada, bob] = mesh(&Network::in_memory(1)).await;
    echo(&ada);
    for (caller, least) in [(&bob, 2 * ONE_WAY), (&ada, Duration::ZERO)] {
        let began = Instant::now();
        let mut stream = open(caller, &ada, "echo").await;
        echoes(&mut stream, 500).await;
        assert!((least..least + ONE_WAY).contains(&began.elapsed()), "{:?}", began.elapsed());
        echoes(&mut stream, 1 << 20).await;
    }
}

#[tokio::test(start_paused = true)]
async fn bytes_keep_their_order_if_packets_are_lost_and_overtake_each_other() {
    let net = Network::in_memory(2);
    let [ada, bob] = mesh(&net).await;
    echo(&ada);
    net.set_conditions(Conditions { delay: Duration::ZERO, jitter: ONE_WAY, loss: 0.03 });
    for count in [5_000; 30].into_iter().chain([1 << 20]) {
        echoes(&mut open(&bob, &ada, "echo").await, count).await;
    }
}

#[tokio::test(start_paused = true)]
async fn segments_that_arrive_after_the_end_of_their_streams_do_not_use_up_the_limit() {
    let net = Network::in_memory(8);
    let [ada, bob] = mesh(&net).await;
    echo(&ada);
    net.set_conditions(Conditions { delay: Duration::ZERO, jitter: ONE_WAY, loss: 0.0 });
    let callers = (0..32).map(|_| {
        let (ada, bob) = (ada.clone(), bob.clone());
        async move {
            for _ in 0..40 {
                let mut stream = open(&bob, &ada, "echo").await;
                echoes(&mut stream, 1).await;
                stream.io.shutdown().await.unwrap();
                tokio::task::yield_now().await;
            }
        }
    });
    tokio::task::JoinSet::from_iter(callers).join_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_stream_outlasts_the_changes_between_a_relay_and_a_direct_path() {
    let (net, is_cut) = (Network::in_memory(3), Arc::new(AtomicBool::new(true)));
    let cut = Arc::clone(&is_cut);
    net.set_filter(move |from, to| from == 0 || to == 0 || !cut.load(Ordering::Relaxed));
    let [vm, home, office] = mesh(&net).await;
    echo(&office);
    let has_path = async |path| home.path(&office.node_id()).await == Ok(Some(path));
    let relayed = Path::Relayed(vm.node_id());
    eventually(|| has_path(relayed)).await;
    let mut stream = open(&home, &office, "echo").await;
    for path in [relayed, Path::Direct, relayed] {
        is_cut.store(path == relayed, Ordering::Relaxed);
        while !has_path(path).await {
            echoes(&mut stream, 10_000).await;
        }
        echoes(&mut stream, 600_000).await;
        sleep(30 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn readers_that_pause_stall_their_writers_and_nothing_else() {
    let [ada, bob] = mesh(&Network::in_memory(4)).await;
    echo(&ada);
    let mut listener = ada.named("slow").listen();
    let mut stalled = Vec::new();
    // Together they hold more than the receive window of the link.
    for _ in 0..6 {
        let (mut stream, mut written) = (open(&bob, &ada, "slow").await, 0);
        while let Ok(count) = timeout(5 * SECOND, stream.io.write(&[7; 1 << 16])).await {
            written += count.unwrap();
            assert!(written < 1 << 20, "there is no back-pressure");
        }
        stalled.push((stream, written));
    }
    echoes(&mut open(&bob, &ada, "echo").await, 100_000).await;
    for (mut stream, written) in stalled {
        let (mut accepted, mut got) = (listener.accept().await.unwrap(), Vec::new());
        stream.io.shutdown().await.unwrap();
        assert_eq!(accepted.stream.io.read_to_end(&mut got).await.unwrap(), written);
    }
}

#[tokio::test(start_paused = true)]
async fn the_receiver_checks_the_right_and_learns_who_calls() {
    let net = Network::in_memory(5);
    let [ada] = mesh(&net).await;
    let rights = Rights::parse(&["call:web*".into(), "send:*".into()], &[]).unwrap();
    let invitation = ada.invite_limited(Grant::default(), rights).await.unwrap();
    let ci = started(node(&net, 1).invitation(invitation).join().await.unwrap()).await;
    agree(&[ada.clone(), ci.clone()]).await;
    echo(&ada);
    assert_eq!(end(&open(&ci, &ada, "echo").await).await, StreamError::NotAllowed);
    assert_eq!(end(&open(&ci, &ada, "web").await).await, StreamError::NoListener);

    let mut listener = ada.named("web").listen();
    let _open = open(&ci.named("coder"), &ada, "web").await;
    let accepted = listener.accept().await.unwrap();
    assert_eq!((accepted.node, &*accepted.agent), (ci.node_id(), "coder"));
    ada.freeze(ci.node_id(), None).await.unwrap();
    assert_eq!(end(&accepted.stream).await, StreamError::NodeAbsent);
}

#[tokio::test(start_paused = true)]
async fn peers_have_a_limit_each_and_together_and_cannot_lock_out_another() {
    let nodes: [Mesh; 6] = mesh(&Network::in_memory(6)).await;
    let (ada, _listener) = (&nodes[0], nodes[0].named("web").listen());
    let (mut held, mut counts) = (Vec::new(), Vec::new());
    for caller in &nodes[1..] {
        let mut streams = Vec::new();
        while let Ok(stream) = caller.open_stream(ada.node_id(), "web").await {
            streams.push(stream);
        }
        sleep(SECOND / 2).await;
        streams.retain(|stream| stream.status.error() != Some(StreamError::Full));
        counts.push(streams.len());
        held.push(streams);
    }
    assert_eq!(counts, [128, 128, 128, 128, 4]);
    held.remove(0);
    sleep(SECOND / 2).await;
    echo(ada);
    echoes(&mut open(&nodes[5], ada, "echo").await, 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_with_its_opener_and_with_either_node() {
    let net = Network::in_memory(7);
    let [ada, bob, cy] = mesh(&net).await;
    let mut listener = ada.named("web").listen();
    let mut connect =
        async |from| (open(from, &ada, "web").await, listener.accept().await.unwrap());
    let (opened, accepted) = connect(&bob).await;
    drop(opened);
    assert_eq!(end(&accepted.stream).await, StreamError::Closed);

    let ((of_bob, _accepted), (_opened, of_cy)) = (connect(&bob).await, connect(&cy).await);
    sleep(60 * SECOND).await;
    assert_eq!((of_bob.status.error(), of_cy.stream.status.error()), (None, None));
    net.kill(cy.local_addr());
    assert_eq!(end(&of_cy.stream).await, StreamError::Lost);
    let began = Instant::now();
    let refused = ada.open_stream(cy.node_id(), "web").await.err();
    assert_eq!((refused, began.elapsed()), (Some(StreamError::NodeAbsent), Duration::ZERO));

    ada.close().await;
    end(&of_bob).await;
    assert!(began.elapsed() < 2 * SECOND && listener.accept().await.is_none());
}
