//! The same as released/parents/worker.py, as a node of its own. released/make-payloads.sh compiles
//! this file with the library of a release, so it uses nothing of the tests.

use std::error::Error;

use knhk_mesh::MeshBuilder;
use knhk_mesh::tasks::{NewTask, Payload, Stop, Work, Worker};

/// Joins with `invitation`, and works until the queues are empty.
pub(super) async fn serve(
    node: MeshBuilder,
    invitation: &str,
    queues: &[String],
) -> Result<(), Box<dyn Error>> {
    let mesh = node.name("worker").invitation(invitation.parse()?).join().await?;
    let queues = queues.iter().map(|name| mesh.queue(name));
    Worker::new(queues).until_empty().run(handle).await?;
    mesh.close().await;
    Ok(())
}

async fn handle(work: Work) -> Result<String, Stop> {
    let queue = work.queue.name();
    if queue.ends_with("-parts") {
        return Ok("today".into());
    }

    let plan = format!("{queue:.<5000}");
    if work.task.checkpoint.is_none() {
        work.save_checkpoint(plan.clone()).await?;
    }

    let typed = Payload::from("[1.5]").with_type(Some("application/json"));
    let items: [Payload; 5] =
        ["twice".into(), "twice".into(), typed, vec![0xff, 0].into(), plan.into()];
    let first = items.map(NewTask::new);
    let second = first.clone().map(|task| task.id("second"));

    work.stop_if_changed();
    let mut results = Vec::new();
    for round in [first, second] {
        for part in work.subtasks(&format!("{queue}-parts"), round).await? {
            let result = part.result.ok_or("a subtask has failed")?;
            results.push(String::from_utf8(work.queue.read(&result).await?)?);
        }
    }
    Ok(results.join(" "))
}
