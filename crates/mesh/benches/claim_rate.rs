//! Measures how many claims 64 agents get in a second from three voters with disks on loopback.
#![allow(clippy::print_stdout, reason = "it prints its result")]

use std::time::{Duration, Instant};

use knhk_mesh::admission::Grant;
use knhk_mesh::{ClaimError, Mesh};
use tokio::task::JoinSet;

const AGENTS: usize = 64;
const CLAIMS_AN_AGENT: usize = 300;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let folder = tempfile::tempdir()?;
    let builder = |name: &str| Mesh::builder().data_dir(folder.path().join(name));
    let mut nodes = vec![builder("ada").found().join().await?];
    for name in ["bob", "cat"] {
        let invitation = nodes[0].invite(Grant::default()).await?;
        nodes.push(builder(name).invitation(invitation).join().await?);
    }
    while nodes[2].leaders().first().is_none_or(|group| group.voters.len() < 3) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let began = Instant::now();
    let mut agents = JoinSet::new();
    for (agent, node) in nodes.iter().cycle().take(AGENTS).cloned().enumerate() {
        agents.spawn(async move {
            for task in 0..CLAIMS_AN_AGENT {
                let name = format!("{agent}/{task}");
                node.claim(&name, Duration::from_secs(60)).await?.done().await?;
            }
            Ok::<(), ClaimError>(())
        });
    }
    agents.join_all().await.into_iter().collect::<Result<(), _>>()?;
    let rate = (AGENTS * CLAIMS_AN_AGENT) as f64 / began.elapsed().as_secs_f64();
    println!("{rate:.0} claims a second were taken and marked done");
    Ok(folder.close()?)
}
