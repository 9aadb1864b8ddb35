//! Workers of several queues, and attempts that end badly.

use std::time::Duration;

use knhk_mesh::tasks::{
    AttemptEnd, MAX_QUEUES_OF_WORKER, NewTask, Next, Payload, Rate, Stop, TakeOptions, TaskAction,
    TaskError, TaskState, Throttle, ThrottleChange, WaitsFor, Work, Worker,
};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh_testkit::InTime;
use knhk_mesh_testkit::refusals::{capture_warnings, logged_once};
use tokio::time::{sleep, timeout};

use super::{SECOND, task, voter, voter_and_member, why_invalid};

async fn name_of_queue(work: Work) -> Result<String, Stop> {
    Ok(work.queue.name().into())
}

#[tokio::test(start_paused = true)]
async fn a_worker_needs_one_to_sixteen_queues() {
    let mesh = voter().await;
    let run = |count: usize| {
        let queues = (0..count).map(|number| mesh.queue(&format!("q{number}")));
        Worker::new(queues).until_empty().run(name_of_queue)
    };

    for count in [0, MAX_QUEUES_OF_WORKER + 1] {
        assert_eq!(why_invalid(run(count).await), "a worker must serve 1 to 16 queues");
    }
    assert_eq!(run(MAX_QUEUES_OF_WORKER).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_idle_worker_of_several_queues_serves_each_also_after_an_outage() {
    let net = Network::in_memory(1);
    let (voter, member) = voter_and_member(&net).await;
    let names = ["urgent", "bulk"];
    tokio::spawn(Worker::new(names.map(|name| member.queue(name))).run(name_of_queue));

    for (id, outage) in [("before", Duration::ZERO), ("after", 60 * SECOND)] {
        net.cut([member.local_addr()], false);
        sleep(outage).await;
        net.heal();

        for name in names {
            sleep(3 * SECOND).await;
            let queue = voter.queue(name);
            queue.add(task(id)).await.unwrap();
            let done = queue.wait(id).in_time().await.unwrap();
            assert_eq!((done.result, done.attempts), (Some(name.into()), 1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_of_several_queues_leaves_the_tasks_of_other_authors() {
    let (voter, member) = voter_and_member(&Network::in_memory(1)).await;
    let queues = ["a", "b"].map(|name| voter.queue(name).only_from([voter.node_id()]).unwrap());
    tokio::spawn(Worker::new(queues).run(name_of_queue));
    sleep(SECOND).await;

    member.queue("a").add(task("foreign")).await.unwrap();
    sleep(SECOND).await;
    voter.queue("b").add(task("own")).await.unwrap();

    let own = voter.queue("b").wait("own").in_time().await.unwrap();
    assert_eq!(own.result, Some("b".into()));
    let foreign = voter.queue("a").get("foreign").await.unwrap();
    assert_eq!((foreign.state, foreign.attempts), (TaskState::Waiting, 0));
}

#[tokio::test(start_paused = true)]
async fn a_result_that_comes_after_the_cancellation_is_logged_and_does_not_count() {
    // The result of a task with one attempt is sent alone, and that of another one in a list.
    for attempts in [1, 3] {
        let queue = voter().await.queue("q");
        queue.add(task("late").attempts(attempts)).await.unwrap();
        capture_warnings();

        let worker = Worker::new([queue.clone()]).until_empty().run(|work: Work| async move {
            work.queue.act(&work.task.id, TaskAction::Cancel).await?;
            Ok("too late")
        });
        assert_eq!(worker.in_time().await.unwrap(), 0);

        logged_once(&["the outcome of an attempt was not accepted", "late"]);
        let late = queue.get("late").await.unwrap();
        assert_eq!((late.state, late.result), (TaskState::Cancelled, None));
    }
}

#[tokio::test(start_paused = true)]
async fn an_invalid_result_in_a_list_costs_the_other_tasks_nothing() {
    let queue = voter().await.queue("q");
    let ids = Vec::from_iter((0..12).map(|number| format!("t{number}")));
    queue.add_all(ids.iter().map(|id| task(id)).collect()).await.unwrap();

    let worker = Worker::new([queue.clone()]).until_empty().run(|work: Work| async move {
        let is_wrong = work.task.id == "t4" && work.task.attempts == 1;
        let media_type = if is_wrong { "no media type" } else { "text/plain" };
        Ok(Payload::from(work.body).with_type(media_type))
    });
    assert_eq!(worker.in_time().await.unwrap(), 12);

    for id in &ids {
        let done = queue.get(id).await.unwrap();
        let attempts = if id == "t4" { 2 } else { 1 };
        assert_eq!((done.result, done.attempts), (Some(id.as_str().into()), attempts));
    }
}

#[tokio::test(start_paused = true)]
async fn the_crash_of_a_worker_ends_its_attempt_at_once_with_the_cause() {
    let queue = voter().await.queue("q");
    queue.add(task("a")).await.unwrap();
    let worker = 7;
    let taken = queue.take_with(TakeOptions::new(1, worker)).await.unwrap();
    assert!(matches!(taken, Next::Task(_)), "{taken:?}");

    queue.report_crashed(worker, "killed by signal 9".into()).await.unwrap();
    let lost = queue.get("a").await.unwrap();
    assert_eq!((lost.state, lost.history[0].end), (TaskState::Waiting, Some(AttemptEnd::Lost)));
    assert!(lost.error.as_ref().unwrap().contains("killed by signal 9"), "{lost:?}");
}

#[tokio::test(start_paused = true)]
async fn a_heavy_task_uses_up_the_burst_that_only_a_rate_can_have() {
    let queue = voter().await.queue("q");
    let mut burst = ThrottleChange::default();
    burst.burst = Some(5);
    let refused = queue.change_throttle(burst).await;
    assert!(matches!(refused, Err(TaskError::NoRate)), "{refused:?}");

    queue.set_throttle(Throttle::default().rate(Rate::new(1, 60 * SECOND))).await.unwrap();
    queue.change_throttle(burst).await.unwrap();
    queue.add_all(vec![NewTask::new("x").weight(5), task("light")]).await.unwrap();

    let heavy = queue.take().in_time().await.unwrap();
    assert_eq!(heavy.task().weight, 5);
    heavy.finish("").await.unwrap();
    assert!(timeout(30 * SECOND, queue.take()).await.is_err());
    assert_eq!(queue.get("light").await.unwrap().waits_for, Some(WaitsFor::Throttle));
    assert_eq!(queue.take().in_time().await.unwrap().task().id, "light");
}
