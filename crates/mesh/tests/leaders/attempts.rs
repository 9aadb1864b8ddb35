//! Fair attempts, their history and their output on whole nodes.

use knhk_mesh::tasks::{
    AttemptEnd, MAX_LOG, NewTask, Next, Stream, TakeOptions, TaskAction, TaskError, TaskState,
};
use knhk_mesh_testkit::{InTime, eventually};
use tokio::time::sleep;

use super::cluster::Cluster;
use super::seconds;

async fn cluster(regions: &'static str) -> Cluster {
    let cluster = Cluster::without_disks(regions).await;
    for node in &cluster.nodes {
        eventually(|| async { node.workers().await.is_ok() }).await;
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_broken_worker_fails_no_task_and_is_listed_as_paused() {
    let cluster = cluster("Aaa").await;
    let queue = cluster.nodes[0].named("lead").queue("q");
    let [sound, broken] =
        [(1, "sound"), (2, "broken")].map(|(i, as_)| cluster.nodes[i].named(as_).queue("q"));
    tokio::spawn(async move {
        while let Ok(attempt) = sound.take().await {
            sleep(seconds(2)).await;
            attempt.finish("ok").await.unwrap();
        }
    });
    tokio::spawn(async move {
        while let Ok(attempt) = broken.take().await {
            attempt.fail("no such tool").await.unwrap();
        }
    });
    eventually(|| async { queue.workers().await.unwrap().len() == 2 }).await;
    let tasks = (0..20).map(|n| NewTask::new("x").id(format!("t-{n}")).attempts(2));
    queue.add_all(tasks.collect()).await.unwrap();
    queue.add(NewTask::new("sum").id("sum").after("t")).await.unwrap();
    sleep(seconds(3)).await;
    let mut workers = cluster.nodes[2].workers().await.unwrap();
    workers.sort_by_key(|worker| worker.agent.clone());
    let seen = workers.iter().map(|it| (&it.agent[..], it.tasks.len(), it.pause.is_some()));
    assert_eq!(Vec::from_iter(seen), [("broken", 0, true), ("sound", 1, false)]);
    assert_eq!(queue.wait("sum").in_time().await.unwrap().state, TaskState::Done);
    let task = queue.get("t-2").await.unwrap();
    let history = task.history.iter().map(|it| (&it.agent[..], it.end, it.duration.as_secs()));
    let expected = [("broken", Some(AttemptEnd::Failed), 0), ("sound", Some(AttemptEnd::Done), 2)];
    assert_eq!(Vec::from_iter(history), expected);
    assert_eq!(task.author, Some((cluster.nodes[0].node_id(), "lead".into())));
}

#[tokio::test(start_paused = true)]
async fn a_worker_goes_on_without_leaders_and_its_result_counts_afterwards() {
    let mut cluster = Cluster::new("Aa", 2, 1).await;
    let queue = cluster.nodes[1].queue("q");
    eventually(|| async { queue.workers().await.is_ok() }).await;
    queue.add(NewTask::new("x").id("a")).await.unwrap();
    let mut attempt = queue.take().in_time().await.unwrap();
    cluster.kill(0).await;
    assert!(tokio::time::timeout(seconds(100), attempt.keep()).await.is_err());
    let finished = tokio::spawn(attempt.finish("late"));
    sleep(seconds(10)).await;
    cluster.restart(0, true).await;
    finished.await.unwrap().unwrap();
    let task = queue.get("a").await.unwrap();
    assert_eq!((task.result, task.attempts), (Some("late".into()), 1));
}

#[tokio::test(start_paused = true)]
async fn a_panic_costs_an_attempt() {
    let cluster = cluster("a").await;
    let queue = cluster.nodes[0].queue("q");
    queue.add(NewTask::new("x").id("a").attempts(1)).await.unwrap();
    let attempt = queue.take().in_time().await.unwrap();
    tokio::spawn(async move { panic!("in {}", attempt.task().id) }).await.unwrap_err();
    assert_eq!(queue.wait("a").in_time().await.unwrap().error.unwrap(), "the worker panicked");
}

#[tokio::test(start_paused = true)]
async fn a_long_list_with_one_other_body_is_refused_whole() {
    let cluster = cluster("a").await;
    let queue = cluster.nodes[0].queue("q");
    queue.add(NewTask::new("old").id("t-999")).await.unwrap();
    let list = Vec::from_iter((0..1_000).map(|n| NewTask::new("new").id(format!("t-{n}"))));
    let refused = queue.add_all(list.clone()).await;
    assert!(matches!(refused, Err(TaskError::OtherBody(id)) if id == "t-999"));
    let single = queue.add_all(list[999..].to_vec()).await;
    assert!(matches!(single, Err(TaskError::OtherBody(id)) if id == "t-999"));
    let single = queue.add(list[999].clone()).await;
    assert!(matches!(single, Err(TaskError::OtherBody(id)) if id == "t-999"));
    assert_eq!(queue.add(NewTask::new("old").id("t-999")).await.unwrap(), "t-999");
    assert_eq!(queue.counts().await.unwrap().total(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_dependency_that_names_both_a_task_and_a_batch_is_refused() {
    let cluster = Cluster::without_disks("Aa").await;
    let queue = cluster.nodes[1].queue("q");
    eventually(|| async { queue.workers().await.is_ok() }).await;
    let after_job = |id: &str| NewTask::new("x").id(id).after("job");
    queue.add(NewTask::new("x").id("job")).await.unwrap();
    queue.add(after_job("early")).await.unwrap();

    let in_list = queue.add_all(vec![after_job("job-1"), after_job("sum")]).await.unwrap_err();
    assert!(in_list.to_string().contains("both a task and a batch"), "{in_list}");

    // Members can only mean the task, and a known id is not added again.
    queue.add_all(vec![after_job("job-1"), after_job("job-2"), after_job("early")]).await.unwrap();
    let single = queue.add(after_job("sum")).await.unwrap_err();
    assert_eq!(single.to_string(), in_list.to_string());
    assert_eq!(queue.counts().await.unwrap().total(), 4);
}

#[tokio::test(start_paused = true)]
async fn output_is_read_from_another_node_while_it_runs_and_after_its_worker_has_died() {
    let cluster = Cluster::new("Aa", 2, 1).await;
    let [reader, worker] = [0, 1].map(|i| cluster.nodes[i].queue("q"));
    eventually(|| async { worker.workers().await.is_ok() }).await;
    reader.add(NewTask::new("x").id("a").attempts(1)).await.unwrap();
    let mut attempt = worker.take().in_time().await.unwrap();
    attempt.write_log(Stream::Stderr, b"begun\n").unwrap();
    let log = reader.log("a", 0, [0, 2]).await.unwrap();
    assert_eq!((&log.stderr.bytes[..], log.attempt, log.has_ended), (&b"gun\n"[..], 1, false));
    let output = Vec::from_iter((0..1_100_000).map(|at| (at % 251) as u8));
    attempt.write_log(Stream::Stdout, &output).unwrap();
    std::mem::forget(attempt);
    assert_eq!(reader.wait("a").in_time().await.unwrap().history[0].end, Some(AttemptEnd::Lost));
    eventually(|| async { reader.log("a", 0, [0; 2]).await.unwrap().has_ended }).await;
    cluster.kill(1).await;
    let log = reader.log("a", 0, [0; 2]).await.unwrap();
    assert_eq!(
        (log.stdout.offset, &log.stderr.bytes[..]),
        (1_100_000 - MAX_LOG as u64, &b"begun\n"[..])
    );
    assert!(log.stdout.bytes == output[1_100_000 - MAX_LOG..]);
}

#[tokio::test(start_paused = true)]
async fn a_dead_worker_is_not_listed_although_its_task_is_still_held() {
    let cluster = cluster("Aaa").await;
    let [queue, remote] = [0, 1].map(|i| cluster.nodes[i].queue("q"));
    queue.add(NewTask::new("x").id("t")).await.unwrap();
    let mut options = TakeOptions::new(1, 7);
    options.ttl = seconds(600);
    let Next::Task(task) = remote.take_with(options).await.unwrap() else { panic!("no task") };
    let listed = async || queue.workers().await.unwrap().len();
    assert_eq!(listed().await, 1);
    remote.report_disconnected(7).await;
    assert_eq!(listed().await, 0);
    remote.act("t", TaskAction::Renew(task.fence, options.ttl)).await.unwrap();
    assert_eq!(listed().await, 1, "it has connected again");
    cluster.kill(1).await;
    sleep(seconds(40)).await;
    assert_eq!((listed().await, queue.get("t").await.unwrap().state), (0, TaskState::Held));
}

#[tokio::test(start_paused = true)]
async fn a_clear_at_any_member_leaves_a_running_batch_whole() {
    let cluster = Cluster::new("Aa", 2, 1).await;
    let queue = cluster.nodes[1].queue("q");
    eventually(|| async { cluster.nodes[0].versions().await.unwrap().require(8).is_ok() }).await;
    eventually(|| async { queue.workers().await.is_ok() }).await;
    let tasks = ["job-1", "job-2", "single"].map(|id| NewTask::new("x").id(id));
    queue.add_all(tasks.into()).await.unwrap();
    let slow = queue.take().in_time().await.unwrap();
    for _ in 0..2 {
        queue.take().in_time().await.unwrap().finish("r").await.unwrap();
    }

    assert_eq!(queue.clear().await.unwrap(), 1);
    assert_eq!(queue.get("job-2").await.unwrap().result, Some("r".into()));
    slow.finish("r").await.unwrap();
    assert_eq!(queue.clear().await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_worker_gets_the_signed_mark_of_a_line_beside_its_unchanged_body() {
    let cluster = cluster("a").await;
    let queue = cluster.nodes[0].queue("q");
    queue.add_all(vec![NewTask::new("one").line(), NewTask::new("two")]).await.unwrap();

    for (body, is_line) in [("one", true), ("two", false)] {
        let attempt = queue.take().in_time().await.unwrap();
        let task = attempt.task();
        assert_eq!((&task.body, task.is_line, task.is_signed), (&body.into(), is_line, true));
        attempt.finish("r").await.unwrap();
    }
}
