//! Denials are entries without an author.

use super::*;
use crate::admission::{Denial, Pass};
use crate::messages::Message;

fn deny(node: &Keypair, up_to: Incarnation, at: u64) -> Denial {
    Denial::up_to(&keys(9), &settings().mesh, node.node_id(), up_to, WallMs(at))
}

#[test]
fn denials_merge_in_any_order_and_drop_what_they_make_void() {
    let [bad, good] = [keys(0), keys(1)];
    let records = [
        filled(&mut chain(1), &bad, 18..40),
        filled(&mut chain(7), &bad, 16..18),
        filled(&mut chain(1), &good, 16..40),
    ];
    let denials = [
        deny(&bad, Incarnation(5), 1),
        deny(&bad, Incarnation(5), 2),
        deny(&keys(2), Denial::FOR_EVER, 3),
    ];
    let mut roots = BTreeSet::new();
    for turn in 0..3 {
        let mut store = store();
        for n in 0..3 {
            let record = &records[(n + turn) % 3];
            let fields = &record.header().fields;
            // A node checks this before each merge.
            if !store.voids(&fields.author, fields.incarnation) {
                merge(&mut store, record);
            }
            store.deny(&denials[(2 * n + turn) % 3], &mut |_, _| ());
        }
        assert!(denials.iter().all(|denial| !store.is_news(denial)));
        assert_eq!(
            store.denial_of(&bad.node_id()),
            Some(denials[0].clone()),
            "the earlier denial wins"
        );
        assert!(store.denies(&keys(2).node_id()) && !store.denies(&bad.node_id()));
        assert_eq!(store.record(&bad.node_id(), Slot(30)), None);
        assert!(store.record(&bad.node_id(), Slot(17)).is_some(), "the later incarnation is kept");
        roots.insert(store.root().0);
        audit(&mut store);
    }
    assert_eq!(roots.len(), 1);
}

#[test]
fn repair_sends_a_denial_as_it_was_signed() {
    let mut store = store();
    let denial = deny(&keys(3), Denial::FOR_EVER, 1);
    let entry = store.deny(&denial, &mut |_, _| ()).unwrap();
    let sent = store.export(&[entry], ALL).messages;
    assert_eq!(sent.iter().map(Message::decode).collect::<Vec<_>>(), [Ok(Message::Denial(denial))]);
    assert_eq!(store.items(Prefix::ROOT).count(), 1);
}

#[test]
fn the_denial_of_an_admin_revokes_its_denials_in_any_order() {
    let mesh = settings().mesh;
    let by = |admin, node| {
        let own = Pass::for_admin(&keys(9), None, &mesh, keys(admin).node_id());
        let node = keys(node).node_id();
        Denial::by_admin(&keys(admin), own, &mesh, node, Denial::FOR_EVER, WallMs(1))
    };
    let denials = [by(1, 2), by(2, 1), by(1, 3), by(2, 4), deny(&keys(1), Denial::FOR_EVER, 2)];
    let mut roots = BTreeSet::new();
    for (start, step) in (0..5).flat_map(|start| (1..5).map(move |step| (start, step))) {
        let mut store = store();
        for n in 0..5 {
            store.deny(&denials[(start + n * step) % 5], &mut |_, _| ());
        }
        let denied = [1, 2, 3, 4].map(|node| store.denies(&keys(node).node_id()));
        assert_eq!(denied, [true, false, false, true]);
        assert!(denials.iter().all(|denial| !store.is_news(denial)));
        roots.insert(store.root().0);
        audit(&mut store);
    }
    assert_eq!(roots.len(), 1);
}
