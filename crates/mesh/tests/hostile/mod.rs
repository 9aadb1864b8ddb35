//! A small version of `make hostile`. These tests count bytes and never measure time. Their victims
//! are processes of this test.
#![allow(clippy::print_stdout, clippy::unwrap_used, clippy::panic, reason = "a test")]
#![allow(dead_code, reason = "the example uses the rest")]

#[path = "../../benches/hostile/allocate.rs"]
mod allocate;
#[path = "../../benches/hostile/answer.rs"]
mod answer;
#[path = "../../benches/hostile/bounds.rs"]
mod bounds;
#[path = "../../benches/hostile/process.rs"]
mod process;
#[path = "../../benches/hostile/relay.rs"]
mod relay;
#[path = "../../benches/hostile/tls.rs"]
mod tls;
#[path = "../../benches/hostile/trust.rs"]
mod trust;
#[path = "../../benches/hostile/wire.rs"]
pub(crate) mod wire;

use std::time::Duration;

use allocate::{Member, Stranger};
use answer::Way;
use data_encoding::HEXLOWER;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh_testkit::{keep_alive, on_loopback, over};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the entry point of the child processes that the tests below attack"]
async fn victim() {
    assert!(process::be().await, "only `Victim::start` may run this");
}

/// The test vector of this name in the description of the wire format, which may span lines.
fn vector(name: &str) -> Vec<u8> {
    let text = include_str!("../../../../docs/internals/wire.md");
    let mut lines = text.lines().skip_while(|line| !line.starts_with(&format!("{name}  ")));
    let first = lines.next().unwrap().strip_prefix(name).unwrap().trim().to_owned();
    let rest = lines.take_while(|line| line.starts_with("  ")).map(str::trim);
    let hex = std::iter::once(first.as_str()).chain(rest).collect::<String>();
    HEXLOWER.decode(hex.as_bytes()).unwrap()
}

#[test]
fn the_encoding_of_the_hostile_node_equals_the_documented_vectors() {
    let mut author = wire::Author::new([7; 32]);
    author.mesh = wire::mesh_named("default", None);
    assert_eq!(author.mesh.as_slice(), vector("mesh id"));
    author.incarnation = 1_800_000_000 << 24;
    assert_eq!(author.id().as_slice(), vector("author"));
    let stamp = 1_800_000_000_000 << 16;
    let records = [vector("record 0"), vector("record 1")];
    assert_eq!(wire::record(16, stamp, b"k", b"v"), records[0]);
    assert_eq!(author.frame(stamp + 1, &records), vector("frame"));
}

#[tokio::test]
async fn no_honest_node_shows_what_a_member_does_without_the_right() {
    let folder = tempfile::tempdir().unwrap();
    let attacks = trust::member_ignores_its_rights(&|_| on_loopback(), folder.path()).await;
    assert!(attacks.iter().all(|attack| attack.accepted == 0), "{attacks:#?}");
}

#[tokio::test(start_paused = true)]
async fn no_honest_node_shows_or_runs_what_a_leader_invents_or_alters() {
    let net = Network::in_memory(2);
    let attacks = trust::leader_lies(&|number| over(&net, number)).await;
    assert!(attacks.iter().all(|attack| attack.accepted == 0), "{attacks:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_gets_a_few_times_what_it_sent_at_most() {
    keep_alive();
    let secret = wire::noise();
    for answered in answer::join(Way::ALL.map(|way| way.run(secret, 2))).await {
        let counts = answered.counts;
        assert!(counts.sent > 0, "{}: {counts:?}", answered.name);
        assert!(counts.ratio() <= bounds::ANSWER_RATIO, "{}: {counts:?}", answered.name);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_memory_that_an_attacker_can_occupy_is_bounded() {
    keep_alive();
    let secret = wire::noise();
    let strangers = [Stranger::LongChains, Stranger::Streams, Stranger::Datagrams];
    for held in answer::join(strangers.map(|stranger| stranger.run(secret, 70))).await {
        assert!(held.heap <= bounds::STRANGERS_BYTES, "{}: {}", held.name, held.heap);
    }
    let members = [Member::Streams, Member::Bombs, Member::OneOfEach, Member::SmallInBig];
    let length = Duration::from_secs(2);
    for held in answer::join(members.map(|member| member.run(secret, length))).await {
        assert!(held.heap <= bounds::MEMBER_BYTES, "{}: {}", held.name, held.heap);
    }
}
