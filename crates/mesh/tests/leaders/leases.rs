//! How leases are kept and ended: many at once, and across a cut.

use knhk_mesh::admission::Grant;
use knhk_mesh::leaders::ClaimState;
use knhk_mesh::tasks::{NewTask, TaskAction};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{ClaimError, Mesh, Rights};
use knhk_mesh_testkit::{InTime, agree, eventually, over};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{Cluster, address};
use super::{HOUR, claim, seconds};

/// Enough leases to be renewed by one request.
const MANY: usize = 20;

/// Lets `holder` keep many claims and attempts, of which `admin` then cancels one.
async fn assert_keeps_all_but_the_cancelled(holder: &Mesh, admin: &Mesh) {
    let jobs = admin.queue("jobs");
    eventually(|| async { holder.claims("").await.is_ok() }).await;
    let mut kept = JoinSet::new();
    let mut fences = Vec::new();
    for number in 0..MANY {
        jobs.add(NewTask::new("x").id(number.to_string())).await.unwrap();
        let mut attempt = holder.queue("jobs").take().in_time().await.unwrap();
        fences.push(attempt.task().fence);
        kept.spawn(async move {
            attempt.keep().await;
            format!("task {}", attempt.task().id)
        });

        let mut claim = holder.claim(&format!("ci/{number}"), seconds(30)).await.unwrap();
        kept.spawn(async move {
            claim.keep().await;
            format!("{claim:?}")
        });
    }

    sleep(seconds(45)).await;
    jobs.act("7", TaskAction::Cancel).await.unwrap();
    sleep(seconds(45)).await;
    assert_eq!(kept.try_join_next().unwrap().unwrap(), "task 7");
    assert!(kept.try_join_next().is_none());

    assert_eq!(admin.claims("ci/").await.unwrap().len(), MANY);
    assert_eq!(jobs.counts().await.unwrap().held, MANY as u64 - 1);
    let tasks = jobs.list(None, 0, MANY).await.unwrap();
    assert_eq!(Vec::from_iter(tasks.iter().map(|task| task.fence)), fences);
}

#[tokio::test(start_paused = true)]
async fn a_member_with_limited_rights_keeps_many_leases_and_loses_only_a_cancelled_one() {
    let net = Network::in_memory(1);
    let leader = over(&net, 1).found().join().await.unwrap();
    let rights = Rights::only(["claim:ci/*", "work:jobs"].map(|it| it.parse().unwrap())).unwrap();
    let invitation = leader.invite_limited(Grant::default(), rights).await.unwrap();
    let member = over(&net, 2).invitation(invitation).join().await.unwrap();
    agree(&[leader.clone(), member.clone()]).await;

    assert_keeps_all_but_the_cancelled(&member, &leader).await;
}

#[tokio::test(start_paused = true)]
async fn the_leader_keeps_many_leases_of_its_own_and_loses_only_a_cancelled_one() {
    let leader = over(&Network::in_memory(1), 1).found().join().await.unwrap();
    assert_keeps_all_but_the_cancelled(&leader, &leader).await;
}

#[tokio::test(start_paused = true)]
async fn a_claim_is_marked_as_done_once_its_holder_reaches_the_leader_again() {
    let cluster = Cluster::without_disks("Aa").await;
    let [leader, holder] = &cluster.nodes[..] else { unreachable!() };
    let for_good = claim(holder, "for-good").await.unwrap();
    let for_a_day = claim(holder, "for-a-day").await.unwrap();

    cluster.net.cut([address(1)], false);
    let heal = async {
        sleep(seconds(60)).await;
        cluster.net.heal();
    };
    let (first, second, ()) = tokio::join!(for_good.done(), for_a_day.done_for(24 * HOUR), heal);
    assert_eq!((first, second), (Ok(()), Ok(())));

    let [day, good] = &leader.claims("for-").await.unwrap()[..] else { panic!("not two claims") };
    assert_eq!((day.state, good.state), (ClaimState::Done, ClaimState::Done));
    assert!((23 * HOUR..=24 * HOUR).contains(&day.left), "{day:?}");
    assert!(good.left > 29 * 24 * HOUR, "{good:?}");
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_is_cut_off_gives_its_claim_up_before_anybody_else_gets_it() {
    let cluster = Cluster::without_disks("Aa").await;
    let [leader, holder] = &cluster.nodes[..] else { unreachable!() };
    eventually(|| async { holder.claims("").await.is_ok() }).await;
    let mut first = holder.claim("lock", seconds(60)).await.unwrap();

    cluster.net.cut([address(1)], false);
    let cut_at = Instant::now();
    first.keep().in_time().await;
    assert!(cut_at.elapsed() > seconds(50), "it tries for as long as the lease lasts");
    assert!(first.left().is_zero());
    assert_eq!(leader.claims("lock").await.unwrap()[0].fence, first.fence());

    cluster.net.heal();
    eventually(|| async { holder.claims("lock").await.is_ok_and(|all| all.is_empty()) }).await;
    let second = leader.claim("lock", HOUR).await.unwrap();
    assert!(second.fence() > first.fence());
    assert_eq!(first.renew().await, Err(ClaimError::Lost));
    timeout(seconds(0), first.keep()).await.expect("a lost claim is not kept");
}

#[tokio::test(start_paused = true)]
async fn a_claim_with_a_name_or_a_time_out_of_range_is_refused_with_the_rule() {
    let node = over(&Network::in_memory(1), 1).found().join().await.unwrap();
    let name_rule = "the name of a claim must have 1 to 255 bytes";
    let time_rule = "a claim must last from one second to one day";
    for (name, ttl, rule) in [
        ("", HOUR, name_rule),
        (&*"n".repeat(256), HOUR, name_rule),
        ("lock", seconds(1) / 2, time_rule),
        ("lock", 25 * HOUR, time_rule),
    ] {
        assert_eq!(node.claim(name, ttl).await.unwrap_err(), ClaimError::Invalid(rule));
    }

    let agent_rule = "the name of an agent must have at most 64 letters, digits, - _ and .";
    let refused = node.named("two words").claim("lock", HOUR).await;
    assert_eq!(refused.unwrap_err(), ClaimError::Invalid(agent_rule));
    assert_eq!(node.claims("").await.unwrap().len(), 0);
}
