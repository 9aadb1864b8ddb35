//! Tasks with keys, in whole nodes. The table's own tests have the order in all its cases.

use std::time::Duration;

use knhk_mesh::tasks::{NewTask, TaskAction, TaskError, TaskState, Work, Worker};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::plan::Layout;
use tokio::time::{Instant, sleep};

use crate::voters::noise;

simulated!(a_short_call_does_not_overtake_an_upload, 2, upload);
async fn upload() {
    let cluster = Cluster::start(Layout::of(3)).await;
    cluster.until_copied().await;
    let listed = cluster.node(1).call(|mesh| async move {
        let queue = mesh.queue("q");
        let add = |id: &str, len| Box::pin(queue.add(NewTask::new(noise(1, len)).id(id).key("k")));
        tokio::try_join!(biased; add("file", 500_000), add("attached", 6_000), add("short", 1))?;
        queue.list(None, 0, 10).await
    });

    let listed = listed.await.unwrap();
    let ids = Vec::from_iter(listed.iter().map(|task| task.id.as_str()));
    assert_eq!(ids, ["file", "attached", "short"]);
    assert_eq!(listed[2].key_holder.as_deref(), Some("file"));
}

simulated!(a_cancelled_task_frees_its_key_when_its_function_has_stopped, 1, cancelled);
async fn cancelled() {
    let cluster = Cluster::start(Layout::of(1)).await;
    let took = cluster.node(0).call(|mesh| async move {
        let queue = mesh.queue("q");
        queue
            .add_all(["first", "second"].map(|id| NewTask::new("").id(id).key("k")).into())
            .await?;

        let take_turn = |work: Work| async move {
            if work.task.id == "first" {
                work.queue.act("first", TaskAction::Cancel).await?;
                assert_eq!(work.queue.get("second").await?.key_holder.as_deref(), Some("first"));
                sleep(Duration::from_secs(3_600)).await;
            }
            Ok("done")
        };
        let began = Instant::now();
        Box::pin(Worker::new([queue.clone()]).concurrency(2).until_empty().run(take_turn)).await?;

        assert_eq!(queue.get("second").await?.state, TaskState::Done);
        Ok::<_, TaskError>(began.elapsed())
    });

    // The worker learns of it at its next renewal, after a third of the lease of 30 s.
    assert!(took.await.unwrap() < Duration::from_secs(15));
}
