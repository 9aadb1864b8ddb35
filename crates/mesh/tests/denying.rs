//! A denial keeps the records and the results that the denying node holds.

use std::time::Duration;

use knhk_mesh::admission::{Denial, Grant};
use knhk_mesh::clock::WallMs;
use knhk_mesh::leaders::Action;
use knhk_mesh::tasks::{NewTask, TaskState};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, key_file};
use knhk_mesh_testkit::{agree, eventually, invited, over, started};
use tempfile::TempDir;
use tokio::time::sleep;

const HOUR: Duration = Duration::from_secs(3_600);

async fn founder(net: &Network, folder: &TempDir) -> Mesh {
    let node = over(net, 1).always_on(true).region("us").data_dir(folder.path());
    let node = started(node.found().join().await.unwrap()).await;
    eventually(|| async { node.claims("").await.is_ok() }).await;
    node
}

/// Lets `worker` take the next task of the queue `q`, and finish it.
async fn work(worker: &Mesh, result: &'static str) {
    eventually(|| async { worker.claims("").await.is_ok() }).await;
    worker.queue("q").take().await.unwrap().finish(result).await.unwrap();
}

/// The state of a task, and whether its result can be read; `None` if the task is hidden.
async fn task(node: &Mesh, id: &str) -> Option<(TaskState, bool)> {
    let task = node.queue("q").get(id).await.ok()?;
    Some((task.state, task.result.is_some()))
}

fn denial(founder: &Mesh, folder: &TempDir, node: &Mesh) -> Denial {
    let key = key_file::load(&folder.path().join("operator.key")).unwrap();
    Denial::sign(&key, &founder.mesh_id(), node.node_id(), WallMs(1))
}

#[tokio::test(start_paused = true)]
async fn finished_work_stays_until_a_freeze_and_the_rest_goes() {
    let (net, folder) = (Network::in_memory(1), TempDir::new().unwrap());
    let cloud = founder(&net, &folder).await;
    let ada = invited(over(&net, 2).region("us"), &cloud).await;
    let laptop = invited(over(&net, 3).region("us"), &cloud).await;
    let id = laptop.node_id();

    laptop.set("design", "notes").await.unwrap();
    cloud.queue("q").add(NewTask::new("x").id("worked")).await.unwrap();
    work(&laptop, "paid").await;
    laptop.queue("q").add(NewTask::new("x").id("added")).await.unwrap();
    work(&ada, "done").await;
    laptop.queue("q").add(NewTask::new("x").id("unfinished")).await.unwrap();
    laptop.act_on_claim("deploy", 1, Action::Take(HOUR)).await.unwrap().unwrap();
    agree(&[&cloud, &ada, &laptop].map(Mesh::clone)).await;

    let shows = async |is_kept: bool| {
        let done = Some((TaskState::Done, true));
        let worked = if is_kept { done } else { Some((TaskState::Failed, false)) };
        eventually(|| async {
            ada.get("design").await.unwrap().is_some() == is_kept
                && task(&ada, "worked").await == worked
                && task(&ada, "added").await == if is_kept { done } else { None }
                && task(&ada, "unfinished").await.is_none()
        })
        .await;
    };
    assert!(cloud.deny(denial(&cloud, &folder, &laptop)).await.unwrap());
    shows(true).await;
    // A task that is only hidden would be listed, and would count for the budget.
    eventually(|| async {
        let all = ada.changes_by(id, WallMs(0), 100).await.unwrap();
        all.changes.iter().filter(|change| change.action == "added").count() == 1
    })
    .await;
    drop(ada.claim("deploy", HOUR).await.unwrap());

    assert!(cloud.freeze(id, None).await.unwrap());
    shows(false).await;
    assert!(cloud.unfreeze(id, None).await.unwrap());
    shows(true).await;

    cloud.freeze(id, None).await.unwrap();
    assert!(cloud.deny(denial(&cloud, &folder, &laptop)).await.unwrap());
    shows(false).await;
    eventually(|| async { ada.records_of(id).await.unwrap() == 0 }).await;
}

#[tokio::test(start_paused = true)]
async fn what_a_thief_does_before_the_leader_hears_of_the_denial_does_not_count() {
    let net = Network::in_memory(2);
    let folders = [(); 2].map(|()| TempDir::new().unwrap());
    let cloud = founder(&net, &folders[0]).await;
    let invitation = cloud.invite_admin(Grant::default()).await.unwrap();
    let ada = over(&net, 2).region("us").data_dir(folders[1].path()).invitation(invitation);
    let ada = started(ada.join().await.unwrap()).await;
    let laptop = invited(over(&net, 3).region("us"), &cloud).await;
    sleep(Duration::from_secs(30)).await;

    for id in ["honest", "stolen"] {
        cloud.queue("q").add(NewTask::new("x").id(id)).await.unwrap();
    }
    laptop.set("design", "notes").await.unwrap();
    work(&laptop, "paid").await;
    agree(&[&cloud, &ada, &laptop].map(Mesh::clone)).await;
    sleep(Duration::from_secs(10)).await;

    // Ada reads the results from her copy of the log.
    net.cut([ada.local_addr()], false);
    let denial = ada.sign_denial(laptop.node_id(), true).await.unwrap();
    let outcome = ada.deny_with_key(denial, None).await.unwrap();
    assert!(outcome.is_new && !outcome.lacks_results, "{outcome:?}");
    sleep(Duration::from_secs(30)).await;
    laptop.set("design", "by the thief").await.unwrap();
    work(&laptop, "forged").await;
    agree(&[&cloud, &laptop].map(Mesh::clone)).await;

    net.heal();
    eventually(|| async { cloud.denials().await.unwrap().len() == 1 }).await;
    agree(&[&cloud, &ada].map(Mesh::clone)).await;
    eventually(|| async { cloud.queue("q").counts().await.unwrap().failed == 1 }).await;
    assert_eq!(cloud.get("design").await.unwrap().unwrap().value, "notes");
    assert_eq!(task(&cloud, "honest").await, Some((TaskState::Done, true)));
    assert_eq!(task(&cloud, "stolen").await, Some((TaskState::Failed, false)));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_away_keeps_what_others_hold_or_says_that_it_could_not_ask() {
    for is_back in [true, false] {
        let (net, folder) = (Network::in_memory(4), TempDir::new().unwrap());
        let cloud = founder(&net, &folder).await;
        let invitation = cloud.invite_admin(Grant::default()).await.unwrap();
        let ada = over(&net, 2).region("us").invitation(invitation).join().await.unwrap();
        let laptop = invited(over(&net, 3).region("us"), &cloud).await;
        agree(&[&cloud, &ada, &laptop].map(Mesh::clone)).await;

        net.cut([ada.local_addr()], false);
        for number in 0..20 {
            laptop.set(format!("k/{number}"), "v").await.unwrap();
        }
        eventually(|| async { cloud.list("k/").await.unwrap().len() == 20 }).await;
        sleep(Duration::from_secs(1)).await;
        if is_back {
            net.heal();
        }

        let denial = ada.sign_denial(laptop.node_id(), true).await.unwrap();
        let outcome = ada.deny_with_key(denial, None).await.unwrap();
        assert_eq!(outcome.may_lack_records, !is_back);
        if is_back {
            eventually(|| async { cloud.denials().await.unwrap().len() == 1 }).await;
            agree(&[&cloud, &ada].map(Mesh::clone)).await;
            assert_eq!(cloud.list("k/").await.unwrap().len(), 20);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_of_another_region_says_what_is_kept_there() {
    for is_reached in [true, false] {
        let (net, folder) = (Network::in_memory(3), TempDir::new().unwrap());
        let cloud = founder(&net, &folder).await;
        let ada = invited(over(&net, 2).region("eu"), &cloud).await;
        let laptop = invited(over(&net, 3).region("eu"), &cloud).await;
        laptop.region().set("design", "notes").await.unwrap();
        eventually(|| async { ada.region().get("design").await.unwrap().is_some() }).await;
        agree(&[&cloud, &ada, &laptop].map(Mesh::clone)).await;

        if !is_reached {
            net.cut([ada.local_addr()], false);
        }
        let outcome = cloud.deny_with_key(denial(&cloud, &folder, &laptop), None).await.unwrap();
        if !is_reached {
            assert_eq!(outcome.unreached_region.as_deref(), Some("eu"));
        }

        net.heal();
        eventually(|| async { ada.denials().await.unwrap().len() == 1 }).await;
        agree(&[&cloud, &ada].map(Mesh::clone)).await;
        assert_eq!(ada.region().get("design").await.unwrap().is_some(), is_reached);
    }
}
