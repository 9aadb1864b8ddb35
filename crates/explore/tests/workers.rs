//! Many workers at a node that is far from its leader.

use std::time::Duration;

use knhk_mesh::tasks::{NewTask, TaskError};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::plan::Layout;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

simulated!(idle_workers_begin_within_a_few_round_trips, 1, distant_workers);
async fn distant_workers() {
    const WORKERS: usize = 200;
    let cluster = Cluster::start(Layout::of(2)).await;
    cluster.until_copied().await;
    let _distance = cluster.lines.impair(&[1], LineFault::DelayMs(25));

    let took = cluster.node(1).call(|mesh| async move {
        let mut workers = JoinSet::new();
        for _ in 0..WORKERS {
            let queue = mesh.queue("q");
            workers.spawn(async move { queue.take().await.unwrap() });
        }
        sleep(Duration::from_secs(2)).await;

        mesh.queue("q").add_all((0..WORKERS).map(|_| NewTask::new("x")).collect()).await?;
        let added = Instant::now();
        workers.join_all().await;
        Ok::<_, TaskError>(added.elapsed())
    });
    let took = took.await.unwrap();
    assert!(took < Duration::from_millis(1_500), "the last one began after {took:?}");
}
