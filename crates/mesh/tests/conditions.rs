//! Of the conditional writes and updates on one version, at most one succeeds in the mesh.

use std::ops::Range;
use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh::transport::quic::faults::{Conditions, Network};
use knhk_mesh::{
    ClaimError, Condition, LockedUpdateError, Mesh, Receipt, Rights, Update, UpdateError,
};
use knhk_mesh_testkit::{agree, await_members, invited, over, withhold_records};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

fn set(value: &'static str) -> Update {
    Update::Set { value: value.into(), ttl: None }
}

fn absent() -> Condition {
    Condition::default().absent()
}

async fn unchanged(node: &Mesh, key: &str) -> Condition {
    Condition::default().one_of([node.shown(key).await.unwrap().unwrap().version()])
}

fn is_unmet(result: &Result<Receipt, UpdateError>) -> bool {
    matches!(result, Err(UpdateError::Unmet { .. }))
}

#[track_caller]
fn assert_one_wins((first, second): (Result<Receipt, UpdateError>, Result<Receipt, UpdateError>)) {
    let one_wins = (first.is_ok() && is_unmet(&second)) || (second.is_ok() && is_unmet(&first));
    assert!(one_wins, "{first:?}, {second:?}");
}

/// The only voter, and two members that may write only the keys that begin with `k`.
async fn three_nodes(net: &Network) -> [Mesh; 3] {
    net.set_conditions(Conditions { delay: SECOND / 50, ..Conditions::default() });
    let voter = over(net, 1).found().join().await.unwrap();

    let mut nodes = vec![voter.clone()];
    for number in [2, 3] {
        let rights = Rights::only(["write:k*".parse().unwrap()]).unwrap();
        let invitation = voter.invite_limited(Grant::default(), rights).await.unwrap();
        nodes.push(over(net, number).invitation(invitation).join().await.unwrap());
    }
    agree(&nodes).await;
    [0, 1, 2].map(|number| nodes[number].clone())
}

#[tokio::test(start_paused = true)]
async fn of_two_writes_on_one_version_one_succeeds_whatever_the_type() {
    let nodes = three_nodes(&Network::in_memory(1)).await;
    let [_, ada, bob] = &nodes;

    for (key, first, second) in [
        ("k-value", set("a"), set("b")),
        ("k-counter", Update::Increment(1), Update::Increment(2)),
        ("k-set", Update::Add("a".into()), Update::Add("b".into())),
        ("k-multi", Update::Put("a".into()), Update::Put("b".into())),
    ] {
        assert_one_wins(tokio::join!(
            ada.update_if(key, first.clone(), absent()),
            bob.update_if(key, second.clone(), absent()),
        ));

        agree(&nodes).await;
        let read = unchanged(ada, key).await;
        assert_one_wins(tokio::join!(
            ada.update_if(key, first.clone(), read.clone()),
            bob.update_if(key, second.clone(), read),
        ));

        agree(&nodes).await;
        let read = unchanged(ada, key).await;
        assert_one_wins(tokio::join!(
            ada.delete_if(key, read.clone()),
            bob.delete_if(key, read.clone()),
        ));

        let again =
            tokio::join!(ada.update_if(key, first, absent()), bob.update_if(key, second, absent()));
        assert_one_wins(again);
    }
}

#[tokio::test(start_paused = true)]
async fn a_conditional_write_waits_for_an_update_and_then_finds_its_edit() {
    let nodes = three_nodes(&Network::in_memory(1)).await;
    let [_, ada, bob] = &nodes;
    let update = ada.begin_update("k", 60 * SECOND).await.unwrap();

    // The lock has to be renewed meanwhile.
    let committing = async {
        sleep(15 * SECOND).await;
        update.commit("edited", None).await
    };
    let (committed, created) = tokio::join!(committing, bob.update_if("k", set("b"), absent()));

    assert!(committed.is_ok() && is_unmet(&created), "{committed:?}, {created:?}");
    assert_eq!(bob.get("k").await.unwrap().unwrap().value, "edited");
}

#[tokio::test(start_paused = true)]
async fn a_write_that_changes_nothing_holds_no_later_one_up() {
    let nodes = three_nodes(&Network::in_memory(1)).await;
    let [_, ada, bob] = &nodes;
    let exists = Condition::default().exists();
    ada.update_if("k", Update::Max(5), absent()).await.unwrap();

    let lower = ada.update_if("k", Update::Max(3), exists.clone()).await.unwrap();
    assert_eq!(lower.seq, None);
    bob.update_if("k", Update::Max(7), exists).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_write_that_lacks_the_last_version_fails_and_names_its_node() {
    let nodes = three_nodes(&Network::in_memory(1)).await;
    let [_, ada, bob] = &nodes;
    withhold_records(ada).await;
    ada.update_if("k", set("a"), absent()).await.unwrap();

    let Err(UpdateError::Lock(error)) = bob.update_if("k", set("b"), absent()).await else {
        panic!("the write has not failed at its lock");
    };
    let id = ada.node_id();
    assert!(matches!(*error, LockedUpdateError::MissingVersion { author, .. } if author == id));
    assert_eq!(bob.get("k").await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_repetition_gets_the_first_answer_although_another_node_has_written_since() {
    let nodes = three_nodes(&Network::in_memory(1)).await;
    let [_, ada, bob] = &nodes;
    let first = ada.once("a").update_if("k", set("a"), absent()).await.unwrap();
    bob.update_if("k", set("b"), Condition::default().exists()).await.unwrap();
    agree(&nodes).await;

    assert_eq!(ada.once("a").update_if("k", set("a"), absent()).await, Ok(first));
    assert_eq!(ada.get("k").await.unwrap().unwrap().value, "b");
}

/// Creates the keys with these numbers, 64 at a time.
async fn create_keys(node: &Mesh, numbers: Range<usize>) {
    for first in numbers.step_by(64) {
        let mut writes = JoinSet::new();
        for number in first..first + 64 {
            let (node, key) = (node.clone(), format!("k{number}"));
            writes.spawn(async move { node.update_if(key, set("a"), absent()).await.unwrap() });
        }
        writes.join_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn versions_stay_while_a_member_lacks_their_writes_and_are_removed_afterwards() {
    let net = Network::in_memory(1);
    let nodes = three_nodes(&net).await;
    let [voter, ada, bob] = &nodes;
    let versions = async || voter.claims("update:").await.unwrap().len();

    net.cut([bob.local_addr()], false);
    create_keys(voter, 0..1_024).await;
    sleep(60 * SECOND).await;
    assert_eq!(versions().await, 1_024);

    // The first question makes a member fetch the writes, and the second one finds that done.
    net.heal();
    for numbers in [1_024..2_048, 2_048..3_072] {
        agree(&nodes).await;
        sleep(30 * SECOND).await;
        create_keys(voter, numbers).await;
    }
    sleep(300 * SECOND).await;
    assert!(versions().await <= 1_024, "{}", versions().await);

    for node in [ada, bob] {
        assert!(is_unmet(&node.update_if("k0", set("b"), absent()).await));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_reach_the_voters_writes_nothing() {
    let net = Network::in_memory(1);
    let [_voter, _ada, bob] = three_nodes(&net).await;

    net.cut([bob.local_addr()], false);
    let refused = bob.update_if("k", set("b"), absent()).await;
    assert!(matches!(refused, Err(UpdateError::Lock(_))), "{refused:?}");
    assert_eq!(bob.get("k").await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_member_that_joins_finds_what_a_lone_founder_has_created() {
    let net = Network::in_memory(1);
    let ada = over(&net, 1).found().join().await.unwrap();
    ada.update_if("k", set("a"), absent()).await.unwrap();

    let bob = invited(over(&net, 2), &ada).await;
    assert!(is_unmet(&bob.update_if("k", set("b"), absent()).await));
}

#[tokio::test(start_paused = true)]
async fn only_a_lone_node_needs_no_voters() {
    let net = Network::in_memory(1);
    let ada = over(&net, 1).join().await.unwrap();
    ada.update_if("k", set("a"), absent()).await.unwrap();
    ada.update_with("k", |_| async { "edited" }).await.unwrap();

    let bob = over(&net, 2).seed(ada.local_addr()).join().await.unwrap();
    await_members(&ada, 2).await;
    agree(&[ada.clone(), bob.clone()]).await;

    let began = Instant::now();
    let no_leaders = UpdateError::Lock(Box::new(ClaimError::NoLeaders.into()));
    assert_eq!(ada.update_if("new", set("a"), absent()).await, Err(no_leaders));
    assert!(began.elapsed() < 5 * SECOND);
    assert_eq!(ada.get("new").await, Ok(None));

    ada.checking_locally().update_if("new", set("a"), absent()).await.unwrap();
    assert!(is_unmet(&ada.checking_locally().update_if("new", set("b"), absent()).await));
}
