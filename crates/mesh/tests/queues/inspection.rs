//! What a queue tells about its tasks, also about those that it has forgotten.

use knhk_mesh::clock::WallMs;
use knhk_mesh::tasks::{
    Attempt, AttemptEnd, Cursor, MAX_SEARCH, NewTask, Queue, Search, Stop, TaskAction, Throttle,
    Work, Worker,
};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{ClaimError, Mesh};
use knhk_mesh_testkit::{InTime, within};
use tokio::time::sleep;

use super::{SECOND, task, voter, voter_and_member, why_invalid};

/// Adds and takes the tasks `done`, `failed` and `running`, and ends the first two.
async fn one_of_each(queue: &Queue) -> Attempt {
    queue.add_all(["done", "failed", "running"].map(task).into()).await.unwrap();

    let done = queue.take().await.unwrap();
    sleep(2 * SECOND).await;
    done.finish("").await.unwrap();

    let failed = queue.take().await.unwrap();
    sleep(SECOND).await;
    failed.stop(Stop::GiveUp("secret cause".into())).await.unwrap();

    sleep(SECOND).await;
    queue.take().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_activity_counts_the_ends_and_lists_running_attempts_first_without_errors() {
    let mesh = voter().await;
    let queue = mesh.named("coder").queue("q");
    let running = one_of_each(&queue).await;

    let activity = queue.activity().await.unwrap();
    assert_eq!(activity.interval * activity.done.len() as u32, 3_600 * SECOND);
    assert_eq!([&activity.done, &activity.failed].map(|all| all.iter().sum::<u32>()), [1, 1]);

    let ends = Vec::from_iter(activity.attempts.iter().map(|(id, it)| (id.as_str(), it.end)));
    let (done, failed) = (Some(AttemptEnd::Done), Some(AttemptEnd::Failed));
    assert_eq!(ends, [("running", None), ("failed", failed), ("done", done)]);
    assert_eq!(activity.attempts[0].1.fence, running.task().fence);
    assert_eq!(activity.attempts[2].1.duration.as_secs(), 2);
    for (_, attempt) in &activity.attempts {
        assert_eq!((attempt.node, &*attempt.agent), (mesh.node_id(), "coder"));
        assert_eq!(attempt.error, None);
    }
}

#[tokio::test(start_paused = true)]
async fn the_changes_of_a_node_name_what_it_did_to_tasks_or_why_the_voters_cannot_tell() {
    let net = Network::in_memory(1);
    let (voter, member) = voter_and_member(&net).await;
    let queue = member.queue("q");
    let _running = one_of_each(&queue).await;
    let actions = async || {
        let all = member.changes_by(member.node_id(), WallMs(0), 100).await.unwrap();
        let of_task = all.changes.into_iter().map(|it| (it.action, it.task.unwrap_or_default()));
        let actions = of_task.filter(|(action, _)| *action != "added");
        let actions = actions.map(|(action, id)| format!("{action} {id}").trim().to_owned());
        (Vec::from_iter(actions), all.leaders_error)
    };
    assert_eq!(actions().await.0, ["finished done", "failed failed", "taken running"]);

    for action in [TaskAction::Retry, TaskAction::Cancel] {
        sleep(SECOND).await;
        queue.act("failed", action).await.unwrap();
    }
    sleep(SECOND).await;
    assert_eq!(queue.clear().await.unwrap(), 2);
    let (all, error) = actions().await;
    assert_eq!(all, ["taken running", "retried failed", "cancelled failed", "cleared"]);
    assert_eq!(error, None);

    net.cut([voter.local_addr()], false);
    assert_eq!(actions().await, (Vec::new(), Some(ClaimError::Unavailable)));
}

#[tokio::test(start_paused = true)]
async fn a_comparison_also_finds_an_id_that_a_list_has_twice() {
    let queue = voter().await.queue("q");
    let list = vec![task("a"), task("a"), NewTask::new("other").id("a")];

    let compared = queue.compare(list).await.unwrap();
    let verdicts = Vec::from_iter(compared.iter().map(|it| (it.is_new, it.differs)));
    assert_eq!(verdicts, [(true, false), (false, false), (false, true)]);
    assert_eq!(queue.counts().await.unwrap().total(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_search_has_at_most_200_characters_and_an_impossible_batch_has_no_members() {
    let queue = voter().await.queue("q");
    let text = "é".repeat(MAX_SEARCH);
    queue.add(NewTask::new(text.as_str()).id("b-1")).await.unwrap();

    let mut search = Search::default();
    search.text = text;
    assert_eq!(queue.search(search.clone(), 9).await.unwrap().tasks.len(), 1);
    search.text.push('é');
    let why = why_invalid(queue.search(search, 9).await);
    assert_eq!(why, "a search can have at most 200 characters");

    assert_eq!(queue.list_batch("b", None, false, 0, 9).await.unwrap().len(), 1);
    assert_eq!(queue.list_batch("no id", None, false, 0, 9).await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn the_lists_of_queues_and_of_their_throttles_go_on_beyond_a_page() {
    let mesh = voter().await;
    let names = Vec::from_iter((0..130).map(|number| format!("q{number:03}")));
    for name in &names {
        let queue = mesh.queue(name);
        queue.add(task("a")).await.unwrap();
        queue.set_throttle(Throttle::default().concurrency(1)).await.unwrap();
    }

    let queues = mesh.queues().await.unwrap();
    assert_eq!(Vec::from_iter(queues.into_iter().map(|(name, _)| name)), names);
    let throttled = mesh.queue_obstacles().await.unwrap();
    assert_eq!(Vec::from_iter(throttled.into_iter().map(|(name, _)| name)), names);
}

/// Finishes the batch `b` of two tasks and then `later`, and sets the smallest budget. Returns the
/// cursor after the first result of that batch.
async fn overfill(mesh: &Mesh, later: Vec<NewTask>) -> Cursor {
    let queue = mesh.queue("q");
    queue.add_all(vec![task("b-1"), task("b-2")]).await.unwrap();
    queue.take().await.unwrap().finish("").await.unwrap();
    let begun = queue.results(Some("b"), Cursor::IN_ORDER, SECOND).await.unwrap();
    assert_eq!((begun.tasks.len(), begun.is_last), (1, false));
    queue.take().await.unwrap().finish("").await.unwrap();

    sleep(SECOND).await;
    queue.add_all(later).await.unwrap();
    let worker = Worker::new([queue.clone()]).until_empty().run(|_: Work| async { Ok("") });
    worker.in_time().await.unwrap();
    mesh.set_task_budget(1 << 20, 600).await.unwrap();
    begun.next
}

#[tokio::test(start_paused = true)]
async fn the_stream_of_a_batch_that_was_forgotten_meanwhile_says_that_it_has_missed_tasks() {
    let mesh = voter().await;
    let later = (1..=620).map(|number| task(&format!("c-{number}")));
    let cursor = overfill(&mesh, later.collect()).await;

    let rest = mesh.queue("q").results(Some("b"), cursor, SECOND).await.unwrap();
    assert_eq!((rest.tasks.len(), rest.is_last, rest.missed), (0, true, 1));
}

#[tokio::test(start_paused = true)]
async fn a_full_budget_forgets_single_tasks_first_and_streams_and_the_health_tell_that() {
    let mesh = voter().await;
    let queue = mesh.queue("q");
    let cursor = overfill(&mesh, vec![NewTask::new(""); 620]).await;

    let rest = queue.results(Some("b"), cursor, SECOND).await.unwrap();
    assert_eq!((rest.tasks.len(), rest.is_last, rest.missed), (1, true, 0));

    let (mut after, mut read) = (Cursor::IN_ORDER, 0);
    let missed = loop {
        let page = queue.results(None, after, SECOND).await.unwrap();
        read += page.tasks.len() as u64;
        after = page.next;
        if page.is_last {
            break page.missed;
        }
    };
    assert!(read <= 600, "{read}");
    assert_eq!(read + missed, 622);

    let warning = within(60 * SECOND, async || {
        let warnings = mesh.health().await.unwrap().warnings;
        let found = warnings.iter().find(|it| it.name() == "task_budget");
        found.cloned().ok_or_else(|| format!("{warnings:?}"))
    });
    assert_eq!(warning.await.subject(), "finished_task_count");
}
