//! The list of what a node has done.

use std::time::Duration;

use knhk_mesh::tasks::NewTask;
use knhk_mesh_gateway::changes::MadeChanges;
use knhk_mesh_gateway::operations::ListChanges;
use knhk_mesh_gateway::{Client, Code};
use knhk_mesh_testkit::eventually;
use tempfile::TempDir;

use crate::reading::founder_with_files;

/// One sorted line for each change, because changes within one millisecond have no order.
fn lines(all: &MadeChanges) -> Vec<String> {
    let mut lines = Vec::new();
    for change in &all.changes {
        let name = String::from_utf8(change.name.bytes().unwrap()).unwrap();
        let agent = change.agent.as_deref().unwrap_or("the node");
        let (scope, kind, action) = (&change.scope, &change.kind, &change.action);
        lines.push(format!("{kind} {name} of the {scope}: {action} by {agent}"));
    }
    lines.sort_unstable();
    lines
}

#[tokio::test]
async fn the_changes_of_a_node_name_their_kind_scope_and_agent_within_the_rights() {
    let folder = TempDir::new().unwrap();
    let ada = founder_with_files(&folder).await;
    eventually(|| async { ada.mesh.versions().await.unwrap().mesh >= 8 }).await;
    let bot = ada.mesh.named("bot");
    bot.set("plan", "1").await.unwrap();
    ada.mesh.region().set("cache", "1").await.unwrap();
    ada.mesh.put_file("report", &b"1"[..], None).await.unwrap();
    bot.queue("q").add(NewTask::new("x").id("build")).await.unwrap();
    let claim = bot.claim("job", Duration::from_secs(600)).await.unwrap();
    let mut client = ada.client().await;

    let all = client.call(ListChanges::new("ada")).await.unwrap();
    let expected = [
        "claim job of the mesh: held by bot",
        "file report of the mesh: written by the node",
        "task q of the mesh: added by bot",
        "value cache of the region: written by the node",
        "value plan of the mesh: written by bot",
    ];
    assert_eq!(lines(&all), expected);
    assert_eq!((all.truncated, &all.leaders_error), (false, &None));
    assert_eq!((all.changes[0].fence, all.changes[0].at_ms), (Some(claim.fence()), None));
    let added = all.changes.iter().find(|change| change.kind == "task").unwrap();
    assert_eq!(added.task.as_deref(), Some("build"));

    let newest = client.call(ListChanges::new("ada").limit(1_u64)).await.unwrap();
    assert!(newest.truncated);
    assert_eq!(newest.changes, all.changes[4..]);
    let refused = client.call(ListChanges::new("ada").limit(0_u64)).await.unwrap_err();
    assert_eq!(refused.kind(), Code::Usage);

    let token = ada.token("eve", &["write:plan", "claim:job"]).await;
    let mut eve = Client::connect_with(&ada.socket, Some(&token)).await.unwrap();
    let readable = eve.call(ListChanges::new("ada")).await.unwrap();
    assert_eq!(lines(&readable), [expected[0], expected[4]]);
}
