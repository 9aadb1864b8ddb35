//! Tests of rights, and of passes that have some.

use proptest::prelude::*;

use super::*;
use crate::identity::{Keypair, MeshId, Signer};

const MESH: MeshId = MeshId([5; 32]);

fn rights(texts: &[&str]) -> Rights {
    Rights::only(texts.iter().map(|text| text.parse().unwrap())).unwrap()
}

#[test]
fn a_name_stands_for_itself_and_for_a_prefix_only_with_a_star() {
    let some = rights(&["write:ci/*", "work:lint", "claim:path:shop/*"]);
    for (verb, name) in [(Verb::Write, "ci/"), (Verb::Write, "ci/a/b"), (Verb::Work, "lint")] {
        assert_eq!(some.require(verb, name), Ok(()));
    }
    assert!(some.allows(Verb::Claim, "path:shop/src"));
    for (verb, name) in [(Verb::Write, "ci"), (Verb::Pub, "ci/a"), (Verb::Work, "lint2")] {
        let refusal = some.require(verb, name).unwrap_err().to_string();
        assert_eq!(refusal, format!("the right `{verb}:{name}` is missing"));
    }
    assert!(!some.require(Verb::Pub, "a\nhelp: b").unwrap_err().to_string().contains('\n'));
    assert!(Verb::ALL.iter().all(|verb| Rights::all().allows(*verb, "any")));
    assert!(Verb::ALL.iter().all(|verb| !Rights::none().allows_any(*verb)));
}

#[test]
fn wrong_texts_are_refused_and_roles_add_up() {
    let long = format!("write:{}", "x".repeat(256));
    for text in
        ["", "write", "write:", "read:x", "Write:x", "write:a*b", "pub:**", "pub:a\n", &long]
    {
        assert!(text.parse::<Right>().is_err(), "{text:?}");
    }
    assert_eq!("send:a@b".parse::<Right>(), Err(InvalidRight::Address("send:a@b".into())));
    for role in ["", "worker", "worker:", "reader:x", "admin"] {
        assert_eq!(Rights::role(role), Err(InvalidRight::Role(role.into())));
    }
    let many = (0..=Rights::MAX_COUNT).map(|n| Right::new(Verb::Add, &n.to_string()).unwrap());
    assert_eq!(Rights::only(many), Err(InvalidRight::TooMany));
    assert_eq!(Rights::parse(&[], &[]), Ok(Rights::all()));
    assert_eq!(Rights::parse(&[], &["reader".into()]), Ok(Rights::none()));
    let both = Rights::parse(&["pub:x".into()], &["worker:q".into(), "reader".into()]);
    assert_eq!(both, Ok(rights(&["work:q", "pub:x"])));
}

#[test]
fn files_need_the_right_to_their_name_and_a_node_announces_only_its_own_copies() {
    let (own, other, some) = (NodeId([1; 32]), NodeId([2; 32]), rights(&["write:ci/*"]));
    let allows = |rest: &[&[u8]]| some.require_key(&own, &[CATALOGUE, &rest.concat()].concat());
    assert_eq!(allows(&[b"f", b"ci/log"]), Ok(()));
    assert_eq!(allows(&[b"f", b"release"]), Err(MissingRight::new(Verb::Write, "release")));
    assert_eq!(allows(&[b"h", &[0; 41], &own.0]), Ok(()));
    assert!(allows(&[b"h", &[0; 41], &other.0]).is_err() && allows(&[b"x"]).is_err());
}

#[test]
fn a_limited_pass_neither_leads_nor_invites_and_no_bit_of_it_can_be_changed() {
    let [operator, member] = [1, 2].map(|secret| Keypair::from_secret(&[secret; 32]));
    let terms = |node| Terms { node, region: None, inviter: true, may_lead: true, until: NEVER };
    let is_valid =
        |pass: &Pass| pass.check(&pass.terms().node, &operator.node_id(), &MESH, WallMs(1)).is_ok();
    let full = Pass::by_operator(&operator, &MESH, terms(member.node_id()));
    let pass = full.with_rights(rights(&["work:lint"]), &operator, &MESH);
    assert!(is_valid(&pass) && !pass.may_lead());
    let friend = Terms { inviter: false, ..terms(NodeId([3; 32])) };
    assert!(!is_valid(&Pass::by_inviter(&member, pass.clone(), &MESH, friend)));
    let whole = pass.encode();
    assert_eq!(Pass::decode(&whole), Ok(pass));
    for (at, bit) in (0..whole.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
        let mut bytes = whole.clone();
        bytes[at] ^= 1 << bit;
        assert!(!Pass::decode(&bytes).is_ok_and(|changed| is_valid(&changed)), "{at} {bit}");
    }
}

fn any_rights() -> impl Strategy<Value = Rights> {
    let list = proptest::collection::vec("(write|pub):([ab]{1,2}|[ab]{0,2}\\*)", 0..4);
    list.prop_map(|texts| Rights::only(texts.iter().map(|text| text.parse().unwrap())).unwrap())
}

proptest! {
    #[test]
    fn rights_cover_others_exactly_if_they_allow_all_that_these_allow(
        one in any_rights(), other in any_rights(),
    ) {
        let stems = ["", "a", "b", "aa", "ab", "ba", "bb"];
        let names: Vec<_> = stems.iter().flat_map(|it| [(*it).into(), format!("{it}z")]).collect();
        let is_within = |verb, name: &String| !other.allows(verb, name) || one.allows(verb, name);
        let covers = Verb::ALL.iter().all(|verb| names.iter().all(|name| is_within(*verb, name)));
        prop_assert_eq!(one.covers(&other), covers);
        prop_assert!(Rights::all().covers(&one) && !one.covers(&Rights::all()));
        prop_assert_eq!(Rights::decode(&one.encode()), Ok(one));
    }
}
