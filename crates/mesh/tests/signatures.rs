//! Signed tasks and results on whole nodes. `hostile/` has the lies of a leader.

use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh::tasks::lies::{FORGED, Lie};
use knhk_mesh::tasks::{
    ListRequest, NewTask, Next, Payload, RejectionCause, TakeOptions, TaskError, TaskState,
    fits_name,
};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{FileError, Mesh};
use knhk_mesh_testkit::{InTime, agree, eventually, invited, on_loopback, over};
use sha2::{Digest, Sha256};
use tempfile::TempDir;

async fn ephemeral(net: &Network, number: u64, inviter: &Mesh) -> Mesh {
    let invitation = inviter.invite_ephemeral(Grant::default()).await.unwrap();
    let node = over(net, number).invitation(invitation).join().await.unwrap();
    eventually(|| async { node.queues().await.is_ok() }).await;
    node
}

#[tokio::test(start_paused = true)]
async fn a_worker_takes_only_the_tasks_of_its_authors_and_ends_when_those_are_done() {
    let net = Network::in_memory(1);
    let ada = over(&net, 1).found().join().await.unwrap();
    let (bob, ci) = (ephemeral(&net, 2, &ada).await, ephemeral(&net, 3, &ada).await);
    let flood = vec![NewTask::new("flood").priority(9); 1_100];
    ci.queue("q").add_all(flood).await.unwrap();
    ada.queue("q").add(NewTask::new("").id("first")).await.unwrap();
    ada.queue("q").add(NewTask::new("").id("third").after("first")).await.unwrap();
    bob.queue("q").add(NewTask::new("").id("second").after("first").priority(1)).await.unwrap();

    let queue = bob.queue("q").only_from([bob.node_id(), ada.node_id()]).unwrap();
    queue.take().in_time().await.unwrap().fail("once").await.unwrap();
    let mut taken = Vec::new();
    while let Some(attempt) = queue.take_until_empty().in_time().await.unwrap() {
        taken.push(attempt.task().id.clone());
        attempt.finish("").await.unwrap();
    }
    assert_eq!(taken, ["first", "second", "third"]);
    assert_eq!(queue.counts().await.unwrap().waiting, 1_100);

    let waiting = tokio::spawn(async move { queue.take().await.unwrap().task().id.clone() });
    tokio::time::sleep(Duration::from_secs(15)).await;
    ada.queue("q").add(NewTask::new("").id("late")).await.unwrap();
    assert_eq!(waiting.in_time().await.unwrap(), "late");
    assert!(bob.queue("q").only_from([]).is_err(), "an empty list must not stand for all");
}

#[tokio::test(start_paused = true)]
async fn a_new_member_verifies_the_work_of_those_that_have_left() {
    let net = Network::in_memory(2);
    let ada = over(&net, 1).found().join().await.unwrap();
    let (author, worker) = (ephemeral(&net, 2, &ada).await, ephemeral(&net, 3, &ada).await);
    let tasks = [NewTask::new("1").id("part-1"), NewTask::new("2").id("sum").after("part")];
    author.named("planner").queue("q").add_all(tasks.into()).await.unwrap();
    worker.named("coder").queue("q").take().await.unwrap().finish("42").await.unwrap();
    agree(&[ada.clone(), author.clone(), worker.clone()]).await;
    author.purge().await;
    worker.leave().await;

    let late = invited(over(&net, 4), &ada).await;
    eventually(|| async { late.queues().await.is_ok() }).await;
    let [done, open] = &late.queue("q").list(None, 0, 9).await.unwrap()[..] else { panic!() };
    assert_eq!(open.author, Some((author.node_id(), "planner".into())));
    assert_eq!((&done.result, done.node), (&Some("42".into()), Some(worker.node_id())));
    assert!(done.is_signed && done.is_result_signed && open.after == ["part"]);
    let queue = late.queue("q").only_from([author.node_id()]).unwrap();
    assert_eq!(queue.take().in_time().await.unwrap().task().id, "sum");
}

#[tokio::test(start_paused = true)]
async fn where_unsigned_tasks_can_be_honest_they_run_but_have_no_author() {
    // Without an operator, nobody states that the mesh began with signatures.
    let ada = over(&Network::in_memory(3), 1).join().await.unwrap();
    ada.init_leaders(None).await.unwrap();
    let queue = ada.queue("q");
    eventually(|| async { queue.add(NewTask::new("").id("a")).await.is_ok() }).await;
    ada.lie_about_tasks("q", Some(Lie::UnsignedTask));
    let task = queue.get("a").await.unwrap();
    assert_eq!((task.is_signed, task.author, task.rejected), (false, None, None));

    let selective = queue.only_from([ada.node_id()]).unwrap();
    let next = selective.take_with(TakeOptions::new(1, 1)).await.unwrap();
    assert!(matches!(next, Next::Rejected(_, why) if why.cause == RejectionCause::OtherAuthor));
    let attempt = queue.take().in_time().await.unwrap();
    assert_eq!((&attempt.task().body, attempt.task().attempts), (&FORGED.into(), 1));

    // The result is signed for the body that ran, so it does not pass for one of the true task.
    attempt.finish("of the forgery").await.unwrap();
    ada.lie_about_tasks("q", None);
    let task = queue.get("a").await.unwrap();
    assert_eq!((task.state, task.result, task.is_signed), (TaskState::Failed, None, true));
}

#[tokio::test]
async fn a_file_that_is_put_under_the_name_of_a_body_or_result_is_not_taken_for_it() {
    let folder = TempDir::new().unwrap();
    let ada = on_loopback().data_dir(folder.path().join("ada")).found().join().await.unwrap();
    let (queue, honest) = (ada.queue("q"), vec![7; 5_000]);
    let put = async |name: &str, bytes: &[u8]| drop(ada.put_file(name, bytes, None).await.unwrap());

    queue.add(NewTask::new(honest.clone()).id("stored")).await.unwrap();
    let attempt = queue.take().in_time().await.unwrap();
    let Payload::File(name) = &attempt.task().body else { panic!("the body is inline") };
    put(name, b"swapped").await;
    assert_eq!(queue.read(&attempt.task().body).await.unwrap(), honest);
    assert_eq!(ada.files(name).await.unwrap()[0].size, 5_000);

    let sha256 = data_encoding::HEXLOWER.encode(&Sha256::digest(&honest)[..16]);
    let blake3 = &blake3::hash(&honest).to_hex()[..32];
    for name in [format!("tasks/q/body-{blake3}"), format!("tasks/q/result-{sha256}")] {
        put(&name, &honest).await;
        assert_eq!(queue.read(&Payload::File(name.clone())).await.unwrap(), honest);
        assert!(fits_name(&name, &honest) && !fits_name(&name, b"swapped"));
        put(&name, b"swapped").await;
        let read = queue.read(&Payload::File(name)).await;
        assert!(matches!(read, Err(TaskError::File(FileError::Replaced(_)))), "{read:?}");
    }

    put("ordinary", &honest).await;
    let file = Payload::File("ordinary".into());
    queue.add(NewTask::new(file.clone()).id("named").attempts(1)).await.unwrap();
    attempt.finish(file).await.unwrap();
    assert_eq!(queue.get("stored").await.unwrap().state, TaskState::Done);
    put("ordinary", b"updated by its signer").await;
    let result = queue.get("stored").await.unwrap().result.unwrap();
    assert_eq!(queue.read(&result).await.unwrap(), b"updated by its signer");

    let invitation = ada.invite_ephemeral(Grant::default()).await.unwrap();
    let ci = on_loopback().data_dir(folder.path().join("ci")).invitation(invitation);
    let ci = ci.join().await.unwrap();
    agree(&[ada.clone(), ci.clone()]).await;
    ci.put_file("ordinary", &b"swapped"[..], None).await.unwrap();
    eventually(|| async { ada.files("ordinary").await.unwrap()[0].size == 7 }).await;
    let (next, done, read) = tokio::join!(
        queue.take_with(TakeOptions::new(1, 1)),
        queue.get("stored"),
        queue.read(&result),
    );
    assert!(matches!(read, Err(TaskError::File(FileError::Replaced(_)))), "{read:?}");
    let Next::Rejected(_, why) = next.unwrap() else { panic!("the worker got the swapped body") };
    assert_eq!(why.cause, RejectionCause::FileReplaced);
    assert_eq!(done.unwrap().rejected.unwrap().cause, RejectionCause::FileReplaced);
    assert!(queue.get("named").await.unwrap().error.unwrap().contains("has been replaced"));
}

#[tokio::test(start_paused = true)]
async fn a_forged_task_in_a_list_reaches_no_worker_and_loses_no_attempt() {
    let net = Network::in_memory(4);
    let ada = over(&net, 1).found().join().await.unwrap();
    let bob = ephemeral(&net, 2, &ada).await;

    for (name, lie) in [("body", Lie::Body), ("id", Lie::Id), ("unsigned", Lie::UnsignedTask)] {
        let queue = bob.queue(name);
        queue.add(NewTask::new("true").id("a")).await.unwrap();
        ada.lie_about_tasks(name, Some(lie));
        let mut request = ListRequest::new(1);
        request.take = vec![1, 2];
        let answer = queue.exchange(request).await.unwrap();
        assert!(answer.tasks.is_empty(), "{lie:?}: {answer:?}");

        ada.lie_about_tasks(name, None);
        let task = queue.get("a").await.unwrap();
        assert_eq!((task.state, task.attempts), (TaskState::Waiting, 0), "{lie:?}");
        // Under a forged id, it can only be given back, which leaves no trace.
        assert_eq!(task.history.len(), usize::from(lie != Lie::Id), "{lie:?}");
    }
}
