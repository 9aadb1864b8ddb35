//! Payloads of up to 32 KiB travel in the log, and become files where that has no room for them.

use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::tasks::{
    NewTask, Next, Payload, TakeOptions, TaskAction, TaskError, TaskState, Work, Worker,
};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::voters::noise;

const SECOND: Duration = Duration::from_secs(1);

async fn start(layout: Layout) -> &'static Cluster {
    let cluster = Cluster::start(layout).await;
    cluster.until_copied().await;
    sleep(2 * SECOND).await;
    cluster
}

/// How many bodies, results and checkpoints the members have as files, with all copies.
fn files(cluster: &Cluster) -> usize {
    let mut count = 0;
    for node in cluster.members() {
        let entries = std::fs::read_dir(node.folder.join("files/mesh-tasks")).into_iter().flatten();
        count += entries.filter(|it| it.as_ref().unwrap().path().extension().is_none()).count();
    }
    count
}

fn reversed(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.reverse();
    bytes
}

fn bodies(count: usize, len: usize) -> Vec<NewTask> {
    (0..count).map(|number| NewTask::new(noise(number, len)).id(number.to_string())).collect()
}

/// Saves a checkpoint for the first task, and answers each with its reversed body.
async fn work_all(mesh: Mesh) -> Result<u64, TaskError> {
    let reverse = |work: Work| async move {
        if work.task.number == 1 {
            let state = noise(7_777, work.body.len());
            work.queue.save_checkpoint(&work.task.id, work.task.fence, state).await?;
        }
        Ok(reversed(work.body))
    };
    Worker::new([mesh.queue("q")]).until_empty().run(reverse).await
}

async fn check_results(node: &Node, count: usize, len: usize) {
    let checked = node.call(|mesh| async move {
        let queue = mesh.queue("q");
        let tasks = queue.list(Some(TaskState::Done), 0, usize::MAX).await?;
        assert_eq!(tasks.len(), count);
        for (number, task) in tasks.iter().enumerate() {
            let result = task.result.as_ref().unwrap();
            assert!(matches!((&task.body, result), (Payload::File(_), Payload::File(_))));
            assert!(task.attempts == 1 && task.is_signed && task.is_result_signed);
            assert!(queue.read(&task.body).await? == noise(number, len));
            assert!(queue.read(result).await? == reversed(noise(number, len)));
        }
        Ok::<_, TaskError>(())
    });
    checked.await.unwrap();
}

async fn run_job(cluster: &Cluster, count: usize, len: usize) {
    let add = |mesh: Mesh| async move { mesh.queue("q").add_all(bodies(count, len)).await };
    cluster.node(1).call(add).await.unwrap();
    assert_eq!(cluster.node(2).call(work_all).await.unwrap(), count as u64);
}

simulated!(prompts_need_no_file_and_outlast_their_leader_and_a_restart, 1, prompts);
async fn prompts() {
    let cluster = start(Layout::of(3)).await;
    // These are more than the cache of a table.
    run_job(cluster, 100, 32 << 10).await;
    assert_eq!(files(cluster), 0);

    let leader = cluster.leader().await.unwrap();
    let _down = leader.keep_down();
    leader.kill();
    let restarted = cluster.node((leader.number + 1) % 3);
    restarted.cut_power();
    sleep(20 * SECOND).await;

    let runner = cluster.add(true);
    runner.until_running().await;
    check_results(runner, 100, 32 << 10).await;
    assert_eq!(files(cluster), 0);
}

simulated!(a_full_table_takes_files_and_refuses_and_forgets_nothing, 1, small_budget);
async fn small_budget() {
    let cluster = start(Layout::of(3)).await;
    let set = |mesh: Mesh| async move { mesh.set_task_budget(1 << 20, 10_000).await };
    cluster.node(0).call(set).await.unwrap();

    run_job(cluster, 100, 20_000).await;
    check_results(cluster.node(0), 100, 20_000).await;
    sleep(10 * SECOND).await;
    // Half a MiB holds 26 of the 200 payloads, and each voter has a file of the others.
    assert!((3 * 174..3 * 200).contains(&files(cluster)), "{} files", files(cluster));
}

simulated!(a_name_that_was_passed_on_outlasts_its_first_task, 1, passed_on);
async fn passed_on() {
    let cluster = start(Layout::of(3)).await;
    run_job(cluster, 1, 6_000).await;

    for number in 0..3 {
        let read = cluster.node(number).call(|mesh| async move {
            let result = mesh.queue("q").get("0").await?.result.unwrap();
            mesh.queue("next").add(NewTask::new(result).id(number.to_string())).await
        });
        read.await.unwrap();
    }
    let read = cluster.node(0).call(|mesh| async move {
        mesh.queue("q").clear().await?;
        sleep(60 * SECOND).await;
        let next = mesh.queue("next");
        next.read(&next.get("2").await?.body).await
    });
    assert!(read.await.unwrap() == reversed(noise(0, 6_000)));
}

/// The time for each of 48 bodies that a far node adds in one list, and that of a single one.
async fn time_to_add(len: usize) -> (Duration, Duration) {
    let cluster = start(Layout::of(3)).await;
    let _distance = cluster.lines.impair(&[1], LineFault::DelayMs(20));

    let took = cluster.node(1).call(|mesh| async move {
        let queue = mesh.queue("q");
        let body = |number: usize| noise(number / 2, len);
        let began = Instant::now();
        queue.add(NewTask::new(body(100))).await?;
        let alone = began.elapsed();

        // Each body occurs twice.
        let added = queue.add_all((0..48).map(|it| NewTask::new(body(it))).collect()).await?;
        let in_list = (began.elapsed() - alone) / 48;
        for (number, task) in added.iter().enumerate() {
            assert!(queue.read(&queue.get(&task.id).await?.body).await? == body(number));
        }
        Ok::<_, TaskError>((in_list, alone))
    });
    took.await.unwrap()
}

simulated!(the_files_of_a_list_are_stored_several_at_a_time, 1, distant_files);
async fn distant_files() {
    let (in_list, alone) = time_to_add(33_000).await;
    assert!(3 * in_list < alone, "{alone:?} alone, and {in_list:?} in a list");
}

simulated!(an_attached_body_takes_one_round_trip, 1, distant_attachments);
async fn distant_attachments() {
    let (in_list, alone) = time_to_add(6_000).await;
    assert!(alone < Duration::from_millis(80), "{alone:?}");
    assert!(in_list < alone / 2, "{alone:?} alone, and {in_list:?} in a list");
}

simulated!(far_from_the_voters_longer_payloads_are_files, 1, far_files);
async fn far_files() {
    let cluster = start(Layout::of(3)).await;
    let _distance = cluster.lines.impair(&[1], LineFault::DelayMs(20));
    sleep(20 * SECOND).await;

    for (len, is_file) in [(8_000, false), (30_000, true)] {
        let task = NewTask::new(noise(0, len));
        cluster.node(1).call(|mesh| async move { mesh.queue("q").add(task).await }).await.unwrap();
        assert_eq!(files(cluster) > 0, is_file, "{len} bytes");
    }
}

simulated!(slow_round_trips_for_some_seconds_do_not_pass_for_a_distance, 1, slow_moment);
async fn slow_moment() {
    let cluster = start(Layout::of(3)).await;
    let _busy = cluster.lines.impair(&[1], LineFault::DelayMs(20));

    let added = cluster.node(1).call(|mesh| async move {
        // These raise the smoothed round trip to all peers, as a lack of CPU time does.
        for _ in 0..20 {
            mesh.set("key", "value").await.unwrap();
            mesh.queue("q").add(NewTask::new("short")).await?;
        }
        mesh.queue("q").add(NewTask::new(noise(0, 30_000))).await
    });
    added.await.unwrap();
    assert_eq!(files(cluster), 0);
}

simulated!(a_burst_of_payloads_passes_a_narrow_line_without_a_timeout, 1, narrow_line);
async fn narrow_line() {
    let cluster = start(Layout::of(3)).await;
    let far = cluster.node((cluster.leader().await.unwrap().number + 1) % 3);
    let _narrow = cluster.lines.impair(&[far.number], LineFault::BytesPerSecond(500_000));

    let added = far.call(|mesh| async move {
        let mut adding = JoinSet::new();
        for task in bodies(200, 30_000) {
            let queue = mesh.queue("q");
            adding.spawn(async move { queue.add(task).await });
        }
        adding.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()
    });
    assert_eq!(added.await.unwrap().len(), 200);
}

simulated!(claims_do_not_wait_behind_a_burst_of_payloads, 1, burst);
async fn burst() {
    let cluster = start(Layout::of(3)).await;
    let leader = cluster.leader().await.unwrap();
    let _distance = cluster.lines.impair(&[leader.number], LineFault::DelayMs(20));

    let slowest = leader.call(|mesh| async move {
        // These fill forty commits.
        let mut adding = JoinSet::new();
        for task in bodies(1_100, 8_000) {
            let queue = mesh.queue("q");
            adding.spawn(async move { queue.add(task).await });
        }

        let mut slowest = Duration::ZERO;
        while !adding.is_empty() {
            let began = Instant::now();
            let claim = mesh.claim("c", 30 * SECOND).await?;
            slowest = slowest.max(began.elapsed());
            claim.release().await?;
            while let Some(added) = adding.try_join_next() {
                added.unwrap()?;
            }
        }
        assert_eq!(mesh.queue("q").counts().await?.waiting, 1_100);
        Ok::<_, TaskError>(slowest)
    });
    let slowest = slowest.await.unwrap();
    assert!(slowest < SECOND / 2, "a claim took {slowest:?}");
}

simulated!(a_list_can_pass_on_the_names_of_many_results, 1, many_names);
async fn many_names() {
    let cluster = start(Layout::of(3)).await;
    run_job(cluster, 20, 30_000).await;

    let read = cluster.node(1).call(|mesh| async move {
        let done = mesh.queue("q").list(None, 0, usize::MAX).await?;
        let tasks = done.into_iter().map(|task| NewTask::new(task.result.unwrap()).id(task.id));
        let next = mesh.queue("next");
        next.add_all(tasks.collect()).await?;
        mesh.queue("q").clear().await?;
        next.read(&next.get("19").await?.body).await
    });
    assert!(read.await.unwrap() == reversed(noise(19, 30_000)));
}

simulated!(the_end_of_a_worker_does_not_overtake_its_result, 1, ended_worker);
async fn ended_worker() {
    let cluster = start(Layout::of(3)).await;
    let leader = cluster.leader().await.unwrap();
    let _distance = cluster.lines.impair(&[leader.number], LineFault::DelayMs(20));

    let task = leader.call(|mesh| async move {
        let queue = mesh.queue("q");
        queue.add(NewTask::new("short").id("t")).await?;
        let Next::Task(taken) = queue.take_with(TakeOptions::new(1, 7)).await? else { panic!() };

        // The result waits behind these for the second commit.
        let mut requests = JoinSet::new();
        for task in bodies(56, 8_000) {
            let other = mesh.queue("other");
            requests.spawn(async move { other.add(task).await.map(drop) });
        }
        sleep(SECOND / 1_000).await;
        let finish = TaskAction::Finish(taken.fence, noise(0, 8_000).into());
        let finishing = queue.clone();
        requests.spawn(async move { finishing.act("t", finish).await });
        sleep(SECOND / 1_000).await;

        queue.report_ended(7).await?;
        requests.join_all().await.into_iter().collect::<Result<(), _>>()?;
        queue.get("t").await
    });
    assert_eq!(task.await.unwrap().state, TaskState::Done);
}
