//! Tests of the send queues of a link.

use super::outbox::Priority;
use super::*;
use crate::protocol::batch::MAX_MESSAGE_BYTES;

fn push(outbox: &Outbox, lane: Lane, bytes: usize) -> Result<(), SendError> {
    outbox.push(lane, vec![7; bytes].into())
}

async fn next_sizes(outbox: &Outbox, batches: usize) -> Vec<(Lane, usize)> {
    let mut sizes = Vec::new();
    for _ in 0..batches {
        let batch = outbox.next().await.unwrap();
        sizes.push((batch.lane, batch.messages.len()));
    }
    sizes
}

#[tokio::test]
async fn lanes_are_sent_by_priority_as_one_batch_each() {
    let outbox = Outbox::new();
    for lane in [Lane::Bulk, Lane::Delta, Lane::Digest, Lane::Control, Lane::Delta] {
        push(&outbox, lane, 10).unwrap();
    }
    let wanted = [(Lane::Control, 1), (Lane::Digest, 1), (Lane::Delta, 2), (Lane::Bulk, 1)];
    assert_eq!(next_sizes(&outbox, 4).await, wanted);
}

#[tokio::test]
async fn a_long_request_overtakes_frames_and_repair_and_a_file_comes_last() {
    let outbox = Outbox::new();
    let (range, repair, request) = (0xf1, 1, 30);
    for tag in [range, repair, request] {
        outbox.push(Lane::Bulk, vec![tag; 5_000].into()).unwrap();
    }
    push(&outbox, Lane::Delta, 10).unwrap();
    for wanted in [request, 7, repair, range] {
        assert_eq!(outbox.next().await.unwrap().messages[0][0], wanted);
    }
}

#[tokio::test]
async fn a_batch_has_at_most_128_messages_and_about_64_kib() {
    let outbox = Outbox::new();
    (0..200).for_each(|_| push(&outbox, Lane::Delta, 10).unwrap());
    assert_eq!(next_sizes(&outbox, 2).await, [(Lane::Delta, 128), (Lane::Delta, 72)]);
    (0..5).for_each(|_| push(&outbox, Lane::Bulk, 30_000).unwrap());
    push(&outbox, Lane::Bulk, 200_000).unwrap();
    let wanted = [2, 2, 1, 1].map(|messages| (Lane::Bulk, messages));
    assert_eq!(next_sizes(&outbox, 4).await, wanted);
}

#[tokio::test]
async fn only_the_newest_heartbeat_and_the_newest_digest_of_each_scope_wait() {
    let outbox = Outbox::new();
    let digest = |scope: u8, root: u8| Bytes::from([&[16, scope][..], &[0; 7], &[root]].concat());
    let heartbeat = |heard: u8| Bytes::from(vec![23, heard]);
    let sent = [digest(0, 1), heartbeat(0), digest(9, 1), digest(0, 2), heartbeat(1)];
    sent.into_iter().for_each(|message| outbox.push(Lane::Digest, message).unwrap());
    outbox.drain();
    let left = outbox.next().await.unwrap().messages;
    assert_eq!(left, [digest(9, 1), digest(0, 2), heartbeat(1)]);
    assert!(outbox.next().await.is_none());
}

#[tokio::test]
async fn new_frames_do_not_starve_the_bulk_lane() {
    let outbox = Outbox::new();
    (0..12).for_each(|_| push(&outbox, Lane::Delta, 60_000).unwrap());
    push(&outbox, Lane::Bulk, 10).unwrap();
    assert!(next_sizes(&outbox, 8).await.contains(&(Lane::Bulk, 1)));
}

#[tokio::test]
async fn every_lane_has_a_bound() {
    let outbox = Outbox::new();
    for (lane, kib) in [(Lane::Control, 64), (Lane::Delta, 1_024), (Lane::Bulk, 3_072)] {
        (0..kib).for_each(|_| push(&outbox, lane, 1_024).unwrap());
        assert_eq!(push(&outbox, lane, 1), Err(SendError::Full));
    }
    for (lane, bytes) in [(Lane::Control, 64 * 1_024), (Lane::Delta, MAX_MESSAGE_BYTES)] {
        assert_eq!(push(&outbox, lane, bytes + 1), Err(SendError::TooLarge));
    }
}

#[tokio::test]
async fn a_closed_outbox_is_empty_and_refuses_messages() {
    let outbox = Outbox::new();
    push(&outbox, Lane::Delta, 1).unwrap();
    outbox.close();
    assert_eq!(push(&outbox, Lane::Delta, 1), Err(SendError::Closed));
    assert!(outbox.next().await.is_none());
    outbox.set_flushed();
    outbox.flushed().await;
}

#[tokio::test(start_paused = true)]
async fn a_sender_that_waits_for_a_full_lane_is_woken_by_the_writer_and_by_the_end() {
    struct NoConnection;
    impl Connection for NoConnection {
        fn close(&self, _: Close) {}
    }
    let link = Link::new(NodeId([1; 32]), ([127, 0, 0, 1], 1).into(), true, NoConnection);
    let whole_lane = Bytes::from(vec![0; Priority::Control.capacity()]);
    let send = || {
        let sending = link.send_when_ready(Lane::Control, whole_lane.clone());
        tokio::time::timeout(Duration::from_secs(1), sending)
    };
    assert_eq!(send().await, Ok(Ok(())));
    assert!(send().await.is_err(), "the lane is full");
    assert_eq!(tokio::join!(biased; send(), link.outbox().next()).0, Ok(Ok(())));
    let closes = async { link.close(Close::Leaving) };
    assert_eq!(tokio::join!(biased; send(), closes).0, Ok(Err(SendError::Closed)));
}
