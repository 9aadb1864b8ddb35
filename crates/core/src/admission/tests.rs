use std::sync::Arc;

use super::*;
use crate::config::{Admission, CheckProof, Config, Settings};
use crate::identity::{Incarnation, Keypair, MeshId, Signer};

const MESH: MeshId = MeshId([5; 32]);
const OTHER: MeshId = MeshId([6; 32]);
const NOW: WallMs = WallMs(1_800_000_000_000);
const HOUR: u64 = 3_600_000;

fn pair(secret: u8) -> Keypair {
    Keypair::from_secret(&[secret; 32])
}

fn id(secret: u8) -> NodeId {
    pair(secret).node_id()
}

fn terms(node: u8) -> Terms {
    Terms {
        node: id(node),
        region: None,
        inviter: false,
        may_lead: true,
        until: WallMs(NOW.0 + HOUR),
    }
}

/// The pass of an inviter, signed by the operator, whose key is number 1.
fn of_inviter(node: u8, region: Option<&str>) -> Pass {
    let region = region.map(Into::into);
    let terms = Terms { region, inviter: true, until: NEVER, ..terms(node) };
    Pass::by_operator(&pair(1), &MESH, terms)
}

fn check(pass: &Pass, mesh: &MeshId, at: u64) -> Result<(), NotAdmitted> {
    pass.check(&pass.terms().node, &id(1), mesh, WallMs(NOW.0 + at))
}

#[test]
fn a_pass_admits_its_node_to_its_mesh_until_it_ends() {
    let by_operator = Pass::by_operator(&pair(1), &MESH, terms(3));
    let by_inviter = Pass::by_inviter(&pair(2), of_inviter(2, None), &MESH, terms(3));
    assert_eq!((by_operator.inviter(), by_inviter.inviter()), (None, Some(id(2))));
    for pass in [by_operator, by_inviter] {
        assert_eq!(check(&pass, &MESH, HOUR - 1), Ok(()));
        assert_eq!(check(&pass, &MESH, HOUR), Err(NotAdmitted::Expired));
        assert_eq!(check(&pass, &OTHER, 0), Err(NotAdmitted::Signature));
        assert_eq!(pass.check(&id(4), &id(1), &MESH, NOW), Err(NotAdmitted::OtherNode));
        assert_eq!(pass.check(&id(3), &id(8), &MESH, NOW), Err(NotAdmitted::Signature));
    }
}

#[test]
fn only_inviters_admit_others_and_an_inviter_makes_no_inviters() {
    let signed = |signer: u8, own: Pass, terms: Terms| {
        check(&Pass::by_inviter(&pair(signer), own, &MESH, terms), &MESH, 0)
    };
    let member = Pass::by_operator(&pair(1), &MESH, terms(4));
    assert_eq!(signed(4, member, terms(3)), Err(NotAdmitted::Signature));
    assert_eq!(signed(4, of_inviter(2, None), terms(3)), Err(NotAdmitted::Signature));
    let inviter = Terms { inviter: true, ..terms(3) };
    assert_eq!(signed(2, of_inviter(2, None), inviter.clone()), Err(NotAdmitted::Signature));
    let by_itself = Pass::by_operator(&pair(4), &MESH, Terms { inviter: true, ..terms(4) });
    assert_eq!(signed(4, by_itself, terms(3)), Err(NotAdmitted::Signature));
    let second = Pass::by_inviter(&pair(2), of_inviter(2, None), &MESH, inviter);
    let third = Pass::by_inviter(&pair(3), second, &MESH, terms(4));
    assert_eq!(check(&third, &MESH, 0), Err(NotAdmitted::Signature));
    assert_eq!(Pass::decode(&third.encode()), Err(NotAdmitted::Malformed), "a third link");
}

#[test]
fn an_inviter_of_a_region_admits_to_that_region_only() {
    for (region, expected) in [
        (Some("eu"), Ok(())),
        (Some("us"), Err(NotAdmitted::Region)),
        (None, Err(NotAdmitted::Region)),
    ] {
        let terms = Terms { region: region.map(Into::into), ..terms(3) };
        let pass = Pass::by_inviter(&pair(2), of_inviter(2, Some("eu")), &MESH, terms);
        assert_eq!(check(&pass, &MESH, 0), expected);
    }
}

#[test]
fn a_renewed_pass_shows_who_invited_the_node() {
    let first = Pass::by_inviter(&pair(2), of_inviter(2, None), &MESH, terms(3));
    let later = || Terms { until: WallMs(NOW.0 + 9 * HOUR), ..terms(3) };
    let by = |signer: u8, old: &Pass| {
        let own = (signer != 1).then(|| of_inviter(signer, None));
        Pass::sign(&pair(signer), own, &MESH, later(), Some(old))
    };
    let denied = Denial::sign(&pair(1), &MESH, id(2), NOW);
    let left = Denial::of_itself(&pair(2), &MESH, Incarnation(1), of_inviter(2, None), NOW);
    for renewed in [by(1, &first), by(4, &first), by(1, &by(4, &first)), by(4, &by(1, &first))] {
        assert_eq!(check(&renewed, &MESH, 8 * HOUR), Ok(()), "the first pass has ended");
        assert!(renewed.inviters().any(|node| node == id(2)));
        assert!(denied.voids(&renewed) && !left.voids(&renewed));
        let mut hidden = renewed.encode();
        hidden.truncate(hidden.len() - first.encode().len());
        hidden[40] &= !8;
        assert_eq!(check(&Pass::decode(&hidden).unwrap(), &MESH, 0), Err(NotAdmitted::Signature));
    }
    // An inviter that renewed a pass in between leaves no trace.
    let by_operator = Pass::by_operator(&pair(1), &MESH, terms(3));
    assert_eq!(by(1, &by(4, &by_operator)).inviters().count(), 0);
    let forged = Pass::by_inviter(&pair(4), of_inviter(2, None), &MESH, terms(3));
    assert_eq!(check(&by(4, &forged), &MESH, 0), Err(NotAdmitted::Signature));
}

#[test]
fn altered_and_truncated_passes_are_refused() {
    let region = Some("r".repeat(Pass::MAX_REGION));
    let own = of_inviter(2, region.as_deref());
    let terms_3 = Terms { region, ..terms(3) };
    let first = Pass::by_inviter(&pair(2), own.clone(), &MESH, terms_3.clone());
    let renewed = Pass::sign(&pair(2), Some(own), &MESH, terms_3, Some(&first));
    for pass in [Pass::by_operator(&pair(1), &MESH, terms(3)), admins(2), renewed] {
        let bytes = pass.encode();
        assert_eq!(Pass::decode(&bytes), Ok(pass));
        for bit in 0..8 * bytes.len() {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let verdict = Pass::decode(&bad).and_then(|pass| check(&pass, &MESH, 0));
            assert!(verdict.is_err(), "bit {bit}");
        }
        for cut in 0..bytes.len() {
            assert!(Pass::decode(&bytes[..cut]).is_err());
        }
        assert!(Pass::decode(&[&bytes[..], &[0]].concat()).is_err());
    }
}

/// The pass of the last of `count` admins, 11, 12 and so on, of which each appointed the next.
fn admins(count: u8) -> Pass {
    let first = Pass::for_admin(&pair(1), None, &MESH, id(11));
    (12..11 + count).fold(first, |own, n| Pass::for_admin(&pair(n - 1), Some(own), &MESH, id(n)))
}

#[test]
fn admins_appoint_admins_and_inviters_in_a_chain_of_bounded_length() {
    let invited = Pass::by_inviter(&pair(11), admins(1), &MESH, terms(3));
    assert!(check(&invited, &MESH, 0).is_ok());
    assert_eq!(check(&admins(4), &MESH, 0), Ok(()));
    assert_eq!(check(&admins(5), &MESH, 0), Err(NotAdmitted::Signature));
    assert_eq!(Pass::decode(&admins(7).encode()), Err(NotAdmitted::Malformed));
    let by_inviter = Pass::for_admin(&pair(2), Some(of_inviter(2, None)), &MESH, id(3));
    assert_eq!(check(&by_inviter, &MESH, 0), Err(NotAdmitted::Signature));

    let region = Some("r".repeat(Pass::MAX_REGION));
    let inviter = Terms { region: region.clone(), inviter: true, until: NEVER, ..terms(2) };
    let own = Pass::by_inviter(&pair(14), admins(4), &MESH, inviter);
    let member = Terms { region, ..terms(3) };
    let right = |(verb, len)| Right::new(verb, &"x".repeat(len)).unwrap();
    let rights = [(Verb::Write, 255), (Verb::Pub, 255), (Verb::Add, 251)].map(right);
    let limit =
        |pass: Pass| pass.with_rights(Rights::only(rights.clone()).unwrap(), &pair(2), &MESH);
    let first = limit(Pass::by_inviter(&pair(2), own.clone(), &MESH, member.clone()));
    let longest = limit(Pass::sign(&pair(2), Some(own), &MESH, member, Some(&first)));
    assert_eq!(longest.encode().len(), Pass::MAX_LEN);
    assert_eq!(check(&longest, &MESH, 0), Ok(()));
    assert_eq!(Pass::decode(&longest.encode()).as_ref(), Ok(&longest));
    assert!(first.inviters().eq([2, 14, 13, 12, 11].map(id)));
    let left = Denial::of_itself(&pair(11), &MESH, Incarnation(1), admins(1), NOW);
    assert!(!left.voids(&admins(2)), "the admins that it appointed stay");
}

#[test]
fn an_admin_signs_denials_which_only_the_operator_revokes() {
    let by =
        |key, own, node| Denial::by_admin(&pair(key), own, &MESH, id(node), Denial::FOR_EVER, NOW);
    let denial = by(12, admins(2), 3);
    assert_eq!(denial.check(&id(1), &MESH), Ok(()));
    assert_eq!(Denial::decode(&denial.encode()).as_ref(), Ok(&denial));
    for bad in [by(2, of_inviter(2, None), 3), by(2, admins(1), 3), by(11, admins(1), 11)] {
        assert!(bad.check(&id(1), &MESH).is_err());
    }
    assert!(denial.check(&id(1), &OTHER).is_err());
    let of_operator = |node| Denial::sign(&pair(1), &MESH, id(node), NOW);
    assert_eq!([11, 12, 13].map(|node| of_operator(node).revokes(&denial)), [true, true, false]);
    assert!(!by(11, admins(1), 12).revokes(&denial));
}

#[test]
fn a_tagged_invitation_keeps_its_mesh_and_its_kind_in_its_text() {
    for admin in [false, true] {
        let mut tagged = invitation();
        if admin {
            tagged.mark_admin();
        } else {
            // Earlier releases have issued this tag.
            tagged.secret[..4].copy_from_slice(b"mem3");
        }
        assert_eq!(tagged.is_for_admin(), admin);
        assert_ne!(tagged.to_string()[..50], invitation().to_string()[..50]);
        assert_eq!(tagged.to_string().parse(), Ok(tagged));
    }
}

fn invitation() -> Invitation {
    let addresses = ["192.168.1.5:9000", "10.0.0.7:9000"].map(|text| text.parse().unwrap()).into();
    let secret = [7; 16];
    let until = WallMs(NOW.0 + HOUR);
    Invitation { mesh: MESH, inviter: id(2), secret, until, for_many: true, addresses }
}

#[test]
fn an_invitation_is_one_short_line_and_any_other_character_makes_it_invalid() {
    let line = invitation().to_string();
    assert!(line.len() < 180, "{} characters", line.len());
    let (head, tail) = line.split_at(80);
    for text in [line.clone(), format!(" {line}\n"), format!("{head}\n  {tail}")] {
        assert_eq!(text.parse(), Ok(invitation()));
    }
    for at in 0..line.len() {
        for other in ["a", "b", "7", "A", "-", ""] {
            let mut altered = line.clone();
            altered.replace_range(at..=at, other);
            let is_same = altered.eq_ignore_ascii_case(&line);
            assert_eq!(altered.parse::<Invitation>().is_ok(), is_same, "{altered}");
        }
        assert!(line[..at].parse::<Invitation>().is_err());
    }
    assert!(!format!("{:?}", invitation()).contains("070707"), "a secret is not printed");
}

#[test]
fn an_invitation_is_found_in_what_people_paste() {
    let line = invitation().to_string();
    let (head, tail) = line.split_at(72);
    for text in [
        format!("\"{line}\""),
        format!("`{line}`."),
        format!("\u{201c}{line}\u{201d}"),
        line.to_ascii_uppercase(),
        format!("bob@host:~$ knhk-mesh join {line} --detach --name bob"),
        format!("KNHK_MESH_INVITATION='{line}' knhk-mesh run"),
        format!("> it begins with knhk1:\r\n> {head}\r\n> {tail}\r\n> Regards"),
        format!("\u{feff}{head}\\\n{tail}\u{200b} and again {line}"),
    ] {
        assert_eq!(text.parse(), Ok(invitation()), "{text}");
    }
    let other = Invitation { secret: [1; 16], ..invitation() };
    assert!(format!("{line}\n{other}").parse::<Invitation>().is_err(), "which one is meant?");
}

#[test]
fn an_invitation_holds_up_to_eight_addresses_of_both_kinds() {
    let all = ["[2001:db8::1]:1", "10.0.0.7:65535"].map(|text| text.parse().unwrap());
    let addresses: Vec<_> = all.iter().cycle().take(8).copied().collect();
    let full = Invitation { addresses, ..invitation() };
    assert_eq!(full.to_string().parse(), Ok(full));
    let none = Invitation { addresses: Vec::new(), ..invitation() };
    assert_eq!(none.to_string().parse(), Ok(none));
}

#[test]
fn only_the_operator_and_the_node_itself_deny_a_node() {
    let early = Denial::sign(&pair(1), &MESH, id(3), WallMs(1));
    assert_eq!(Denial::decode(&early.encode()), Ok(early.clone()));
    assert_eq!(early.check(&id(1), &MESH), Ok(()));
    assert_eq!(early.check(&id(1), &OTHER), Err(NotAdmitted::Signature));
    let by_other = Denial::sign(&pair(4), &MESH, id(3), NOW);
    assert_eq!(by_other.check(&id(1), &MESH), Err(NotAdmitted::Signature));

    let pass = |node| Pass::by_operator(&pair(1), &MESH, terms(node));
    let last = Incarnation(7);
    let left = Denial::of_itself(&pair(3), &MESH, last, pass(3), NOW);
    assert_eq!(left.check(&id(1), &MESH), Ok(()));
    assert_eq!(Denial::decode(&left.encode()), Ok(left));
    let of_other = Denial::of_itself(&pair(4), &MESH, last, pass(3), NOW);
    assert_eq!(of_other.check(&id(1), &MESH), Err(NotAdmitted::OtherNode));
    let invented = Pass::by_operator(&pair(4), &MESH, terms(4));
    let invented = Denial::of_itself(&pair(4), &MESH, last, invented, NOW);
    assert_eq!(invented.check(&id(1), &MESH), Err(NotAdmitted::Signature));
}

#[test]
fn the_newest_valid_proof_of_a_node_is_kept_where_proofs_are_needed() {
    #[derive(Debug)]
    struct NotEmpty;
    impl CheckProof for NotEmpty {
        fn check(&self, _: &NodeId, proof: &[u8], _: WallMs) -> bool {
            !proof.is_empty()
        }
    }
    let settings = |admission| Settings::new(Config { admission, ..Config::default() }).unwrap();
    let with = |proof: &'static [u8]| Proof { node: id(3), at: NOW, proof: proof.into() };
    let authority = settings(Admission::Proofs(Arc::new(NotEmpty)));
    let mut admitted = Admitted::default();
    assert!(!admitted.admit(&authority, &with(b"")) && admitted.admit(&authority, &with(b"old")));
    assert!(admitted.renew(&authority, &with(b"new")) && !admitted.renew(&authority, &with(b"")));
    assert!(admitted.of(&[id(3)]).eq([&with(b"new")]));
    let mut admitted = Admitted::default();
    assert!(admitted.admit(&settings(Admission::Open), &with(b"any")));
    assert!(!admitted.contains(&id(3)), "nobody asks for it");
}

proptest::proptest! {
    #[test]
    fn arbitrary_bytes_admit_nobody(
        bytes in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..400),
    ) {
        if let Ok(pass) = Pass::decode(&bytes) {
            proptest::prop_assert!(check(&pass, &MESH, 0).is_err());
        }
        if let Ok(denial) = Denial::decode(&bytes) {
            proptest::prop_assert!(denial.check(&id(1), &MESH).is_err());
        }
    }
}
