//! Queues, reserved paths and reopened claims on whole nodes.

use knhk_mesh::leaders::Action;
use knhk_mesh::tasks::{NewTask, Stop, TaskAction, TaskError, TaskState, Work, Worker};
use knhk_mesh::{Agent, AgentState, ClaimError, Filter};
use knhk_mesh_testkit::{InTime, eventually, on_loopback};
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::{HOUR, claim, is_taken, seconds};

#[tokio::test(start_paused = true)]
async fn an_idle_worker_writes_nothing_and_gets_a_task_from_the_next_leader() {
    let cluster = Cluster::new("aaa", 3, 1).await;
    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    let [adder, worker] = [1, 2].map(|i| cluster.nodes[(leader + i) % 3].queue("q"));
    let idle = tokio::spawn(async move { worker.take().await.unwrap().finish("42").await });
    let file = |name| std::fs::read(cluster.folder.path().join(format!("{leader}/{name}")));
    let log = || ["leaders.redb", "leaders.wal"].map(|name| file(name).unwrap());
    sleep(seconds(2)).await;
    let before = log();
    sleep(seconds(25)).await;
    assert!(log() == before);
    cluster.kill(leader).await;
    eventually(|| async { adder.add(NewTask::new("6 * 7").id("a")).await.is_ok() }).await;
    timeout(seconds(5), idle).await.unwrap().unwrap().unwrap();
    let task = adder.wait("a").in_time().await.unwrap();
    assert_eq!((task.result, task.attempts), (Some("42".into()), 1));
}

#[tokio::test(start_paused = true)]
async fn a_recovery_keeps_tasks_with_their_attempts_and_dependencies() {
    let cluster = Cluster::new("aaa", 3, 1).await;
    let leader = cluster.leader_of(&cluster.complete(0, None, 3).await);
    let queue = cluster.nodes[leader].queue("q");
    let chain = (0..100).map(|n: u32| {
        let task = NewTask::new(vec![7; 2_000]).id(n.to_string());
        if n == 0 { task } else { task.after((n - 1).to_string()) }
    });
    eventually(|| async { queue.counts().await.is_ok() }).await;
    queue.add_all(chain.collect()).await.unwrap();
    queue.take().in_time().await.unwrap().finish("first").await.unwrap();
    let held = queue.take().in_time().await.unwrap();
    for other in [1, 2] {
        cluster.kill((leader + other) % 3).await;
    }
    sleep(seconds(3)).await;
    cluster.nodes[leader].recover_leaders(None).await.unwrap();
    let fence = held.task().fence;
    held.finish("second").await.unwrap();
    let next = queue.take().in_time().await.unwrap();
    assert!(next.task().id == "2" && next.task().fence > fence);
    assert_eq!(queue.get("0").await.unwrap().result, Some("first".into()));
    assert_eq!(queue.list(Some(TaskState::Waiting), 0, 1_000).await.unwrap().len(), 97);
    queue.act("2", TaskAction::Cancel).await.unwrap();
    assert!(matches!(next.finish("late").await, Err(TaskError::Lost)));
    assert_eq!(queue.counts().await.unwrap().failed, 97);
}

#[tokio::test(start_paused = true)]
async fn the_tasks_of_a_region_move_to_its_own_group() {
    let mut cluster = Cluster::new("aab", 2, 1).await;
    let queue = cluster.nodes[1].region().queue("q");
    eventually(|| async { queue.add(NewTask::new("near").id("a")).await.is_ok() }).await;
    cluster.add().await;
    cluster.complete(1, Some("a"), 1).await;
    sleep(seconds(2)).await;
    assert_eq!(queue.take().in_time().await.unwrap().task().body, "near".into());
    assert_eq!(cluster.nodes[1].queues().await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn paths_conflict_however_they_are_spelt_and_their_holder_is_working() {
    let cluster = Cluster::without_disks("a").await;
    let node = &cluster.nodes[0];
    let coder = node.attach(Agent { state: AgentState::Idle, ..Agent::new("coder", &[]) }).unwrap();
    let state = async || node.find(Filter::default()).await.unwrap().agents[0].agent.state;
    let take = Action::Take(seconds(30));
    coder.act_on_paths("shop", &["src/parser"], 1, take).await.unwrap();
    eventually(|| async { state().await == AgentState::Working }).await;
    for path in ["src/**", "./src//parser/", "a/../SRC/parser/x.rs", ".", "src/pars*"] {
        let refused = node.act_on_paths("shop", &["docs", path], 2, take).await;
        assert!(matches!(&refused, Err(ClaimError::Taken(by)) if by.agent == "coder"), "{path}");
    }
    assert_eq!(node.claims("").await.unwrap().len(), 1, "all or none");
    node.act_on_paths("shop", &["src/parser.rs", "src/pars"], 2, take).await.unwrap();
    node.act_on_paths("shop2", &["."], 2, take).await.unwrap();
    assert!(node.act_on_paths("shop", &["a/../.."], 2, take).await.is_err());
    sleep(seconds(31)).await;
    assert_eq!(state().await, AgentState::Idle);
    node.act_on_paths("shop", &["src"], 3, take).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_claim_stays_done_for_its_time_or_until_it_is_reopened() {
    let cluster = Cluster::without_disks("a").await;
    let node = &cluster.nodes[0];
    claim(node, "task").await.unwrap().done_for(seconds(10)).await.unwrap();
    assert!(is_taken(node, "task").await);
    sleep(seconds(11)).await;
    let held = node.claim("task", HOUR).await.unwrap();
    assert!(matches!(node.reopen_claim("task").await, Err(ClaimError::Taken(_))));
    held.done().await.unwrap();
    assert_eq!(node.reopen_claim("task").await, Ok(true));
    assert_eq!(node.reopen_claim("task").await, Ok(false));
    assert!(!is_taken(node, "task").await);
}

#[tokio::test]
async fn a_long_body_or_result_is_a_file() {
    let folder = tempfile::tempdir().unwrap();
    let mesh = on_loopback().data_dir(folder.path()).found().join().await.unwrap();
    let queue = mesh.queue("q");
    for (size, files) in [(4_096, 0), (4_097, 2)] {
        let id = queue.add(NewTask::new(vec![1; size])).await.unwrap();
        let attempt = queue.take().in_time().await.unwrap();
        assert_eq!(queue.read(&attempt.task().body).await.unwrap(), vec![1; size]);
        attempt.finish(vec![2; size]).await.unwrap();
        let result = queue.get(&id).await.unwrap().result.unwrap();
        assert_eq!(queue.read(&result).await.unwrap(), vec![2; size]);
        assert_eq!(mesh.files("tasks/q/").await.unwrap().len(), files);
    }
}

#[tokio::test(start_paused = true)]
async fn a_worker_keeps_the_text_of_a_panic() {
    async fn panics(work: Work) -> Result<String, Stop> {
        match work.task.id.as_str() {
            "constant" => panic!("no model"),
            "formatted" => panic!("{} bytes", work.body.len()),
            "long" => panic!("{}", "é".repeat(600)),
            _ => std::panic::panic_any(7),
        }
    }

    let cluster = Cluster::without_disks("a").await;
    let queue = cluster.nodes[0].queue("q");
    let cut = "é".repeat(501);
    let cases = [
        ("constant", "no model"),
        ("formatted", "4 bytes"),
        ("long", cut.as_str()),
        ("number", "no text"),
    ];
    for (id, _) in cases {
        queue.add(NewTask::new("body").id(id).attempts(1)).await.unwrap();
    }

    let worker = Worker::new([queue.clone()]).until_empty();
    assert_eq!(worker.run(panics).in_time().await.unwrap(), 0);

    for (id, text) in cases {
        let task = queue.get(id).await.unwrap();
        assert_eq!(task.state, TaskState::Failed);
        assert_eq!(task.error, Some(format!("the worker panicked: {text}")));
    }
}

#[test]
fn from_error_keeps_the_sources_that_the_conversion_drops() {
    #[derive(Debug, thiserror::Error)]
    #[error("{message}")]
    struct Context {
        message: &'static str,
        source: Box<dyn std::error::Error + Send + Sync>,
    }

    fn nested() -> Context {
        let inner = Context { message: "cannot read", source: "bad disk".into() };
        Context { message: "no model", source: Box::new(inner) }
    }

    assert_eq!(Stop::from(nested()), Stop::Fail("no model".into()));
    assert_eq!(Stop::from_error(nested()), Stop::Fail("no model: cannot read: bad disk".into()));

    let repeating = Context { message: "cannot read: bad disk", source: "bad disk".into() };
    assert_eq!(Stop::from_error(repeating), Stop::Fail("cannot read: bad disk".into()));
}

#[tokio::test(start_paused = true)]
async fn a_worker_that_drains_finishes_its_tasks_and_takes_no_more() {
    async fn slow(_: Work) -> Result<String, Stop> {
        sleep(seconds(60)).await;
        Ok("done".into())
    }

    let cluster = Cluster::without_disks("a").await;
    let queue = cluster.nodes[0].queue("q");
    for id in ["a", "b", "c"] {
        queue.add(NewTask::new("body").id(id)).await.unwrap();
    }

    let worker = Worker::new([queue.clone()]).concurrency(2);
    assert_eq!(worker.run_until(slow, sleep(seconds(30))).await.unwrap(), 2);
    let left = queue.get("c").await.unwrap();
    assert_eq!((left.state, left.fence), (TaskState::Waiting, 0));
}
