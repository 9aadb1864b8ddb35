//! What the list of unmerged work shows, with and without a data folder.

use knhk_mesh::admission::Grant;
use knhk_mesh::tasks::{Counts, NewTask, Rate, Stop, Throttle};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, Problem};
use knhk_mesh_testkit::{InTime, MINUTE, over, started, virtual_clock, within};
use tempfile::TempDir;
use tokio::time::sleep;

use super::cluster::{Cluster, address};
use super::copies::{until_copies, with_three_copies};
use super::restores::add_batches_with_forgotten_failures;
use super::{claim, seconds};

const RATE: Rate = Rate::new(100, seconds(1)).burst(5);

async fn unmerged_problem(node: &Mesh) -> Problem {
    within(MINUTE, async || {
        let problems = node.health().await.unwrap().problems;
        let found = problems.iter().find(|problem| problem.name() == "unmerged");
        found.cloned().ok_or(format!("{problems:?}"))
    })
    .await
}

/// Leaves a task at its second question, a batch with a forgotten failure, and limits.
async fn work_alone(node: &Mesh) -> Counts {
    let queue = node.queue("q");
    queue.add(NewTask::new("x").id("asks")).await.unwrap();
    let attempt = queue.take().in_time().await.unwrap();
    attempt.stop(Stop::NeedsInput("which branch?".into())).await.unwrap();
    queue.reply("asks", None, "main").await.unwrap();
    let attempt = queue.take().in_time().await.unwrap();
    attempt.stop(Stop::NeedsInput("force?".into())).await.unwrap();

    queue.set_throttle(Throttle::default().rate(RATE)).await.unwrap();
    add_batches_with_forgotten_failures(node, 1).await
}

#[tokio::test(start_paused = true)]
async fn questions_limits_and_forgotten_failures_of_a_retired_machine_are_listed_and_merged() {
    let (root, net, clock) = (TempDir::new().unwrap(), Network::in_memory(1), virtual_clock());
    let node = |i: usize| {
        let node = over(&net, i as u64).name(format!("n{i}")).bind(address(i));
        node.clock(clock.clone()).always_on(i == 0).data_dir(root.path().join(i.to_string()))
    };
    let cloud = started(node(0).found().join().await.unwrap()).await;
    let invitation = cloud.invite_admin(Grant::default()).await.unwrap();
    let ada = started(node(1).invitation(invitation).join().await.unwrap()).await;
    until_copies(&ada, &["n0", "n1"]).await;

    net.cut([address(0)], false);
    until_copies(&cloud, &["n0"]).await;
    let Counts { forgotten, forgotten_failed, .. } = work_alone(&cloud).await;
    cloud.vanish().await;
    net.heal();
    ada.recover_leaders(None).await.unwrap();
    ada.retire(cloud.node_id(), None).await.unwrap();

    let cloud = node(0).join().await.unwrap();
    let problem = unmerged_problem(&cloud).await;
    let Problem::Unmerged { tasks: 2, settings: 6, file: Some(file), .. } = &problem else {
        panic!("{problem:?}");
    };
    cloud.close().await;

    let text = std::fs::read_to_string(file).unwrap();
    let lines =
        Vec::from_iter(text.lines().map(|line| line.split(r#","record":"#).next().unwrap()));
    let settings = r#"{"kind":"settings","region":"","queue":"#;
    let task = r#"{"kind":"task","region":"","queue":"q","#;
    let progress = r#""question":"force?","replies":["main"]"#;
    for expected in [
        format!(r#"{settings}"","bytes":1073741824,"tasks":6000"#),
        // The same group decides for the region, so its budget is listed there too.
        r#"{"kind":"settings","region":"local","queue":"","bytes":1073741824,"tasks":6000"#.into(),
        format!(r#"{settings}"q","rate":"100/s","burst":5,"forgotten":{forgotten}"#),
        format!(r#"{task}"id":"asks","state":"waiting","body":"x",{progress}"#),
        format!(r#"{task}"id":"b0-1","state":"waiting","body":"x""#),
        format!(r#"{settings}"q","forgotten_failed":{forgotten_failed}"#),
        format!(r#"{settings}"q","batch":"b0","forgotten_failed":1"#),
        format!(r#"{settings}"q","batch":"b0","forgotten_up_to":2"#),
    ] {
        assert!(lines.contains(&&*expected), "{expected} is not among {lines:#?}");
    }

    let merged = ada.merge_unmerged(file, None).await.unwrap();
    assert_eq!((merged.merged + merged.known, merged.left), (8, 0), "{merged:?}");
    let queue = ada.queue("q");
    let asks = queue.get("asks").await.unwrap();
    assert_eq!((asks.question.as_deref(), &*asks.replies[0].text), (Some("force?"), "main"));
    assert_eq!(queue.forgotten_failed(Some("b0")).await.unwrap(), 1);
    assert_eq!(queue.forgotten_up_to("b0").await.unwrap(), 2);
    assert_eq!(queue.obstacles().await.unwrap().throttle.rate, Some(RATE));
    assert_eq!(ada.task_budget().await.unwrap().tasks, 6_000);

    let again = ada.merge_unmerged(file, None).await.unwrap();
    assert_eq!((again.merged, again.known, again.left), (0, 8, 0), "{again:?}");
}

#[tokio::test(start_paused = true)]
async fn a_member_without_a_data_folder_reports_how_many_tasks_were_not_merged() {
    let cluster = with_three_copies(Cluster::without_disks("Aaa").await).await;
    let [_, ada, bob] = &cluster.nodes[..] else { unreachable!() };
    claim(bob, "shared").await.unwrap().done().await.unwrap();
    cluster.net.cut([address(1)], false);
    sleep(seconds(5)).await;
    ada.recover_leaders(None).await.unwrap();
    let tasks = |body: &'static str| ["a", "b", "c"].map(|id| NewTask::new(body).id(id)).into();
    ada.queue("q").add_all(tasks("of ada")).await.unwrap();
    bob.queue("q").add_all(tasks("of bob")).await.unwrap();

    cluster.net.heal();
    let problem = unmerged_problem(bob).await;
    let Problem::Unmerged { tasks: 3, results: 0, claims: 0, file: None, .. } = &problem else {
        panic!("{problem:?}");
    };
    assert!(problem.to_string().ends_with("a restart ends this notice"), "{problem}");
    assert_eq!(ada.queue("q").get("a").await.unwrap().body, "of ada".into());
}
