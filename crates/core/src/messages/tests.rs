//! Each control message has one encoding, and arbitrary bytes are refused.

use proptest::prelude::*;

use super::*;
use crate::identity::{Keypair, MeshId};
use crate::mail::MailId;

fn any_scope() -> impl Strategy<Value = ScopeId> {
    prop_oneof![Just(ScopeId::MESH), any::<u64>().prop_map(ScopeId)]
}

fn any_page() -> impl Strategy<Value = Page> {
    (any::<bool>(), any::<u16>()).prop_map(|(mesh, slot)| {
        let scope = if mesh { Scope::Mesh } else { Scope::Region };
        (scope, Slot(slot))
    })
}

fn any_proof() -> impl Strategy<Value = Proof> {
    let proof = proptest::collection::vec(any::<u8>(), 0..50);
    (any::<[u8; 32]>(), any::<u64>(), proof).prop_map(|(node, at, proof)| Proof {
        node: NodeId(node),
        at: WallMs(at),
        proof: proof.into(),
    })
}

fn any_denial() -> impl Strategy<Value = Denial> {
    any::<([u8; 32], Option<bool>)>().prop_map(|(node, frozen)| {
        let (key, mesh) = (Keypair::from_secret(&[1; 32]), MeshId([2; 32]));
        match frozen {
            Some(frozen) => Denial::freeze(&key, None, &mesh, NodeId(node), frozen, WallMs(3)),
            None => Denial::sign(&key, &mesh, NodeId(node), WallMs(3)),
        }
    })
}

fn any_refs() -> impl Strategy<Value = Vec<FrameRef>> {
    let one = (any::<[u8; 32]>(), any::<[u64; 3]>()).prop_map(|(author, [i, s, tag])| FrameRef {
        author: NodeId(author),
        incarnation: Incarnation(i),
        seq_lo: Seq(s),
        tag,
    });
    proptest::collection::vec(one, 0..4)
}

fn any_spans() -> impl Strategy<Value = Vec<Span>> {
    let one = (any::<[u8; 32]>(), any::<u64>(), any::<u32>(), 1..u64::MAX / 2);
    let one = one.prop_map(|(author, incarnation, from, len)| Span {
        author: NodeId(author),
        incarnation: Incarnation(incarnation),
        from: Seq(u64::from(from)),
        to: Seq(u64::from(from) + len),
    });
    proptest::collection::vec(one, 0..4)
}

/// Disjoint ranges in ascending order, which are children of the root.
fn any_ranges() -> impl Strategy<Value = Vec<Range>> {
    let content = prop_oneof![
        any::<[u64; 4]>().prop_map(|[a, b, at, count]| {
            let mut children = Box::new([Summary::default(); 16]);
            let sum = (u128::from(a) << 64) | u128::from(b);
            children[at as usize % 16] = Summary { sum, count: count as u32 };
            Err(children)
        }),
        any::<bool>().prop_map(Ok::<bool, Box<[Summary; 16]>>),
    ];
    proptest::collection::btree_map(0u8..16, (content, any::<[u32; 2]>()), 0..5).prop_map(|all| {
        let range = |(nibble, (content, tags)): (u8, (Result<bool, _>, [u32; 2]))| {
            let prefix = Prefix::ROOT.child(nibble)?;
            let first = prefix.first().0;
            let items = vec![
                (Position(first), u64::from(tags[0])),
                (Position(first + 1), u64::from(tags[1])),
            ];
            let content = match content {
                Ok(answer) => RangeContent::Items { answer, items },
                Err(children) => RangeContent::Branches(children),
            };
            Some(Range { prefix, content })
        };
        all.into_iter().filter_map(range).collect()
    })
}

fn any_mail() -> impl Strategy<Value = Mail> {
    let agent = || "([a-z0-9][a-zA-Z0-9._-]{0,20})?";
    let payload = proptest::collection::vec(any::<u8>(), 0..50);
    (any::<[u64; 3]>(), agent(), agent(), payload).prop_map(
        |([start, seq, time], from_agent, to_agent, payload)| {
            let id = MailId { incarnation: Incarnation(start), seq: Seq(seq) };
            Mail {
                id,
                from_agent,
                to_agent,
                time: WallMs(time),
                payload: payload.into(),
                written: Default::default(),
            }
        },
    )
}

fn any_message() -> impl Strategy<Value = Message> {
    let digest = (any_scope(), any::<bool>(), any::<[u8; 32]>(), any::<u32>(), any::<u64>())
        .prop_map(|(scope, reply, root, count, wall)| {
            let root = Root(root);
            let wall = WallMs(wall);
            Message::Digest(Digest { scope, reply, root, count, wall })
        });
    let ranges = (any_scope(), any::<u32>(), any::<u8>(), any::<u64>(), any_ranges()).prop_map(
        |(scope, session, step, root, ranges)| {
            Message::Ranges(Ranges { scope, session, step, root, ranges })
        },
    );
    prop_oneof![
        digest,
        ranges,
        (any_scope(), any_refs()).prop_map(|(scope, refs)| Message::Have(scope, refs)),
        (any_scope(), any_refs()).prop_map(|(scope, refs)| Message::Want(scope, refs)),
        (any_scope(), any_spans()).prop_map(|(scope, spans)| Message::Missing(scope, spans)),
        any_scope().prop_map(Message::Prune),
        any_denial().prop_map(Message::Denial),
        proptest::collection::vec(any_proof(), 0..4).prop_map(Message::Proofs),
        any_page().prop_map(Message::Recover),
        (any::<u32>(), any_scope(), proptest::option::of(any_page()))
            .prop_map(|(sent, region, next)| Message::Recovered(Recovered { sent, region, next })),
        Just(Message::RollCall),
        any::<[bool; 2]>().prop_map(|[heard, answer]| Message::Heartbeat { heard, answer }),
        any::<[u8; 32]>().prop_map(|id| Message::ProbeRequest(NodeId(id))),
        any::<[u8; 32]>().prop_map(|id| Message::Reachable(NodeId(id))),
        any_mail().prop_map(|mail| vec![mail]).prop_map(Message::Mail),
        (any::<[u64; 2]>(), any::<bool>(), proptest::option::of(any_mail())).prop_map(
            |([start, seq], is_full, unread)| {
                let last = MailId { incarnation: Incarnation(start), seq: Seq(seq) };
                let unread = unread.into_iter().map(|mail| mail.id).collect();
                Message::MailStatus(mail::Status { last, is_full, unread })
            }
        ),
    ]
}

proptest! {
    #[test]
    fn a_message_is_decoded_as_it_was_encoded(message in any_message()) {
        prop_assert_eq!(Message::decode(&message.encode()), Ok(message));
    }

    #[test]
    fn each_message_has_one_encoding(
        message in any_message(), at: prop::sample::Index, bit in 0u8..8, cut: bool,
    ) {
        let mut bytes = message.encode().to_vec();
        let at = at.index(bytes.len());
        if cut {
            bytes.truncate(at);
        } else {
            bytes[at] ^= 1 << bit;
        }
        let bytes = Bytes::from(bytes);
        if let Ok(other) = Message::decode(&bytes) {
            prop_assert_eq!(other.encode(), bytes);
        }
    }

    #[test]
    fn arbitrary_bytes_are_refused_or_canonical(
        tag in 0u8..28, rest in proptest::collection::vec(any::<u8>(), 0..200),
    ) {
        let bytes = Bytes::from([vec![tag], rest].concat());
        if let Ok(message) = Message::decode(&bytes) {
            prop_assert_eq!(message.encode(), bytes);
        }
    }
}

#[test]
fn ranges_out_of_order_or_overlapping_are_refused() {
    let range = |nibble| Range {
        prefix: Prefix::ROOT.child(nibble).unwrap(),
        content: RangeContent::Items { answer: false, items: vec![] },
    };
    let decode = |ranges| {
        let message = Ranges { scope: ScopeId::MESH, session: 1, step: 0, root: 0, ranges };
        Message::decode(&Message::Ranges(message).encode())
    };
    assert!(decode(vec![range(1), range(2)]).is_ok());
    assert_eq!(decode(vec![range(2), range(1)]), Err(Refused::Malformed));
    assert_eq!(decode(vec![range(1), range(1)]), Err(Refused::Malformed));
    let whole = Range { prefix: Prefix::ROOT, ..range(0) };
    assert_eq!(decode(vec![whole, range(3)]), Err(Refused::Malformed));
}

#[test]
fn a_signed_message_is_its_own_encoding() {
    let bytes = Bytes::from_static(&[1, 2, 3]);
    assert_eq!(Message::decode(&bytes), Ok(Message::Signed(bytes.clone())));
    assert_eq!(Message::Signed(bytes.clone()).encode(), bytes);
}

#[test]
fn close_codes_are_positions() {
    assert!(Close::ALL.iter().enumerate().all(|(i, close)| close.code() as usize == i));
    assert_eq!(Lane::ALL.len(), 5);
}
