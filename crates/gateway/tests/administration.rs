//! What an operator does to members, invitations and backups, and who is refused.

use std::fs;
use std::time::Duration;

use knhk_mesh::admission::Grant;
use knhk_mesh_gateway::operations::GetStatus;
use knhk_mesh_gateway::{Client, Code, Method, Request};
use knhk_mesh_testkit::{InTime, eventually};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::reading::founder_with_files;
use crate::remedies::assert_refused;
use crate::virtual_mesh::{VirtualMesh, join, pair};
use crate::{Node, ask};

fn post(path: &str, body: &Value) -> Request {
    Request::new(Method::POST, path).json(body)
}

fn invite(grant: &Value) -> Request {
    post("/v1/invitations", grant)
}

fn revoke(id: &str) -> Request {
    Request::named(Method::DELETE, "/v1/invitations", id)
}

fn freeze(name: &str) -> Request {
    post(&format!("/v1/freezes/{name}"), &json!({ "frozen": true }))
}

async fn open_invitations(client: &mut Client) -> Value {
    let list = ask(client, Request::new(Method::GET, "/v1/invitations")).await.unwrap();
    list["invitations"].clone()
}

#[tokio::test]
async fn wrong_terms_make_no_invitation() {
    let ada = Node::founder().await;
    let mut client = ada.client().await;

    for (grant, remedy) in [
        (json!({ "ephemeral": true, "admin": true }), "one of the two"),
        (json!({ "admin": true, "allow": ["work:q"] }), "one of the two"),
        (json!({ "admin": true, "no_lead": true }), "other limits"),
        (json!({ "uses": 0 }), "other limits"),
        (json!({ "within_ms": 999 }), "other limits"),
        (json!({ "via": vec![ada.mesh.local_addr().to_string(); 17] }), "name fewer"),
    ] {
        assert_refused(&mut client, invite(&grant), Code::Usage, remedy).await;
    }
    assert_eq!(open_invitations(&mut client).await, json!([]));
}

#[tokio::test(start_paused = true)]
async fn the_inviter_of_a_region_invites_only_there_and_revokes_only_its_own() {
    let grant = Grant { inviter: true, region: Some("eu".into()), ..Grant::default() };
    let (mut mesh, ada) = VirtualMesh::found().await;
    let bob = join(mesh.node("bob").region("eu"), &ada, grant).await;
    let mut client = bob.client().await;

    let elsewhere = invite(&json!({ "region": "us" }));
    assert_refused(&mut client, elsewhere, Code::Denied, "name this region").await;

    let of_ada = ask(&mut ada.client().await, invite(&json!({}))).await.unwrap();
    let request = revoke(of_ada["id"].as_str().unwrap());
    assert_refused(&mut client, request, Code::Denied, "on an admin").await;

    let own = ask(&mut client, invite(&json!({}))).await.unwrap();
    let ended = ask(&mut client, revoke(own["id"].as_str().unwrap())).await.unwrap();
    let ended = &ended["invitations"][0];
    assert_eq!((&ended["id"], &ended["region"]), (&own["id"], &json!("eu")));
}

#[tokio::test(start_paused = true)]
async fn an_invitation_of_an_inviter_that_is_offline_is_not_reported_as_unknown() {
    let (mut mesh, ada) = VirtualMesh::found().await;
    let bob = join(mesh.node("bob"), &ada, Grant { inviter: true, ..Grant::default() }).await;
    let made = ask(&mut bob.client().await, invite(&json!({}))).await.unwrap();
    let mut client = ada.client().await;
    assert_refused(&mut client, revoke("unknown"), Code::NotFound, "invite --list").await;

    bob.mesh.close().await;
    let error = ask(&mut client, revoke(made["id"].as_str().unwrap())).await.unwrap_err();
    assert_eq!(error.kind(), Code::Unreachable, "{error:?}");
    assert!(error.message.contains("an invitation of bob"), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn a_plain_member_is_told_where_to_administer_the_mesh() {
    let (ada, bob) = pair().await;
    let mut client = bob.client().await;
    let folder = TempDir::new().unwrap();

    for (request, remedy) in [
        (revoke("all"), "made the invitations"),
        (freeze("ada"), "on an admin"),
        (post("/v1/leaders/merge", &json!({ "path": folder.path() })), "on an admin"),
    ] {
        assert_refused(&mut client, request, Code::Denied, remedy).await;
    }
    assert_eq!(ada.mesh.frozen().await.unwrap(), []);
}

#[tokio::test]
async fn only_another_member_can_be_frozen_retired_or_shown_as_a_peer() {
    let ada = Node::founder().await;
    let mut client = ada.client().await;
    let stranger = Node::start().await.mesh.node_id().to_string();

    assert_refused(&mut client, freeze("ada"), Code::Conflict, "another admin").await;
    for request in [
        freeze(&stranger),
        post("/v1/retirements", &json!({ "node": stranger })),
        Request::named(Method::GET, "/v1/nodes", &stranger),
    ] {
        assert_refused(&mut client, request, Code::NotFound, "knhk-mesh peers").await;
    }
    assert_eq!(ada.mesh.frozen().await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn only_the_socket_of_an_admin_frees_the_claim_of_a_frozen_member() {
    let (ada, bob) = pair().await;
    let claim = bob.mesh.claim("job", Duration::from_secs(600)).await.unwrap();
    let mut client = ada.client().await;
    ask(&mut client, freeze("bob")).await.unwrap();
    let reopen = || Request::new(Method::DELETE, "/v1/claims/job");

    let token = ada.token("eve", &["claim:job"]).await;
    let mut eve = Client::connect_with(&ada.socket, Some(&token)).await.unwrap();
    assert_refused(&mut eve, reopen(), Code::Taken, "frozen or denied").await;

    let reopened = ask(&mut client, reopen()).await.unwrap();
    assert_eq!(reopened, json!({ "reopened": true, "revoked_fence": claim.fence() }));
    assert_eq!(ada.mesh.claims("job").await.unwrap(), []);
}

#[tokio::test(start_paused = true)]
async fn the_usage_of_another_member_shows_unread_messages_but_not_to_a_token() {
    let (ada, bob) = pair().await;
    ada.mesh.send("bob", "hello").await.unwrap();
    eventually(|| async { bob.mesh.unread().await.unwrap().0.len() == 1 }).await;
    let get = || Request::new(Method::GET, "/v1/usage/bob");
    let quota_names = |usage: &Value| {
        Vec::from_iter(usage["quotas"].as_array().unwrap().iter().map(|it| it["name"].clone()))
    };

    let usage = ask(&mut ada.client().await, get()).await.unwrap();
    assert_eq!(usage["unread"], json!({ "": 1 }));
    assert!(!quota_names(&usage).is_empty());

    let token = ada.token("eve", &["read:*"]).await;
    let mut eve = Client::connect_with(&ada.socket, Some(&token)).await.unwrap();
    let for_token = ask(&mut eve, get()).await.unwrap();
    assert_eq!(for_token["unread"], Value::Null);
    assert_eq!(quota_names(&for_token), quota_names(&usage));
}

#[tokio::test]
async fn a_merge_needs_a_readable_list_without_a_wrong_line() {
    let ada = Node::founder().await;
    let mut client = ada.client().await;
    let folder = TempDir::new().unwrap();
    let merge = || post("/v1/leaders/merge", &json!({ "path": folder.path() }));

    let relative = post("/v1/leaders/merge", &json!({ "path": "unmerged.jsonl" }));
    assert_eq!(ask(&mut client, relative).await.unwrap_err().message, "path has to be absolute");
    assert_refused(&mut client, merge(), Code::Usage, "that the node can read").await;

    fs::write(folder.path().join("unmerged.jsonl"), "{\"kind\":\"note\"}\n").unwrap();
    assert_refused(&mut client, merge(), Code::Usage, "remove that line").await;
}

#[tokio::test]
async fn a_backup_that_cannot_be_written_blames_its_folder() {
    let (data, target) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let ada = founder_with_files(&data).await;
    let not_a_folder = target.path().join("file");
    fs::write(&not_a_folder, "text").unwrap();

    let request = post("/v1/backup", &json!({ "file": not_a_folder.join("backup") }));
    assert_refused(&mut ada.client().await, request, Code::Output, "can write to").await;
    assert_eq!(fs::read(not_a_folder).unwrap(), b"text");
}

#[tokio::test]
async fn each_subject_calls_a_node_that_has_stopped_unreachable() {
    let (data, target) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let ada = founder_with_files(&data).await;
    ada.mesh.close().await;
    let get = |path| Request::new(Method::GET, path);

    for request in [
        get("/v1/keys/plan"),
        get("/v1/files/report"),
        Request::new(Method::DELETE, "/v1/files/report"),
        get("/v1/claims"),
        get("/v1/summaries/load"),
        get("/v1/agents/coder"),
        get("/v1/nodes/bob"),
        get("/v1/picture"),
        post("/v1/leaders/merge", &json!({ "path": target.path() })),
        post("/v1/backup", &json!({ "file": target.path().join("backup") })),
    ] {
        let name = format!("{request:?}");
        let error = ask(&mut ada.client().await, request).await.unwrap_err();
        assert_eq!(error.kind(), Code::Unreachable, "{name}: {error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_admin_of_a_chain_appoints_no_further_one() {
    let (mut mesh, ada) = VirtualMesh::found().await;
    let appoint = || invite(&json!({ "admin": true }));
    let mut admins = vec![ada];
    for number in 0..4 {
        let made = ask(&mut admins[number].client().await, appoint()).await.unwrap();
        let invitation = made["invitation"].as_str().unwrap().parse().unwrap();
        let admin = mesh.node(&format!("admin-{number}")).invitation(invitation);
        admins.push(Node::of(admin.join().in_time().await.unwrap()));
    }

    let mut last = admins[4].client().await;
    assert_refused(&mut last, appoint(), Code::Denied, "use an earlier admin").await;
    ask(&mut last, invite(&json!({ "inviter": true }))).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_member_leaves_with_a_request_that_has_no_body() {
    let (_ada, bob) = pair().await;

    ask(&mut bob.client().await, Request::new(Method::POST, "/v1/leave")).await.unwrap();
    assert!(bob.mesh.has_left());
}

#[tokio::test]
async fn a_quota_of_finished_tasks_is_a_warning_from_four_fifths_on() {
    let ada = Node::founder().await;
    let mut status = ada.client().await.call(GetStatus::new()).await.unwrap();
    let mut warnings_at = |name: &str, used: usize| {
        let quota = json!({ "name": name, "used": used, "limit": 1_000 });
        status.health.quotas = vec![serde_json::from_value(quota).unwrap()];
        status.budget_warnings()
    };

    assert!(warnings_at("finished_tasks", 799).is_empty());
    assert!(warnings_at("files", 1_000).is_empty());
    assert!(warnings_at("finished_tasks", 800)[0].contains("`finished_tasks` is 80 % full"));
}
