//! Nodes in the process of the test. On a network in memory, they can run under tokio's paused
//! clock, which jumps to the next timer whenever all tasks wait.

use std::time::{Duration, Instant};

use knhk_mesh::admission::{Grant, UserKey};
use knhk_mesh::clock::{WallClock, WallMs};
use knhk_mesh::status::Phase;
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, MeshBuilder, Problem, TransportKind};
use knhk_mesh_core::messages::{Call, Message};

use crate::wait::{END_TIMEOUT, eventually};
use crate::watchdog::keep_alive;

/// The time at which the wall clock of a test begins.
pub const START: WallMs = WallMs(1_800_000_000_000);

/// A wall clock that begins at [`START`], and follows tokio's clock.
pub fn virtual_clock() -> WallClock {
    WallClock::virtual_from(START)
}

/// A node with real sockets: QUIC at a free port on loopback. It admits the nodes of this process,
/// and leaves the home folder alone.
pub fn on_loopback() -> MeshBuilder {
    keep_alive();
    Mesh::builder().user_key(UserKey::of_process().unwrap())
}

/// A node on `hub`, which passes messages in memory. `seed` fixes its random choices.
pub fn on(hub: &MemoryHub, seed: u64) -> MeshBuilder {
    on_loopback().transport(TransportKind::Memory(hub.clone())).random_seed(seed)
}

/// Node `number` of `net`, which carries QUIC and can inject faults. The number is also its random
/// seed.
pub fn over(net: &Network, number: u64) -> MeshBuilder {
    let transport = TransportKind::QuicOver(net.of_node(number as usize));
    on_loopback().transport(transport).random_seed(number)
}

/// Starts `count` nodes on `hub`, and waits until they know each other.
pub async fn swarm(hub: &MemoryHub, count: usize) -> Vec<Mesh> {
    let mut nodes: Vec<Mesh> = Vec::new();
    for i in 0..count {
        let seeds = nodes.iter().take(2).map(Mesh::local_addr);
        nodes.push(on(hub, i as u64).seeds(seeds).join().await.unwrap());
    }
    for node in &nodes {
        await_members(node, count).await;
    }
    nodes
}

/// Starts `node` with a new invitation of `inviter`.
pub async fn invited(node: MeshBuilder, inviter: &Mesh) -> Mesh {
    let invitation = inviter.invite(Grant::default()).await.unwrap();
    node.invitation(invitation).join().await.unwrap()
}

/// Waits until the start of `node` is on disk. It blocks the thread, because a paused clock would
/// otherwise run far ahead of the disk.
pub async fn started(node: Mesh) -> Mesh {
    let began = Instant::now();
    while node.status().await.unwrap().phase == Phase::Starting {
        assert!(began.elapsed() < END_TIMEOUT, "timed out waiting for {} to start", node.name());
        std::thread::sleep(Duration::from_millis(1));
    }
    node
}

/// Waits until `node` knows `count` members, itself included.
#[track_caller]
pub fn await_members(node: &Mesh, count: usize) -> impl Future<Output = ()> {
    eventually(move || async move { node.status().await.unwrap().members == count })
}

/// Waits until all nodes hold the same records.
#[track_caller]
pub fn agree(nodes: &[Mesh]) -> impl Future<Output = ()> {
    eventually(move || async move {
        let first = nodes[0].digest().await.unwrap();
        for node in nodes {
            if node.digest().await.unwrap() != first {
                return false;
            }
        }
        true
    })
}

/// The names of the problems that `node` reports now.
pub async fn problem_names(node: &Mesh) -> Vec<&'static str> {
    node.health().await.unwrap().problems.iter().map(Problem::name).collect()
}

/// From now on, no record leaves `node`: not by gossip, and not in an answer. It still sends its
/// messages and requests.
pub async fn withhold_records(node: &Mesh) {
    let lie = |message: &Message| match message {
        Message::Call(call) if call.is_answer => {
            Message::Call(Call { body: Vec::new().into(), ..call.clone() })
        }
        Message::Signed(_) => Message::Heartbeat { heard: true, answer: false },
        _ => message.clone(),
    };
    node.set_lie(Some(lie)).await.unwrap();
}
