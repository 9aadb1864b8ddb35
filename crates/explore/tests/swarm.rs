//! Agents whose nodes restart: the wait after a start, updates under a lock, and expiries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::{LockedUpdateError, Mesh, Receipt};
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::{LineFault, LineGuard};
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use knhk_mesh_machine::now;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// Three nodes, of which the first is the only voter.
async fn three_nodes() -> &'static Cluster {
    let cluster = Cluster::start(Layout { has_one_voter: true, ..Layout::of(3) }).await;
    cluster.until_copied().await;
    cluster
}

/// Applies `fault` to each pair of three nodes at both of its ends.
fn between_all(cluster: &Cluster, fault: LineFault) -> Vec<LineGuard> {
    Vec::from_iter((0..3).map(|node| cluster.lines.impair(&[node], fault)))
}

/// Writes so many values of 1 KB that cannot be compressed, and then `last`.
async fn write_backlog(node: &Node, count: usize, last: &'static str) {
    let writing = node.call(move |mesh| async move {
        let mut state = now().as_nanos() as u64 | 1;
        let mut random_byte = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        };
        for batch in 0..count / 100 {
            let mut entries = Vec::new();
            for number in 0..100 {
                let value = Vec::from_iter((0..1_000).map(|_| random_byte()));
                entries.push((format!("notes/{batch}/{number}"), value));
            }
            mesh.set_many(entries, None).await.map_err(|error| error.to_string())?;
        }
        mesh.set("last", last).await.map_err(|error| error.to_string())
    });
    writing.await.unwrap();
}

/// Calls `work` as soon as the node has started.
async fn at_start<T, F>(node: &Node, work: impl FnOnce(Mesh) -> F) -> T
where
    T: Send + 'static,
    F: Future<Output = Result<T, String>> + Send + 'static,
{
    while node.call(|_| async { Ok::<_, String>(()) }).await.is_err() {
        sleep(SECOND / 1_000).await;
    }
    node.call(work).await.unwrap()
}

async fn text_of(mesh: &Mesh, key: &str) -> String {
    let entry = mesh.get(key).await.unwrap();
    entry.map(|entry| String::from_utf8(entry.value.into()).unwrap()).unwrap_or_default()
}

async fn claim(mesh: &Mesh, name: &str) {
    while mesh.claim(name, 30 * SECOND).await.is_err() {
        sleep(SECOND / 100).await;
    }
}

simulated!(a_started_node_hands_out_nothing_before_it_has_its_backlog, 3, after_a_start);
async fn after_a_start() {
    let cluster = three_nodes().await;
    let _delay = between_all(cluster, LineFault::DelayMs(15));
    let [writer, node] = [0, 2].map(|number| cluster.node(number));

    for kind in ["claim", "task", "message"] {
        let down = node.keep_down();
        node.stop().await;
        write_backlog(writer, 1_000, kind).await;
        let handing_over = writer.call(move |mesh| async move {
            match kind {
                "task" => {
                    drop(mesh.queue("q").add(knhk_mesh::tasks::NewTask::new("")).await.unwrap());
                }
                "message" => drop(mesh.send("n2", "read the plan").await.unwrap()),
                _ => {}
            }
            Ok::<_, String>(())
        });
        handing_over.await.unwrap();
        drop(down);

        let (last, keys) = at_start(node, move |mesh| async move {
            match kind {
                "task" => drop(mesh.queue("q").take().await.unwrap()),
                "message" => drop(mesh.inbox().next().await.unwrap()),
                _ => claim(&mesh, "lock").await,
            }
            Ok((text_of(&mesh, "last").await, mesh.list("notes/").await.unwrap()))
        })
        .await;
        let written = writer.call(|mesh| async move { mesh.list("notes/").await }).await.unwrap();
        assert_eq!(last, kind);
        assert!(keys == written, "some values are old at the first {kind}");
    }
}

simulated!(two_nodes_that_start_together_also_wait_for_the_far_one, 3, stale_neighbour);
async fn stale_neighbour() {
    let cluster = three_nodes().await;
    let _delay = cluster.lines.impair(&[0], LineFault::DelayMs(60));
    let [writer, first, second] = [0, 1, 2].map(|number| cluster.node(number));

    let down = [first.keep_down(), second.keep_down()];
    first.stop().await;
    second.stop().await;
    // This line reorders packets and carries about 70 KB a second. The backlog has to fit into the
    // 10 s that further peers get (ADR 0157).
    write_backlog(writer, 400, "new").await;
    drop(down);

    let read = at_start(second, |mesh| async move {
        claim(&mesh, "lock").await;
        Ok((text_of(&mesh, "last").await, mesh.list("notes/").await.unwrap().len()))
    });
    assert_eq!(read.await, ("new".into(), 400));
}

simulated!(a_restart_without_a_backlog_waits_three_round_trips_at_most, 3, no_backlog);
async fn no_backlog() {
    let cluster = three_nodes().await;
    // Each end adds 14 to 16 ms in each direction, so four round trips take at least 228 ms.
    let _delay = between_all(cluster, LineFault::DelayMs(13));
    let longest_round_trip = Duration::from_millis(65);
    let node = cluster.node(2);
    write_backlog(cluster.node(0), 1_000, "old").await;
    cluster.until_converged().await;
    sleep(10 * SECOND).await;

    for is_killed in [false, true] {
        if is_killed {
            node.kill();
        } else {
            node.stop().await;
        }
        let waited = at_start(node, |mesh| async move {
            // Without the wait, the claim would leave as soon as there is a link.
            let linking = async {
                while mesh.links().await.unwrap().is_empty() {
                    sleep(SECOND / 1_000).await;
                }
                now()
            };
            let catching_up = async {
                mesh.until_caught_up().await.unwrap();
                now()
            };
            let (linked, caught_up) = tokio::join!(linking, catching_up);
            Ok(caught_up - linked)
        });
        let waited = waited.await;
        assert!(waited <= 3 * longest_round_trip, "{waited:?}, killed: {is_killed}");
        sleep(20 * SECOND).await;
    }
}

simulated!(neither_a_busy_mesh_nor_absent_peers_prolong_the_wait, 2, bounded_wait);
async fn bounded_wait() {
    let cluster = three_nodes().await;
    let _delay = between_all(cluster, LineFault::DelayMs(15));
    let node = cluster.node(2);
    let wait = |mesh: Mesh| async move {
        let began = now();
        mesh.until_caught_up().await.unwrap();
        Ok(now() - began)
    };

    for writer in [0, 1] {
        let start_writing = cluster.node(writer).call(|mesh| async move {
            tokio::spawn(async move {
                for number in 0..u32::MAX {
                    let _ = mesh.set(format!("busy/{}", number % 50), number.to_string()).await;
                    sleep(SECOND / 100).await;
                }
            });
            Ok::<_, String>(())
        });
        start_writing.await.unwrap();
    }
    sleep(2 * SECOND).await;
    node.kill();
    let waited = at_start(node, wait).await;
    assert!(waited < 2 * SECOND, "in a busy mesh: {waited:?}");

    let _cut = cluster.lines.impair(&[2], LineFault::Cut);
    node.kill();
    let waited = at_start(node, wait).await;
    assert!(waited <= SECOND + SECOND / 100, "without a peer: {waited:?}");
}

async fn append(mesh: Mesh, entry: String) -> Result<(), LockedUpdateError> {
    let edit = |plan: Option<bytes::Bytes>| {
        let plan = [&plan.unwrap_or_default()[..], b" ", entry.as_bytes()].concat();
        async move { plan }
    };
    mesh.update_with("plan", edit).await.map(drop)
}

simulated!(six_agents_lose_no_update_while_they_die_and_their_nodes_restart, 1, six_agents);
async fn six_agents() {
    let cluster = Cluster::start(Layout::of(3)).await;
    cluster.until_copied().await;
    let _delay = between_all(cluster, LineFault::DelayMs(13));
    let _loss = between_all(cluster, LineFault::Loss(0.01));
    let acknowledged = Arc::new(Mutex::new(BTreeSet::new()));
    let has_ended = AtomicBool::new(false);

    let mut agents = tokio::task::JoinSet::new();
    for agent in 0..6 {
        let node = cluster.node(agent % 3);
        let acknowledged = Arc::clone(&acknowledged);
        agents.spawn(async move {
            let mut count = 0;
            for number in 0_u32.. {
                // Each seventh call is cancelled, at another step each time.
                let patience = if number % 7 == 6 { SECOND * number / 20 } else { 600 * SECOND };
                let entry = format!("{agent}-{number}");
                let sent = entry.clone();
                let call = node.call(move |mesh| timeout(patience, append(mesh, sent)));
                if matches!(call.await, Ok(Ok(()))) {
                    acknowledged.lock().insert(entry);
                    count += 1;
                } else {
                    sleep(SECOND / 10).await;
                }
                if count == 50 {
                    break;
                }
            }
        });
    }

    let restarts = async {
        for turn in 0..6 {
            sleep(15 * SECOND).await;
            assert!(!has_ended.load(Relaxed), "the agents have ended after {turn} restarts");
            let node = cluster.node(turn % 3);
            let down = node.keep_down();
            if turn % 2 == 0 {
                node.kill();
            } else {
                node.stop().await;
            }
            write_backlog(cluster.node((turn + 1) % 3), 1_000, "").await;
            drop(down);
        }
    };
    let work = async {
        agents.join_all().await;
        has_ended.store(true, Relaxed);
    };
    tokio::join!(restarts, work);

    cluster.until_converged().await;
    let plan = at_start(cluster.node(0), |mesh| async move { Ok(text_of(&mesh, "plan").await) });
    let plan = plan.await;
    let entries = BTreeSet::from_iter(plan.split_whitespace().map(String::from));
    assert_eq!(entries.len(), plan.split_whitespace().count(), "{plan}");
    assert_eq!(acknowledged.lock().len(), 300);
    assert!(entries.is_superset(&acknowledged.lock()), "{plan}");
}

simulated!(an_update_that_lacks_the_last_version_fails_and_overwrites_nothing, 1, missing_version);
async fn missing_version() {
    let cluster = three_nodes().await;
    let [reader, author] = [1, 2].map(|number| cluster.node(number));
    reader.call(|mesh| append(mesh, "first".into())).await.unwrap();
    cluster.until_converged().await;

    // The author reaches the voter, but its records reach nobody.
    let withholding = author.call(|mesh| async move {
        use knhk_mesh_core::messages::Message;
        let lie = |message: &Message| match message {
            Message::Signed(_) => Message::RollCall,
            other => other.clone(),
        };
        mesh.set_lie(Some(lie)).await
    });
    withholding.await.unwrap();
    author.call(|mesh| append(mesh, "second".into())).await.unwrap();
    let down = author.keep_down();
    author.kill();

    let refused = at_start(reader, |mesh| async move { Ok(append(mesh, "early".into()).await) });
    let error = refused.await.unwrap_err();
    let id = *author.id.get().unwrap();
    assert!(matches!(error, LockedUpdateError::MissingVersion { author, .. } if author == id));

    drop(down);
    reader.call(|mesh| append(mesh, "third".into())).await.unwrap();
    let plan = at_start(reader, |mesh| async move { Ok(text_of(&mesh, "plan").await) }).await;
    assert_eq!(plan, " first second third");
}

simulated!(an_update_follows_a_deletion_whose_slot_was_reused, 1, after_deletion);
async fn after_deletion() {
    let cluster = three_nodes().await;
    let [author, other] = [1, 2].map(|number| cluster.node(number));
    author.call(|mesh| append(mesh, "old".into())).await.unwrap();
    author.call(|mesh| async move { mesh.delete("plan").await }).await.unwrap();
    sleep(60 * SECOND).await;
    write_backlog(author, 100, "").await;
    cluster.until_converged().await;

    other.call(|mesh| append(mesh, "new".into())).await.unwrap();
    sleep(SECOND).await;
    let (plan, claims) = at_start(other, |mesh| async move {
        Ok((text_of(&mesh, "plan").await, mesh.claims("update:").await.unwrap().len()))
    })
    .await;
    assert_eq!((&*plan, claims), (" new", 1));
}

simulated!(a_watcher_learns_of_each_expiry_although_the_author_is_dead, 1, expiries);
async fn expiries() {
    const KEYS: usize = 3_000;
    let cluster = three_nodes().await;
    let [watcher, author] = [1, 2].map(|number| cluster.node(number));
    let began = now();
    let writing = author.call(|mesh| async move {
        let entries = (0..KEYS).map(|number| (format!("alive/{number}"), "x".repeat(number % 400)));
        for part in Vec::from_iter(entries).chunks(100) {
            mesh.set_many(part.to_vec(), Some(10 * SECOND)).await.unwrap();
        }
        Ok::<_, String>(())
    });
    writing.await.unwrap();
    let written = now();
    cluster.until_converged().await;
    let _down = author.keep_down();
    author.kill();

    let times = at_start(watcher, |mesh| async move {
        let mut changes = mesh.watch("alive/").await.unwrap();
        let mut expired = BTreeSet::new();
        let mut times = Vec::new();
        while expired.len() < KEYS {
            let change = changes.next().await.unwrap().unwrap();
            assert!(change.value.is_none() && expired.insert(change.key));
            times.push(now());
        }
        Ok(times)
    });
    let times = times.await;
    assert!(times[0] >= began + 10 * SECOND && times[KEYS - 1] <= written + 11 * SECOND);
}

simulated!(a_watch_over_keys_that_expire_later_does_not_wake_an_idle_node, 1, idle_watch);
async fn idle_watch() {
    let cluster = Cluster::start(Layout::of(1)).await;
    let counts = at_start(cluster.node(0), |mesh| async move {
        for batch in 0..100 {
            let entries = (0..100).map(|number| (format!("alive/{batch}/{number}"), "x"));
            mesh.set_many(Vec::from_iter(entries), Some(3_600 * SECOND)).await.unwrap();
        }

        let without_watch = wake_ups().await;
        let _changes = mesh.watch("alive/").await.unwrap();
        Ok((without_watch, wake_ups().await))
    });

    // The node's own timers have jitter.
    let (without_watch, with_watch) = counts.await;
    assert!(with_watch <= without_watch + without_watch / 20, "{without_watch}, {with_watch}");
}

/// How often this node's runtime wakes in five minutes, once it has settled.
async fn wake_ups() -> u64 {
    let metrics = tokio::runtime::Handle::current().metrics();
    let count = || (0..metrics.num_workers()).map(|it| metrics.worker_park_count(it)).sum::<u64>();

    sleep(120 * SECOND).await;
    let before = count();
    sleep(300 * SECOND).await;
    count() - before
}

async fn append_word(node: &Node, word: &'static str) -> Result<Receipt, String> {
    let appending = node.call(move |mesh| async move {
        let updating = mesh.update_with("plan", |old| async move {
            [&old.unwrap_or_default()[..], word.as_bytes()].concat()
        });
        updating.await
    });
    appending.await
}

simulated!(updates_go_on_after_one_with_a_clock_that_was_ahead, 3, after_a_wrong_clock);
async fn after_a_wrong_clock() {
    let cluster = three_nodes().await;
    append_word(cluster.node(2), "a").await.unwrap();
    cluster.node(1).machine.set_clock_offset(7_200_000);
    let ahead = append_word(cluster.node(1), "b").await.unwrap();
    cluster.node(1).machine.set_clock_offset(0);
    sleep(10 * SECOND).await;

    let next = append_word(cluster.node(2), "c").await.unwrap();
    assert!(next.hlc < ahead.hlc);
    append_word(cluster.node(0), "d").await.unwrap();
    let plan = cluster.node(0).call(|mesh| async move { mesh.get("plan").await }).await;
    assert_eq!(plan.unwrap().unwrap().value, "abcd");
}

simulated!(an_update_that_changed_nothing_with_a_fast_clock_loses_no_later_edit, 3, same_bytes);
async fn same_bytes() {
    let cluster = three_nodes().await;
    let [reader, fast, other] = [0, 1, 2].map(|number| cluster.node(number));
    append_word(fast, "a").await.unwrap();
    cluster.until_converged().await;

    fast.machine.set_clock_offset(7_200_000);
    append_word(fast, "").await.unwrap();
    let has_appended = append_word(other, "b").await.is_ok();
    fast.machine.set_clock_offset(0);
    sleep(30 * SECOND).await;

    let plan = reader.call(|mesh| async move { mesh.get("plan").await }).await;
    assert_eq!(plan.unwrap().unwrap().value, if has_appended { "ab" } else { "a" });
}

simulated!(updates_go_on_after_a_fast_clock_and_a_plain_write, 2, plain_write_after_wrong_clock);
async fn plain_write_after_wrong_clock() {
    let cluster = three_nodes().await;
    let [reader, fast, other] = [0, 1, 2].map(|number| cluster.node(number));
    fast.machine.set_clock_offset(7_200_000);
    append_word(fast, "a").await.unwrap();
    fast.machine.set_clock_offset(0);
    sleep(10 * SECOND).await;

    other.call(|mesh| async move { mesh.set("plan", "x").await }).await.unwrap();
    append_word(other, "b").await.unwrap();
    cluster.until_converged().await;
    let plan = reader.call(|mesh| async move { mesh.get("plan").await }).await;
    assert_eq!(plan.unwrap().unwrap().value, "xb");
}
