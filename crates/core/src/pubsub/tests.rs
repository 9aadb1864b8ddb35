//! Topics without a node.

use super::*;
use crate::frame::{Chain, sign_frame};
use crate::identity::Seq;
use crate::messages::Message;
use crate::presence::tests::{Effects, Mesh, TIMES, key};
use crate::topics;

fn context<'a>(
    mesh: &'a Mesh,
    now: Time,
    (debts, rng, sink): &'a mut (Debts, Rng, Effects),
) -> Context<'a> {
    let roster = mesh.roster();
    let authors = Authors { times: TIMES, roster, store: roster.policy.store };
    Context {
        now: Now { mono: now, wall: TIMES.mesh },
        scope: Scope::Mesh,
        authors,
        debts,
        rng,
        sink,
    }
}

/// The first frames of node 2, with one message each.
fn frames<const N: usize>(mesh: &Mesh) -> [Verified; N] {
    let scope = mesh.settings.scope_id(Scope::Mesh).topics();
    let mut chain = Chain::start(scope, Incarnation(1), Default::default());
    core::array::from_fn(|_| {
        let record = topics::encode(b"topic", b"text", "", Hlc::at(TIMES.mesh), None);
        sign_frame(&mut chain, &[record], &mesh.settings.mesh, &key(2))
    })
}

#[test]
fn a_gap_is_requested_and_the_messages_after_it_wait() {
    let (mut mesh, mut pubsub) = (Mesh::new(), PubSub::default());
    let peer = mesh.add_linked(2);
    let mut lent = (Debts::default(), Rng::new(1), Effects::default());
    let [first, second, third] = frames(&mesh);

    for frame in [&first, &third] {
        let mut context = context(&mesh, Time::ZERO, &mut lent);
        assert_eq!(pubsub.on_verified(&mut context, peer, Lane::Delta, frame), Ok(Arrival::Newest));
    }
    assert_eq!(lent.2.delivered, 1);

    let due = Time::from_ms(1_000).max(pubsub.next_timeout());
    pubsub.on_timeout(&mut context(&mesh, due, &mut lent));
    assert!(matches!(&lent.2.sent[..], [Message::Missing(_, spans)] if spans[0].from == Seq(1)));

    for arrival in [Arrival::Late, Arrival::Duplicate] {
        let mut context = context(&mesh, due, &mut lent);
        assert_eq!(pubsub.on_verified(&mut context, peer, Lane::Bulk, &second), Ok(arrival));
    }
    assert_eq!(lent.2.delivered, 3);
}

#[test]
fn the_saved_ends_are_read_as_they_were_written_and_not_if_they_are_cut() {
    let ends = [(Incarnation(2), Seq(3)), (Incarnation(4), Seq(5))];
    let saved = SavedEnds { stopped: Incarnation(1), ends };
    let bytes = saved.encode();
    assert_eq!(SavedEnds::decode(&bytes), Ok(saved));
    assert!(SavedEnds::decode(&bytes[..bytes.len() - 1]).is_err());
}
