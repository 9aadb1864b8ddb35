//! Two members without the feature `queues`, in a mesh of `knhk-mesh up`. release/outside.py runs
//! this with the invitation of an admin and a folder, and ends it by closing standard input.

use std::error::Error;
use std::path::Path;

use knhk_mesh::admission::{AdmissionError, InvitationLine};
use knhk_mesh::health::Claims;
use knhk_mesh::storage::backup::BackupError;
use knhk_mesh::{Agent, Mesh};

/// With a disk and always on, a member with the feature would be the first choice for a seat.
async fn join(name: &str, invitation: &str, folder: &Path) -> Result<Mesh, Box<dyn Error>> {
    let line: InvitationLine = invitation.parse()?;
    let builder = Mesh::builder().name(name).data_dir(folder.join(name)).always_on(true);
    Ok(builder.invitation(line.invitation).join().await?)
}

/// What needs the tasks fails, and names the feature.
async fn check_refusals(admin: &Mesh, member: &Mesh, folder: &Path) -> Result<(), Box<dyn Error>> {
    let denial = admin.sign_denial(member.node_id(), true).await?;
    let denied = admin.deny(denial).await;
    if !matches!(denied, Err(AdmissionError::NeedsQueues)) {
        return Err(format!("a denial that keeps no results was not refused: {denied:?}").into());
    }

    match admin.back_up(folder.join("backup")).await {
        Err(error @ BackupError::Incomplete(_)) if error.to_string().contains("`queues`") => Ok(()),
        other => Err(format!("a backup does not name the missing feature: {other:?}").into()),
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Vec::from_iter(std::env::args());
    let [_, invitation, folder] = &arguments[..] else {
        return Err("usage: without_queues INVITATION FOLDER".into());
    };
    let ada = join("ada", invitation, folder.as_ref()).await?;
    let bob = join("bob", invitation, folder.as_ref()).await?;
    let _agent = ada.attach(Agent::new("reader", &[]))?;

    let mut changes = bob.watch("from-command").await?;
    while bob.get("from-command").await?.is_none() {
        changes.next().await.ok_or("the node has stopped")??;
    }
    ada.put_file("notes", &b"a file of ada"[..], None).await?;
    ada.set("from-library", "hello from ada").await?;

    let mut input = std::io::stdin();
    tokio::task::spawn_blocking(move || std::io::copy(&mut input, &mut std::io::sink())).await??;

    check_refusals(&ada, &bob, folder.as_ref()).await?;
    for mesh in [&ada, &bob] {
        let health = mesh.health().await?;
        if !health.can_write || health.claims != Claims::Off {
            return Err(format!("{} is not healthy: {health:?}", mesh.name()).into());
        }
        let handover = mesh.depart(false).await?;
        println!("{} has left with {} records", mesh.name(), handover.records);
    }
    Ok(())
}
