//! Whole nodes behind NAT routers and on broken paths, in virtual time.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knhk_mesh::admission::{Grant, Membership};
use knhk_mesh::clock::{WallClock, WallMs};
use knhk_mesh::config::{Config, Detect};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, MeshBuilder, Path, Presence};
use knhk_mesh_testkit::{InTime, eventually, on_loopback, over, sized};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// What stands between a node and the others.
#[derive(Clone, Copy, PartialEq)]
enum Router {
    None,
    /// A NAT that admits packets from the addresses to which the node has sent.
    Ordinary,
    /// A symmetric NAT: only nodes without a router find the port.
    RandomPorts,
}

/// Nodes 10 ms apart. A pair of numbers in `broken` does not reach each other.
struct Internet {
    net: Network,
    routers: Arc<Mutex<Vec<Router>>>,
    broken: Arc<Mutex<BTreeSet<(usize, usize)>>>,
}

impl Internet {
    fn new(routers: &[Router]) -> Self {
        let (net, routers) = (Network::in_memory(1), Arc::new(Mutex::new(routers.to_vec())));
        let current = Arc::clone(&routers);
        let broken = Arc::<Mutex<BTreeSet<_>>>::default();
        let (cut, mut opened) = (Arc::clone(&broken), BTreeSet::new());
        net.set_one_way(|_, _, _| Duration::from_millis(10));
        net.set_filter(move |from, to| {
            opened.insert((from, to));
            let routers = current.lock().unwrap();
            let ends = [routers[from], routers[to]];
            let is_hopeless = ends.contains(&Router::RandomPorts) && !ends.contains(&Router::None);
            !cut.lock().unwrap().contains(&(from.min(to), from.max(to)))
                && !is_hopeless
                && (routers[to] == Router::None || opened.contains(&(to, from)))
        });
        Internet { net, routers, broken }
    }

    fn node(&self, i: usize) -> MeshBuilder {
        let address = SocketAddr::from(([198, 51, i as u8, 2], 0));
        over(&self.net, i as u64).name(format!("n{i}")).bind(address)
    }

    /// Node 0 founds a mesh, and invites the others.
    async fn mesh(&self, n: usize, set: impl Fn(usize, MeshBuilder) -> MeshBuilder) -> Vec<Mesh> {
        let mut nodes = vec![set(0, self.node(0)).found().join().await.unwrap()];
        let invitation = nodes[0].invite(Grant::default()).await.unwrap();
        for i in 1..n {
            nodes.push(set(i, self.node(i)).invitation(invitation.clone()).join().await.unwrap());
        }
        nodes
    }
}

async fn path(from: &Mesh, to: &Mesh) -> Option<Path> {
    from.path(&to.node_id()).await.unwrap()
}

/// Returns how long it took until both ends had this path.
async fn until_path(a: &Mesh, b: &Mesh, wanted: Path) -> Duration {
    let began = Instant::now();
    eventually(|| async { [path(a, b).await, path(b, a).await] == [Some(wanted); 2] }).await;
    began.elapsed()
}

async fn mail_arrives(from: &Mesh, to: &Mesh) {
    let mut inbox = to.inbox();
    from.send(to.name(), vec![7; 50_000]).await.unwrap();
    let letter = tokio::time::timeout(10 * SECOND, inbox.next()).await.unwrap().unwrap();
    assert_eq!(letter.sender, from.node_id());
    to.remove_read(letter.id).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn two_nodes_behind_routers_with_random_ports_have_a_lasting_link_through_a_third() {
    let internet = Internet::new(&[Router::None, Router::RandomPorts, Router::RandomPorts]);
    let [vm, home, office] = &internet.mesh(3, |_, node| node).await[..] else { panic!() };
    assert!(until_path(home, office, Path::Relayed(vm.node_id())).await < SECOND);
    mail_arrives(home, office).await;
    let traffic = async || {
        let links = home.links().await.unwrap();
        links.iter().find(|link| link.node == office.node_id()).unwrap().traffic.bytes_out
    };
    let scale = sized(1, 5);
    sleep(140 * scale * SECOND).await;
    assert!(traffic().await > 10_000 * u64::from(scale), "it is still the first link");
    mail_arrives(office, home).await;
    for node in [vm, home, office] {
        let overview = node.overview().await.unwrap();
        assert!(overview.members.iter().all(|member| member.presence == Presence::Here));
        assert_eq!(overview.problems, []);
    }
    assert!(vm.relaying().await.unwrap().bytes > 20_000 * u64::from(scale));
    assert_eq!(home.relaying().await.unwrap().packets, 0);

    let began = Instant::now();
    office.close().await;
    eventually(|| async { path(home, office).await.is_none() }).await;
    assert!(began.elapsed() < 2 * SECOND, "a node that stops says so through the relay");
}

#[tokio::test(start_paused = true)]
async fn the_path_becomes_direct_and_the_relay_returns_whenever_that_breaks() {
    let internet = Internet::new(&[Router::None, Router::Ordinary, Router::Ordinary]);
    let [vm, home, office] = &internet.mesh(3, |_, node| node).await[..] else { panic!() };
    for _ in 0..3 {
        assert!(until_path(home, office, Path::Direct).await < 5 * SECOND);
        sleep(10 * SECOND).await;
        internet.broken.lock().unwrap().insert((1, 2));
        let began = Instant::now();
        mail_arrives(home, office).await;
        assert!(began.elapsed() < 3 * SECOND, "{:?}", began.elapsed());
        until_path(home, office, Path::Relayed(vm.node_id())).await;
        sleep(10 * SECOND).await;
        internet.broken.lock().unwrap().clear();
    }
}

#[tokio::test(start_paused = true)]
async fn a_question_outlasts_the_change_to_a_direct_path() {
    let internet = Internet::new(&[Router::None; 3]);
    internet.broken.lock().unwrap().insert((1, 2));
    let [vm, home, office] = &internet.mesh(3, |_, node| node).await[..] else { panic!() };
    until_path(home, office, Path::Relayed(vm.node_id())).await;
    let answers = async {
        let mut inbox = office.inbox();
        let question = inbox.next().in_time().await.unwrap();
        internet.broken.lock().unwrap().clear();
        until_path(home, office, Path::Direct).await;
        sleep(5 * SECOND).await;
        office.reply(question.id, "because").await.unwrap();
    };
    let (answer, ()) = tokio::join!(home.ask("n2", "why?", 60 * SECOND), answers);
    assert_eq!(&answer.unwrap().payload[..], b"because");
}

#[tokio::test(start_paused = true)]
async fn messages_arrive_once_and_in_order_when_one_of_two_relays_is_killed() {
    use Router::{None, RandomPorts};
    let internet = Internet::new(&[None, None, RandomPorts, RandomPorts]);
    let nodes = internet.mesh(4, |_, node| node).await;
    sleep(10 * SECOND).await;
    let (home, office) = (&nodes[2], &nodes[3]);
    let relay = path(home, office).await.unwrap().relay().unwrap();
    let relay = nodes.iter().find(|node| node.node_id() == relay).unwrap();
    let sends = async {
        for number in 0..1_000_u32 {
            home.send("n3", number.to_le_bytes().to_vec()).await.unwrap();
            sleep(Duration::from_millis(5)).await;
        }
    };
    let reads = async {
        let mut inbox = office.inbox();
        for number in 0..1_000_u32 {
            let letter = tokio::time::timeout(3 * SECOND, inbox.next()).await.unwrap().unwrap();
            assert_eq!(letter.payload[..], number.to_le_bytes());
            if number == 300 {
                internet.net.kill(relay.local_addr());
                relay.vanish().await;
            }
        }
        assert!(tokio::time::timeout(10 * SECOND, inbox.next()).await.is_err());
    };
    tokio::join!(sends, reads);
}

#[tokio::test(start_paused = true)]
async fn an_inviter_behind_a_router_invites() {
    let internet = Internet::new(&[Router::None, Router::None, Router::RandomPorts]);
    let [laptop, vm] = &internet.mesh(2, |_, node| node).await[..] else { panic!() };
    internet.routers.lock().unwrap()[0] = Router::RandomPorts;
    sleep(5 * SECOND).await;

    let invitation = laptop.invite(Grant { uses: Some(1), ..Grant::default() }).await.unwrap();
    assert_eq!(invitation.addresses, [laptop.local_addr(), vm.local_addr()]);
    let office = internet.node(2).invitation(invitation).join().await.unwrap();
    until_path(laptop, &office, Path::Relayed(vm.node_id())).await;
    mail_arrives(&office, laptop).await;
}

#[tokio::test(start_paused = true)]
async fn an_inviter_that_is_reached_only_through_a_relay_renews_passes() {
    const DAY: u64 = 86_400_000;
    const BEGIN: u64 = 1_800_000_000_000;
    let internet = Internet::new(&[Router::None; 3]);
    let (clock, folder) = (WallClock::manual(WallMs(BEGIN)), tempfile::tempdir().unwrap());
    let set = |i, node: MeshBuilder| match i {
        2 => node.clock(clock.clone()).data_dir(folder.path()),
        _ => node.clock(clock.clone()),
    };
    let [inviter, vm, office] = &internet.mesh(3, set).await[..] else { panic!() };
    internet.broken.lock().unwrap().insert((0, 2));
    until_path(inviter, office, Path::Relayed(vm.node_id())).await;
    clock.set(WallMs(BEGIN + 46 * DAY));
    let until = || Membership::read(folder.path()).unwrap().unwrap().pass.terms().until;
    eventually(|| async { until() == WallMs(BEGIN + 136 * DAY) }).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_can_refuse_to_relay_and_to_be_relayed() {
    for who in [0, 2] {
        let internet = Internet::new(&[Router::None, Router::RandomPorts, Router::RandomPorts]);
        let set = |i, node: MeshBuilder| match i {
            0 if who == 0 => node.relay(false),
            2 if who == 2 => node.use_relays(false),
            _ => node,
        };
        let nodes = internet.mesh(3, set).await;
        sleep(20 * SECOND).await;
        assert_eq!(path(&nodes[1], &nodes[2]).await, None);
        assert_eq!(nodes[0].relaying().await.unwrap().packets == 0, who == 0);
    }
    assert!(on_loopback().relay_budget(100).join().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn members_that_need_a_relay_give_their_seats_to_those_that_do_not() {
    use Router::{None, RandomPorts};
    let internet = Internet::new(&[None, RandomPorts, RandomPorts, None, None]);
    let mut nodes = internet.mesh(3, |_, node| node).await;
    let until_voters = async |nodes: &[Mesh], wanted: [usize; 3]| {
        let wanted = BTreeSet::from(wanted.map(|i| nodes[i].node_id()));
        let voters = || nodes[0].leaders().into_iter().flat_map(|group| group.voters);
        eventually(|| async { BTreeSet::from_iter(voters()) == wanted }).await;
    };
    until_voters(&nodes, [0, 1, 2]).await;
    for i in [3, 4] {
        let invitation = nodes[0].invite(Grant::default()).await.unwrap();
        nodes.push(internet.node(i).invitation(invitation).join().await.unwrap());
    }
    until_voters(&nodes, [0, 3, 4]).await;
}

#[tokio::test(start_paused = true)]
async fn where_few_have_links_a_hidden_node_is_reached_through_the_relays_that_it_names() {
    const NODES: usize = 24;
    let mut routers = [Router::None; NODES];
    routers[NODES - 1] = Router::Ordinary;
    let internet = Internet::new(&routers);
    let config = Config { detect: Detect::Off, chosen_links: 2, fanout: 2, ..Config::default() };
    let set =
        |i, node: MeshBuilder| node.configure(|all| *all = config.clone()).name(format!("n{i}"));
    let nodes = internet.mesh(NODES, set).await;
    sleep(20 * SECOND).await;
    for sender in &nodes[..NODES - 1] {
        mail_arrives(sender, &nodes[NODES - 1]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_of_another_region_is_reached_through_a_neighbour_of_it() {
    const NODES: usize = 20;
    let internet = Internet::new(&[Router::None; NODES]);
    let nodes = internet.mesh(NODES, |i, node| node.region(format!("r{}", i / 2))).await;
    sleep(60 * SECOND).await;
    for far in (4..NODES).step_by(2) {
        if path(&nodes[3], &nodes[far]).await.is_some() {
            continue;
        }
        // Only its neighbour reaches both.
        let others = (0..NODES).filter(|other| ![3, far + 1].contains(other));
        let cuts = others.map(|other| (other.min(3), other.max(3))).filter(|cut| *cut != (2, 3));
        *internet.broken.lock().unwrap() = cuts.collect();
        nodes[3].send(nodes[far].name(), "hello").await.unwrap();
        let mut inbox = nodes[far].inbox();
        tokio::time::timeout(20 * SECOND, inbox.next()).await.unwrap().unwrap();
        return;
    }
    panic!("it has links with all");
}

#[tokio::test(start_paused = true)]
async fn nodes_that_reach_each_other_relay_nothing() {
    let nodes = Internet::new(&[Router::None; 6]).mesh(6, |_, node| node).await;
    sleep(60 * SECOND).await;
    for node in &nodes {
        assert_eq!(Vec::from_iter(node.paths().await.unwrap().into_values()), [Path::Direct; 5]);
        assert_eq!(node.relaying().await.unwrap().packets, 0);
    }
}

/// This runs in real time, because the nodes use their disks.
#[tokio::test]
async fn a_file_is_copied_through_a_relay() {
    let internet = Internet::new(&[Router::None, Router::RandomPorts, Router::RandomPorts]);
    let folder = tempfile::tempdir().unwrap();
    let set = |i: usize, node: MeshBuilder| match i {
        0 => node,
        _ => node.data_dir(folder.path().join(i.to_string())),
    };
    let [vm, home, office] = &internet.mesh(3, set).await[..] else { panic!() };
    until_path(home, office, Path::Relayed(vm.node_id())).await;
    let stored = home.put_file("f", &vec![7; 1 << 20][..], None).await.unwrap();
    assert_eq!(stored.file.holders, [home.node_id(), office.node_id()], "{:?}", stored.shortfall);
}
