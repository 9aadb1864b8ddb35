//! One machine founds a mesh and adds a task, and another one joins and serves the queue.
//!
//! ```text
//! ada$ cargo run -p knhk-mesh --example two_machines -- submit ./ada 0.0.0.0:9000
//! bob$ cargo run -p knhk-mesh --example two_machines -- work ./bob 0.0.0.0:0 INVITATION
//! ```
//!
//! `submit` prints the invitation; one of `knhk-mesh invite` works too. Both programs can start
//! again with their folders, and `work` then needs no invitation. Each start of `submit` adds one
//! task. On one machine, use 127.0.0.1.
#![allow(clippy::print_stdout, reason = "an example talks to people")]

use std::error::Error;
use std::net::SocketAddr;

use knhk_mesh::Mesh;
use knhk_mesh::admission::{Grant, InvitationLine};
use knhk_mesh::tasks::{NewTask, Stop, Work, Worker};

const USAGE: &str = "usage: two_machines submit|work FOLDER IP:PORT [INVITATION]";
const QUEUE: &str = "shout";

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let role = args.next().ok_or(USAGE)?;
    let folder = args.next().ok_or(USAGE)?;
    let address: SocketAddr = args.next().ok_or(USAGE)?.parse()?;

    let mut builder = match role.as_str() {
        // A single always-on node votes alone, so the queue does not depend on any worker.
        "submit" => Mesh::builder().name("ada").always_on(true).found(),
        "work" => Mesh::builder().name("bob"),
        _ => return Err(USAGE.into()),
    };
    if let Some(text) = args.next() {
        let line: InvitationLine = text.parse()?;
        builder = builder.invitation(line.invitation).via(line.hosts);
    }
    let mesh = builder.data_dir(folder).bind(address).join().await?;

    let job = async { if role == "submit" { submit(&mesh).await } else { serve(&mesh).await } };
    let outcome = tokio::select! {
        outcome = job => outcome,
        _ = tokio::signal::ctrl_c() => Ok(()),
    };

    // The node stays a member. After `leave`, it could not start again with its folder.
    mesh.close().await;
    outcome
}

/// Invites a worker, adds a task and prints its result.
async fn submit(mesh: &Mesh) -> Result<(), Box<dyn Error>> {
    let invitation = mesh.invite(Grant { uses: Some(1), ..Grant::default() }).await?;
    println!("invitation: {}", mesh.invitation_line(invitation).await?);

    let queue = mesh.queue(QUEUE);
    let id = queue.add(NewTask::new("hello from ada")).await?;

    let result = queue.wait(&id).await?.result.ok_or("the task has failed")?;
    println!("result: {}", String::from_utf8(queue.read(&result).await?)?);
    Ok(())
}

/// Serves the queue, and waits while the other machine is off.
async fn serve(mesh: &Mesh) -> Result<(), Box<dyn Error>> {
    Worker::new([mesh.queue(QUEUE)]).run(shout).await?;
    Ok(())
}

async fn shout(work: Work) -> Result<String, Stop> {
    Ok(String::from_utf8(work.body)?.to_uppercase())
}
