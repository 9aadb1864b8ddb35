//! A leader whose disk has gone back in time wins a term that it has led before. Two logs then have
//! different entries with equal ids, which Raft cannot tell apart.

use std::time::Duration;

use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::{LineFault, LineGuard};
use knhk_mesh_explore::node::Node;
use knhk_mesh_explore::plan::Layout;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

/// The voters after the term has had two histories.
struct Split {
    /// It has led both, and has the second one.
    leader: &'static Node,
    /// It has the first history, and is cut off.
    witness: &'static Node,
    cut: LineGuard,
    /// It has missed the first history, and has the second one.
    stale: &'static Node,
}

async fn finish_claims(node: &Node, prefix: &'static str, count: usize) {
    for number in 0..count {
        let done = node.call(move |mesh| async move {
            mesh.claim(&format!("{prefix}-{number}"), 30 * SECOND).await?.done().await
        });
        done.await.unwrap();
    }
}

async fn count_claims(node: &Node, prefix: &'static str) -> usize {
    node.call(move |mesh| async move { mesh.claims(prefix).await }).await.unwrap().len()
}

async fn term_at(node: &Node) -> u64 {
    node.call(|mesh| async move { mesh.leaders().pop().ok_or("none") }).await.unwrap().term
}

/// Finishes so many claims named `first` in one history, and named `second` in the other.
async fn win_a_term_twice(first: usize, second: usize) -> Split {
    let cluster = Cluster::start(Layout::of(3)).await;
    sleep(10 * SECOND).await;
    let leader = cluster.leader().await.unwrap();
    let [witness, stale] = [1, 2].map(|next| cluster.node((leader.number + next) % 3));

    // An entry that only the leader has makes it the winner of both elections.
    let stale_down = stale.keep_down();
    stale.kill();
    let cut = cluster.lines.impair(&[leader.number], LineFault::Cut);
    leader
        .call(|mesh| async move { mesh.claim("lock", SECOND).await.map(drop) })
        .await
        .unwrap_err();
    let snapshot = leader.machine.snapshot().unwrap();

    leader.kill();
    drop(cut);
    sleep(15 * SECOND).await;
    finish_claims(leader, "first", first).await;
    sleep(2 * SECOND).await;
    let term = term_at(witness).await;

    let cut = cluster.lines.impair(&[witness.number], LineFault::Cut);
    leader.kill();
    leader.machine.roll_back(&snapshot).unwrap();
    drop(stale_down);
    sleep(15 * SECOND).await;
    finish_claims(leader, "second", second).await;
    sleep(2 * SECOND).await;

    assert_eq!((term_at(stale).await, count_claims(stale, "first").await), (term, 0));
    Split { leader, witness, cut, stale }
}

simulated!(a_follower_merges_what_its_leader_has_forgotten_of_the_same_term, 2, same_leader);
async fn same_leader() {
    let Split { stale, cut, .. } = win_a_term_twice(2, 5).await;
    drop(cut);
    sleep(30 * SECOND).await;

    assert_eq!(count_claims(stale, "first").await, 2);
    assert_eq!(count_claims(stale, "second").await, 5);
}

simulated!(a_follower_merges_its_log_if_a_new_leader_has_other_entries_of_a_term, 2, new_leader);
async fn new_leader() {
    // The longer log of the witness wins the next election.
    let Split { leader, witness, cut, stale } = win_a_term_twice(5, 2).await;
    let _down = leader.keep_down();
    leader.kill();
    drop(cut);
    sleep(30 * SECOND).await;

    // One of three logs is left, which is no majority.
    let check = witness.call(|mesh| async move { mesh.check_claims().await }).await.unwrap();
    assert!(check.obstacle.is_some(), "{check:?}");
    witness.call(|mesh| async move { mesh.recover_leaders(None).await }).await.unwrap();
    sleep(30 * SECOND).await;

    assert_eq!(count_claims(stale, "first").await, 5);
    assert_eq!(count_claims(stale, "second").await, 2);
}
