//! The error that each refused request returns, and how the leader's log names it.

use std::fmt::Debug;
use std::time::Duration;

use knhk_mesh::leaders::Action;
use knhk_mesh::tasks::{
    Keys, ListRequest, NewTask, Stop, TaskAction, TaskError, TaskState, Throttle, Wait,
};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{ClaimError, MissingRight, Verb};
use knhk_mesh_testkit::InTime;
use knhk_mesh_testkit::refusals::{SECRET, capture, logged_once, take_lines};
use tokio::time::sleep;

use super::cluster::Cluster;
use super::refusals::leader_and_member;
use super::{HOUR, claim, seconds};

/// Checks that the log has one new line about `request`, which names `verb`, and that the caller
/// was told which right it lacks for `name`.
#[track_caller]
fn assert_lacks<T: Debug>(
    result: Result<T, impl Into<TaskError>>,
    (verb, name): (Verb, &str),
    request: &str,
) {
    let expected = ClaimError::from(MissingRight::new(verb, name));
    match result.map_err(Into::into) {
        Err(TaskError::Leaders(error)) => assert_eq!(error, expected, "{request}"),
        other => panic!("{request}: {other:?}"),
    }

    logged_once(&[&format!("| {request} |"), &format!("lacks the right `{verb}`")]);
}

#[tokio::test(start_paused = true)]
async fn the_leader_refuses_each_request_of_a_worker_without_the_right_to_work() {
    let (leader, member) = leader_and_member(&Network::in_memory(1)).await;
    let held = leader.queue("jobs").take().in_time().await.unwrap();
    let (id, fence) = (&held.task().id, held.task().fence);
    let jobs = member.queue("jobs");
    let work = (Verb::Work, "jobs");
    capture();

    assert_lacks(jobs.take_as(1, HOUR, Duration::ZERO, false).await, work, "take task of jobs");
    let mut list = ListRequest::new(1);
    list.take = vec![2, 3];
    assert_lacks(jobs.exchange(list).await, work, "take tasks of jobs");
    assert_lacks(jobs.renew_list(vec![2, 3], HOUR).await, work, "renew tasks of jobs");

    for (action, request) in [
        (TaskAction::Renew(fence, HOUR), "renew task of jobs"),
        (TaskAction::Finish(fence, SECRET.into()), "finish task of jobs"),
        (TaskAction::Fail(fence, SECRET.into()), "fail task of jobs"),
        (TaskAction::Release(fence), "release task of jobs"),
        (TaskAction::NeedsInput(fence, SECRET.into()), "change task of jobs"),
    ] {
        assert_lacks(jobs.act(id, action).await, work, request);
    }

    let saved = jobs.save_checkpoint(id, fence, SECRET).await;
    assert_lacks(saved, work, "save checkpoint of task of jobs");
    let opened = jobs.open_wait(id, fence, &Wait::new("go").question(SECRET)).await;
    assert_lacks(opened, work, "add step or wait to task of jobs");
    assert_lacks(jobs.previous(id, fence).await, work, "read last result of key of jobs");
    assert_lacks(jobs.report_crashed(1, SECRET.into()).await, work, "report dead worker of jobs");

    let task = jobs.get(id).await.unwrap();
    assert_eq!((task.state, task.fence, task.checkpoint), (TaskState::Held, fence, None));
}

#[tokio::test(start_paused = true)]
async fn the_leader_lets_no_member_manage_the_tasks_of_others_without_the_right() {
    let (leader, member) = leader_and_member(&Network::in_memory(1)).await;
    let attempt = leader.queue("jobs").take().in_time().await.unwrap();
    let id = attempt.task().id.clone();
    attempt.stop(Stop::NeedsInput("which?".into())).await.unwrap();
    let jobs = member.queue("jobs");
    let (manage, add) = ((Verb::Manage, "jobs"), (Verb::Add, "jobs"));
    capture();

    assert_lacks(jobs.act(&id, TaskAction::Cancel).await, manage, "cancel task of jobs");
    assert_lacks(jobs.act(&id, TaskAction::Retry).await, manage, "retry task of jobs");
    assert_lacks(jobs.reply(&id, None, SECRET).await, manage, "reply to task of jobs");
    assert_lacks(jobs.signal(&id, "go", SECRET).await, manage, "signal task of jobs");
    assert_lacks(jobs.cancel_all(None).await, manage, "cancel tasks of jobs");
    assert_lacks(jobs.clear().await, manage, "clear queue jobs");

    let paused = jobs.set_throttle(Throttle::default().concurrency(0)).await;
    assert_lacks(paused, manage, "throttle queue jobs");
    let ended = jobs.forget_keys(&Keys::prefix("chat")).await;
    assert_lacks(ended, manage, "cancel or forget keys of jobs");
    assert_lacks(jobs.withdraw(vec![id.clone()]).await, add, "withdraw tasks of jobs");
    assert_lacks(jobs.forget_own(vec![id.clone()]).await, add, "forget tasks of jobs");

    assert_eq!(jobs.get(&id).await.unwrap().question.as_deref(), Some("which?"));
    assert_eq!(jobs.obstacles().await.unwrap().throttle, Throttle::default());
}

#[tokio::test(start_paused = true)]
async fn the_leader_refuses_each_action_on_a_claim_or_a_path_without_the_right() {
    let (leader, member) = leader_and_member(&Network::in_memory(1)).await;
    let held = leader.claim("deploy", HOUR).await.unwrap();
    let deploy = (Verb::Claim, "deploy");
    capture();

    let renewed = member.act_on_claim("deploy", 1, Action::Renew(HOUR)).await;
    assert_lacks(renewed, deploy, "renew claim deploy");
    let done = member.act_on_claim("deploy", 1, Action::Done).await;
    assert_lacks(done, deploy, "finish claim deploy");
    assert_lacks(member.mark_claim_done("deploy", 1, HOUR).await, deploy, "finish claim deploy");
    assert_lacks(member.reopen_claim("deploy").await, deploy, "reopen claim deploy");
    assert_lacks(member.revoke_claim("deploy", held.fence()).await, deploy, "revoke claim deploy");

    for (action, request) in [
        (Action::Take(HOUR), "reserve paths under path:shop"),
        (Action::Renew(HOUR), "renew paths under path:shop"),
    ] {
        let result = member.act_on_paths("shop", &["src"], 1, action).await;
        assert_lacks(result, (Verb::Claim, "path:shop/src"), request);
    }

    let [only] = &member.claims("").await.unwrap()[..] else { panic!("not one claim") };
    assert_eq!((only.node, only.fence), (leader.node_id(), held.fence()));
}

#[tokio::test(start_paused = true)]
async fn the_log_says_why_the_state_of_a_task_or_a_claim_refuses_a_request() {
    let cluster = Cluster::without_disks("Aa").await;
    let member = &cluster.nodes[1];
    claim(member, "shipped").await.unwrap().done().await.unwrap();
    let jobs = member.queue("jobs");
    jobs.add(NewTask::new(SECRET).id("first")).await.unwrap();
    jobs.add(NewTask::new(SECRET).id("second").after("first")).await.unwrap();
    let _lock = claim(&member.region(), "lock").await.unwrap();
    capture();

    let unknown = jobs.act("third", TaskAction::Cancel).await;
    assert!(matches!(&unknown, Err(TaskError::Unknown(id)) if id == "third"), "{unknown:?}");
    logged_once(&["cancel task of jobs", "the queue has no task with this id"]);

    let lost = jobs.act("first", TaskAction::Renew(7, HOUR)).await;
    assert!(matches!(lost, Err(TaskError::Lost)), "{lost:?}");
    logged_once(&["renew task of jobs", "the caller no longer holds it"]);

    jobs.act("first", TaskAction::Cancel).await.unwrap();
    let blocked = jobs.act("second", TaskAction::Retry).await;
    assert!(matches!(&blocked, Err(TaskError::Blocked(id)) if id == "first"), "{blocked:?}");
    logged_once(&["retry task of jobs", "a dependency has to be done first"]);

    jobs.act("first", TaskAction::Retry).await.unwrap();
    jobs.take().in_time().await.unwrap().finish("").await.unwrap();
    let late = jobs.act("first", TaskAction::Cancel).await;
    assert!(matches!(late, Err(TaskError::State(TaskState::Done))), "{late:?}");
    logged_once(&["cancel task of jobs", "the state of the task does not allow that"]);

    assert!(matches!(member.claim("shipped", HOUR).await, Err(ClaimError::Taken(_))));
    logged_once(&["take claim shipped", "the claim is done"]);

    assert!(matches!(member.region().claim("lock", HOUR).await, Err(ClaimError::Taken(_))));
    logged_once(&["take claim lock in region a", "another holder has the claim"]);

    // In one queue, a node may fill a sixth of the budget.
    cluster.nodes[0].set_task_budget(1 << 30, 600).await.unwrap();
    let full = member.queue("full").add_all(vec![NewTask::new(SECRET); 101]).await;
    assert!(matches!(full, Err(TaskError::Full)), "{full:?}");
    logged_once(&["add tasks to full", "a quota of the caller or of the table is used up"]);
}

/// Checks that `request` has found no leader, and that the log names it with that cause.
#[track_caller]
fn assert_lacks_majority<T>(result: Result<T, impl Into<TaskError>>, request: &str) {
    let error = result.err().map(Into::into);
    assert!(matches!(error, Some(TaskError::Leaders(ClaimError::Unavailable))), "{error:?}");

    let lines = take_lines();
    let is_refusal = |line: &String| line.contains(request) && line.contains("majority");
    assert!(lines.iter().any(is_refusal), "{request}: {lines:?}");
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_its_majority_answers_no_read_from_its_own_copy() {
    let cluster = Cluster::without_disks("aaa").await;
    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    let node = &cluster.nodes[leader];
    node.queue("jobs").add(NewTask::new("x")).await.unwrap();
    for other in (0..3).filter(|other| *other != leader) {
        cluster.kill(other).await;
    }
    sleep(seconds(2)).await;
    capture();

    assert_lacks_majority(node.claims("ci/").await, "list claims ci/");
    assert_lacks_majority(node.watch_claims("ci/").await, "watch claims ci/");
    assert_lacks_majority(node.queue("jobs").counts().await, "read queue jobs");
    assert_lacks_majority(node.task_budget().await, "read quotas");
    assert_lacks_majority(node.set_task_budget(1 << 30, 600).await, "set the budget of tasks");
}
