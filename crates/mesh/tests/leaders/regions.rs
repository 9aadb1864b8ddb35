//! The groups and the totals of a mesh with several regions.

use knhk_mesh_testkit::{problem_names, virtual_clock};

use super::*;

async fn await_sum(node: &Mesh, sum: f64) {
    eventually(|| async {
        let all = node.aggregate().await.unwrap_or_default();
        all.mesh.keys.get("load").is_some_and(|stats| stats.sum == sum)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_region_raises_no_alarm_once_its_last_member_is_retired() {
    let net = Network::in_memory(1);
    let clock = virtual_clock();
    let ada = over(&net, 0).region("us").always_on(true).clock(clock.clone());
    let ada = ada.found().join().await.unwrap();
    let mut closing = Vec::new();
    for number in 1..=3 {
        let node = over(&net, number).region("ap").clock(clock.clone());
        let node = node.invitation(ada.invite(Grant::default()).await.unwrap());
        closing.push(node.join().await.unwrap());
    }
    for node in closing.iter().chain([&ada]) {
        node.report("load", 1).unwrap();
    }
    eventually(|| async { ada.leaders().iter().any(|group| group.voters.len() == 3) }).await;
    await_sum(&ada, 4.0).await;
    for node in &closing {
        node.close().await;
    }
    sleep(seconds(10)).await;

    let voters = ada.leaders().remove(1).voters;
    closing.sort_by_key(|node| !voters.contains(&node.node_id()));
    for node in &closing[..2] {
        ada.retire(node.node_id(), None).await.unwrap();
    }
    let stopped = ada.groups_without_majority().await.unwrap();
    assert_eq!(Vec::from_iter(stopped.iter().map(|it| it.region.as_deref())), [Some("ap")]);

    ada.retire(closing[2].node_id(), None).await.unwrap();
    assert_eq!(ada.has_lost_majority().await, Ok(false));
    let listed = ada.check_leaders().await;
    assert_eq!(Vec::from_iter(listed.iter().map(|it| it.0.region.as_deref())), [None, Some("us")]);
    sleep(seconds(60)).await;
    let totals = ada.aggregate().await.unwrap();
    assert_eq!((totals.lost_regions().count(), totals.mesh.coverage()), (0, 1.0));
    assert_eq!(problem_names(&ada).await, [""; 0]);
}
