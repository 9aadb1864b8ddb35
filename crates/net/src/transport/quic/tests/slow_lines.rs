//! Bulk data on a slow line with a large buffer, in virtual time.

use std::sync::Mutex;

use tokio::time::{Instant, interval};

use super::*;
use crate::transport::quic::faults::{Conditions, Network};

const SECONDS: u32 = 12;

/// Keeps the bulk lane full over an uplink of `packets` a second that drops nothing. Returns the
/// fraction of the uplink that carried data, and the sorted delays of the short and long requests
/// that were sent meanwhile.
async fn flood(packets: u32, delay: Duration, loss: f64) -> (f64, Vec<Duration>) {
    let net = Network::in_memory(1);
    let over = |n: u8| Settings { network: Some(net.of_node(n.into())), ..settings(n) };
    let (mut a, mut b) = (bound_with(over(1)), bound_with(over(2)));
    net.set_conditions(Conditions { delay, jitter: Duration::ZERO, loss });
    let free_at = Mutex::new(Instant::now());
    net.set_one_way(move |from, _, _| {
        if from != 1 {
            return Duration::ZERO;
        }
        let mut free_at = free_at.lock().unwrap();
        *free_at = Instant::now().max(*free_at) + Duration::from_secs(1) / packets;
        *free_at - Instant::now()
    });
    let [link, _] = linked(&mut a, &mut b).await;
    let (began, mut ticks) = (Instant::now(), interval(Duration::from_millis(200)));
    let (mut bytes, mut delays) = (0, Vec::new());
    while began.elapsed().as_secs() < u64::from(SECONDS) {
        tokio::select! {
            _ = ticks.tick() => {
                while link.send(Lane::Bulk, vec![1; 60_000].into()).is_ok() {}
                for (lane, len) in [(Lane::Control, 100), (Lane::Bulk, 5_000)] {
                    let mut request = vec![30; len];
                    request[1..9].copy_from_slice(&began.elapsed().as_secs_f64().to_le_bytes());
                    link.send(lane, request.into()).unwrap();
                }
            }
            event = b.1.recv() => {
                let Some(Event::Batch { messages, .. }) = event else { panic!("{event:?}") };
                for message in messages {
                    bytes += message.len();
                    if message[0] == 30 {
                        let sent = f64::from_le_bytes(message[1..9].try_into().unwrap());
                        delays.push(began.elapsed().saturating_sub(Duration::from_secs_f64(sent)));
                    }
                }
            }
        }
    }
    delays.sort();
    assert!(delays.len() >= 9 * SECONDS as usize, "only {} requests arrived", delays.len());
    (bytes as f64 / f64::from(SECONDS * packets * 1_400), delays)
}

/// Two nodes, and a function that makes all packets of the first wait in a full buffer for 2 s.
fn behind_a_buffer() -> (Node, Node, impl Fn()) {
    let net = Network::in_memory(1);
    let over = |n: u8| bound_with(Settings { network: Some(net.of_node(n.into())), ..settings(n) });
    let (a, b) = (over(1), over(2));
    let delay = |from: usize| Duration::from_millis(if from == 1 { 2_000 } else { 20 });
    (a, b, move || net.set_one_way(move |from, _, _| delay(from)))
}

#[tokio::test(start_paused = true)]
async fn a_link_comes_up_through_a_full_buffer() {
    let (mut a, mut b, fill_buffer) = behind_a_buffer();
    fill_buffer();
    let [link, _] = linked(&mut a, &mut b).await;
    link.send(Lane::Control, vec![30; 100].into()).unwrap();
    assert!(matches!(next(&mut b.1).await, Event::Batch { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_link_that_only_seems_silent_behind_a_full_buffer_is_not_replaced() {
    let (mut a, mut b, fill_buffer) = behind_a_buffer();
    let links = linked(&mut a, &mut b).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    fill_buffer();
    links.iter().for_each(|link| link.send(Lane::Control, vec![30; 100].into()).unwrap());
    tokio::time::sleep(Duration::from_millis(750)).await;
    for (from, to) in [(&a.0, &b.0), (&b.0, &a.0)] {
        from.dial_all(target(to).node, &[to.local_addr()], true);
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(links.iter().all(|link| link.ended().is_none()));
}

#[tokio::test(start_paused = true)]
async fn bulk_data_fills_a_slow_line_and_not_its_buffer() {
    // About 2 Mbit/s.
    let (used, delays) = flood(180, Duration::from_millis(20), 0.0).await;
    let (median, longest) = (delays[delays.len() / 2], delays[delays.len() - 1]);
    assert!(used > 0.85 && median < Duration::from_millis(250), "{used}, {median:?}");
    // The window overshoots once, at the start.
    assert!(longest < Duration::from_millis(500), "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn random_loss_on_a_long_line_stops_neither_bulk_data_nor_requests() {
    // About 5 Mbit/s, of which a controller that halves at each loss would use a tenth.
    let (used, delays) = flood(450, Duration::from_millis(150), 0.02).await;
    let (median, longest) = (delays[delays.len() / 2], delays[delays.len() - 1]);
    assert!(used > 0.5 && median < Duration::from_millis(300), "{used}, {median:?}");
    assert!(longest < Duration::from_millis(1_500), "{longest:?}");
}
