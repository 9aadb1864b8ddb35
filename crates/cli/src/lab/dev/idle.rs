//! What an idle swarm costs: the datagrams of its links and its CPU time.
//!
//! ```text
//!   all joined ── settle ──┬──── rest ────┬── figures
//!                          first look     second look, only at links that stood at the first
//! ```

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use knhk_mesh::transport::Datagrams;
use tokio::time::Instant;

use super::report::{Idle, progress, round};
use super::swarm::{Swarm, stopped};
use crate::failure::{Failure, Local};
use crate::process;

/// Time for the gossip rounds to back off before anything is measured.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// What each link has sent so far: (node, address of the peer) to datagrams.
type Sent = HashMap<(usize, SocketAddr), Option<Datagrams>>;

/// Leaves the swarm alone for `rest` and measures what it costs.
pub(super) async fn measured(
    swarm: &Swarm,
    duration: Duration,
    end: Instant,
) -> Result<Idle, Failure> {
    if Instant::now() + SETTLE_TIME + duration > end {
        let message = "the time is too short for --idle, which begins 10 s after the start";
        return Err(Failure::new(Local::Time, &message, "allow more time with --for"));
    }
    progress("settling");
    tokio::time::sleep(SETTLE_TIME).await;
    let before = snapshot(swarm).await?;
    let cpu = process::cpu_time();
    let start = Instant::now();
    progress("resting");
    tokio::time::sleep(duration).await;
    let took = start.elapsed().as_secs_f64();
    let cpu_after = process::cpu_time();
    let after = snapshot(swarm).await?;

    let agents = swarm.nodes.len() as f64;
    let per = |amount: f64| round(amount / agents / took);
    let sent = spent(&before, &after);
    let cpu = cpu.zip(cpu_after).map(|(before, after)| after.saturating_sub(before));
    Ok(Idle {
        seconds: round(took),
        links_per_agent: round(after.len() as f64 / agents),
        datagrams_per_agent_per_s: sent.map(|sent| per(sent.count as f64)),
        bytes_per_agent_per_s: sent.map(|sent| per(sent.bytes as f64)),
        cpu_ms_per_agent_per_s: cpu.map(|cpu| per(cpu.as_secs_f64() * 1_000.0)),
    })
}

async fn snapshot(swarm: &Swarm) -> Result<Sent, Failure> {
    let mut sent = HashMap::new();
    for (i, node) in swarm.nodes.running() {
        let links = node.links().await.map_err(|e| stopped(&e))?;
        sent.extend(links.into_iter().map(|link| ((i, link.address), link.datagrams)));
    }
    Ok(sent)
}

/// What was sent between two snapshots, without links that ended in between. `None` if the
/// transport does not count datagrams.
fn spent(before: &Sent, after: &Sent) -> Option<Datagrams> {
    let mut all = Datagrams::default();
    for (link, now) in after {
        let now = (*now)?;
        let then = before.get(link).copied().flatten().unwrap_or_default();
        // A lower count means a new connection to the same address.
        let again = now.count < then.count;
        let then = if again { Datagrams::default() } else { then };
        all.count += now.count - then.count;
        all.bytes += now.bytes.saturating_sub(then.bytes);
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_links_count_whole_and_old_ones_by_what_they_added() {
        let link = |i| (i, SocketAddr::from(([127, 0, 0, 1], 7_000)));
        let sent = |count| Some(Datagrams { count, bytes: 100 * count });
        let before = Sent::from([(link(0), sent(5)), (link(1), sent(9)), (link(2), sent(50))]);
        let after = Sent::from([(link(0), sent(8)), (link(2), sent(2)), (link(3), sent(1))]);
        assert_eq!(spent(&before, &after), sent(3 + 2 + 1));
        assert_eq!(spent(&before, &Sent::from([(link(0), None)])), None);
    }
}
