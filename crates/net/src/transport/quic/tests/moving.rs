//! A node whose address changes keeps its links, and no message is lost.

use super::relays::Relay;
use super::*;

/// Sends numbered messages, and checks that each arrives once.
async fn all_arrive(link: &Link, events: &mut Receiver<Event>, numbers: std::ops::Range<u32>) {
    let mut left: std::collections::BTreeSet<u32> = numbers.clone().collect();
    for number in numbers {
        link.send(Lane::Delta, number.to_le_bytes().to_vec().into()).unwrap();
    }
    while !left.is_empty() {
        let Event::Batch { messages, .. } = next(events).await else { panic!("the link ended") };
        for message in messages {
            let number = u32::from_le_bytes(message.as_ref().try_into().unwrap());
            assert!(left.remove(&number), "{number} came twice");
        }
    }
}

#[tokio::test]
async fn a_link_survives_a_router_that_changes_the_address_of_its_node() {
    let ((a, mut at_a), (b, mut at_b)) = (bound(1), bound(2));
    let relay = Relay::to(b.local_addr()).await;
    a.dial(Target { node: Some(b.shared.local.own), addr: relay.addr });
    let from_a = up(&mut at_a).await;
    let from_b = up(&mut at_b).await;
    let before = from_b.addr();
    for turn in 0..4 {
        let first = 1_000 * turn;
        all_arrive(&from_a, &mut at_b, first..first + 300).await;
        all_arrive(&from_b, &mut at_a, first..first + 300).await;
        relay.change_address();
    }
    all_arrive(&from_a, &mut at_b, 9_000..9_300).await;
    assert_ne!(from_b.addr(), before, "the link has the new address");
    assert_eq!((from_a.ended(), from_b.ended()), (None, None));
}
