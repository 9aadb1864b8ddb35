//! Quotas warn at 80 %, refuse at 100 %, and have room again after their remedies.

use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh::config::Config;
use knhk_mesh::health::{Quota, QuotaKind};
use knhk_mesh::identity::Scope;
use knhk_mesh::tasks::NewTask;
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Agent, Mesh, SendError, WriteError};
use knhk_mesh_testkit::{InTime, agree, eventually, on, problem_names, sized, virtual_clock};
use tokio::time::sleep;

use super::{TTL, is_well, node, node_with, shows};

async fn quota(node: &Mesh, kind: QuotaKind) -> Quota {
    node.health().await.unwrap().quotas.into_iter().find(|quota| quota.kind == kind).unwrap()
}

async fn pair() -> [Mesh; 2] {
    pair_with_small_room([false; 2]).await
}

async fn pair_with_small_room(is_small: [bool; 2]) -> [Mesh; 2] {
    let hub = MemoryHub::new();
    let ada = on(&hub, 1).name("ada").small_room(is_small[0]).join().await.unwrap();
    let bob = on(&hub, 2).name("bob").small_room(is_small[1]).seed(ada.local_addr());
    let bob = bob.join().await.unwrap();
    eventually(|| async { ada.find_node("bob").await.is_ok() }).await;
    [ada, bob]
}

#[tokio::test(start_paused = true)]
async fn large_values_warn_at_four_fifths_and_keys_that_any_node_deletes_make_room() {
    let [ada, bob] = pair_with_small_room([true; 2]).await;
    let set = async |n: usize| ada.set(format!("key-{n}"), [7; 2_000]).await;
    for n in 0..256 {
        assert_eq!(problem_names(&ada).await.contains(&"quota"), n >= 205, "{n}");
        set(n).await.unwrap();
    }
    assert!(matches!(set(256).await, Err(WriteError::QuotaExceeded { .. })));
    assert!(
        shows(&ada, "quota").await.contains("100 % of its quota for values of more than 1 KiB")
    );
    agree(&[ada.clone(), bob.clone()]).await;
    for n in 0..60 {
        [&ada, &bob][n % 2].delete(format!("key-{n}")).await.unwrap();
    }
    is_well(&ada).await;
    assert_eq!(quota(&ada, QuotaKind::LargeValues(Scope::Mesh)).await.used, 196);
    set(256).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn one_member_with_the_small_room_limits_all_and_both_say_so() {
    let [ada, bob] = pair_with_small_room([false, true]).await;
    assert!(shows(&ada, "other_room").await.contains("is false here and not on bob"));
    assert!(shows(&bob, "other_room").await.contains("is true here and not on ada"));
    assert_eq!(quota(&ada, QuotaKind::LargeValues(Scope::Mesh)).await.limit, 256);
    bob.depart(true).await.unwrap();
    is_well(&ada).await;
    assert_eq!(quota(&ada, QuotaKind::LargeValues(Scope::Mesh)).await.limit, 1_792);
}

#[tokio::test(start_paused = true)]
async fn a_new_mesh_reports_the_limit_of_tasks_that_applies_to_its_first_task() {
    let ada = on(&MemoryHub::new(), 1).join().await.unwrap();
    ada.init_leaders(None).await.unwrap();
    sleep(TTL).await;
    assert_eq!(quota(&ada, QuotaKind::Tasks(Scope::Mesh)).await.limit, 5 << 29);
}

#[tokio::test(start_paused = true)]
async fn small_values_count_in_their_scope_until_they_expire() {
    let clock = virtual_clock();
    let ada = on(&MemoryHub::new(), 1).clock(clock).small_room(true).join().await.unwrap();
    for n in 0..13_200 {
        ada.region().set_with_ttl(format!("key-{n}"), "value", TTL).await.unwrap();
    }
    assert!(shows(&ada, "quota").await.contains("in its region (13200 of 16384)"));
    assert_eq!(quota(&ada, QuotaKind::SmallValues(Scope::Mesh)).await.used, 0);
    sleep(TTL).await;
    is_well(&ada).await;
}

#[tokio::test(start_paused = true)]
async fn mail_that_nobody_reads_shows_at_both_ends_until_it_is_read() {
    let [ada, bob] = pair().await;
    let mut sent = 0;
    let refusal = loop {
        match ada.send("eve@bob", vec![7; 64_000]).await {
            Ok(_) => sent += 1,
            Err(refusal) => break refusal,
        }
    };
    assert!(matches!(refusal, SendError::Write(WriteError::OutboxFull { .. })));
    assert!(quota(&ada, QuotaKind::Outbox).await.share() > 0.99);
    assert!(shows(&ada, "quota").await.contains("messages that wait for bob"));
    assert!(shows(&ada, "inbox_full").await.contains("messages for eve@bob"));
    assert!(quota(&bob, QuotaKind::Inbox).await.share() > 0.98);
    assert!(shows(&bob, "quota").await.contains("`knhk-mesh inbox --as eve`"));
    ada.send("coder@bob", "urgent").await.unwrap();
    assert_eq!(bob.named("coder").inbox().next().in_time().await.unwrap().payload, "urgent");
    let mut inbox = bob.named("eve").inbox();
    for _ in 0..sent {
        inbox.next().in_time().await.unwrap();
    }
    is_well(&ada).await;
    is_well(&bob).await;
}

#[tokio::test(start_paused = true)]
async fn agents_their_skills_and_their_keys_have_room_again_when_they_are_detached() {
    let ada = on(&MemoryHub::new(), 1).join().await.unwrap();
    let attach = |n: usize, skills: &[&str]| ada.attach(Agent::new(format!("a{n}"), skills));
    let many = Vec::from_iter((0..13_108).map(|n| attach(n, &[]).unwrap()));
    assert!(shows(&ada, "quota").await.contains("agents (13108 of 16384)"));
    drop(many);
    is_well(&ada).await;

    let with_skills = |n: usize| {
        let skills = Vec::from_iter((0..16).map(|skill| format!("s{n}-{skill}")));
        attach(n, &Vec::from_iter(skills.iter().map(String::as_str)))
    };
    let skilled = Vec::from_iter((0..8).map(|n| with_skills(n).unwrap()));
    assert!(with_skills(8).is_err());
    assert!(shows(&ada, "quota").await.contains("skills (128 of 128)"));
    drop(skilled);
    is_well(&ada).await;

    let reporter = with_skills(8).unwrap();
    (0..26).for_each(|n| reporter.report(&format!("key{n}"), 1).unwrap());
    assert!(shows(&ada, "quota").await.contains("keys of reports (26 of 32)"));
    drop(reporter);
    is_well(&ada).await;
}

#[tokio::test(start_paused = true)]
async fn the_leader_tells_each_node_its_room_for_claims_which_released_ones_give_back() {
    let [ada, bob] = pair().await;
    ada.init_leaders(None).await.unwrap();
    eventually(|| async { !bob.leaders().is_empty() }).await;
    let room = async |node: &Mesh| {
        sleep(Duration::from_secs(1)).await;
        let Quota { used, limit, .. } = quota(node, QuotaKind::Claims(Scope::Mesh)).await;
        (used, limit)
    };
    let _kept = bob.claim("kept", TTL).await.unwrap();
    let held = bob.claim("held", TTL).await.unwrap();
    assert_eq!([room(&ada).await, room(&bob).await], [(0, 131_071), (2, 131_072)]);
    held.release().await.unwrap();
    assert_eq!(room(&bob).await, (1, 131_072));
}

#[tokio::test(start_paused = true)]
async fn ephemeral_members_take_links_until_they_stop() {
    let net = Network::in_memory(1);
    let ada = node_with(&net, 0, Config { max_links: 2, ..Config::default() });
    let ada = ada.found().join().await.unwrap();
    let mut guests = Vec::new();
    for i in 1..3 {
        assert_eq!(problem_names(&ada).await, [""; 0]);
        let invitation = ada.invite_ephemeral(Grant::default()).await.unwrap();
        guests.push(node(&net, i).invitation(invitation).join().await.unwrap());
    }
    assert!(shows(&ada, "quota").await.contains("ephemeral members (2 of 2)"));
    guests[0].close().await;
    is_well(&ada).await;
}

#[tokio::test(start_paused = true)]
async fn unfinished_tasks_warn_at_their_author_and_at_the_leader() {
    let hub = MemoryHub::new();
    let ada = on(&hub, 1).name("ada").join().await.unwrap();
    ada.init_leaders(None).await.unwrap();
    let bob = on(&hub, 2).name("bob").seed(ada.local_addr()).join().await.unwrap();
    eventually(|| async { bob.workers().await.is_ok() }).await;
    let scale = sized(1, 4);
    // A sixth of it is for one queue.
    ada.set_task_budget((96 * scale) << 20, 1 << 20).await.unwrap();
    let tasks = |count| Vec::from_iter((0..count).map(|_| NewTask::new(vec![7; 4_000])));
    bob.queue("q").add_all(tasks(3_000 * scale)).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert!((0.7..0.8).contains(&quota(&bob, QuotaKind::Tasks(Scope::Mesh)).await.share()));
    assert!(!problem_names(&bob).await.contains(&"quota"));
    bob.queue("q").add_all(tasks(250 * scale)).await.unwrap();
    for node in [&ada, &bob] {
        assert!(shows(node, "quota").await.contains("tasks of bob in the queue q use 8"));
    }
}

#[tokio::test]
async fn the_number_of_files_warns_at_four_fifths() {
    let folder = tempfile::tempdir().unwrap();
    let files = folder.path().join("files/mesh");
    std::fs::create_dir_all(&files).unwrap();
    // A node counts what it finds in its folder.
    for number in 0..7_999 {
        std::fs::write(files.join(format!("{number:064x}-1")), "x").unwrap();
    }
    let ada = on(&MemoryHub::new(), 1).data_dir(folder.path()).join().await.unwrap();
    let of_files = async || {
        let problems = ada.health().await.unwrap().problems;
        problems.iter().find(|problem| problem.subject() == "file_count").map(ToString::to_string)
    };
    assert_eq!(of_files().await, None);
    ada.put_file("f", &b"one more"[..], None).await.unwrap();
    assert!(of_files().await.unwrap().contains("files (8000 of 10000)"));
    assert_eq!(quota(&ada, QuotaKind::TaskContents).await.limit, 500_000);
    assert_eq!(quota(&ada, QuotaKind::Calls).await.used, 0);
    assert!(quota(&ada, QuotaKind::Disk).await.limit > 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_frees_deletions_early_names_the_offline_member_until_it_is_retired() {
    let (net, clock) = (Network::in_memory(1), virtual_clock());
    let folders = [(); 2].map(|()| tempfile::TempDir::new().unwrap());
    let small = |n: u8| {
        let folder = folders[usize::from(n)].path();
        node(&net, n).clock(clock.clone()).small_room(true).data_dir(folder)
    };
    let ada = small(0).found().join().await.unwrap();
    let invitation = ada.invite(Grant::default()).await.unwrap();
    let bob = small(1).invitation(invitation).join().await.unwrap();
    agree(&[ada.clone(), bob.clone()]).await;
    bob.close().await;
    sleep(TTL).await;

    // The small slots and the eight spare ones keep a deletion each.
    for n in 0..16_384 + 9 {
        if n == 16_384 + 7 {
            assert!(!problem_names(&ada).await.contains(&"deletions_freed"));
        }
        ada.set(format!("key-{n}"), "v").await.unwrap();
        ada.delete(format!("key-{n}")).await.unwrap();
    }
    let text = shows(&ada, "deletions_freed").await;
    assert!(text.contains("while bob was offline"), "{text}");
    assert!(ada.health().await.unwrap().can_write);

    // The warning outlasts a restart.
    ada.close().await;
    let ada = small(0).found().join().await.unwrap();
    assert_eq!(shows(&ada, "deletions_freed").await, text);

    ada.retire(bob.node_id(), None).await.unwrap();
    eventually(|| async { !problem_names(&ada).await.contains(&"deletions_freed") }).await;
}
