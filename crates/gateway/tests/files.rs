//! Files over the interface: downloads that go on, and uploads that are refused.

use std::fs;

use knhk_mesh::tasks::{NewTask, Payload};
use knhk_mesh_gateway::operations::{GetFile, ListFiles};
use knhk_mesh_gateway::{Client, Code, Error, Method, Request};
use knhk_mesh_testkit::{InTime, on_loopback, started};
use serde_json::json;
use tempfile::TempDir;

use crate::reading::founder_with_files;
use crate::remedies::assert_refused;
use crate::{Node, ask};

fn put(name: &str, content: &str) -> Request {
    Request::named(Method::PUT, "/v1/files", name).body(content.to_owned())
}

async fn download(client: Client, get: GetFile) -> Result<Vec<u8>, Error> {
    let mut pieces = client.download(get).in_time().await?;
    let mut bytes = Vec::new();
    while let Some(piece) = pieces.next().in_time().await? {
        bytes.extend(piece);
    }
    Ok(bytes)
}

#[tokio::test]
async fn a_download_goes_on_at_an_offset_only_within_the_same_file() {
    let folder = TempDir::new().unwrap();
    let ada = founder_with_files(&folder).await;
    let mut client = ada.client().await;
    let stored = ask(&mut client, put("report", "first part")).await.unwrap();
    let hash = stored["hash"].as_str().unwrap().to_owned();
    let from = async |offset: u64| {
        download(ada.client().await, GetFile::new("report").offset(offset).hash(hash.clone())).await
    };

    assert_eq!(from(6).await.unwrap(), b"part");
    assert_eq!(from(10).await.unwrap(), b"");
    let beyond = from(11).await.unwrap_err();
    assert_eq!((beyond.kind(), &*beyond.message), (Code::Conflict, "the file has only 10 bytes"));

    ask(&mut client, put("report", "other text")).await.unwrap();
    assert_eq!(from(6).await.unwrap_err().kind(), Code::PreconditionFailed);
}

#[tokio::test]
async fn a_refused_upload_stores_nothing() {
    let folder = TempDir::new().unwrap();
    let node = on_loopback().data_dir(folder.path()).file_quota(100_000).found();
    let node = Node::of(started(node.join().await.unwrap()).await);

    for (request, code, remedy) in [
        (put(&"x".repeat(241), "text"), Code::KeyLength, "another name"),
        (put("report", "text").with("ttl_ms", 0), Code::Usage, "http.md"),
        (put("report", "text").with("replaces", "abc"), Code::Usage, "http.md"),
        (put("report", &"x".repeat(100_001)), Code::QuotaExceeded, "storage.file_quota_mib"),
    ] {
        assert_refused(&mut node.client().await, request, code, remedy).await;
    }
    assert_eq!(node.client().await.call(ListFiles::new()).await.unwrap(), []);
}

#[tokio::test]
async fn a_local_precondition_lets_only_the_first_upload_create_a_file() {
    let folder = TempDir::new().unwrap();
    let ada = founder_with_files(&folder).await;
    let mut client = ada.client().await;
    let create = |content| put("plan", content).with("replaces", "none").with("local", true);

    ask(&mut client, create("first")).await.unwrap();
    assert_refused(&mut client, create("second"), Code::PreconditionFailed, "its hash").await;
    assert_eq!(download(client, GetFile::new("plan")).await.unwrap(), b"first");
}

#[tokio::test]
async fn a_damaged_only_copy_is_an_error_and_not_a_download() {
    let folder = TempDir::new().unwrap();
    let ada = founder_with_files(&folder).await;
    let stored = ask(&mut ada.client().await, put("report", "intact")).await.unwrap();
    let name = format!("{}-6", stored["hash"].as_str().unwrap());
    let copy = folder.path().join("files/mesh").join(name);
    let mut bytes = fs::read(&copy).unwrap();
    bytes[0] ^= 1;
    fs::write(copy, bytes).unwrap();

    let error = download(ada.client().await, GetFile::new("report")).await.unwrap_err();
    assert_eq!(error.kind(), Code::Unavailable, "{error:?}");
    assert!(error.help.contains("put it again"), "{error:?}");
}

#[tokio::test]
async fn the_long_connection_sends_a_download_to_plain_http() {
    let folder = TempDir::new().unwrap();
    let ada = founder_with_files(&folder).await;
    ada.mesh.put_file("report", &b"text"[..], None).await.unwrap();

    let by_client = download(ada.long_client().await, GetFile::new("report")).await.unwrap_err();
    let get = Request::new(Method::GET, "/v1/files/report");
    let by_node = ask(&mut ada.long_client().await, get).await.unwrap_err();
    assert_eq!(by_node, by_client);
    assert_eq!(by_node.kind(), Code::Usage);
    assert!(by_node.message.contains("need a request over HTTP"), "{by_node:?}");
}

#[tokio::test]
async fn a_token_lists_the_stored_payloads_of_its_own_queues_only() {
    let folder = TempDir::new().unwrap();
    let ada = founder_with_files(&folder).await;
    let mut bodies = Vec::new();
    for (queue, byte) in [("own", b'x'), ("other", b'y')] {
        let queue = ada.mesh.queue(queue);
        queue.add(NewTask::new(vec![byte; 100_000]).id("t")).await.unwrap();
        let Payload::File(name) = queue.get("t").await.unwrap().body else { panic!() };
        bodies.push(name);
    }
    let list = async |mut client: Client| {
        let files = client.call(ListFiles::new().prefix("tasks/")).await.unwrap();
        Vec::from_iter(files.into_iter().map(|file| file.name))
    };

    assert_eq!(list(ada.client().await).await, [&*bodies[1], &*bodies[0]]);
    let token = ada.token("eve", &["work:own"]).await;
    let eve = Client::connect_with(&ada.socket, Some(&token)).await.unwrap();
    assert_eq!(list(eve).await, [&*bodies[0]]);
}

#[tokio::test]
async fn a_token_without_a_queue_and_a_mesh_without_voters_have_no_payloads() {
    let folder = TempDir::new().unwrap();
    let node = Node::of(started(on_loopback().data_dir(folder.path()).join().await.unwrap()).await);
    node.mesh.put_file("private", &b"text"[..], None).await.unwrap();

    for right in ["pub:news", "work:q"] {
        let token = node.token("eve", &[right]).await;
        let eve = Client::connect_with(&node.socket, Some(&token)).await.unwrap();
        let refused = download(eve, GetFile::new("private")).await.unwrap_err();
        assert_eq!(refused.kind(), Code::Denied, "{right}: {refused:?}");
        assert_eq!(refused.details["right"], json!("read:private"));
    }
}
