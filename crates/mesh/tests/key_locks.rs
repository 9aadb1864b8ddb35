//! Updates and conditional writes that lose their lock, their voters or their node.

use std::time::Duration;

use bytes::Bytes;
use knhk_mesh::transport::quic::faults::{Conditions, Network};
use knhk_mesh::{
    ClaimError, Condition, LockedUpdateError, Mesh, Receipt, Update, UpdateError, WriteError,
};
use knhk_mesh_testkit::{Folder, agree, invited, over, started, virtual_clock};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

/// The only voter, and a member.
async fn two_nodes(net: &Network) -> [Mesh; 2] {
    net.set_conditions(Conditions { delay: SECOND / 50, ..Conditions::default() });
    let clock = virtual_clock();
    let voter = over(net, 1).clock(clock.clone()).always_on(true).found().join().await.unwrap();
    let member = invited(over(net, 2).clock(clock), &voter).await;

    let nodes = [voter, member];
    agree(&nodes).await;
    nodes
}

/// Creates the counter `k`, always under the same idempotency key.
async fn create(node: &Mesh) -> Result<Receipt, UpdateError> {
    node.once("key").update_if("k", Update::Increment(1), Condition::default().absent()).await
}

fn unconfirmed() -> Result<Receipt, UpdateError> {
    Err(LockedUpdateError::Unconfirmed.into())
}

/// Cuts `member` off after its write and before the answer of the voter, until its link has ended.
async fn create_unconfirmed(net: &Network, member: &Mesh) {
    let mut changes = member.watch("k").await.unwrap();
    let cutting = async {
        changes.next().await.unwrap().unwrap();
        net.cut([member.local_addr()], false);
    };

    assert_eq!(tokio::join!(create(member), cutting).0, unconfirmed());
    sleep(90 * SECOND).await;
}

#[tokio::test(start_paused = true)]
async fn the_repetition_of_an_unconfirmed_write_succeeds_and_writes_nothing() {
    let net = Network::in_memory(1);
    let nodes = two_nodes(&net).await;
    let [voter, member] = &nodes;
    create_unconfirmed(&net, member).await;

    net.heal();
    agree(&nodes).await;
    let receipt = create(member).await.unwrap();
    assert_eq!(create(member).await, Ok(receipt));
    assert_eq!(voter.counter("k").await, Ok(Some(1)));
}

#[tokio::test(start_paused = true)]
async fn a_conditional_write_that_is_repeated_after_a_restart_gets_its_first_answer() {
    let (net, clock, folder) = (Network::in_memory(1), virtual_clock(), Folder::new());
    let voter = over(&net, 1).clock(clock.clone()).always_on(true).found().join().await.unwrap();
    let node = |number| over(&net, number).clock(clock.clone()).data_dir(folder.root());
    let member = started(invited(node(2), &voter).await).await;
    agree(&[voter.clone(), member.clone()]).await;
    let first = create(&member).await.unwrap();
    member.close().await;

    let member = started(node(3).seed(voter.local_addr()).join().await.unwrap()).await;
    agree(&[voter.clone(), member.clone()]).await;
    assert_eq!(create(&member).await, Ok(first));
    assert_eq!(member.counter("k").await, Ok(Some(1)));
}

#[tokio::test(start_paused = true)]
async fn an_update_begins_again_if_a_plain_write_comes_in_between() {
    let node = over(&Network::in_memory(1), 1).found().join().await.unwrap();

    let append = async |old: Option<Bytes>| {
        if old.is_none() {
            node.set("text", "plain").await.unwrap();
        }
        [&old.unwrap_or_default()[..], b", edited"].concat()
    };
    node.update_with("text", &append).await.unwrap();
    assert_eq!(node.get("text").await.unwrap().unwrap().value, "plain, edited");

    let increment = async |old: Option<u32>| {
        if old.is_none() {
            node.set("number", "41").await.unwrap();
        }
        old.unwrap_or(0) + 1
    };
    node.update_json("number", &increment).await.unwrap();
    assert_eq!(node.get("number").await.unwrap().unwrap().value, "42");
}

#[tokio::test(start_paused = true)]
async fn an_update_names_the_holder_for_which_it_has_waited_in_vain() {
    let [voter, member] = two_nodes(&Network::in_memory(1)).await;
    let _update = member.begin_update("k", SECOND).await.unwrap();

    let refused = voter.begin_update("k", SECOND).await;
    let Err(LockedUpdateError::Lock(ClaimError::Taken(by))) = refused else {
        panic!("{refused:?}")
    };
    assert_eq!(by.node, member.node_id());
}

#[tokio::test(start_paused = true)]
async fn a_commit_after_the_lock_has_expired_says_that_nothing_was_written() {
    let net = Network::in_memory(1);
    let [_voter, member] = two_nodes(&net).await;
    let update = member.begin_update("k", SECOND).await.unwrap();

    net.cut([member.local_addr()], false);
    sleep(20 * SECOND).await;
    assert_eq!(update.commit("late", None).await, Err(LockedUpdateError::Interrupted));
    assert_eq!(member.get("k").await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_stopped_refuses_a_conditional_write_like_any_other() {
    let node = over(&Network::in_memory(1), 1).found().join().await.unwrap();
    node.close().await;
    assert_eq!(create(&node).await, Err(WriteError::Stopped.into()));
}
