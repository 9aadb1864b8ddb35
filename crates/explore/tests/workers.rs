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

simulated!(long_bodies_of_a_list_are_stored_several_at_a_time, 1, distant_bodies);
async fn distant_bodies() {
    let cluster = Cluster::start(Layout::of(3)).await;
    cluster.until_copied().await;
    let _distance = cluster.lines.impair(&[1], LineFault::DelayMs(20));

    let took = cluster.node(1).call(|mesh| async move {
        let queue = mesh.queue("q");
        let body = |number: usize| crate::voters::noise(number / 2, 6_000);
        let began = Instant::now();
        queue.add(NewTask::new(body(100))).await?;
        let alone = began.elapsed();

        // Each body occurs twice.
        let added = queue.add_all((0..48).map(|it| NewTask::new(body(it))).collect()).await?;
        let in_list = (began.elapsed() - alone) / 48;
        for (number, task) in added.iter().enumerate() {
            assert!(queue.read(&queue.get(&task.id).await?.body).await? == body(number));
        }
        Ok::<_, TaskError>((alone, in_list))
    });
    let (alone, in_list) = took.await.unwrap();
    assert!(3 * in_list < alone, "{alone:?} alone, and {in_list:?} in a list");
}
