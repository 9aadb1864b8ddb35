//! A node without a membership admits only its own user.

use knhk_mesh::admission::UserKey;
use knhk_mesh::{Mesh, MeshBuilder, Problem, TransportKind};
use knhk_mesh_testkit::{Folder, await_members, eventually, on_loopback};

/// A node of the user whose home is `home`.
fn of(home: &Folder) -> MeshBuilder {
    on_loopback().user_key(UserKey::of_home(home.root()).unwrap())
}

async fn await_value(node: &Mesh, key: &str) {
    eventually(|| async { node.get(key).await.unwrap().is_some() }).await;
}

/// Waits until `node` reports that `by` has another user, with the remedy.
async fn await_refusal(node: &Mesh, by: &Mesh) {
    let refusal = Problem::OtherUser(by.local_addr());
    eventually(|| async { node.health().await.unwrap().problems.contains(&refusal) }).await;

    let text = refusal.to_string();
    assert!(text.contains("invitation") && text.contains("admission: open"), "{text}");
}

#[tokio::test]
async fn another_user_neither_reads_nor_writes() {
    for transport in [TransportKind::Quic, TransportKind::Tcp] {
        let (ada, eve) = (Folder::new(), Folder::new());
        let first = of(&ada).transport(transport.clone()).join().await.unwrap();
        first.set("plan", "private").await.unwrap();
        let joining = |home| of(home).transport(transport.clone()).seed(first.local_addr());

        for stranger in [joining(&eve), joining(&eve).open_admission(true)] {
            let stranger = stranger.join().await.unwrap();
            stranger.set("by-eve", "1").await.unwrap();
            await_refusal(&stranger, &first).await;
            assert_eq!(stranger.mesh_id(), first.mesh_id());
            assert_eq!(stranger.get("plan").await.unwrap(), None);
        }

        let second = joining(&ada).join().await.unwrap();
        await_value(&second, "plan").await;
        assert_eq!(first.get("by-eve").await.unwrap(), None);
        assert_eq!(first.status().await.unwrap().members, 2);
    }
}

#[tokio::test]
async fn a_seed_of_another_user_gets_nothing() {
    let (ada, eve) = (Folder::new(), Folder::new());
    let seed = of(&eve).open_admission(true).join().await.unwrap();
    let own = of(&ada).seed(seed.local_addr()).join().await.unwrap();
    own.set("plan", "private").await.unwrap();

    await_refusal(&own, &seed).await;
    assert_eq!(seed.get("plan").await.unwrap(), None);
}

#[tokio::test]
async fn open_nodes_admit_other_users() {
    let (ada, bob) = (Folder::new(), Folder::new());
    let first = of(&ada).open_admission(true).join().await.unwrap();
    first.set("plan", "shared").await.unwrap();

    let second = of(&bob).open_admission(true).seed(first.local_addr()).join().await.unwrap();
    await_value(&second, "plan").await;
}

#[tokio::test]
async fn a_data_folder_opens_with_another_key_of_its_user() {
    let (old_home, new_home, data) = (Folder::new(), Folder::new(), Folder::new());
    let before = of(&old_home).data_dir(data.path("node")).join().await.unwrap();
    before.set("plan", "kept").await.unwrap();
    before.close().await;

    let after = of(&new_home).data_dir(data.path("node")).join().await.unwrap();
    let peer = of(&new_home).seed(after.local_addr()).join().await.unwrap();
    await_members(&after, 2).await;
    await_value(&peer, "plan").await;
}
