//! Agents that have slept for a week give way to others.

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::{AgentError, Filter};

use super::host::Host;
use crate::types::Attach;

async fn host() -> Arc<Host> {
    Host::new(knhk_mesh_testkit::on(&MemoryHub::new(), 1).join().await.unwrap())
}

/// Attaches an agent with skills of its own, which falls asleep at once.
fn attach(host: &Arc<Host>, name: &str, skills: usize) -> Result<(), AgentError> {
    let skills = Some((0..skills).map(|n| format!("{name}-{n}")).collect());
    host.attach(name, None, Attach { skills, ttl_ms: Some(1), ..Attach::default() }).map(drop)
}

async fn let_days_pass(days: u32) {
    tokio::time::sleep(Duration::from_secs(1)).await;
    tokio::time::advance(Duration::from_secs(24 * 3_600) * days).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
}

async fn names(host: &Host) -> Vec<String> {
    let found = host.node.find(Filter::default()).await.unwrap();
    found.agents.into_iter().map(|found| found.agent.name).collect()
}

#[tokio::test(start_paused = true)]
async fn dormant_agents_give_way_only_where_their_quota_is_needed() {
    let host = host().await;
    attach(&host, "a", 0).unwrap();
    for name in ["b", "c", "d", "e", "f", "g", "h", "i"] {
        attach(&host, name, 16).unwrap();
    }
    for key in 0..32 {
        let key = format!("k{key}");
        host.report(Some("e"), &key, || host.node.named("e").report(&key, 1)).unwrap();
    }

    let_days_pass(6).await;
    assert!(attach(&host, "new", 1).is_err());
    assert!(host.report(None, "new", || host.node.report("new", 1)).is_err());

    let_days_pass(2).await;
    assert!(attach(&host, "invalid", 17).is_err());
    attach(&host, "new", 1).unwrap();
    host.report(None, "new", || host.node.report("new", 1)).unwrap();
    let_days_pass(0).await;
    assert_eq!(names(&host).await, ["a", "c", "d", "f", "g", "h", "i", "new"]);
}

#[tokio::test(start_paused = true)]
async fn dormant_agents_do_not_accumulate() {
    let host = host().await;
    host.attach("live", None, Attach::default()).unwrap();
    for n in 0..200 {
        attach(&host, &format!("killed-{n}"), 0).unwrap();
    }

    let_days_pass(8).await;
    let names = names(&host).await;
    assert_eq!((names.len(), &*names[0]), (1 + 32, "live"));
}
