//! Files have two copies, arrive intact or not at all, and free their quota.

mod of_tasks;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh::health::QuotaKind;
use knhk_mesh::storage::backup::{self, Keys, RestoreError, Trust};
use knhk_mesh::transport::memory::MemoryHub;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{FileError, LeaveError, Mesh, MeshBuilder, TransportKind};
use knhk_mesh_testkit::{InTime, agree, eventually, invited, on, on_loopback, over};
use tempfile::TempDir;

const RANGE: usize = 128 << 10;

/// Bytes that differ in every range.
fn bytes(len: usize, seed: u8) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
    bytes
}

/// The folders of one test.
struct Site(TempDir);

impl Site {
    fn new() -> Self {
        Site(TempDir::new().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn node(&self, name: &str) -> MeshBuilder {
        on_loopback().name(name).data_dir(self.path(name))
    }

    /// The contents that a node has on its disk, without their hash trees.
    fn held(&self, name: &str) -> Vec<PathBuf> {
        let all = self.all(name).into_iter();
        all.filter(|path| path.extension().is_none_or(|ending| ending != "tree")).collect()
    }

    fn all(&self, name: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.path(name).join("files/mesh")).into_iter().flatten();
        entries.map(|entry| entry.unwrap().path()).collect()
    }

    async fn has(&self, name: &str, content: &[u8]) {
        let has_content = |path: &PathBuf| {
            path.extension().is_none() && fs::read(path).is_ok_and(|held| held == content)
        };
        eventually(|| async { self.held(name).iter().any(has_content) }).await;
    }
}

/// The first node founds a mesh, and the others join it.
async fn mesh<const N: usize>(builders: [MeshBuilder; N]) -> [Mesh; N] {
    let mut nodes: Vec<Mesh> = Vec::new();
    for builder in builders {
        let node = match nodes.first() {
            Some(first) => invited(builder, first).await,
            None => builder.found().join().await.unwrap(),
        };
        nodes.push(node);
    }
    linked(&nodes).await;
    nodes.try_into().unwrap()
}

async fn linked(nodes: &[Mesh]) {
    for node in nodes {
        eventually(|| async {
            let members = node.member_states().await.unwrap();
            members.iter().filter(|it| it.presence.name() == "here").count() == nodes.len()
        })
        .await;
    }
    agree(nodes).await;
}

async fn put(node: &Mesh, name: &str, content: &[u8]) -> Option<String> {
    node.put_file(name, content, None).await.unwrap().shortfall
}

async fn get(node: &Mesh, name: &str) -> Result<Vec<u8>, FileError> {
    eventually(|| async { node.open_file(name).await.is_ok() }).await;
    let mut bytes = Vec::new();
    node.get_file(name, &mut bytes).await.map(|_| bytes)
}

fn damage(path: &PathBuf, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[tokio::test]
async fn files_of_any_size_outlast_their_author_and_reach_a_node_without_a_folder() {
    let site = Site::new();
    let [ada, bob, eve] = mesh([site.node("ada"), site.node("bob"), on_loopback()]).await;
    let sizes = [0, 1, 1_025, RANGE - 1, RANGE, RANGE + 1, 20 * RANGE + 77];
    for size in sizes {
        let content = bytes(size, 1);
        let stored = bob.named("ci").put_file(&format!("f/{size}"), &content[..], None).await;
        let stored = stored.unwrap();
        assert_eq!((stored.shortfall, stored.file.hash), (None, blake3::hash(&content).into()));
        assert_eq!(stored.file.holders, [bob.node_id(), ada.node_id()]);
    }
    agree(&[ada.clone(), bob.clone(), eve.clone()]).await;
    bob.vanish().await;
    fs::remove_dir_all(site.path("bob")).unwrap();
    // Until the mesh notices, a read would first wait for the author.
    let is_gone = |node: Mesh| async move {
        node.member_states().await.unwrap().iter().any(|it| it.presence.name() == "asleep")
    };
    eventually(|| is_gone(eve.clone())).await;
    for size in sizes {
        assert!(get(&eve, &format!("f/{size}")).await.unwrap() == bytes(size, 1), "{size}");
    }
    let mut reader = eve.open_file(&format!("f/{}", RANGE + 1)).await.unwrap();
    reader.seek(RANGE as u64 - 2);
    assert_eq!(reader.next().in_time().await.unwrap().unwrap(), bytes(RANGE, 1)[RANGE - 2..]);
    assert_eq!(reader.info().agent, "ci");
    assert_eq!(eve.files("f/1").await.unwrap().len(), 5);
    assert!(matches!(eve.create_file("x", None).await, Err(FileError::NoFolder)));
}

#[tokio::test]
async fn files_travel_over_tcp_and_memory() {
    let hub = MemoryHub::new();
    for transport in [TransportKind::Tcp, TransportKind::Memory(hub)] {
        let site = Site::new();
        let ada = site.node("ada").transport(transport.clone()).join().await.unwrap();
        let bob = site.node("bob").transport(transport).seed(ada.local_addr());
        let nodes = [ada, bob.join().await.unwrap()];
        linked(&nodes).await;
        assert_eq!(put(&nodes[0], "f", &bytes(9 * RANGE, 1)).await, None);
        site.has("bob", &bytes(9 * RANGE, 1)).await;
    }
}

#[tokio::test]
async fn a_file_that_is_put_before_the_first_link_gets_its_second_copy() {
    let (site, net) = (Site::new(), Network::in_memory(1));
    net.set_one_way(|_, _, _| Duration::from_millis(40));
    let node = |name, number| over(&net, number).name(name).data_dir(site.path(name));
    let ada = node("ada", 1).join().await.unwrap();

    // Without an invitation, the start does not wait for a link.
    let bob = node("bob", 2).seed(ada.local_addr()).join().await.unwrap();
    let stored = bob.put_file("early", &b"content"[..], None).await.unwrap();

    assert_eq!(stored.shortfall, None);
    assert_eq!(stored.file.holders, [bob.node_id(), ada.node_id()]);
}

#[tokio::test]
async fn a_copy_is_confirmed_without_being_downloaded_and_a_damaged_one_is_not() {
    let (site, net) = (Site::new(), Network::in_memory(1));
    let node = |name, number| over(&net, number).name(name).data_dir(site.path(name));
    let [ada, _bob] = mesh([node("ada", 1), node("bob", 2)]).await;
    let content = bytes(RANGE, 1);
    assert_eq!(put(&ada, "f", &content).await, None);
    let before = net.trace().bytes;
    for name in ["g", "h", "i", "j"] {
        assert_eq!(put(&ada, name, &content).await, None);
    }
    assert!(net.trace().bytes - before < RANGE as u64);

    damage(&site.held("bob")[0], 5);
    // Either bob is not counted, or its repair was faster than the check.
    let shortfall = put(&ada, "k", &content).await;
    assert!(shortfall.is_some() || fs::read(&site.held("bob")[0]).unwrap() == content);
    site.has("bob", &content).await;
}

#[tokio::test]
async fn a_holder_with_wrong_bytes_spoils_no_file_and_mends_its_copy() {
    let site = Site::new();
    let [ada, bob, eve] = mesh([site.node("ada"), site.node("bob"), on_loopback()]).await;
    let content = bytes(40 * RANGE, 1);
    put(&ada, "f", &content).await;
    agree(&[ada.clone(), bob.clone(), eve.clone()]).await;
    // Whichever holder is asked first, both are needed.
    damage(&site.held("ada")[0], 3 * RANGE);
    damage(&site.held("bob")[0], 30 * RANGE);
    assert!(get(&eve, "f").await.unwrap() == content);
    assert!(get(&ada, "f").await.unwrap() == content && get(&bob, "f").await.unwrap() == content);
    site.has("ada", &content).await;
    site.has("bob", &content).await;
}

#[tokio::test]
async fn a_file_without_an_intact_copy_ends_with_an_error_before_the_damage() {
    let site = Site::new();
    let [ada, eve] = mesh([site.node("ada"), on_loopback().name("eve")]).await;
    let content = bytes(4 * RANGE, 1);
    assert_eq!(put(&ada, "f", &content).await.unwrap(), "eve has no data folder");
    agree(&[ada.clone(), eve.clone()]).await;
    damage(&site.held("ada")[0], 2 * RANGE + 5);
    let mut got = Vec::new();
    let error = eve.get_file("f", &mut got).await.unwrap_err();
    assert_eq!(error.to_string(), "no node sends the file: ada sends corrupt data");
    assert!(got == content[..2 * RANGE]);
    // The holder withdraws its copy, and the right ranges are still found.
    eventually(|| async { eve.files("").await.unwrap()[0].holders.is_empty() }).await;
    got.clear();
    assert!(eve.get_file("f", &mut got).await.is_err() && got == content[..2 * RANGE]);

    got.clear();
    let error = ada.get_file("f", &mut got).await.unwrap_err().to_string();
    assert!(error.ends_with("the copy of this node is damaged"), "{error}");
    assert!(got == content[..2 * RANGE]);
}

#[tokio::test]
async fn a_file_is_copied_when_a_member_comes_and_again_when_it_leaves_or_is_retired() {
    let site = Site::new();
    let [ada] = mesh([site.node("ada")]).await;
    let content = bytes(3 * RANGE, 1);
    assert!(put(&ada, "f", &content).await.unwrap().contains("no other lasting member"));
    let join = |name| invited(site.node(name), &ada);
    let bob = join("bob").await;
    site.has("bob", &content).await;
    bob.depart(false).await.unwrap();
    let eve = join("eve").await;
    site.has("eve", &content).await;
    eve.close().await;
    eventually(|| async { ada.retire(eve.node_id(), None).await.is_ok() }).await;
    let _jim = join("jim").await;
    site.has("jim", &content).await;
}

#[tokio::test]
async fn a_node_does_not_leave_with_the_only_copy_of_a_file() {
    let site = Site::new();
    let [_ada, bob] = mesh([site.node("ada").file_quota(0), site.node("bob")]).await;
    let full = "ada has no space in its quota for files, or in the author's share of it";
    assert_eq!(put(&bob, "f", b"x").await.unwrap(), full);
    let Err(LeaveError::WouldLose(handover)) = bob.depart(false).await else { panic!("it left") };
    assert_eq!(handover.files_unconfirmed, 1);
    assert_eq!(get(&bob, "f").await.unwrap(), b"x");
}

#[tokio::test]
async fn deleted_replaced_and_expired_files_free_the_disk_of_every_holder() {
    let site = Site::new();
    let [ada, bob] = mesh([site.node("ada"), site.node("bob")]).await;
    put(&ada, "deleted", b"1").await;
    put(&ada, "replaced", b"2").await;
    put(&ada, "same", b"4").await;
    ada.put_file("expired", &b"3"[..], Some(Duration::from_millis(500))).await.unwrap();
    agree(&[ada.clone(), bob.clone()]).await;
    ada.delete_file("deleted").await.unwrap();
    put(&ada, "replaced", b"4").await;
    bob.delete_file("same").await.unwrap();
    eventually(|| async { site.all("ada").len() == 2 && site.all("bob").len() == 2 }).await;
    assert_eq!(get(&ada, "replaced").await.unwrap(), b"4");
    assert!(matches!(ada.open_file("expired").await, Err(FileError::NotFound(_))));
}

#[tokio::test]
async fn a_file_that_another_node_deleted_stays_until_its_space_is_needed() {
    let site = Site::new();
    let node = |name| site.node(name).file_quota(20 * RANGE as u64);
    let [ada, bob] = mesh([node("ada"), node("bob")]).await;
    let [old, newer, last] = [1, 2, 3].map(|seed| bytes(5 * RANGE, seed));
    for (name, content) in [("old", &old), ("newer", &newer)] {
        assert_eq!(put(&ada, name, content).await, None);
        bob.delete_file(name).await.unwrap();
        agree(&[ada.clone(), bob.clone()]).await;
    }
    assert_eq!(put(&ada, "last", &last).await, None);
    site.has("bob", &newer).await;
    assert_eq!((site.held("ada").len(), site.held("bob").len()), (3, 3));
    assert_eq!(put(&ada, "too much", &bytes(6 * RANGE, 4)).await, None);
    site.has("ada", &newer).await;
    site.has("bob", &newer).await;
    assert_eq!((site.held("ada").len(), site.held("bob").len()), (3, 3));
}

#[tokio::test]
async fn a_file_beyond_the_quota_is_refused_and_leaves_nothing() {
    let site = Site::new();
    let [ada] = mesh([site.node("ada").file_quota(10 * RANGE as u64)]).await;
    put(&ada, "f", &bytes(9 * RANGE, 1)).await;
    let health = ada.health().await.unwrap();
    let quota = health.quotas.iter().find(|quota| quota.kind == QuotaKind::Files).unwrap();
    assert_eq!((quota.used, quota.limit), (9 * RANGE, 10 * RANGE));
    assert!(health.problems.iter().any(|it| it.to_string().contains("file_quota_mib")));
    let refused = ada.put_file("f", &bytes(9 * RANGE, 2)[..], None).await;
    assert!(matches!(refused, Err(FileError::Quota { .. })), "{refused:?}");
    assert_eq!(site.all("ada").len(), 2);
    assert!(get(&ada, "f").await.unwrap() == bytes(9 * RANGE, 1));
    ada.delete_file("f").await.unwrap();
    put(&ada, "g", &bytes(9 * RANGE, 2)).await;

    let mut cancelled = ada.create_file("h", None).await.unwrap();
    cancelled.reserve(RANGE as u64).await.unwrap();
    drop(cancelled);
    eventually(|| async { ada.put_file("h", &bytes(RANGE, 3)[..], None).await.is_ok() }).await;
    eventually(|| async { site.all("ada").len() == 4 }).await;
}

#[tokio::test]
async fn the_names_of_files_are_neither_paths_nor_keys() {
    let site = Site::new();
    let ada = on(&MemoryHub::new(), 1).data_dir(site.path("ada")).join().await.unwrap();
    put(&ada, "../../escaped", b"x").await;
    let mut watch = ada.watch_with_existing("").await.unwrap();
    put(&ada, &"n".repeat(240), b"x").await;
    for wrong in [String::new(), "n".repeat(241)] {
        assert!(matches!(ada.create_file(&wrong, None).await, Err(FileError::NameLength(_))));
    }
    let name = format!("{}-1", blake3::hash(b"x"));
    assert_eq!(site.held("ada"), [site.path("ada/files/mesh").join(name)]);
    assert_eq!(ada.list("").await.unwrap(), []);
    assert!(ada.delete(b"\xff\xfeknhk\x00f../../escaped").await.is_err());
    ada.set("k", "v").await.unwrap();
    assert_eq!(watch.next().in_time().await.unwrap().unwrap().key.as_bytes(), b"k");
}

#[tokio::test]
async fn a_file_of_a_region_stays_in_it() {
    let site = Site::new();
    let node = |name, region| site.node(name).region(region);
    let [ada, bob, eve] =
        mesh([node("ada", "eu"), node("bob", "eu"), node("eve", "us").always_on(true)]).await;
    let stored = ada.region().put_file("f", &b"x"[..], None).await.unwrap();
    assert_eq!(stored.file.holders, [ada.node_id(), bob.node_id()]);
    assert_eq!(get(&bob.region(), "f").await.unwrap(), b"x");
    assert!(ada.files("").await.unwrap().is_empty() && !site.path("eve/files").exists());
    assert_eq!(eve.region().files("").await.unwrap(), []);
}

#[tokio::test]
async fn a_backup_has_the_files_of_all_nodes_and_refuses_a_damaged_one() {
    let site = Site::new();
    let nodes = [site.node("ada"), site.node("bob"), site.node("eve").always_on(true)];
    let [ada, bob, eve] = mesh(nodes).await;
    put(&ada, "own", &bytes(RANGE + 1, 1)).await;
    put(&bob, "other", &bytes(3 * RANGE, 2)).await;
    put(&ada.region(), "near", b"").await;
    agree(&[ada.clone(), bob.clone(), eve.clone()]).await;
    assert_eq!(site.held("ada").len(), 1);
    let copy = site.path("copy");
    let contents = ada.back_up_with(&copy, Keys::Included).await.unwrap();
    assert_eq!((contents.files, contents.files_missing), (3, 0));
    assert_eq!(backup::inspect(&copy).unwrap(), Some(contents));
    for node in [ada, bob, eve] {
        node.vanish().await;
    }
    backup::restore_with_keys(&copy, &site.path("new"), Trust::Newest).unwrap();
    let ada = site.node("new").join().await.unwrap();
    assert!(get(&ada, "own").await.unwrap() == bytes(RANGE + 1, 1));
    assert!(get(&ada, "other").await.unwrap() == bytes(3 * RANGE, 2));

    damage(&copy, fs::read(&copy).unwrap().len() - 100);
    let refused = backup::restore_with_keys(&copy, &site.path("bad"), Trust::Newest);
    assert!(matches!(refused, Err(RestoreError::Copy(_))), "{refused:?}");
    assert!(site.all("bad").is_empty() && !site.path("bad/state.redb").exists());
}

#[tokio::test]
async fn an_ephemeral_node_gets_two_lasting_ones_to_hold_its_file() {
    let site = Site::new();
    let [ada, bob] = mesh([site.node("ada"), site.node("bob")]).await;
    let invitation = ada.invite_ephemeral(Grant::default()).await.unwrap();
    let job = site.node("job").invitation(invitation).join().await.unwrap();
    linked(&[ada.clone(), bob.clone(), job.clone()]).await;
    assert_eq!(put(&job, "f", b"result").await, None);
    assert_eq!((site.held("ada").len(), site.held("bob").len()), (1, 1));
}

#[tokio::test]
async fn an_ephemeral_node_reports_what_no_permanent_one_holds() {
    let site = Site::new();
    let [ada] = mesh([site.node("ada")]).await;
    let invitation = ada.invite_ephemeral(Grant::default()).await.unwrap();
    let job = site.node("job").invitation(invitation).join().await.unwrap();
    linked(&[ada.clone(), job.clone()]).await;
    assert!(put(&job, "one copy", b"early").await.is_some());
    assert!(ada.close().await.is_empty());
    assert!(ada.close().await.is_unknown, "a node that has stopped cannot tell");

    let refused = job.put_file("no copy", &b"late"[..], None).await;
    assert!(matches!(refused, Err(FileError::NoPermanentCopy(_))), "{refused:?}");
    let left = job.close().await;
    assert!(left.files > 0 && left.writes > 0, "{left:?}");
}

#[tokio::test]
async fn a_put_that_gets_no_permanent_copy_leaves_the_older_file() {
    let site = Site::new();
    let [ada] = mesh([site.node("ada").file_quota(100_000)]).await;
    put(&ada, "f", b"old").await;
    let invitation = ada.invite_ephemeral(Grant::default()).await.unwrap();
    let job = site.node("job").invitation(invitation).join().await.unwrap();
    linked(&[ada.clone(), job.clone()]).await;

    let refused = job.put_file("f", &bytes(2 * RANGE, 1)[..], None).await;
    assert!(matches!(refused, Err(FileError::NoPermanentCopy(_))), "{refused:?}");
    agree(&[ada.clone(), job.clone()]).await;
    assert_eq!(get(&ada, "f").await.unwrap(), b"old");
}

#[tokio::test]
async fn a_holder_that_has_lost_its_bytes_gets_them_again() {
    let site = Site::new();
    let [ada, bob] = mesh([site.node("ada"), site.node("bob")]).await;
    put(&ada, "f", &bytes(3 * RANGE, 1)).await;
    agree(&[ada.clone(), bob.clone()]).await;
    bob.close().await;
    fs::remove_dir_all(site.path("bob/files")).unwrap();
    let _bob = site.node("bob").seed(ada.local_addr()).join().await.unwrap();
    site.has("bob", &bytes(3 * RANGE, 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_has_the_bytes_of_a_file_that_is_replaced_all_the_time() {
    let site = Site::new();
    let [ada] = mesh([site.node("ada")]).await;
    for seed in 0..10 {
        put(&ada, &format!("other/{seed}"), &bytes(2 * RANGE, seed)).await;
    }
    put(&ada, "busy", b"first").await;
    let writer = ada.clone();
    let writer = tokio::spawn(async move {
        for version in 0..u64::MAX {
            put(&writer, "busy", &version.to_le_bytes()).await;
        }
    });
    let names = ["one", "two", "three"];
    for name in names {
        let contents = ada.back_up_with(site.path(name), Keys::Included).await.unwrap();
        assert_eq!((contents.files, contents.files_missing), (11, 0));
    }
    writer.abort();
    ada.close().await;
    for name in names {
        let folder = format!("from-{name}");
        backup::restore_with_keys(&site.path(name), &site.path(&folder), Trust::Newest).unwrap();
        let restored = site.node(&folder).join().await.unwrap();
        get(&restored, "busy").await.unwrap();
        restored.close().await;
    }
}

#[tokio::test]
async fn other_nodes_learn_that_a_file_is_executable() {
    let site = Site::new();
    let nodes = mesh([site.node("ada"), site.node("bob")]).await;
    let mut writer = nodes[0].create_file("run", None).await.unwrap();
    writer.set_executable(true);
    assert!(writer.finish().await.unwrap().file.executable);
    put(&nodes[0], "text", b"").await;
    agree(&nodes).await;
    let files = nodes[1].files("").await.unwrap();
    assert_eq!(Vec::from_iter(files.iter().map(|file| file.executable)), [true, false]);
}
