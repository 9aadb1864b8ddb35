//! The trace contexts of direct messages, in virtual time.

use std::time::Duration;

use knhk_mesh::TraceContext;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh_testkit::{InTime, over};
use tokio::time::sleep;

#[tokio::test(start_paused = true)]
async fn each_message_keeps_its_own_context_through_a_cut_and_in_batches() {
    let net = Network::in_memory(1);
    let ada = over(&net, 1).name("ada").join().await.unwrap();
    let bob = over(&net, 2).name("bob").seed(ada.local_addr()).join().await.unwrap();
    sleep(Duration::from_secs(5)).await;
    let context = |number: u16| {
        let ids = std::array::from_fn(|at| number.to_be_bytes()[at % 2]);
        (!number.is_multiple_of(3)).then(|| TraceContext::sampled(ids))
    };
    for number in 0..900 {
        if number == 300 {
            net.cut([bob.local_addr()], false);
        }
        let sender = context(number).map_or_else(|| ada.clone(), |it| ada.in_trace(it));
        sender.send("bob", number.to_string()).await.unwrap();
    }
    sleep(Duration::from_secs(60)).await;
    net.heal();
    let mut inbox = bob.inbox();
    for number in 0..900_u16 {
        let message = inbox.next().in_time().await.unwrap();
        assert_eq!(message.payload, number.to_string());
        assert_eq!(bob.trace_of(message.id), context(number), "{number}");
    }
    assert_eq!(bob.status().await.unwrap().counters.refused_total(), 0);
}
