//! Throttles through a recovery.

use std::time::Duration;

use knhk_mesh::tasks::{NewTask, TaskState, Throttle};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::plan::Layout;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

simulated!(a_group_from_nothing_obeys_a_throttle_once_that_is_merged, 1, throttle_after_nothing);
async fn throttle_after_nothing() {
    let cluster = Cluster::start(Layout::of(5)).await;
    sleep(10 * SECOND).await;
    let old = cluster.node(0);
    let new = cluster.node(3);
    assert!(!new.folder.join("leaders.redb").exists(), "the member has a log");
    let at_old = old.call(|mesh| async move {
        mesh.queue("q").set_throttle(Throttle::default().concurrency(1)).await?;
        mesh.queue("q").add(NewTask::new("").id("merged")).await
    });
    at_old.await.unwrap();

    // The new group cannot know the throttle, so both of its tasks begin.
    let cut = cluster.lines.impair(&[new.number], LineFault::Cut);
    new.call(|mesh| async move { mesh.recover_leaders(None).await }).await.unwrap();
    let at_new = new.call(|mesh| async move {
        let queue = mesh.queue("q");
        queue.add_all(["first", "second"].map(|id| NewTask::new("").id(id)).into()).await?;
        let attempts = [queue.take().await?, queue.take().await?];
        drop(cut);

        // This worker waits during the whole merge. The others end before their leases do.
        let third = queue.take();
        tokio::pin!(third);
        for attempt in attempts {
            assert!(timeout(10 * SECOND, &mut third).await.is_err(), "a task exceeds the limit");
            assert_eq!(queue.get("merged").await?.state, TaskState::Waiting);
            attempt.finish("").await?;
        }
        third.await?.finish("").await
    });
    at_new.await.unwrap();

    let counts = new.call(|mesh| async move { mesh.queue("q").counts().await });
    assert_eq!(counts.await.unwrap().done, 3);
}
