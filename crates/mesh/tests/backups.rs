//! A backup brings a mesh back, and a copy of a folder loses no write.

use std::path::{Path, PathBuf};
use std::time::Duration;

use knhk_mesh::clock::WallClock;
use knhk_mesh::leaders::ClaimState;
use knhk_mesh::status::Phase;
use knhk_mesh::storage::backup::{self, Keys, RestoreError, Trust};
use knhk_mesh::tasks::{NewTask, TaskState};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{ClaimError, Mesh, MeshBuilder, WriteError};
use knhk_mesh_testkit::{agree, eventually, invited, over, problem_names, started, virtual_clock};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

const HOUR: Duration = Duration::from_secs(3_600);

/// The folders and the network of one test.
struct Site {
    root: TempDir,
    net: Network,
    clock: WallClock,
}

impl Site {
    fn new() -> Self {
        let root = TempDir::new().unwrap();
        let clock = virtual_clock();
        Site { root, net: Network::in_memory(1), clock }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn node(&self, number: u64, folder: &str) -> MeshBuilder {
        let node = over(&self.net, number).bind(([10, 0, 0, number as u8], 9_000));
        node.clock(self.clock.clone()).data_dir(self.path(folder))
    }

    /// A founder, which is the only voter, and a member.
    async fn two(&self) -> [Mesh; 2] {
        let ada = started(self.node(1, "ada").found().join().await.unwrap()).await;
        let bob = started(invited(self.node(2, "bob"), &ada).await).await;
        agree(&[ada.clone(), bob.clone()]).await;
        [ada, bob]
    }

    async fn restored(&self, number: u64, file: &str, folder: &str) -> Mesh {
        backup::restore_with_keys(&self.path(file), &self.path(folder), Trust::AskPeers).unwrap();
        self.node(number, folder).join().await.unwrap()
    }
}

/// Does the task `name`, and returns its fence.
async fn finish(node: &Mesh, name: &str) -> u64 {
    eventually(|| async { node.claims("").await.is_ok() }).await;
    let claim = node.claim(name, HOUR).await.unwrap();
    let fence = claim.fence();
    claim.done().await.unwrap();
    fence
}

async fn is_done(node: &Mesh, name: &str) -> bool {
    let all = node.claims(name).await.unwrap_or_default();
    all.iter().any(|claim| claim.state == ClaimState::Done)
}

fn holds(file: &Path, text: &[u8]) -> bool {
    std::fs::read(file).unwrap().windows(text.len()).any(|window| window == text)
}

#[tokio::test(start_paused = true)]
async fn one_backup_brings_back_all_results_and_done_tasks_and_no_fence_twice() {
    let site = Site::new();
    let [ada, bob] = site.two().await;
    bob.set("result", "of bob").await.unwrap();
    finish(&bob, "before").await;
    agree(&[ada.clone(), bob.clone()]).await;
    let contents = ada.back_up_with(site.path("monday"), Keys::Included).await.unwrap();
    assert_eq!((contents.claims, contents.was_alone), (Some(1), false));
    assert_eq!(backup::inspect(&site.path("monday")).unwrap(), Some(contents));
    bob.close().await;
    ada.close().await;
    // The mesh goes on after the backup, and its voters are recovered four times.
    let mut last = 0;
    for round in 0..4 {
        std::fs::remove_file(site.path("ada/leaders.redb")).unwrap();
        let ada = started(site.node(1, "ada").join().await.unwrap()).await;
        ada.recover_leaders(None).await.unwrap();
        last = finish(&ada, &format!("after-{round}")).await;
        ada.close().await;
    }
    for folder in ["first", "second"] {
        let ada = site.restored(1, "monday", folder).await;
        assert_eq!(ada.get("result").await.unwrap().unwrap().value, "of bob");
        sleep(Duration::from_secs(20)).await;
        assert_eq!(ada.status().await.unwrap().phase, Phase::Recovering);
        assert_eq!(problem_names(&ada).await, ["restored"]);
        ada.recover_leaders(None).await.unwrap();
        ada.set("works", "again").await.unwrap();
        let fence = finish(&ada, "new").await;
        assert!(fence > last && fence < 1 << 53, "{fence} after {last}");
        last = fence;
        assert!(matches!(ada.claim("before", HOUR).await, Err(ClaimError::Taken(_))));
        eventually(|| async { !site.path(folder).join("restored").exists() }).await;
        assert!(!problem_names(&ada).await.contains(&"restored"));
        ada.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_task_that_only_the_newest_backup_knows_stays_done() {
    let site = Site::new();
    let [ada, bob] = site.two().await;
    ada.back_up_with(site.path("older"), Keys::Included).await.unwrap();
    eventually(|| async { ada.copies().await.unwrap()[0].current.len() == 2 }).await;
    finish(&ada, "between").await;
    // A node that is no voter asks the leader.
    let newer = bob.back_up_with(site.path("newer"), Keys::Included).await.unwrap();
    assert_eq!(newer.claims, Some(1));
    // It ends as in a crash, without handing the lead over.
    drop(ada);
    sleep(Duration::from_secs(5)).await;
    let without = bob.back_up_with(site.path("without"), Keys::LeftOut).await.unwrap();
    assert_eq!(without.claims, Some(1), "a learner has its own log");
    bob.close().await;
    let nodes = [site.restored(1, "older", "a").await, site.restored(2, "newer", "b").await];
    for node in &nodes {
        node.set("ready", "yes").await.unwrap();
    }
    nodes[0].recover_leaders(None).await.unwrap();
    eventually(|| is_done(&nodes[0], "between")).await;
}

#[tokio::test(start_paused = true)]
async fn a_newer_backup_adds_its_tasks_and_results_and_nothing_that_was_cleared_since() {
    let mut site = Site::new();
    let [ada, bob] = site.two().await;
    let add = async |queue: &str, task: NewTask| {
        eventually(|| async { ada.queue(queue).add(task.clone()).await.is_ok() }).await;
        sleep(Duration::from_secs(1)).await;
    };
    add("cleared", NewTask::new("x")).await;
    add("q", NewTask::new("1").id("first")).await;
    add("q", NewTask::new("2").id("second").after("first")).await;
    ada.back_up_with(site.path("older"), Keys::Included).await.unwrap();
    ada.queue("q").take().await.unwrap().finish("result").await.unwrap();
    add("q", NewTask::new("3").id("third").after("second")).await;
    ada.claim("short", HOUR).await.unwrap().done_for(HOUR).await.unwrap();
    bob.back_up_with(site.path("newer"), Keys::Included).await.unwrap();

    // A paused clock runs hours ahead while nodes wait for their disks, and the claim would end.
    let backed_up_at = site.clock.now();
    bob.close().await;
    ada.close().await;
    site.clock = WallClock::virtual_from(backed_up_at);

    let ada = site.restored(1, "older", "a").await;
    ada.recover_leaders(None).await.unwrap();
    // The start reaches the disk only after the recovery, and the new voters are announced then.
    let ada = started(ada).await;
    ada.queue("cleared").take().await.unwrap().finish("").await.unwrap();
    ada.queue("cleared").clear().await.unwrap();
    let _bob = site.restored(2, "newer", "b").await;
    eventually(|| is_done(&ada, "short")).await;
    assert!(ada.claims("short").await.unwrap()[0].left <= HOUR);
    let queue = ada.queue("q");
    assert_eq!(queue.get("first").await.unwrap().result, Some("result".into()));
    assert_eq!(queue.get("third").await.unwrap().state, TaskState::Waiting);
    assert_eq!(queue.counts().await.unwrap().ready, 1);
    assert_eq!(ada.queue("cleared").counts().await.unwrap().total(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_later_backup_of_a_stale_learner_does_not_hide_the_tasks_of_an_earlier_one() {
    let site = Site::new();
    let [ada, bob] = site.two().await;
    let add = async |id: &str| ada.queue("q").add(NewTask::new("x").id(id)).await.is_ok();
    eventually(|| async { ada.copies().await.unwrap()[0].current.len() == 2 }).await;
    eventually(|| add("first")).await;
    sleep(Duration::from_secs(5)).await;
    bob.close().await;
    assert!(add("second").await);
    ada.back_up_with(site.path("earlier"), Keys::Included).await.unwrap();
    ada.close().await;
    let bob = site.node(2, "bob").join().await.unwrap();
    bob.back_up_with(site.path("later"), Keys::Included).await.unwrap();
    bob.close().await;

    let key = knhk_mesh::key_file::load(&site.path("ada/operator.key")).unwrap();
    let bob = site.restored(2, "later", "b").await;
    bob.recover_leaders(Some(&key)).await.unwrap();
    let bob = started(bob).await;
    let _ada = site.restored(1, "earlier", "a").await;
    eventually(|| async { bob.queue("q").counts().await.is_ok_and(|all| all.waiting == 2) }).await;
}

#[tokio::test(start_paused = true)]
async fn members_send_the_operator_to_the_restored_voter_and_not_to_themselves() {
    let site = Site::new();
    let [ada, bob] = site.two().await;
    finish(&ada, "before").await;
    ada.back_up_with(site.path("file"), Keys::Included).await.unwrap();
    drop(ada);
    sleep(Duration::from_secs(5)).await;
    let ada = site.restored(1, "file", "again").await;
    eventually(|| async { problem_names(&bob).await == ["copied_folder"] }).await;
    let advice = bob.health().await.unwrap().problems[0].to_string();
    assert!(advice.contains("recover --yes` on ") && !advice.contains("this node"), "{advice}");
    eventually(|| async { problem_names(&ada).await == ["restored"] }).await;
    ada.recover_leaders(None).await.unwrap();
    let _ada = started(ada).await;
    eventually(|| is_done(&bob, "before")).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_restored_beside_its_leader_needs_no_command() {
    let site = Site::new();
    let [ada, bob] = site.two().await;
    bob.back_up_with(site.path("file"), Keys::Included).await.unwrap();
    bob.incr("n", 2).await.unwrap();
    agree(&[ada.clone(), bob.clone()]).await;
    bob.close().await;
    let bob = site.restored(2, "file", "again").await;
    bob.incr("n", 1).await.unwrap();
    assert_eq!(bob.counter("n").await.unwrap(), Some(3));
    assert_eq!(finish(&bob, "task").await, 1);
    eventually(|| async { problem_names(&bob).await.is_empty() }).await;
}

#[tokio::test(start_paused = true)]
async fn a_backup_has_the_keys_that_were_asked_for_and_they_replace_no_others() {
    let site = Site::new();
    let [ada, bob] = site.two().await;
    ada.back_up_with(site.path("plain"), Keys::LeftOut).await.unwrap();
    ada.back_up(site.path("usual")).await.unwrap();
    ada.back_up_with(site.path("secret"), Keys::Included).await.unwrap();
    bob.close().await;
    let restore = |file, folder| {
        backup::restore_with_keys(&site.path(file), &site.path(folder), Trust::Newest)
    };
    restore("secret", "new").unwrap();
    for name in ["node.key", "operator.key"] {
        let text = std::fs::read_to_string(site.path("ada").join(name)).unwrap();
        let secret = text.lines().last().unwrap().as_bytes();
        assert_eq!(holds(&site.path("usual"), secret), name == "node.key");
        assert!(holds(&site.path("secret"), secret) && holds(&site.path("new").join(name), secret));
        assert!(
            !holds(&site.path("plain"), secret) && !holds(&site.path("new/state.redb"), secret)
        );
    }
    assert!(restore("plain", "other").unwrap_err().to_string().contains("no keys"));
    std::fs::remove_file(site.path("bob/state.redb")).unwrap();
    assert!(matches!(restore("secret", "bob"), Err(RestoreError::Copy(_))));
    assert!(!site.path("bob/operator.key").exists());
}

#[tokio::test(start_paused = true)]
async fn the_only_member_waits_for_members_that_joined_later_until_its_leaders_are_recovered() {
    let site = Site::new();
    let ada = started(site.node(1, "ada").found().join().await.unwrap()).await;
    ada.incr("n", 1).await.unwrap();
    assert!(ada.back_up_with(site.path("file"), Keys::Included).await.unwrap().was_alone);
    ada.close().await;
    let ada = site.restored(1, "file", "again").await;
    tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    assert_eq!(ada.status().await.unwrap().phase, Phase::Recovering);
    ada.recover_leaders(None).await.unwrap();
    ada.incr("n", 1).await.unwrap();
    assert_eq!(ada.counter("n").await.unwrap(), Some(2));
}

#[tokio::test(start_paused = true)]
async fn a_clone_and_its_original_lose_no_write_that_they_acknowledged() {
    let site = Site::new();
    let [ada, bob] = site.two().await;
    bob.close().await;
    std::fs::create_dir(site.path("clone")).unwrap();
    for file in std::fs::read_dir(site.path("bob")).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), site.path("clone").join(file.file_name())).unwrap();
    }
    let bob = started(site.node(2, "bob").join().await.unwrap()).await;
    let mut acknowledged = vec!["since the copy".to_owned()];
    bob.set(&acknowledged[0], "v").await.unwrap();
    sleep(Duration::from_secs(2)).await;
    let clone = site.node(3, "clone").join().await.unwrap();
    let end = Instant::now() + Duration::from_secs(8);
    for round in (0..).take_while(|round| *round < 10 || Instant::now() < end) {
        for (name, node) in [("clone", &clone), ("bob", &bob)] {
            let key = format!("{name}/{round}");
            match node.set(&key, "v").await {
                Ok(_) => acknowledged.push(key),
                Err(why) => assert_eq!((name, why), ("clone", WriteError::KeyInUse)),
            }
        }
        sleep(Duration::from_millis(200)).await;
    }
    eventually(|| async { !clone.is_yielding().await }).await;
    assert_eq!(problem_names(&clone).await.first(), Some(&"key_in_use"));
    agree(&[ada.clone(), bob]).await;
    for key in acknowledged {
        assert!(ada.get(&key).await.unwrap().is_some(), "{key} is lost");
    }
}

#[tokio::test(start_paused = true)]
async fn the_backup_of_a_member_that_reaches_nobody_is_incomplete() {
    let site = Site::new();
    let [ada, bob] = site.two().await;
    eventually(|| async { ada.copies().await.unwrap()[0].current.len() == 2 }).await;

    // It ends as in a crash, without handing the lead over.
    drop(ada);
    sleep(Duration::from_secs(120)).await;

    let error = bob.back_up(site.path("file")).await.unwrap_err();
    assert!(matches!(error, backup::BackupError::Incomplete(gaps) if gaps.records), "{error}");
    assert!(site.path("file").exists());
}
