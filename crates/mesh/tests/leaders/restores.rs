//! What a backup brings back besides tasks, and what it does at a member that may not vote.

use std::path::PathBuf;

use knhk_mesh::admission::Grant;
use knhk_mesh::clock::WallClock;
use knhk_mesh::leaders::ClaimState;
use knhk_mesh::storage::backup::{self, Keys, Trust};
use knhk_mesh::tasks::{Counts, NewTask, Queue, TaskAction, Throttle};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, MeshBuilder};
use knhk_mesh_testkit::refusals::{capture_warnings, take_lines};
use knhk_mesh_testkit::{agree, eventually, over, started, virtual_clock};
use tempfile::TempDir;
use tokio::time::sleep;

use super::{claim, seconds};

/// The counts of their forgotten failures need several pages.
const BATCHES: u64 = 20;

/// The folders and the network of one test.
pub(super) struct Site {
    root: TempDir,
    net: Network,
    pub(super) clock: WallClock,
}

impl Site {
    pub(super) fn new() -> Self {
        Site { root: TempDir::new().unwrap(), net: Network::in_memory(1), clock: virtual_clock() }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub(super) fn node(&self, number: u8, folder: &str) -> MeshBuilder {
        let node = over(&self.net, number.into()).bind(([10, 0, 0, number], 9_000));
        node.clock(self.clock.clone()).data_dir(self.path(folder))
    }

    /// A founder with the backup `older`, and a member.
    pub(super) async fn two(&self, grant: Grant) -> [Mesh; 2] {
        let ada = started(self.node(1, "ada").found().join().await.unwrap()).await;
        let invitation = ada.invite(grant).await.unwrap();
        let bob = started(self.node(2, "bob").invitation(invitation).join().await.unwrap()).await;
        agree(&[ada.clone(), bob.clone()]).await;

        claim(&bob, "early").await.unwrap().done().await.unwrap();
        ada.back_up_with(self.path("older"), Keys::Included).await.unwrap();
        sleep(seconds(1)).await;
        [ada, bob]
    }

    pub(super) async fn restored(&self, number: u8, file: &str) -> Mesh {
        let folder = format!("from-{file}");
        backup::restore_with_keys(&self.path(file), &self.path(&folder), Trust::AskPeers).unwrap();
        self.node(number, &folder).join().await.unwrap()
    }

    /// Restores the founder, and makes it the only voter.
    pub(super) async fn recovered(&self, file: &str) -> Mesh {
        let ada = self.restored(1, file).await;
        ada.recover_leaders(None).await.unwrap();
        started(ada).await
    }

    pub(super) async fn until_restore_ends(&self, file: &str) {
        for name in ["restored", "leaders-backup.superseded"] {
            let path = self.path(&format!("from-{file}/{name}"));
            eventually(|| async { !path.exists() }).await;
        }
    }
}

/// Adds the batches `b0`, `b1` and so on to the queue `q`. Of each, the first task waits, and the
/// second one is cancelled and then forgotten for a cut of the budget. Returns the queue's counts.
pub(super) async fn add_batches_with_forgotten_failures(admin: &Mesh, batches: u64) -> Counts {
    let queue = admin.queue("q");
    for batch in 0..batches {
        let tasks = [1, 2].map(|number| NewTask::new("x").id(format!("b{batch}-{number}")));
        queue.add_all(tasks.into()).await.unwrap();
        queue.act(&format!("b{batch}-2"), TaskAction::Cancel).await.unwrap();
    }

    // The tasks of unfinished batches are forgotten last, so the filler has to be one too.
    let filler = Vec::from_iter((1..=620).map(|number| format!("filler-{number}")));
    let mut tasks = Vec::from_iter(filler.iter().map(|id| NewTask::new("x").id(id)));
    let waiting = tasks.pop().unwrap();
    queue.add_all(tasks).await.unwrap();
    queue.cancel_all(Some("filler")).await.unwrap();
    queue.add(waiting).await.unwrap();

    admin.set_task_budget(1 << 30, 600).await.unwrap();
    let last = format!("b{}", batches - 1);
    eventually(|| async { queue.forgotten_failed(Some(&last)).await.unwrap() == 1 }).await;
    admin.set_task_budget(1 << 30, 6_000).await.unwrap();

    for ids in filler.chunks(256) {
        queue.forget(ids.to_vec()).await.unwrap();
    }
    queue.counts().await.unwrap()
}

/// Returns the number of forgotten failures in the whole queue.
async fn add_batches_and_throttle(admin: &Mesh) -> u64 {
    admin.queue("q").set_throttle(Throttle::default().concurrency(2)).await.unwrap();
    add_batches_with_forgotten_failures(admin, BATCHES).await.forgotten_failed
}

async fn assert_has_batches_and_throttle(queue: &Queue, failures: u64) {
    let counts = queue.counts().await.unwrap();
    assert_eq!((counts.waiting, counts.forgotten_failed), (BATCHES, failures));
    for batch in 0..BATCHES {
        let batch = format!("b{batch}");
        assert_eq!(queue.forgotten_failed(Some(&batch)).await.unwrap(), 1, "{batch}");
        assert_eq!(queue.forgotten_up_to(&batch).await.unwrap(), 2, "{batch}");
    }
    assert_eq!(queue.obstacles().await.unwrap().throttle, Throttle::default().concurrency(2));
}

pub(super) async fn done_claims(node: &Mesh) -> Vec<String> {
    let all = node.claims("").await.unwrap().into_iter();
    all.filter(|claim| claim.state == ClaimState::Done).map(|claim| claim.name).collect()
}

#[tokio::test(start_paused = true)]
async fn a_newer_backup_adds_its_throttles_and_the_forgotten_failures_of_all_batches() {
    let site = Site::new();
    let [ada, bob] = site.two(Grant::default()).await;
    let failures = add_batches_and_throttle(&ada).await;
    bob.back_up_with(site.path("newer"), Keys::Included).await.unwrap();
    bob.close().await;
    ada.close().await;

    let ada = site.recovered("older").await;
    let _bob = site.restored(2, "newer").await;
    site.until_restore_ends("newer").await;
    assert_has_batches_and_throttle(&ada.queue("q"), failures).await;
}

#[tokio::test(start_paused = true)]
async fn a_backup_between_a_restore_and_the_recovery_has_all_that_was_restored() {
    let site = Site::new();
    let [ada, bob] = site.two(Grant::default()).await;
    let failures = add_batches_and_throttle(&ada).await;
    ada.back_up_with(site.path("first"), Keys::Included).await.unwrap();
    bob.close().await;
    ada.close().await;

    let ada = site.restored(1, "first").await;
    let contents = ada.back_up_with(site.path("second"), Keys::Included).await.unwrap();
    assert_eq!(contents.claims, Some(1));
    ada.close().await;

    let ada = site.recovered("second").await;
    site.until_restore_ends("second").await;
    assert_eq!(done_claims(&ada).await, ["early"]);
    assert_has_batches_and_throttle(&ada.queue("q"), failures).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_may_not_vote_restores_its_done_claims_and_warns_about_its_tasks() {
    let site = Site::new();
    let [ada, guest] = site.two(Grant { may_lead: false, ..Grant::default() }).await;
    for name in ["free", "held"] {
        claim(&guest, name).await.unwrap().done().await.unwrap();
    }
    guest.queue("q").add(NewTask::new("x")).await.unwrap();
    let contents = guest.back_up_with(site.path("newer"), Keys::Included).await.unwrap();
    assert_eq!(contents.claims, Some(3));
    guest.close().await;
    ada.close().await;

    let ada = site.recovered("older").await;
    let mut held = claim(&ada, "held").await.unwrap();
    capture_warnings();
    let _guest = site.restored(2, "newer").await;

    // It takes no claim from a holder, but waits for it.
    let others_are_done = eventually(|| async { done_claims(&ada).await == ["early", "free"] });
    tokio::select! {
        () = others_are_done => {}
        () = held.keep() => panic!("the claim is lost"),
    }
    sleep(seconds(5)).await;
    held.renew().await.unwrap();
    held.release().await.unwrap();
    site.until_restore_ends("newer").await;
    assert_eq!(done_claims(&ada).await, ["early", "free", "held"]);

    assert_eq!(ada.queue("q").counts().await.unwrap().total(), 0);
    let warning = "the tasks of the backup are not merged | \
                   the pass of this node does not allow it to lead";
    let lines = take_lines();
    assert!(lines.iter().any(|line| line == warning), "{lines:?}");
}
