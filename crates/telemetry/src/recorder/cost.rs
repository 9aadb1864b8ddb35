//! Benchmarks the recorder:
//! `cargo test --release -p knhk-mesh-telemetry --lib -- --ignored --nocapture`.

use std::hint::black_box;

use knhk_mesh::Mesh;
use knhk_mesh::identity::{Incarnation, Keypair, ScopeId};
use knhk_mesh_core::frame::{Chain, Kind, RecordHead, Slot, sign_frame};
use knhk_mesh_core::time::Hlc;
use tokio::task::JoinSet;

use super::*;
use crate::Telemetry;

#[tokio::test]
#[ignore = "a measurement"]
async fn latency_under_load_and_the_cost_of_measuring_it() {
    let telemetry = Telemetry::start(Default::default(), Default::default()).await.unwrap();
    let node = || Mesh::builder().user_key(knhk_mesh::admission::UserKey::of_process().unwrap());
    let writer = node().join().await.unwrap();
    let reader = node().seed(writer.local_addr()).join().await.unwrap();
    telemetry.observe(&reader).await.unwrap();
    let write = |i: u32| {
        let writer = writer.clone();
        async move { while writer.set(i.to_string(), [7; 32]).await.is_ok() {} }
    };
    let load = JoinSet::from_iter((0..512).map(write));
    tokio::time::sleep(Duration::from_secs(10)).await;
    drop(load);
    for line in telemetry.metrics().lines().filter(|line| line.contains("\"batched\"")) {
        println!("{line}");
    }
    let measured = reader.observe(move |node, now| {
        let mut recorder = Box::new(telemetry.recorder(node, now));
        let mut times = [(); 21].map(|()| cost_of_frame(&mut *recorder, node, now));
        times.sort();
        println!("observing a frame costs {:?}", times[10]);
        recorder
    });
    measured.await.unwrap();
}

/// The mean time of the observer calls that a node makes when it merges and forwards a frame.
fn cost_of_frame(observer: &mut dyn Observer, node: &Node, now: Now) -> Duration {
    const FRAMES: u32 = 8_000;
    let mut chain = Chain::start(ScopeId::MESH, Incarnation(1), Default::default());
    let record = RecordHead::new(Slot(16), Kind::LWW, Hlc(1)).encode(b"");
    let key = Keypair::from_secret(&[1; 32]);
    let message = &sign_frame(&mut chain, &[record], &node.settings().mesh, &key);
    let signed = Message::Signed(message.bytes().clone());
    let via = node.linked().next().unwrap();
    let lane = Lane::Delta;
    let observer = black_box(observer);
    let start = Instant::now();
    for _ in 0..FRAMES {
        observer.frame_arrived(lane);
        for operation in [Operation::Verify, Operation::Merge] {
            observer.begin(operation);
            observer.end(operation);
        }
        observer.sent(3, lane, &signed);
        observer.frame_handled(&Handled { node, now, via, lane, message, is_traced: false });
    }
    start.elapsed() / FRAMES
}
