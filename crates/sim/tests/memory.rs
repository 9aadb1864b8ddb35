//! The memory of one node in a simulation of a million. A global allocator counts it, so this
//! binary has only one test.
#![expect(unsafe_code, reason = "a global allocator is unsafe by its trait; this one only counts")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use knhk_mesh_core::config::{Config, Settings};
use knhk_mesh_core::crdt::ValueKind;
use knhk_mesh_core::error::WriteError;
use knhk_mesh_core::frame::{Chain, Kind, RecordHead, Slot, sign_frame};
use knhk_mesh_core::identity::{Incarnation, Keypair, NodeId, PeerIx, Scope, ScopeId, Signer};
use knhk_mesh_core::messages::sink::WriteId;
use knhk_mesh_core::messages::{Close, Digest, Input, Lane, Message, Persist, Receipt, Sink};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::peer_registry::{Directory, PeerInfo, PeerRegistry};
use knhk_mesh_core::telemetry::Event;
use knhk_mesh_core::time::{Hlc, Now, Time, WallMs};

struct Counting;

static LIVE: AtomicUsize = AtomicUsize::new(0);

// SAFETY: every call is the system allocator's; the counter beside it allocates nothing.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        LIVE.fetch_add(layout.size(), Relaxed);
        // SAFETY: the caller keeps the contract of `alloc`.
        unsafe { System.alloc(layout) }
    }
    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        LIVE.fetch_sub(layout.size(), Relaxed);
        // SAFETY: the caller keeps the contract of `dealloc`.
        unsafe { System.dealloc(at, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

struct Nobody;

impl Sink for Nobody {
    fn send(&mut self, _: &[PeerIx], _: Lane, _: &Message) {}
    fn persist(&mut self, _: Persist) {}
    fn done(&mut self, _: WriteId, _: Result<Receipt, WriteError>) {}
    fn changed(&mut self, _: Scope, _: ValueKind, _: &[u8]) {}
    fn connect(&mut self, _: NodeId, _: bool) {}
    fn disconnect(&mut self, _: PeerIx, _: Close) {}
    fn emit(&mut self, _: Event) {}
}

/// A simulated member of the directory: its key follows from its number, should it ever write.
struct Listed(usize);

impl Signer for Listed {
    fn node_id(&self) -> NodeId {
        id(self.0)
    }
    fn sign(&self, message: &[u8]) -> [u8; 64] {
        Keypair::from_secret(&self.node_id().0).sign(message)
    }
}

const NODES: usize = 1_000;
const LINKS: usize = 24;
/// The most bytes that a node may use besides the shared directory.
const MAX_BYTES_PER_NODE: usize = 9_216;

fn now(ms: u64) -> Now {
    Now { mono: Time::from_ms(ms), wall: WallMs(1_000_000 + ms) }
}

fn id(n: usize) -> NodeId {
    let mut id = [0; 32];
    id[..8].copy_from_slice(&(n as u64 + 1).to_le_bytes());
    NodeId(id)
}

/// A node, and what was allocated before it.
struct Life {
    before: usize,
    node: Node,
}

fn directory(settings: &Settings) -> Arc<Directory> {
    let mut all = PeerRegistry::new(NodeId([7; 32]), (&**settings).into());
    for n in 0..NODES {
        let addresses = Vec::new();
        let name = String::new();
        let zone = String::new();
        let region = "r".to_owned();
        let incarnation = Incarnation(1);
        let info = PeerInfo { id: id(n), name, addresses, region, zone, leads: false, incarnation };
        assert!(all.register(info, Time::ZERO).is_ok());
    }
    all.snapshot()
}

#[test]
fn a_simulated_node_stays_within_its_memory() {
    let settings = Settings::new(Config::default()).unwrap();
    let directory = directory(&settings);
    let record = RecordHead::new(Slot(16), Kind::LWW, Hlc::at(WallMs(1_000_000)));
    let author = Keypair::from_secret(&[8; 32]);
    let mut chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
    let payload = [&[1, b'k'][..], b"0123456789abcdef"].concat();
    let frame = sign_frame(&mut chain, &[record.encode(&payload)], &settings.mesh, &author);

    let mut lives: Vec<Life> = Vec::with_capacity(NODES);
    let mut steps = [0usize; 4];
    let start = LIVE.load(Relaxed);
    for n in 0..NODES {
        let mut last = LIVE.load(Relaxed);
        let mut step = |i: usize| {
            let live = LIVE.load(Relaxed);
            steps[i] += live.saturating_sub(last);
            last = live;
        };
        let before = LIVE.load(Relaxed);
        let signer: Box<dyn Signer + Send> = Box::new(Listed(n));
        let settings = Arc::clone(&settings);
        let directory = Arc::clone(&directory);
        let mut node = Node::over_snapshot(settings, signer, directory, n as u64, now(0));
        step(0);
        node.reserve_links(LINKS);
        for link in 0..LINKS {
            let node_id = id((n + 1 + link) % NODES);
            let dialled = link < LINKS / 2;
            node.handle(now(1), Input::LinkUp { node: node_id, dialled }, &mut Nobody);
        }
        step(1);
        let via = node.peer(&id((n + 1) % NODES)).unwrap();
        node.handle(now(2), Input::Verified(via, Lane::Delta, &frame), &mut Nobody);
        step(2);
        let root = node.root(Scope::Mesh);
        for link in 0..LINKS {
            let via = node.peer(&id((n + 1 + link) % NODES)).unwrap();
            // One in three had not heard of the record yet.
            let root = if link % 3 == 0 { knhk_mesh_core::digest::Root([3; 32]) } else { root };
            let scope = ScopeId::MESH;
            let wall = now(3).wall;
            let digest = Message::Digest(Digest { scope, reply: false, root, count: 2, wall });
            node.handle(now(3), Input::Control(via, &digest), &mut Nobody);
        }
        for ms in [200, 400, 3_000, 6_000] {
            node.handle(now(ms), Input::Timeout, &mut Nobody);
        }
        step(3);
        lives.push(Life { before, node });
    }
    let heap = (LIVE.load(Relaxed) - start) / NODES;
    let all = heap + size_of::<Node>();
    let [made, links, record, digests] = steps.map(|bytes| bytes / NODES);
    let parts = format!(
        "{} on the stack, {made} made, {links} links, {record} record, {digests} digests",
        size_of::<Node>()
    );
    assert!(all <= MAX_BYTES_PER_NODE, "{all} bytes a node: {parts}");
    assert!(
        lives.iter().all(|life| life.node.store(Scope::Mesh).len() == 2 && life.before >= start)
    );
}
