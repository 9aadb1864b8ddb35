//! Uses the names that the manual and the library's front page of 0.1.6 mention outside of their
//! programs. `make compat-rust` only compiles this. It changes with a release; until then, an
//! intended break is a patch in release/breaks.toml.

use std::error::Error;
use std::time::Duration;

use knhk_mesh::admission::{Denial, Grant, Invitation};
use knhk_mesh::config::{Config, Detect, Level, Mode, Strategy};
use knhk_mesh::tasks::{Cursor, NewTask, Queue, Stop, TaskError, TaskInfo, Work, Worker};
use knhk_mesh::{
    ClaimError, DirectMessage, Entry, FileInfo, Mesh, MeshBuilder, Proxy, Rights, TraceContext,
};
// The modules that the front page names.
use knhk_mesh::{admission::authority, config_file, leaders, otel};
use knhk_mesh_gateway::Client;

type Outcome = Result<(), Box<dyn Error>>;

const MINUTE: Duration = Duration::from_secs(60);

fn settings(strategy: Strategy, detect: Detect, mode: Mode, level: Level) -> Outcome {
    let proxy: Option<Proxy> = Proxy::from_environment()?;
    let builder: MeshBuilder = Mesh::builder()
        .region("eu")
        .tcp(true)
        .advertise_host("cloud.example.org:9000".parse()?)
        .configure(|config: &mut Config| config.fanout = 8);
    Ok(())
}

async fn members(mesh: Mesh, rights: Rights, denial: Denial) -> Outcome {
    let limited: Invitation = mesh.invite_limited(Grant::default(), rights).await?;
    let ephemeral: Invitation = mesh.invite_ephemeral(Grant::default()).await?;
    mesh.deny(denial).await?;

    mesh.peer_registry();
    mesh.member_states().await?.len();
    mesh.standings().await?.len();
    mesh.links().await?.len();
    mesh.topology().await?;
    mesh.leaders().len();
    mesh.status().await?;
    mesh.health().await?;
    mesh.events().next().await;

    mesh.depart(false).await?;
    mesh.leave().await;
    Ok(())
}

async fn values(mesh: Mesh, entry: Entry) -> Outcome {
    let region: Mesh = mesh.region();
    let is_own = entry.author == mesh.node_id();
    mesh.digest().await?;
    mesh.update_with("plan", |old| async move { old.unwrap_or_default() }).await?;
    mesh.update_json("count", |old: Option<u64>| async move { old.unwrap_or(0) + 1 }).await?;

    mesh.report("active_tasks", 3)?;
    mesh.aggregate().await?;
    mesh.aggregate_by_node("eu", "active_tasks").await?;
    Ok(())
}

async fn files(mesh: Mesh) -> Outcome {
    mesh.put_file("report", &b"all green"[..], Some(MINUTE)).await?;
    mesh.create_file("tool", None).await?.set_executable(true);
    mesh.open_file("report").await?;

    let info: FileInfo = mesh.get_file("report", Vec::new()).await?;
    let is_program: bool = info.executable;
    let all: Vec<FileInfo> = mesh.files("").await?;
    mesh.delete_file("report").await?;
    Ok(())
}

async fn claims(mesh: Mesh, fence: u64) -> Outcome {
    let is_busy = matches!(mesh.claim("deploy", MINUTE).await, Err(ClaimError::Busy));
    mesh.revoke_claim("deploy", fence).await?;
    Ok(())
}

async fn traces(mesh: Mesh, client: Client, task: TaskInfo, parent: TraceContext) -> Outcome {
    let answer: DirectMessage = mesh.in_trace(parent).ask("ada", "ready?", MINUTE).await?;
    otel::context(mesh.trace_of(answer.id));
    let client: Client = client.in_trace(task.trace);
    Ok(())
}

async fn queues(queue: Queue) -> Outcome {
    let earlier = queue.counts().await?;
    let id = queue.add(NewTask::new("hello").key("ada")).await?;
    queue.subtask_questions(Some(&id)).await?.len();
    queue.reply(&id, None, "yes").await?;

    if let Some(attempt) = queue.take_until_empty().await? {
        attempt.finish_and_take("done").await?;
    }
    let has_vanished = matches!(queue.wait(&id).await, Err(TaskError::Vanished(_)));
    queue.results(Some("batch"), Cursor::IN_ORDER, MINUTE).await?;

    let counts = queue.counts().await?;
    let lost: u64 = counts.lost_since(&earlier);
    let failed: u64 = counts.unsuccessful() + queue.forgotten_failed(Some("batch")).await?;
    Ok(())
}

async fn workers(queue: Queue) -> Outcome {
    Worker::new([queue]).lists(false).run_until(parent, tokio::time::sleep(MINUTE)).await?;
    Ok(())
}

async fn parent(work: Work) -> Result<String, Stop> {
    work.stop_if_changed();
    work.save_checkpoint("planned").await?;

    let finished: Vec<TaskInfo> = match work.subtasks("parts", [NewTask::new("one")]).await {
        Err(stop @ Stop::AwaitSubtasks { .. }) => return Err(stop),
        other => other?,
    };
    Err(Stop::NeedsInput("go on?".into()))
}
