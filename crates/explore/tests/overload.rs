//! Nodes that get more writes than they have CPU time for.

use std::collections::BTreeSet;
use std::time::Duration;

use knhk_mesh::health::Health;
use knhk_mesh::tasks::NewTask;
use knhk_mesh::{Mesh, Problem, WriteError};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const LOAD_LASTS: Duration = Duration::from_secs(15);
/// A slow node handles about 80 values of 3 KiB in a second.
const COST: Duration = Duration::from_millis(4);

/// What became of the writes of one node.
#[derive(Default)]
struct Outcome {
    acknowledged: Vec<String>,
    busy: usize,
    longest: Duration,
}

/// Begins `rate` writes a second, however long they take.
async fn write(mesh: Mesh, rate: u32) -> Result<Outcome, WriteError> {
    let mut ticks = interval(SECOND / rate);
    let mut writes = JoinSet::new();
    for number in 0..u64::from(rate) * LOAD_LASTS.as_secs() {
        ticks.tick().await;
        let mesh = mesh.clone();
        writes.spawn(async move {
            let key = format!("load/{}/{number}", mesh.name());
            let began = Instant::now();
            let result = mesh.set(&key, vec![0_u8; 3_072]).await;
            (key, result, began.elapsed())
        });
    }

    let mut outcome = Outcome::default();
    for (key, result, took) in writes.join_all().await {
        outcome.longest = outcome.longest.max(took);
        match result {
            Ok(_) => outcome.acknowledged.push(key),
            Err(WriteError::Busy { .. }) => outcome.busy += 1,
            Err(other) => return Err(other),
        }
    }
    Ok(outcome)
}

fn start_writers(nodes: &[&'static Node], rate: u32) -> JoinSet<Outcome> {
    let mut writers = JoinSet::new();
    for &node in nodes {
        writers.spawn(async move { node.call(move |mesh| write(mesh, rate)).await.unwrap() });
    }
    writers
}

async fn five_nodes() -> &'static Cluster {
    let cluster = Cluster::start(Layout::of(5)).await;
    cluster.until_copied().await;
    sleep(10 * SECOND).await;
    cluster
}

async fn health(node: &Node) -> Health {
    node.call(|mesh| async move { mesh.health().await }).await.unwrap()
}

/// Collects the reports of a node for `time`. In each, it is ready and blames only overload.
async fn watch(node: &Node, time: Duration) -> Vec<Health> {
    let end = Instant::now() + time;
    let mut reports = Vec::new();
    while Instant::now() < end {
        let report = health(node).await;
        assert!(report.is_ready(), "{node}: {:?}", report.problems);
        for problem in &report.problems {
            // The nodes see how full the real disk is.
            assert!(matches!(problem.name(), "overloaded" | "quota"), "{node}: {problem}");
        }
        reports.push(report);
        sleep(SECOND / 4).await;
    }
    reports
}

/// Asserts that all nodes get exactly the acknowledged writes, and stop reporting overload.
async fn assert_recovery(cluster: &Cluster, outcomes: &[Outcome]) {
    timeout(70 * SECOND, cluster.until_converged()).await.unwrap();
    let keys = outcomes.iter().flat_map(|outcome| &outcome.acknowledged);
    let expected = BTreeSet::from_iter(keys.map(String::as_bytes));
    for node in cluster.members() {
        let values = node.call(|mesh| async move { mesh.list("load/").await }).await.unwrap();
        let found: BTreeSet<&[u8]> = values.iter().map(|value| value.key.as_ref()).collect();
        assert!(found == expected, "{node} has {} of {} keys", found.len(), expected.len());
    }

    sleep(15 * SECOND).await;
    for node in cluster.members() {
        assert!(!health(node).await.load.is_overloaded, "{node}");
    }
}

simulated!(one_slow_node_reports_overload_and_slows_nobody_down, 1, one_slow_node);
async fn one_slow_node() {
    let cluster = five_nodes().await;
    let leader = cluster.leader().await.unwrap().number;
    let mut others = cluster.members();
    let slow = others.remove((leader + 1) % 5);
    let began = Instant::now();
    slow.receive_slowly(COST, LOAD_LASTS).await;
    let writers = start_writers(&others, 25);

    let last = watch(slow, 10 * SECOND).await.pop().unwrap();
    let Some(Problem::Overloaded { behind, .. }) = last.problems.last() else { panic!("{last:?}") };
    assert!((SECOND..LOAD_LASTS).contains(behind), "{behind:?}");

    slow.call(|mesh| async move { mesh.claim("job", 60 * SECOND).await.map(drop) }).await.unwrap();
    assert!(began.elapsed() < LOAD_LASTS, "the claim has waited for the end of the load");
    for node in others {
        let load = health(node).await.load;
        assert!(!load.is_overloaded && !load.limits_writes, "{node}: {load:?}");
    }

    let outcomes = writers.join_all().await;
    for outcome in &outcomes {
        assert_eq!(outcome.busy, 0);
        assert!(outcome.longest < SECOND / 4, "{:?}", outcome.longest);
    }
    assert_recovery(cluster, &outcomes).await;
    assert_eq!(cluster.leader().await.unwrap().number, leader);
}

simulated!(among_slow_nodes_writers_wait_and_acknowledged_writes_arrive, 1, all_nodes_slow);
async fn all_nodes_slow() {
    let cluster = five_nodes().await;
    for node in cluster.members() {
        node.receive_slowly(COST, LOAD_LASTS).await;
    }
    let writers = start_writers(&cluster.members(), 40);

    let reports = watch(cluster.node(1), LOAD_LASTS).await;
    let loads = Vec::from_iter(reports.iter().map(|report| report.load));
    assert!(loads.iter().any(|load| load.is_overloaded && load.waiting_writes > 0), "{loads:?}");

    let outcomes = writers.join_all().await;
    assert!(outcomes.iter().any(|outcome| outcome.busy > 0 || outcome.longest > SECOND));
    for outcome in &outcomes {
        assert!(outcome.acknowledged.len() > 100, "a writer has starved");
    }
    assert_recovery(cluster, &outcomes).await;
}

simulated!(a_node_whose_turns_take_seconds_blames_no_clock, 2, long_turns);
async fn long_turns() {
    let cluster = five_nodes().await;
    let mut others = cluster.members();
    let slow = others.remove(0);

    // Steps of this size are harmless. After one, a single late digest decides about a clock.
    let stepped = others[0];
    tokio::spawn(async move {
        for offset_ms in [-800, 0].into_iter().cycle() {
            stepped.machine.set_clock_offset(offset_ms);
            sleep(SECOND / 4).await;
        }
    });

    for (cost_ms, rate) in [(50, 3), (70, 3), (100, 2), (130, 2), (200, 1)] {
        let end = Instant::now() + LOAD_LASTS;
        slow.receive_slowly(Duration::from_millis(cost_ms), LOAD_LASTS).await;
        let writers = start_writers(&others, rate);
        while Instant::now() < end {
            for problem in health(slow).await.problems {
                assert!(!problem.name().contains("clock"), "with {cost_ms} ms: {problem}");
            }
            sleep(SECOND / 4).await;
        }

        writers.join_all().await;
        sleep(10 * SECOND).await;
    }
}

simulated!(a_voter_fetches_long_bodies_soon_after_its_process_has_stalled, 2, stall_during_scan);
async fn stall_during_scan() {
    let cluster = Cluster::start(Layout::of(3)).await;
    cluster.until_copied().await;
    let leader = cluster.leader().await.unwrap();
    let follower = cluster.node((leader.number + 1) % 3);
    let add_long_task = async |byte: u8| {
        let task = NewTask::new(vec![byte; 100_000]);
        leader.call(|mesh| async move { mesh.queue("q").add(task).await }).await.unwrap();
    };

    // After these, a scan for missing bodies is due. It begins between two of the stalls.
    for byte in 0..5 {
        add_long_task(byte).await;
    }
    let stalling = follower.call(|mesh| async move {
        for _ in 0..4 {
            std::thread::sleep(5 * SECOND);
            tokio::task::yield_now().await;
        }
        mesh.status().await
    });
    stalling.await.unwrap();

    add_long_task(5).await;
    sleep(20 * SECOND).await;
    let copies = leader.call(|mesh| async move { mesh.copies().await }).await.unwrap();
    assert_eq!(copies[0].current.len(), 3, "{copies:?}");
}
