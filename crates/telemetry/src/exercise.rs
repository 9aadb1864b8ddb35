//! A workload that makes a mesh emit every signal in the registry. It only drives the nodes and
//! their network, and emits no signal itself.

use std::time::Duration;

use knhk_mesh::status::PartitionStatus;
use knhk_mesh::tasks::NewTask;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Agent, AgentError, Attached, Mesh, TraceContext};
use knhk_mesh_core::messages::Message;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::prometheus;
use crate::registry::metric;
use crate::table::Table;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A partition lasts at least this long, so that dials time out.
const PARTITION_TIME: Duration = Duration::from_secs(5);
/// Frames that end with these bytes are tampered with.
const TAMPER_MARKER: &[u8] = b"the liar alters this";

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Runs each stage in turn, and calls `done` with its description. This takes about 20 s.
///
/// The `nodes` run on `network`, have leaders, and detect partitions. There are at least three in
/// each of several regions. `guest` is one more node, which has no seeds yet.
///
/// # Errors
/// A node stopped, or refused a write.
pub async fn run(
    nodes: &[Mesh],
    guest: &Mesh,
    network: &Network,
    done: impl Fn(&str),
) -> Result<(), Error> {
    let [first, .., last] = nodes else { return Err("there are too few nodes".into()) };
    let _load = JoinSet::from_iter([load(nodes.to_vec())]);
    until(async || Ok(first.leaders().iter().all(|group| group.voters.len() >= 3))).await?;

    let _server = first.named("server").listen();
    let _skilled = fill_quota(last)?;
    done("a quota that is nearly full");

    // Refused: the value is too large.
    let _ = first.set("exercise/large", vec![0; 1 << 20]).await;
    first.send(last.name(), "hello").await?;
    until(async || Ok(last.claim("exercise", Duration::from_secs(1)).await.is_ok())).await?;
    done("a refused write, a direct message and a claim");

    traced_exchange(first, last).await?;
    done("a message, a question and a task in one trace");

    first.report("exercise", 1)?;
    until(async || {
        Ok(last.aggregate().await.is_ok_and(|all| all.mesh.keys.contains_key("exercise")))
    })
    .await?;
    done("a summary");

    guest.set_seeds([first.local_addr()])?;
    until(async || Ok(first.names().await?.values().any(|name| name == guest.name()))).await?;
    until(async || Ok(guest.status().await?.links > 2)).await?;
    let (neighbour, rebalances) = until_grouped(guest, nodes).await?;
    guest.leave().await;
    done("a node that joins and leaves");

    cut_off_leader(nodes, network).await?;
    done("a partition, a lost leader and an election");

    until(async || Ok(neighbour.topology().await?.rebalances > rebalances)).await?;
    done("a rebalancing");

    send_tampered_frames(last, nodes).await?;
    done("a liar");
    Ok(())
}

/// Waits until one of `nodes` has put `guest` into a latency group. Returns that node, and how many
/// rebalancings it has had. Only one that follows such a change makes a span.
async fn until_grouped<'a>(guest: &Mesh, nodes: &'a [Mesh]) -> Result<(&'a Mesh, u32), Error> {
    loop {
        for node in nodes {
            let topology = node.topology().await?;
            if topology.peers.iter().any(|it| it.node == guest.node_id() && it.group.is_some()) {
                return Ok((node, topology.rebalances));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Sends a message, a question and a task from `first` to `last`, in one sampled trace.
async fn traced_exchange(first: &Mesh, last: &Mesh) -> Result<(), Error> {
    let ids = std::array::from_fn(|at| first.node_id().0[at]);
    let caller = first.in_trace(TraceContext::sampled(ids));
    let worker = last.named("exercise");
    let address = format!("exercise@{}", last.name());
    let mut inbox = worker.inbox();
    caller.send(&address, "hello").await?;
    inbox.next().await?;
    let answering = async {
        loop {
            let question = inbox.next().await?;
            // If the reply fails, the caller asks again.
            let _ = worker.reply(question.id, "yes").await;
        }
    };
    let asking = until(async || Ok(caller.ask(&address, "ready?", PARTITION_TIME).await.is_ok()));
    let asked: Result<(), Error> = tokio::select! {
        asked = asking => asked,
        stopped = answering => stopped,
    };
    asked?;
    let task = NewTask::new("work").id("exercise");
    until(async || Ok(caller.queue("exercise").add(task.clone()).await.is_ok())).await?;
    if let Some(attempt) = worker.queue("exercise").take_until_empty().await? {
        attempt.finish("done").await?;
    }
    Ok(())
}

/// Attaches agents with so many skills that the node reports a nearly full quota until they are
/// dropped.
fn fill_quota(node: &Mesh) -> Result<Vec<Attached>, AgentError> {
    let attach = |agent| {
        let skills = (0..15).map(|skill| format!("exercise-{agent}-{skill}")).collect();
        node.attach(Agent { skills, ..Agent::new(format!("exercise-{agent}"), &[]) })
    };
    (0..7).map(attach).collect()
}

/// Polls `condition`. Most conditions here are operations to retry, which have no event to wait
/// for.
async fn until(condition: impl AsyncFn() -> Result<bool, Error>) -> Result<(), Error> {
    while !condition().await? {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Background load: the nodes write in turn, and every seventh turn fills a whole frame. Errors are
/// ignored, because a partitioned node may refuse writes.
async fn load(nodes: Vec<Mesh>) {
    for (turn, node) in nodes.iter().cycle().enumerate() {
        let _ = node.publish("exercise", "hello").await;
        let _ = node.region().set("exercise/turn", turn.to_string()).await;
        let write = |i| {
            let node = node.clone();
            async move { node.set(format!("exercise/{}/{i}", node.name()), turn.to_string()).await }
        };
        let count = if turn % 7 == 0 { 128 } else { 1 };
        JoinSet::from_iter((0..count).map(write)).join_all().await;
        sleep(POLL_INTERVAL).await;
    }
}

async fn cut_off_leader(nodes: &[Mesh], network: &Network) -> Result<(), Error> {
    let leader_at = |node: &Mesh| node.leaders().first().map(|group| group.leader);
    let old = leader_at(&nodes[0]);
    let leader = nodes.iter().find(|node| Some(node.node_id()) == old).ok_or("nobody leads")?;
    network.cut([leader.local_addr()], false);
    sleep(PARTITION_TIME).await;
    until(async || Ok(leader.status().await?.partition != PartitionStatus::Healthy)).await?;
    until(async || Ok(nodes.iter().any(|node| leader_at(node) != old))).await?;
    network.heal();
    until(async || Ok(leader.status().await?.partition == PartitionStatus::Healthy)).await
}

/// Makes `liar` send tampered frames until another node distrusts it.
async fn send_tampered_frames(liar: &Mesh, nodes: &[Mesh]) -> Result<(), Error> {
    liar.set_lie(Some(tamper)).await?;
    let is_distrusted = async || {
        for node in nodes {
            if node.standings().await?.iter().any(|peer| peer.reputation < peer.threshold) {
                return Ok(true);
            }
        }
        liar.publish("exercise", TAMPER_MARKER).await?;
        Ok(false)
    };
    until(is_distrusted).await?;
    Ok(liar.set_lie(None).await?)
}

fn tamper(message: &Message) -> Message {
    match message {
        Message::Signed(bytes) if bytes.ends_with(TAMPER_MARKER) => {
            Message::Signed([&bytes[..bytes.len() - 1], b"!"].concat().into())
        }
        other => other.clone(),
    }
}

/// The text of `/metrics` for a number of equal `regions` called `a`. Each has one node for each of
/// the `samples`, which is its lag, its disk usage and its latency to `peer_region`.
#[doc(hidden)]
#[must_use]
pub fn sample_page(regions: usize, peer_region: &'static str, samples: &[f64]) -> String {
    let mut region = Table::default();
    for sample in samples {
        let mut node = Table::default();
        for series in
            [metric::peer_latency(peer_region), metric::gossip_lag(), metric::disk_usage()]
        {
            node.record(series, *sample);
        }
        region.merge(&node);
    }
    prometheus::render(vec![("a", region); regions])
}
