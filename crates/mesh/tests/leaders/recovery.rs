//! When a group may be replaced, and what a copied folder needs.

use std::path::Path;

use knhk_mesh::leaders::{FoundError, ObstacleKind};
use knhk_mesh_testkit::eventually;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, address};
use super::{claim, is_taken, seconds};

/// Puts a copy of the file `from` at `to`. A node tells them apart by their times of creation.
fn copy(from: &Path, to: &Path) {
    let bytes = std::fs::read(from).unwrap();
    // File systems take their times from a coarse clock.
    std::thread::sleep(std::time::Duration::from_millis(20));
    let _ = std::fs::remove_file(to);
    std::fs::write(to, bytes).unwrap();
    to.metadata()
        .unwrap()
        .created()
        .expect("TMPDIR has to be on a file system with times of creation");
}

#[tokio::test(start_paused = true)]
async fn recovery_is_refused_while_a_member_that_answers_has_a_leader() {
    let cluster = Cluster::new("aaaa", 4, 1).await;
    let group = cluster.complete(0, None, 3).await;
    let at = cluster.nodes.iter().position(|node| !group.voters.contains(&node.node_id())).unwrap();
    claim(&cluster.nodes[at], "task").await.unwrap().done().await.unwrap();
    let leader = cluster.leader_of(&group);
    cluster.net.set_one_way(move |a, b, _| {
        let is_cut = [a, b] == [at, leader] || [a, b] == [leader, at];
        if is_cut { seconds(3_600) } else { seconds(1) / 1_000 }
    });
    let obstacle = cluster.nodes[at].check_claims().await.unwrap().obstacle.unwrap();
    assert_eq!(obstacle.kind, ObstacleKind::NoLeader);
    let refused = cluster.nodes[at].recover_leaders(None).await;
    assert!(matches!(refused, Err(FoundError::WorksElsewhere { .. })), "{refused:?}");
    sleep(seconds(2)).await;
    assert!(cluster.nodes.iter().all(|node| node.leaders()[0].epoch == 0));
    assert!(is_taken(&cluster.nodes[leader], "task").await);
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_the_only_voter_names_its_remedy_and_no_fence_returns_if_it_is_used_twice() {
    let mut cluster = Cluster::new("a", 1, 1).await;
    let done = claim(&cluster.nodes[0], "done").await.unwrap();
    let mut fence = done.fence();
    done.done().await.unwrap();
    cluster.nodes[0].close().await;
    let [folder, kept] = ["0", "kept"].map(|name| cluster.folder.path().join(name));
    std::fs::rename(&folder, &kept).unwrap();
    for _ in 0..2 {
        let _ = std::fs::remove_dir_all(&folder);
        std::fs::create_dir(&folder).unwrap();
        for file in std::fs::read_dir(&kept).unwrap().map(Result::unwrap) {
            copy(&file.path(), &folder.join(file.file_name()));
        }
        cluster.restart(0, true).await;
        let node = &cluster.nodes[0];
        let obstacle = node.check_claims().await.unwrap().obstacle.unwrap();
        assert_eq!(obstacle.kind, ObstacleKind::CopiedFolder);
        assert!(obstacle.remedy.ends_with("`knhk-mesh leaders recover --yes` on this node"));
        let shows = async || {
            let problems = node.health().await.unwrap().problems;
            problems.iter().any(|problem| problem.name() == "copied_folder")
        };
        eventually(shows).await;
        node.recover_leaders(None).await.unwrap();
        eventually(|| async { !shows().await }).await;
        assert!(is_taken(node, "done").await);
        let new = claim(node, "new").await.unwrap().fence();
        assert!(new > std::mem::replace(&mut fence, new));
        node.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_one_of_three_voters_votes_again_at_once() {
    let mut cluster = Cluster::new("aaa", 3, 1).await;
    cluster.complete(0, None, 3).await;
    claim(&cluster.nodes[0], "task").await.unwrap().done().await.unwrap();
    for i in 0..3 {
        cluster.nodes[i].close().await;
        let log = cluster.folder.path().join(format!("{i}/leaders.redb"));
        copy(&log, &log);
        sleep(seconds(1)).await;
        cluster.restart(i, true).await;
        let began = Instant::now();
        cluster.complete(i, None, 3).await;
        assert!(began.elapsed() < seconds(10), "{:?}", began.elapsed());
    }
    cluster.net.cut([address(0)], false);
    assert!(is_taken(&cluster.nodes[1], "task").await);
    assert_eq!(cluster.nodes[1].leaders()[0].epoch, 0);
}
