//! A fleet whose nodes all start at once and join through one seed. Nine in ten are ephemeral.

use std::net::SocketAddr;
use std::time::Duration;

use clap::{Parser, value_parser};
use futures_util::future::join_all;
use knhk_mesh::admission::{NEVER, NodeSecret, StandingInvitation, StandingTerms};
use knhk_mesh::clock::{WallClock, WallMs};
use knhk_mesh::config::{Config, Detect, Mode};
use knhk_mesh::tasks::NewTask;
use knhk_mesh::transport::quic::faults::{Conditions, Network};
use knhk_mesh::{Mesh, TransportKind, key_file};
use tokio::time::{Instant, sleep, timeout};

use super::writes;

const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// Lets a fleet join through one seed, and work.
#[derive(Debug, Parser)]
pub(crate) struct Fleet {
    /// The number of nodes
    #[arg(default_value_t = 1_000, value_parser = value_parser!(u16).range(21..=50_000))]
    nodes: u16,
    /// Spread them over regions with round trips of 80, 130 and 180 ms
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=3))]
    regions: u16,
    /// The share of all datagrams that is lost, from the start
    #[arg(long, default_value_t = 0, value_parser = value_parser!(u8).range(0..=50))]
    loss_percent: u8,
    /// Time so many writes, 20 a second, in place of claims, tasks and messages
    #[arg(long, value_parser = value_parser!(u16).range(1..))]
    pub(crate) writes: Option<u16>,
    /// After half of the writes, kill the mesh's leader, and a region's if a majority remains
    #[arg(long, requires = "writes")]
    kill_leader: bool,
}

impl Fleet {
    /// One node in this many is permanent. A small fleet has more, for three voters in each region.
    fn permanent_every(&self) -> usize {
        if self.regions == 1 {
            return 10;
        }
        usize::from(self.nodes / self.regions / 3).min(10)
    }

    fn network(&self) -> Network {
        let net = Network::in_memory(1);
        let regions = usize::from(self.regions);
        net.set_one_way(move |from, to, _| {
            let (from, to) = (from % regions, to % regions);
            Duration::from_millis(if from == to { 1 } else { [40, 65, 90][from + to - 1] })
        });
        let loss = f64::from(self.loss_percent) / 100.0;
        net.set_conditions(Conditions { loss, ..Conditions::default() });
        net
    }
}

/// Times the writes of `fleet`, once the mesh and each region have three voters.
pub(crate) async fn write(fleet: &Fleet, progress: &dyn Fn(&str)) -> writes::Figures {
    let began = Instant::now();
    let net = fleet.network();
    let nodes = timeout(STEP_TIMEOUT, join(fleet, &net, progress)).await.unwrap();
    progress(&format!("joined after {:?}", began.elapsed()));

    // A single region has no group of its own.
    let groups = if fleet.regions == 1 { 1 } else { usize::from(fleet.regions) + 1 };
    while nodes[0].leaders().iter().filter(|group| group.voters.len() >= 3).count() < groups {
        assert!(began.elapsed() < 2 * STEP_TIMEOUT, "too few voters: {:?}", nodes[0].leaders());
        sleep(Duration::from_millis(100)).await;
    }
    progress(&format!("all groups have their voters after {:?}", began.elapsed()));

    let count = fleet.writes.unwrap_or_default().into();
    let figures = writes::run(&net, &nodes, count, fleet.kill_leader).await;
    let trace = net.trace();
    progress(&format!("{} of {} datagrams were lost", trace.lost, trace.datagrams));
    figures
}

/// The virtual time that each step has taken at the slowest node.
#[derive(Debug)]
#[allow(dead_code, reason = "they are printed")]
pub(crate) struct Figures {
    /// Until every node had started, and knew all others.
    pub(crate) joined: Duration,
    pub(crate) claimed: Duration,
    pub(crate) worked: Duration,
    pub(crate) delivered: Duration,
    /// The links of the node that got all messages.
    pub(crate) links: usize,
}

/// Panics if a node fails at any step.
pub(crate) async fn run(fleet: &Fleet, progress: &dyn Fn(&str)) -> Figures {
    let count = usize::from(fleet.nodes);
    let net = fleet.network();
    let timed = async |name: &str, step: &mut (dyn Future<Output = ()> + Unpin)| {
        let began = Instant::now();
        timeout(STEP_TIMEOUT, step).await.unwrap();
        progress(&format!("{name} after {:?}", began.elapsed()));
        began.elapsed()
    };
    let mut nodes = Vec::new();
    let joined =
        timed("joined", &mut Box::pin(async { nodes = join(fleet, &net, progress).await })).await;
    let mut claims = Vec::new();
    let claim = async |node: &Mesh| node.claim(node.name(), 2 * STEP_TIMEOUT).await.unwrap();
    let claim_all = async { claims = join_all(nodes.iter().map(claim)).await };
    let claimed = timed("claimed", &mut Box::pin(claim_all)).await;
    let work_all = async { drop(join_all(nodes.iter().map(work)).await) };
    let worked = timed("worked", &mut Box::pin(work_all)).await;
    assert_eq!(nodes[0].queue("q").counts().await.unwrap().done, count as u64);
    let receiver = &nodes[count - 1];
    let delivered = timed("delivered", &mut Box::pin(send_to(receiver, &nodes))).await;
    assert!(claims.iter().all(|claim| !claim.left().is_zero()));
    let links = receiver.links().await.unwrap().len();
    Figures { joined, claimed, worked, delivered, links }
}

async fn join(fleet: &Fleet, net: &Network, progress: &dyn Fn(&str)) -> Vec<Mesh> {
    let (count, regions) = (usize::from(fleet.nodes), usize::from(fleet.regions));
    let every = fleet.permanent_every();
    let clock = WallClock::virtual_from(WallMs(1_800_000_000_000));
    let operator = key_file::fresh().unwrap();
    let secrets = NodeSecret::found(&operator, &["seed", "second", "third"], NEVER).unwrap();
    let mesh = secrets[0].mesh_id();
    let address = |number: usize| SocketAddr::from(([127, 0, 0, 1], 10_000 + number as u16));
    let builder = |number: usize| {
        // These are the settings of deploy/single_region_mesh.yaml.
        let config =
            Config { fanout: 10, mode: Mode::ReadOnly, detect: Detect::Auto, ..Config::default() };
        let transport = TransportKind::QuicOver(net.of_node(number));
        let node = Mesh::builder()
            .configure(|all| *all = config)
            .transport(transport)
            .bind(address(number));
        let node = node.region(["us", "eu", "ap"][number % regions]);
        node.random_seed(number as u64).clock(clock.clone())
    };
    let seed = builder(0).always_on(true).secret(secrets[0].clone()).join().await.unwrap();
    let start = |number: usize| {
        let mut terms = StandingTerms::default();
        terms.ephemeral = !(number / regions).is_multiple_of(every);
        terms.may_lead = !terms.ephemeral;
        let node = builder(number).always_on(terms.may_lead).seed(address(0));
        if terms.may_lead
            && let Some(secret) = secrets.get(number / regions / every * regions + number % regions)
        {
            return tokio::spawn(node.secret(secret.clone()).join());
        }
        let invitation = StandingInvitation::sign(&operator, mesh, terms, WallMs(1)).unwrap();
        tokio::spawn(node.name(format!("node-{number}")).standing_invitation(invitation).join())
    };
    let began = Instant::now();
    let started = join_all((1..count).map(start)).await;
    progress(&format!("started after {:?}", began.elapsed()));
    let others = started.into_iter().map(|node| node.unwrap().unwrap());
    let nodes: Vec<Mesh> = std::iter::once(seed).chain(others).collect();
    for node in &nodes {
        while node.status().await.unwrap().members < count || node.leaders().is_empty() {
            sleep(Duration::from_millis(100)).await;
        }
    }
    nodes
}

async fn work(node: &Mesh) {
    let queue = node.queue("q");
    queue.add(NewTask::new(node.name())).await.unwrap();
    queue.take().await.unwrap().finish("done").await.unwrap();
}

async fn send_to(receiver: &Mesh, senders: &[Mesh]) {
    let send =
        async |node: &Mesh| node.send(receiver.name(), node.name().to_owned()).await.unwrap();
    join_all(senders.iter().map(send)).await;
    let mut inbox = receiver.inbox();
    let mut heard = std::collections::BTreeSet::new();
    while heard.len() < senders.len() {
        heard.insert(inbox.next().await.unwrap().payload);
    }
}
