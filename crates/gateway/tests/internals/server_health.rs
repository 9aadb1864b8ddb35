//! When an exposed server counts as failing or frozen, and when it is tried again.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::first_event::{FirstEvent, Start};
use super::health::{Fault, Kind, Tier};
use super::slots::{Slot, Slots};

fn one_slot() -> Arc<Slots> {
    Slots::new(Some(1), watch::Sender::default())
}

async fn answer(slots: &Arc<Slots>, kind: Kind, status: u16) -> Slot {
    let mut slot = slots.reserve(kind).await;
    slot.call(kind, async {}).await;
    slot.note_status(StatusCode::from_u16(status).unwrap(), false);
    slot
}

#[tokio::test(start_paused = true)]
async fn three_failures_count_unless_a_call_of_their_kind_succeeds_in_between() {
    for (statuses, expected) in [
        ([500, 429, 400, 404], Some(404)),
        ([200, 401, 403, 503], Some(503)),
        ([500, 500, 200, 500], None),
        ([400, 422, 413, 400], None),
    ] {
        let slots = one_slot();
        for status in statuses {
            answer(&slots, Kind::Write, status).await;
            answer(&slots, Kind::Metadata, 200).await;
            answer(&slots, Kind::Read, 200).await;
            answer(&slots, Kind::Read, 404).await;
        }
        assert_eq!(slots.load().suspect.and_then(|it| it.status), expected, "{statuses:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_that_breaks_responses_off_gets_one_trial_after_each_growing_pause() {
    let slots = one_slot();
    for _ in 0..3 {
        answer(&slots, Kind::Write, 200).await.note_failure(Fault::BrokenOff);
    }
    for seconds in [2, 4, 8, 16, 30, 30] {
        assert_eq!(slots.reserve(Kind::Write).await.tier(), Tier::Failing);
        let began = Instant::now();
        slots.until_trial(began).await;
        assert_eq!(began.elapsed().as_secs(), seconds);

        // A slot that stays unused does not use the trial up.
        drop(slots.reserve(Kind::Write).await);
        let mut trial = answer(&slots, Kind::Write, 200).await;
        assert!(trial.tier() == Tier::Healthy && !slots.load().suspect.unwrap().trial_due);
        trial.note_failure(Fault::BrokenOff);
    }
    answer(&slots, Kind::Write, 200).await;
    assert_eq!(slots.load().suspect, None);
}

#[tokio::test(start_paused = true)]
async fn a_frozen_server_has_its_card_read_and_gets_no_trial() {
    let slots = one_slot();
    let mut slot = slots.reserve(Kind::Write).await;
    tokio::select! {
        () = slot.call(Kind::Write, pending::<()>()) => {}
        () = slots.until_check() => {}
    }
    assert!(slots.permit_for_card().await.is_none());
    drop(slot);
    sleep(Duration::from_secs(600)).await;
    assert_eq!(slots.reserve(Kind::Write).await.tier(), Tier::Frozen);

    // One that sends anything while its card is late is only busy.
    let before = slots.activity();
    slots.note_activity();
    slots.note_timeout(before);
    assert_eq!(slots.load().suspect, None);
}

#[test]
fn a_stream_is_judged_by_its_first_event_however_its_bytes_are_split() {
    for (stream, expected) in [
        ("data: {\"choices\":[],\"error\":null}\n\ndata: {\"error\":1}\n\n", Start::Good),
        ("event: message_start\r\ndata: {\"text\":\"error\"}\r\n\r\n", Start::Good),
        ("data: {\"jsonrpc\":\"2.0\",\"error\":{\"code\":-32602}}\n\n", Start::Good),
        ("data: plain text", Start::Good),
        ("{\"text\":\"hi\",\"error\":false}\n", Start::Good),
        ("data: {\"error\":{\"code\":400}}\n\n", Start::Error(Some(StatusCode::BAD_REQUEST))),
        (": ping\n\ndata: {\"error\":{\"message\":\"no memory\"}}\n\n", Start::Error(None)),
        ("event: error\ndata: overloaded\n\n", Start::Error(None)),
        ("data: {\"object\":\"error\"}\n\n", Start::Error(None)),
        ("{\"error\":\"no such model\"}", Start::Error(None)),
        (": ping\n\n", Start::Error(None)),
    ] {
        for size in [1, 7, stream.len()] {
            let mut first = FirstEvent::default();
            for bytes in stream.as_bytes().chunks(size) {
                first.read(bytes);
            }
            assert_eq!(first.at_end(), expected, "{stream:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_status_of_a_stream_proves_nothing_without_its_content() {
    for (start, patience, expected) in [
        (None, 5, Tier::Failing),
        (Some(Start::Error(None)), 0, Tier::Failing),
        (Some(Start::Error(Some(StatusCode::BAD_REQUEST))), 5, Tier::Healthy),
        (Some(Start::Good), 5, Tier::Healthy),
        (None, 1, Tier::Healthy),
    ] {
        let slots = one_slot();
        for _ in 0..3 {
            let mut slot = slots.reserve(Kind::Write).await;
            slot.call(Kind::Write, async {}).await;
            slot.note_status(StatusCode::OK, true);
            if let Some(start) = start {
                slot.note_start(start);
            }
            sleep(Duration::from_secs(patience)).await;
        }
        assert_eq!(Tier::of(slots.load().suspect), expected, "{start:?}, {patience} s");
    }
}
