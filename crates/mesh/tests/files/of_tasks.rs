//! Long bodies and results have two copies, and go with their tasks.

use knhk_mesh::tasks::{NewTask, Payload, Purpose, Queue, Stream, TaskError};

use super::*;

impl Site {
    fn task_contents(&self, name: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.path(name).join("files/mesh-tasks")).into_iter().flatten();
        entries.map(|it| it.unwrap().path()).filter(|path| path.extension().is_none()).collect()
    }
}

async fn queue_of(node: &Mesh) -> Queue {
    eventually(|| async { node.workers().await.is_ok() }).await;
    node.queue("q")
}

/// Adds a task, and finishes it with `result`.
async fn done(queue: &Queue, result: Vec<u8>) -> Result<Payload, TaskError> {
    let id = queue.add(NewTask::new("x").attempts(1)).await?;
    queue.take().in_time().await?.finish(result).await?;
    Ok(queue.get(&id).await?.result.unwrap())
}

#[tokio::test]
async fn a_result_outlasts_its_worker_is_verified_and_is_in_a_backup() {
    let site = Site::new();
    let [ada, bob] = mesh([site.node("ada").always_on(true), site.node("bob")]).await;
    let content = bytes(2 * RANGE, 1);
    let result = done(&queue_of(&bob).await, content.clone()).await.unwrap();
    let Payload::File(name) = &result else { panic!("{result:?}") };
    assert!(name.starts_with("tasks/q/result-") && ada.files("").await.unwrap().is_empty());
    ada.put_file(name, &b"forged"[..], None).await.unwrap();
    damage(&site.task_contents("bob")[0], 7);
    assert!(bob.queue("q").read(&result).await.unwrap() == content);
    bob.vanish().await;
    let contents = ada.back_up_with(site.path("copy"), Keys::Included).await.unwrap();
    assert_eq!((contents.files, contents.files_missing), (2, 0));
    ada.vanish().await;
    backup::restore_with_keys(&site.path("copy"), &site.path("new"), Trust::Newest).unwrap();
    let ada = site.node("new").join().await.unwrap();
    assert!(ada.queue("q").read(&result).await.unwrap() == content);
}

#[tokio::test]
async fn cleared_results_free_the_quota_and_an_upload_waits_for_its_task() {
    let site = Site::new();
    let [ada] = mesh([site.node("ada").file_quota(100_000)]).await;
    let queue = queue_of(&ada).await;
    let mut upload = queue.create_payload(Purpose::Body).await.unwrap();
    upload.write(&bytes(10_000, 0)).await.unwrap();
    let body = Payload::File(upload.finish().await.unwrap().file.name);
    for seed in 1..=3 {
        let result = done(&queue, bytes(80_000, seed)).await.unwrap();
        let refused = done(&queue, bytes(80_000, 9)).await;
        assert!(matches!(refused, Err(TaskError::File(FileError::Quota { .. }))), "{refused:?}");
        let quotas = ada.health().await.unwrap().quotas;
        assert_eq!(quotas.iter().find(|it| it.kind == QuotaKind::Files).unwrap().used, 90_000);
        assert!(queue.read(&result).await.unwrap() == bytes(80_000, seed));
        queue.clear().await.unwrap();
    }
    eventually(|| async { site.task_contents("ada").len() == 1 }).await;
    queue.add(NewTask::new(body.clone())).await.unwrap();
    assert!(queue.read(&body).await.unwrap() == bytes(10_000, 0));
}

#[tokio::test]
async fn a_node_that_leaves_hands_over_the_results_that_only_it_has() {
    let site = Site::new();
    let [ada] = mesh([site.node("ada")]).await;
    let result = done(&queue_of(&ada).await, bytes(40_000, 1)).await.unwrap();
    let bob = invited(site.node("bob"), &ada).await;
    let nodes = [ada, bob];
    linked(&nodes).await;
    assert_eq!(nodes[0].depart(true).await.unwrap().files_unconfirmed, 0);
    assert!(nodes[1].queue("q").read(&result).await.unwrap() == bytes(40_000, 1));
}

#[tokio::test]
async fn both_holders_of_a_body_can_leave_at_once() {
    let site = Site::new();
    let [_ada, bob, eve] = mesh([site.node("ada"), site.node("bob"), site.node("eve")]).await;
    let bodies = (0..10).map(|seed| NewTask::new(bytes(40_000, seed)));
    queue_of(&bob).await.add_all(bodies.collect()).await.unwrap();
    let (first, second) = tokio::join!(bob.depart(true), eve.depart(true));
    assert_eq!([first, second].map(|it| it.unwrap().files_unconfirmed), [0, 0]);
    assert_eq!(site.task_contents("ada").len(), 10);
}

#[tokio::test]
async fn a_result_in_the_table_is_read_like_a_file_and_is_in_the_backup_of_any_member() {
    let site = Site::new();
    let [ada, bob] = mesh([site.node("ada").always_on(true), site.node("bob")]).await;
    let content = bytes(20_000, 1);
    let result = done(&queue_of(&bob).await, content.clone()).await.unwrap();
    assert!(site.task_contents("ada").is_empty() && site.task_contents("bob").is_empty());

    let Payload::File(name) = &result else { panic!("{result:?}") };
    let guest = invited(on_loopback(), &ada).await;
    for node in [&ada, &bob, &guest] {
        assert!(get(node, name).await.unwrap() == content);
    }
    assert!(guest.files("tasks/q/").await.unwrap()[0].holders.contains(&ada.node_id()));

    let contents = bob.back_up_with(site.path("copy"), Keys::Included).await.unwrap();
    assert_eq!((contents.files, contents.files_missing), (0, 0));
    for node in [ada, bob, guest] {
        node.vanish().await;
    }
    backup::restore_with_keys(&site.path("copy"), &site.path("new"), Trust::Newest).unwrap();
    let bob = site.node("new").join().await.unwrap();
    assert!(get(&bob, name).await.unwrap() == content);
}

#[tokio::test]
async fn short_files_and_a_short_body_outside_the_table_are_files_after_a_restore() {
    let site = Site::new();
    let [ada] = mesh([site.node("ada")]).await;
    let queue = queue_of(&ada).await;
    for seed in 0..20 {
        ada.put_file(&seed.to_string(), &bytes(6_000, seed)[..], None).await.unwrap();
    }
    let mut upload = queue.create_payload(Purpose::Body).await.unwrap();
    upload.write(&bytes(10_000, 50)).await.unwrap();
    let body = Payload::File(upload.finish().await.unwrap().file.name);
    queue.add(NewTask::new(body.clone())).await.unwrap();
    // No voter fetches output, so only the end of the restore keeps it.
    let mut attempt = queue.take().in_time().await.unwrap();
    let (id, fence) = (attempt.task().id.clone(), attempt.task().fence);
    attempt.write_log(Stream::Stderr, &bytes(9_000, 51)).unwrap();
    attempt.finish("").await.unwrap();
    ada.back_up_with(site.path("copy"), Keys::Included).await.unwrap();
    ada.vanish().await;

    backup::restore_with_keys(&site.path("copy"), &site.path("new"), Trust::Newest).unwrap();
    let contents = site.path("new").join("restored.contents");
    let saved = fs::read(&contents).unwrap();
    for is_repeated in [false, true] {
        let ada = site.node("new").join().await.unwrap();
        if !is_repeated {
            ada.recover_leaders(None).await.unwrap();
        }
        eventually(|| async { !contents.exists() }).await;

        let log = ada.queue("q").log(&id, fence, [0, 0]).await.unwrap();
        assert!(log.stderr.bytes == bytes(9_000, 51));
        assert!(ada.queue("q").read(&body).await.unwrap() == bytes(10_000, 50));
        for seed in 0..20 {
            assert!(get(&ada, &seed.to_string()).await.unwrap() == bytes(6_000, seed));
        }
        ada.close().await;

        // As if the process had ended right after it deleted `restored`.
        fs::remove_dir_all(site.path("new").join("files/mesh-tasks")).unwrap();
        fs::write(&contents, &saved).unwrap();
    }
}
