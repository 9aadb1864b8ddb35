//! Writes the seeds of the fuzz targets to seeds/<target>/: small valid inputs, so that the fuzzer
//! does not start with nothing. Run it after a change of the format. Its tests check that the seeds
//! are up to date and valid.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use knhk_mesh_core::admission::{Denial, Invitation, NEVER, Pass, Proof, Rights, Terms};
use knhk_mesh_core::codec::Writer;
use knhk_mesh_core::crdt::value::{Body, Payload};
use knhk_mesh_core::digest::{Position, Prefix, Root, Summary};
use knhk_mesh_core::frame::{
    Chain, FrameRef, Kind, RecordHead, Slot, Verified, sign_frame, write_head,
};
use knhk_mesh_core::identity::{Genesis, Incarnation, Scope, ScopeId, Seq, Signer as _};
use knhk_mesh_core::membership::Member;
use knhk_mesh_core::messages::{Digest, Lane, Message, Range, RangeContent, Ranges, Recovered};
use knhk_mesh_core::rng::Rng;
use knhk_mesh_core::time::{Hlc, WallMs};
use knhk_mesh_fuzz::forge::{keypair, proof_of};
use knhk_mesh_fuzz::{TARGETS, batch_format};

type Seeds = Vec<(String, Vec<u8>)>;

fn named<const N: usize>(seeds: [(&str, Vec<u8>); N]) -> Seeds {
    seeds.into_iter().map(|(name, bytes)| (name.to_owned(), bytes)).collect()
}

/// The seeds of one target.
fn seeds_of(target: &str) -> Seeds {
    match target {
        "codec_reader" => codec_reader(),
        "signed" => signed(),
        "message" => messages(),
        "record" => records(),
        "value" => values(),
        "member" => members(),
        "admission" => admissions(),
        "batch" => batches(),
        "postcard" => vectors(),
        "relay" => relay_datagrams(),
        "hosts" => hosts(),
        "git_task" => git_tasks(),
        "wal" => write_ahead_logs(),
        _ => plans(),
    }
}

fn codec_reader() -> Seeds {
    let mut every = vec![8, 0, 1, 2, 3, 4, 5, 6, 15];
    every.extend((0..61).map(|n| n + 1));
    every.extend([2, 0, 1, 1, 1, 2, 2, 2]);
    named([
        ("nothing", vec![0]),
        ("every_read", every),
        ("to_the_end", vec![1, 1, 7, 7]),
        ("count_at_end", vec![1, 7, 0, 0]),
    ])
}

fn hlc(n: u64) -> Hlc {
    Hlc::at(WallMs(1_800_000_000_000 + n))
}

fn register(slot: u16, value: &[u8]) -> Vec<u8> {
    let payload = Payload { key: b"key", body: Body::Lww(value) }.encode();
    RecordHead::new(Slot(slot), Kind::LWW, hlc(u64::from(slot))).encode(&payload)
}

fn frame(chain: &mut Chain, records: usize) -> Verified {
    let records: Vec<_> = (0..records).map(|n| register(16 + n as u16, b"value")).collect();
    sign_frame(chain, &records, &Genesis::default().mesh_id(), keypair(0))
}

fn signed() -> Seeds {
    let mut chain = Chain::start(ScopeId::MESH, Incarnation(5), Default::default());
    let one = frame(&mut chain, 1);
    let mut fork = chain.clone();
    let five = frame(&mut chain, 5);
    let other = frame(&mut fork, 2);
    let mut region = Chain::start(ScopeId(1), Incarnation(5), Default::default());
    named([
        ("frame_of_one", one.bytes().to_vec()),
        ("frame_of_five", five.bytes().to_vec()),
        ("frame_of_a_region", frame(&mut region, 2).bytes().to_vec()),
        ("proof_of_two", proof_of(&five, &[1, 4]).to_vec()),
        ("proof_of_one", proof_of(&one, &[0]).to_vec()),
        ("head", write_head(five.header(), None).to_vec()),
        ("conviction", write_head(five.header(), Some(other.header())).to_vec()),
    ])
}

fn messages() -> Seeds {
    let scope = ScopeId::MESH;
    let digest =
        Digest { scope, reply: true, root: Root([3; 32]), count: 7, wall: WallMs(1_800_000) };
    let named_frame = |n| FrameRef {
        author: keypair(1).node_id(),
        incarnation: Incarnation(5),
        seq_lo: Seq(n),
        tag: n,
    };
    let child = |n| Prefix::ROOT.child(n).expect("the root has sixteen children");
    let items = |n| vec![(child(n).first(), 1), (Position(child(n).first().0 + 1), 2)];
    let content = |answer, n| RangeContent::Items { answer, items: items(n) };
    let steps = vec![
        Range { prefix: child(1), content: RangeContent::Branches(Box::new([SUMMARY; 16])) },
        Range { prefix: child(2), content: content(true, 2) },
        Range { prefix: child(9), content: content(false, 9) },
    ];
    let ranges =
        |step, ranges| Message::Ranges(Ranges { scope, session: 9, step, root: 0, ranges });
    let (node, at) = (keypair(3).node_id(), WallMs(4));
    let proof = Proof { node, at, proof: Bytes::from_static(b"pass") };
    let all = [
        ("digest", Message::Digest(digest)),
        ("have", Message::Have(scope, vec![named_frame(1), named_frame(2)])),
        ("want", Message::Want(scope, vec![named_frame(3)])),
        ("have_nothing", Message::Have(scope, Vec::new())),
        ("prune", Message::Prune(scope)),
        ("ranges", ranges(1, steps)),
        ("last_ranges", ranges(4, Vec::new())),
        ("recover", Message::Recover((Scope::Region, Slot(16)))),
        ("recovered", Message::Recovered(Recovered { sent: 12, region: ScopeId(1), next: None })),
        ("heartbeat", Message::Heartbeat { heard: true, answer: false }),
        ("probe_request", Message::ProbeRequest(keypair(1).node_id())),
        ("reachable", Message::Reachable(keypair(2).node_id())),
        ("denial", Message::Denial(denial())),
        ("freeze", Message::Denial(freeze())),
        ("proofs", Message::Proofs(vec![proof])),
    ];
    named(all.map(|(name, message)| (name, message.encode().to_vec())))
}

const SUMMARY: Summary = Summary { sum: 77, count: 2 };

fn records() -> Seeds {
    let plain = RecordHead::new(Slot(20), Kind::COUNTER, hlc(1));
    let flagged = RecordHead {
        tombstone: true,
        shared: true,
        ephemeral: true,
        ttl_ds: 30,
        trace: Some([5; 24]),
        ..RecordHead::new(Slot(0), Kind(200), hlc(2))
    };
    let both = [plain.encode(b"payload"), plain.encode(b"")].concat();
    named([
        ("plain", plain.encode(b"payload")),
        ("every_flag", flagged.encode(b"of a later version")),
        ("two", both),
    ])
}

fn values() -> Seeds {
    let mut list = Writer::default();
    list.u8(2).bytes(&[1; 8]).u64(10).bytes(&[2; 8]).u64(20);
    let seen = list.into_vec();
    let payload =
        |kind: Kind, parts: &[&[u8]]| [&[kind.0, 3][..], b"key", &parts.concat()].concat();
    named([
        ("lww", payload(Kind::LWW, &[b"value"])),
        ("multi", payload(Kind::MULTI, &[&seen, b"value"])),
        ("multi_first", payload(Kind::MULTI, &[&[0], b"value"])),
        ("counter", payload(Kind::COUNTER, &[&[7; 16]])),
        ("set_add", payload(Kind::SET_ADD, &[&[2, 0], b"me", &seen])),
        ("set_remove", payload(Kind::SET_REMOVE, &[&[2, 0], b"me", &seen])),
        ("max", payload(Kind::MAX, &[&[1; 8]])),
        ("min", payload(Kind::MIN, &[&[255; 8]])),
    ])
}

fn members() -> Seeds {
    let v4 = ([10, 0, 0, 1], 7_000).into();
    let v6 = ([0xfd00, 0, 0, 0, 0, 0, 0, 1], 7_000).into();
    let nobody = ([0, 0, 0, 0], 7_000).into();
    let member = |left, addresses| Member {
        left,
        wire_version: 1,
        name: "ada".into(),
        region: "north".into(),
        zone: "a".into(),
        leads: false,
        reports: false,
        level: Default::default(),
        addresses,
        proof: vec![7; 3].into(),
    };
    let later = [member(false, vec![v4]).encode(), b"later".to_vec()].concat();
    let second = Member { wire_version: 2, ..member(false, vec![v4]) };
    let relays = [&second.encode()[..], b"\x02\x050.1.1\0\0\x02\x02", &[7; 64]].concat();
    named([
        ("relays", relays),
        ("no_address", member(false, vec![]).encode()),
        ("left", member(true, vec![v4]).encode()),
        ("four_addresses", member(false, vec![v4, v6, v4, v6]).encode()),
        ("address_of_nobody", member(false, vec![v4, nobody, v6]).encode()),
        ("later_fields", later),
    ])
}

fn denial() -> Denial {
    let mesh = Genesis::default().mesh_id();
    Denial::sign(keypair(0), &mesh, keypair(1).node_id(), WallMs(1))
}

fn freeze() -> Denial {
    let mesh = Genesis::default().mesh_id();
    Denial::freeze(keypair(0), None, &mesh, keypair(1).node_id(), true, WallMs(1))
}

fn admissions() -> Seeds {
    let mesh = Genesis::default().mesh_id();
    let terms = |node: usize, inviter: bool| {
        let region = (!inviter).then(|| "north".to_owned());
        Terms { node: keypair(node).node_id(), region, inviter, may_lead: true, until: NEVER }
    };
    let inviter = Pass::by_operator(keypair(0), &mesh, terms(1, true));
    let member = Pass::by_inviter(keypair(1), inviter.clone(), &mesh, terms(2, false));
    let left =
        Denial::of_itself(keypair(2), &mesh, Incarnation(7), member.clone(), WallMs(1)).encode();
    let addresses = vec!["10.0.0.1:9000".parse().expect("an address")];
    let for_many = false;
    let inviter_id = keypair(1).node_id();
    let invitation = Invitation {
        mesh,
        inviter: inviter_id,
        secret: [7; 16],
        until: WallMs(9_000),
        for_many,
        addresses,
    };
    let rights = Rights::parse(&["write:ci/*".into()], &["worker:lint".into()]).expect("rights");
    let limited = member.clone().with_rights(rights, keypair(1), &mesh);
    let of_kind = |kind, bytes: &[u8]| [&[kind], bytes].concat();
    named([
        ("invitation", of_kind(0, invitation.to_string().as_bytes())),
        ("pass_by_operator", of_kind(1, &inviter.encode())),
        ("pass_by_inviter", of_kind(1, &member.encode())),
        ("pass_with_rights", of_kind(1, &limited.encode())),
        ("denial", of_kind(2, &denial().encode())),
        ("freeze", of_kind(2, &freeze().encode())),
        ("denial_by_itself", of_kind(2, &left)),
    ])
}

fn batches() -> Seeds {
    let text = Bytes::from(b"so it goes ".repeat(60));
    let small = Bytes::from_static(b"small");
    let two = [small.clone(), small.clone()];
    let batches = [
        ("greeting", batch_format::encode(Lane::Control, &[], false)),
        ("digest", batch_format::encode(Lane::Digest, &[small], false)),
        ("delta", batch_format::encode(Lane::Delta, &two, false)),
        ("bulk_zstd", batch_format::encode(Lane::Bulk, &[text.clone(), text], true)),
    ];
    named(batches.map(|(name, bytes)| (name, bytes.to_vec())))
}

fn relay_datagrams() -> Seeds {
    let one = |parts: &[&[u8]]| {
        let datagram = parts.concat();
        [&(datagram.len() as u16).to_le_bytes()[..], &datagram].concat()
    };
    let node = [7; 32];
    let halves = [one(&[&[37, 1, 0], &[5; 40]]), one(&[&[36, 1, 0, 33], &node])];
    named([
        ("forward", one(&[&[32], &node, &[5; 1_200]])),
        ("deliver", one(&[&[33], &node, b"packet"])),
        ("seek", one(&[&[34], &node])),
        ("found", one(&[&[35], &node, &[0; 10], &[255, 255, 192, 0, 2, 1, 40, 35]])),
        ("halves", halves.concat()),
    ])
}

fn hosts() -> Seeds {
    let (_, invitation) =
        admissions().into_iter().find(|(name, _)| name == "invitation").expect("one");
    named([
        ("name", b"vm.example.org:443".to_vec()),
        ("ipv6", b"[2001:db8::2]:9000".to_vec()),
        ("line", [&invitation[1..], b"@vm.example.org:9000@192.0.2.1:443"].concat()),
        ("proxy", b"http://ada:p%40ss@proxy:3128/\n10.0.0.0/8,::1".to_vec()),
        ("answer", b"HTTP/1.1 200 OK\r\nVia: proxy\r\n\r\n".to_vec()),
    ])
}

fn git_tasks() -> Seeds {
    let (short, long) = ("a".repeat(40), "b".repeat(64));
    let body = r#"{"knhk_mesh_git_task":1,"prompt":"Fix it","base":"#;
    let result = format!(
        r#"{{"knhk_mesh_git_result":1,"message":"Done","start":"{short}","commit":"{short}",{},{}"#,
        r#""files":1,"insertions":2,"deletions":3,"tokens":{"input":4,"cached":0,"output":5}"#,
        r#""diff_bytes":4,"diff_truncated":false}"#,
    );
    named([
        ("body", format!(r#"{body}"{short}"}}"#).into()),
        ("long_prompt", format!(r#"{body}"{long}","prompt_hash":"{long}"}}"#).into()),
        ("result", format!("{result}\ndiffbundle").into()),
    ])
}

fn write_ahead_logs() -> Seeds {
    named([
        ("rows", b"\0\0\0\x02\xac\x02\x01\x07\x03row".into()),
        ("damaged_records", b"\x98\0\x01\x01\0\0\0a\x03\0\0\0one\xff".into()),
    ])
}

/// The pinned bytes of what postcard encodes.
fn vectors() -> Seeds {
    let lines = include_str!("../../crates/mesh/src/fuzzing/vectors.txt").lines();
    let seed = |line: &str| {
        let [kind, name, hex] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        let first = knhk_mesh::fuzzing::kinds().iter().position(|known| *known == kind)?;
        let bytes = data_encoding::HEXLOWER.decode(hex.as_bytes()).ok()?;
        Some((format!("{kind}_{name}"), [vec![first as u8], bytes].concat()))
    };
    lines.filter_map(seed).collect()
}

/// Random inputs for the targets that read any input as a sequence of decisions.
fn plans() -> Seeds {
    let mut rng = Rng::new(11);
    let mut plan = |n| {
        let len = 40 + rng.below(360);
        (format!("plan_{n:02}"), (0..len).map(|_| rng.below(256) as u8).collect())
    };
    (0..16).map(&mut plan).collect()
}

fn folder(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("seeds").join(target)
}

fn main() {
    for (target, _) in &TARGETS {
        let _ = fs::remove_dir_all(folder(target));
        fs::create_dir_all(folder(target)).expect("the folder of the seeds can be created");
        for (name, bytes) in seeds_of(target) {
            fs::write(folder(target).join(name), bytes).expect("a seed can be written");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_are_up_to_date() {
        for (target, _) in &TARGETS {
            let seeds = seeds_of(target);
            assert_eq!(fs::read_dir(folder(target)).unwrap().count(), seeds.len(), "{target}");
            for (name, bytes) in seeds {
                let written = fs::read(folder(target).join(&name)).unwrap_or_default();
                assert!(written == bytes, "{target}/{name}: run `cargo run --example seeds`");
            }
        }
    }

    #[test]
    fn every_seed_is_valid() {
        for (target, run) in &TARGETS {
            for (name, bytes) in seeds_of(target) {
                assert!(run(&bytes), "{target}/{name}");
            }
        }
    }
}
