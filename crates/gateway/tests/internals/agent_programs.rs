//! Several programs that attach an agent under one name.

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::AgentState;
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh_testkit::{on, virtual_clock};
use tokio::time::sleep;

use super::host::Host;
use crate::types::Attach;

async fn host() -> Arc<Host> {
    let node = on(&MemoryHub::new(), 1).clock(virtual_clock()).join().await.unwrap();
    node.init_leaders(None).await.unwrap();
    Host::new(node)
}

/// Attaches or renews `coder` for a minute, and lets a second pass.
async fn attach(host: &Arc<Host>, program: u64) {
    let request = Attach { ttl_ms: Some(60_000), ..Attach::default() };
    host.attach("coder", Some(program), request).unwrap();
    sleep(Duration::from_secs(1)).await;
}

async fn report(host: &Host, key: &str) {
    host.report(Some("coder"), key, || host.node.named("coder").report(key, 1)).unwrap();
    sleep(Duration::from_secs(1)).await;
}

async fn reported_keys(host: &Host) -> Vec<String> {
    sleep(Duration::from_secs(10)).await;
    host.node.aggregate().await.unwrap().mesh.keys.into_keys().collect()
}

#[tokio::test(start_paused = true)]
async fn an_agent_stays_until_its_last_program_leaves_and_loses_the_numbers_of_earlier_ones() {
    let host = host().await;
    attach(&host, 1).await;
    report(&host, "first").await;
    attach(&host, 2).await;
    report(&host, "second").await;
    attach(&host, 2).await;
    assert_eq!(reported_keys(&host).await, ["first", "second"]);

    assert_eq!(host.detach("coder", Some(1)).unwrap().state, AgentState::Idle);
    assert_eq!(reported_keys(&host).await, ["second"]);

    assert_eq!(host.detach("coder", Some(2)).unwrap().state, AgentState::Gone);
    assert_eq!(host.detach("coder", Some(2)), None);
}

#[tokio::test(start_paused = true)]
async fn the_numbers_of_an_expired_program_return_with_it_but_not_with_a_successor() {
    let host = host().await;
    attach(&host, 1).await;
    report(&host, "load").await;

    sleep(Duration::from_secs(61)).await;
    attach(&host, 1).await;
    assert_eq!(reported_keys(&host).await, ["load"]);

    sleep(Duration::from_secs(61)).await;
    attach(&host, 2).await;
    assert_eq!(reported_keys(&host).await, [""; 0]);
}
