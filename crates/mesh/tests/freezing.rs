//! Freezing a member hides what it did, and unfreezing takes that back.

use std::time::Duration;

use knhk_mesh::admission::{Denial, Grant};
use knhk_mesh::clock::WallMs;
use knhk_mesh::tasks::NewTask;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Change, FreezeError, Mesh, WriteError, key_file};
use knhk_mesh_testkit::{
    agree, await_members, eventually, invited, on_loopback, over, problem_names, started, within,
};
use tempfile::TempDir;
use tokio::task::JoinSet;

async fn set_all(node: &Mesh, value: &'static str) {
    for thousand in 0..10 {
        let mut writes = JoinSet::new();
        for n in 0..1_000 {
            let node = node.clone();
            writes.spawn(async move { node.set(format!("k/{thousand}/{n}"), value).await });
        }
        writes.join_all().await.into_iter().for_each(|written| drop(written.unwrap()));
    }
}

/// The values, the names and hashes of the files, and the ids of the tasks that `node` shows.
async fn shown(node: &Mesh) -> (Vec<Change>, Vec<(String, [u8; 32])>, Option<Vec<String>>) {
    let files = node.files("").await.unwrap().into_iter().map(|file| (file.name, file.hash));
    let tasks = node.queue("q").list(None, 0, 10).await.ok();
    let tasks = tasks.map(|tasks| tasks.into_iter().map(|task| task.id).collect());
    (node.list("").await.unwrap(), files.collect(), tasks)
}

#[tokio::test]
async fn after_a_freeze_every_node_shows_what_it_showed_before() {
    let folders = [(); 2].map(|()| TempDir::new().unwrap());
    let ada = on_loopback().always_on(true).data_dir(folders[0].path()).found();
    let ada = ada.join().await.unwrap();
    let bob = invited(on_loopback().data_dir(folders[1].path()), &ada).await;
    let invitation = ada.invite_ephemeral(Grant::default()).await.unwrap();
    let ci = on_loopback().invitation(invitation).join().await.unwrap();
    let all = [&ada, &bob, &ci].map(Mesh::clone);
    set_all(&bob, "good").await;
    let names: Vec<String> = (0..100).map(|n| format!("file-{n}")).collect();
    for name in &names {
        ada.put_file(name, name.as_bytes(), None).await.unwrap();
    }
    eventually(|| async { ada.queue("q").add(NewTask::new("good").id("good")).await.is_ok() })
        .await;
    agree(&all).await;
    let before = shown(&ada).await;
    assert_eq!((before.0.len(), before.1.len()), (10_000, 100));
    assert_eq!(before.2, Some(vec!["good".into()]));

    set_all(&ci, "bad").await;
    for name in &names {
        ci.delete_file(name).await.unwrap();
    }
    let tasks = (0..1_000).map(|n| NewTask::new("bad").id(format!("bad-{n}")));
    ci.queue("q").add_all(tasks.collect()).await.unwrap();
    agree(&all).await;
    assert!(shown(&bob).await.1.is_empty());
    // The disk of a node shows when it has swept its files since.
    ada.put_file("own", &b"own"[..], None).await.unwrap();
    ada.delete_file("own").await.unwrap();
    let stored = |at: usize| std::fs::read_dir(folders[at].path().join("files/mesh")).unwrap();
    eventually(|| async { stored(0).count() <= 200 && stored(1).count() <= 200 }).await;

    assert!(ada.freeze(ci.node_id(), None).await.unwrap());
    within(Duration::from_secs(10), async || {
        let is_back = shown(&ada).await == before && shown(&bob).await == before;
        is_back.then_some(()).ok_or_else(|| "a node shows something else".into())
    })
    .await;
    for name in &names {
        let mut bytes = Vec::new();
        bob.get_file(name, &mut bytes).await.unwrap();
        assert_eq!(bytes, name.as_bytes());
    }
    let changes = bob.value_changes_by(ci.node_id(), WallMs(0)).await.unwrap();
    let (files, values): (Vec<_>, Vec<_>) = changes.iter().partition(|it| it.kind.is_none());
    assert!(files.len() == 100 && files.iter().all(|it| it.is_deletion && it.is_ignored));
    assert!(values.len() == 10_000 && values.iter().all(|it| !it.is_deletion));
    let later = WallMs(changes.last().unwrap().at.0 + 1);
    assert_eq!(bob.value_changes_by(ci.node_id(), later).await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn a_freeze_survives_restarts_until_it_is_taken_back_or_its_admin_is_revoked() {
    let net = Network::in_memory(1);
    let folders = [(); 2].map(|()| TempDir::new().unwrap());
    let founder = || over(&net, 1).data_dir(folders[0].path());
    let member = || over(&net, 2).data_dir(folders[1].path());
    let cloud = started(founder().found().join().await.unwrap()).await;
    let bob = started(invited(member(), &cloud).await).await;
    let invitation = cloud.invite_admin(Grant::default()).await.unwrap();
    let eve = over(&net, 3).invitation(invitation).join().await.unwrap();
    bob.set("k", "v").await.unwrap();
    await_members(&eve, 3).await;
    agree(&[&cloud, &bob, &eve].map(Mesh::clone)).await;
    let id = bob.node_id();
    assert!(matches!(bob.freeze(eve.node_id(), None).await, Err(FreezeError::NotAllowed)));
    assert!(matches!(eve.freeze(eve.node_id(), None).await, Err(FreezeError::Itself)));
    assert!(!eve.unfreeze(id, None).await.unwrap());

    let is_frozen = async |cloud: &Mesh, bob: &Mesh, frozen: bool| {
        eventually(|| async {
            cloud.get("k").await.unwrap().is_none() == frozen
                && problem_names(bob).await.contains(&"frozen") == frozen
                && bob.links().await.unwrap().is_empty() == frozen
        })
        .await;
        assert_eq!(cloud.is_excluded(id).await.unwrap(), frozen);
        assert_eq!(bob.set("other", "v").await.err(), frozen.then_some(WriteError::Frozen));
    };
    assert!(cloud.freeze(id, None).await.unwrap());
    assert!(!cloud.freeze(id, None).await.unwrap());
    is_frozen(&cloud, &bob, true).await;
    let addresses = [cloud.local_addr(), bob.local_addr()];
    cloud.close().await;
    bob.close().await;
    let cloud = started(founder().bind(addresses[0]).join().await.unwrap()).await;
    assert_eq!(cloud.frozen().await.unwrap(), [id]);
    let bob = started(member().bind(addresses[1]).join().await.unwrap()).await;
    is_frozen(&cloud, &bob, true).await;
    assert!(eve.unfreeze(id, None).await.unwrap());
    is_frozen(&cloud, &bob, false).await;

    assert!(eve.freeze(id, None).await.unwrap());
    is_frozen(&cloud, &bob, true).await;
    assert!(cloud.unfreeze(id, None).await.unwrap());
    is_frozen(&cloud, &bob, false).await;
    assert!(eve.freeze(id, None).await.unwrap());
    is_frozen(&cloud, &bob, true).await;
    let key = key_file::load(&folders[0].path().join("operator.key")).unwrap();
    let denial = Denial::sign(&key, &cloud.mesh_id(), eve.node_id(), WallMs(1));
    cloud.deny(denial.clone()).await.unwrap();
    is_frozen(&cloud, &bob, false).await;

    // A denied node can be frozen and unfrozen only as long as something of it is kept.
    assert!(cloud.freeze(eve.node_id(), None).await.unwrap());
    assert!(cloud.deny(denial).await.unwrap());
    assert!(matches!(cloud.unfreeze(eve.node_id(), None).await, Err(FreezeError::Denied(_))));
    cloud.close().await;
    let cloud = started(founder().join().await.unwrap()).await;
    assert_eq!(cloud.frozen().await.unwrap(), []);
}
