//! Worker loops under a throttle, and questions.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use knhk_mesh::tasks::{
    NewTask, Rate, Stop, TaskAction, TaskError, TaskState, Throttle, Work, Worker,
};
use knhk_mesh_testkit::InTime;
use tokio::time::Instant;

use super::cluster::Cluster;
use super::seconds;
use super::waiting::{at_followers, batch};

#[tokio::test(start_paused = true)]
async fn a_rate_holds_across_workers_and_an_election() {
    let cluster = Cluster::without_disks("aaa").await;
    let (queues, leader) = at_followers(&cluster).await;
    queues[0].set_throttle(Throttle::default().rate(Rate::new(2, seconds(1)))).await.unwrap();
    let starts = Arc::new(Mutex::new(Vec::new()));
    for queue in &queues {
        let starts = Arc::clone(&starts);
        tokio::spawn(Worker::new([queue.clone()]).concurrency(4).run(move |work: Work| {
            starts.lock().unwrap().push(Instant::now());
            async move { Ok(work.task.id) }
        }));
    }
    let added = queues[0].add_all(batch(20)).await.unwrap();
    let mut results = queues[0].in_order(added.into_iter().map(|task| task.id));
    for number in 1..=20 {
        let task = results.next().in_time().await.unwrap().unwrap();
        assert_eq!(task.result, Some(format!("b-{number}").into()));
        if number == 10 {
            cluster.kill(leader).await;
        }
    }
    let gaps = Vec::from_iter(starts.lock().unwrap().windows(2).map(|pair| pair[1] - pair[0]));
    assert!(gaps.iter().all(|gap| *gap > Duration::from_millis(450)), "{gaps:?}");
    assert!(gaps.iter().filter(|gap| **gap > Duration::from_millis(550)).count() <= 1, "{gaps:?}");
}

#[tokio::test(start_paused = true)]
async fn a_worker_outlasts_a_panic_and_ends_when_only_questions_are_left() {
    let cluster = Cluster::without_disks("aaa").await;
    let ([author, worker], _) = at_followers(&cluster).await;
    let tasks = ["panics", "asks"].map(|id| NewTask::new(id).id(id));
    author.add_all(tasks.into()).await.unwrap();
    let function = |work: Work| async move {
        assert_ne!(work.body, b"panics");
        let Some(reply) = work.task.replies.last() else {
            work.save_checkpoint(vec![7; 1_000]).await?;
            return Err(Stop::NeedsInput("Go on?".into()));
        };
        let saved = work.queue.read(work.task.checkpoint.as_ref().unwrap()).await?;
        Ok(format!("{} {}", reply.text, saved.len()))
    };
    let run = || Worker::new([worker.clone()]).until_empty().run(function);
    assert_eq!(run().in_time().await.unwrap(), 0);
    assert_eq!(author.wait("panics").await.unwrap().state, TaskState::Failed);
    assert_eq!(author.questions(0, 9).await.unwrap()[0].question.as_deref(), Some("Go on?"));
    author.reply("asks", None, "yes").await.unwrap();
    assert_eq!(run().in_time().await.unwrap(), 1);
    assert_eq!(author.wait("asks").await.unwrap().result, Some("yes 1000".into()));
}

#[tokio::test(start_paused = true)]
async fn a_late_renewal_is_refused_if_its_slot_has_gone_to_another_task() {
    let cluster = Cluster::without_disks("aaa").await;
    let ([slow, other], _) = at_followers(&cluster).await;
    slow.set_throttle(Throttle::default().concurrency(1)).await.unwrap();
    slow.add_all(batch(2)).await.unwrap();

    // Nothing renews the first attempt, so the second one begins when that lease ends.
    let expired = slow.take().await.unwrap();
    let running = other.take().await.unwrap();
    let task = expired.task();
    assert_ne!(task.id, running.task().id);

    let renewal = slow.act(&task.id, TaskAction::Renew(task.fence, seconds(30))).await;
    assert!(matches!(renewal, Err(TaskError::Lost)), "{renewal:?}");
    assert_eq!(slow.counts().await.unwrap().held, 1);
    expired.finish("late").await.unwrap();
}
