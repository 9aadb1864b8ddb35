//! Interrupts a start at each of its await points, and starts again.

use std::future::poll_fn;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Wake};
use std::time::Duration;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_testkit::{InTime, until};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::*;
use crate::admission::Grant;
use crate::fs::StoreError;

const LEASE: Duration = Duration::from_secs(60);

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, SeqCst);
    }
}

/// Runs a start until it has waited `points` times or has replied, and drops its caller. Returns
/// the rest of its task, and whether the node had started by then.
async fn drop_join_after(options: MeshBuilder, points: usize) -> (BoxFuture<'static, ()>, bool) {
    let (task, caller) = split(options, Box::new(Store::open));
    let mut task = boxed(task);
    let mut left = points;

    // The caller never reads the reply, so that it is also dropped between the two.
    let replied = Arc::new(WakeFlag::default());
    let mut caller = Box::pin(caller);
    let _ = caller.as_mut().poll(&mut Context::from_waker(&Arc::clone(&replied).into()));

    let stepping = poll_fn(|context| {
        if left > 0 {
            assert!(task.as_mut().poll(context).is_pending(), "the start has failed");
            left -= 1;
        }
        if left == 0 || replied.0.load(SeqCst) { Poll::Ready(()) } else { Poll::Pending }
    });
    stepping.in_time().await;

    let has_started = replied.0.load(SeqCst);
    drop(caller);
    (task, has_started)
}

fn free_address() -> SocketAddr {
    UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap()
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

async fn check_and_close(mesh: Mesh, points: usize) {
    let claim = mesh.claim("lock", LEASE).await;
    assert!(claim.is_ok(), "after {points} await points: {claim:?}");
    drop(claim);
    mesh.set("key", "value").await.unwrap();
    mesh.close().await;
}

#[tokio::test]
async fn a_founder_whose_join_is_dropped_at_any_point_starts_again_with_its_voters() {
    for points in 0.. {
        let folder = TempDir::new().unwrap();
        let founder = || Mesh::builder().data_dir(folder.path()).found();
        let (rest, has_started) = drop_join_after(founder(), points).await;
        tokio::spawn(rest);

        check_and_close(founder().join().await.unwrap(), points).await;
        if has_started {
            assert!(points > 10, "only {points} await points were tried");
            break;
        }
    }
}

#[test]
fn a_founder_whose_program_ends_at_any_point_of_join_starts_again_with_its_voters() {
    for points in 0.. {
        let folder = TempDir::new().unwrap();
        let founder = || Mesh::builder().data_dir(folder.path()).found();
        let first = runtime();
        let (rest, has_started) = first.block_on(drop_join_after(founder(), points));
        first.spawn(rest);
        drop(first);

        // The threads of the first node end a moment later, unlike those of a process.
        let second = runtime();
        let mesh = until("the folder is free", || match second.block_on(founder().join()) {
            Err(JoinError::Store(StoreError::InUse { .. })) => None,
            result => Some(result.unwrap()),
        });
        second.block_on(check_and_close(mesh, points));
        if has_started {
            break;
        }
    }
}

#[tokio::test]
async fn an_invited_node_whose_join_is_dropped_at_any_point_joins_with_the_same_invitation() {
    rejoin_after_each_point(false).await;
}

#[tokio::test]
async fn an_ephemeral_node_whose_join_is_dropped_at_any_point_keeps_its_membership() {
    rejoin_after_each_point(true).await;
}

async fn rejoin_after_each_point(is_ephemeral: bool) {
    for points in 0.. {
        let ada = Mesh::builder().found().join().await.unwrap();
        let invitation = match is_ephemeral {
            true => ada.invite_ephemeral(Grant::default()).await.unwrap(),
            false => ada.invite(Grant::default()).await.unwrap(),
        };
        let folder = TempDir::new().unwrap();
        let bob = || Mesh::builder().data_dir(folder.path()).invitation(invitation.clone());
        let (rest, has_started) = drop_join_after(bob(), points).await;
        tokio::spawn(rest);

        let bob = bob().join().await.unwrap();
        bob.set("key", "value").await.unwrap();
        assert_eq!(bob.member_states().await.unwrap().len(), 2, "after {points} await points");
        assert_eq!(ada.member_states().await.unwrap().len(), 2, "after {points} await points");

        bob.close().await;
        assert!(ada.get("key").await.unwrap().is_some(), "after {points} await points");
        if has_started {
            break;
        }
    }
}

#[tokio::test]
async fn the_folder_and_the_port_of_a_dropped_node_can_be_used_at_once() {
    let folder = TempDir::new().unwrap();
    let address = free_address();
    let node = || Mesh::builder().data_dir(folder.path()).bind(address).found();
    for round in 1..=5 {
        drop(node().join().await.unwrap());
        let mesh = node().join().await.unwrap();
        mesh.incr("starts", 1).await.unwrap();
        assert_eq!(mesh.counter("starts").await.unwrap(), Some(round));

        let second = node().join().await;
        assert!(matches!(second, Err(JoinError::Store(StoreError::InUse { .. }))), "{second:?}");
    }
}

#[tokio::test]
async fn a_dropped_join_stops_waiting_for_its_inviter() {
    let ada = Mesh::builder().found().join().await.unwrap();
    let invitation = ada.invite(Grant::default()).await.unwrap();
    ada.close().await;
    // The inviter's port stays taken, and answers nothing.
    let _silent = UdpSocket::bind(ada.local_addr()).unwrap();

    tokio::time::pause();
    let began = tokio::time::Instant::now();
    let (rest, _) = drop_join_after(Mesh::builder().invitation(invitation), 1).await;
    rest.await;
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
}
