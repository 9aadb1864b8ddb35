//! The time of a backup follows its bytes, and not its round trips.

use std::time::Duration;

use knhk_mesh::storage::backup::Keys;
use knhk_mesh_explore::cluster::Cluster;
use knhk_mesh_explore::network::LineFault;
use knhk_mesh_explore::plan::Layout;
use knhk_mesh_machine::now;
use tokio::time::sleep;

const FILES: u8 = 90;
/// What the line adds in each direction.
const DELAY_MS: usize = 250;

simulated!(a_backup_at_a_far_node_fetches_many_small_files_at_once, 1, small_files);
async fn small_files() {
    let cluster = Cluster::start(Layout::of(4)).await;
    let [author, far] = [0, 3].map(|number| cluster.node(number));
    for number in 0..FILES {
        let put = author.call(|mesh| async move {
            mesh.put_file(&number.to_string(), &[number; 1_000][..], None).await
        });
        put.await.unwrap();
    }
    sleep(Duration::from_secs(10)).await;
    let files = far.call(|mesh| async move { mesh.files("").await }).await.unwrap();
    let id = far.id.get().unwrap();
    let elsewhere = files.iter().filter(|file| !file.holders.contains(id)).count();
    assert!(elsewhere >= 40, "{elsewhere}");

    let _slow = cluster.lines.impair(&[far.number], LineFault::DelayMs(DELAY_MS));
    let began = now();
    let path = far.folder.with_extension("backup");
    let contents = far.call(|mesh| async move { mesh.back_up_with(path, Keys::Included).await });
    let contents = contents.await.unwrap();

    assert_eq!((contents.files, contents.files_missing), (FILES.into(), 0));
    let one_by_one = Duration::from_millis((elsewhere * 2 * DELAY_MS) as u64);
    assert!(now() - began < one_by_one / 2, "{:?}", now() - began);
}
