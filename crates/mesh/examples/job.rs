//! A whole job in one process: a worker with a function, a throttle, and results in order.
//!
//! `cargo run -p knhk-mesh --example job`

#![allow(clippy::print_stdout, reason = "an example talks to people")]

use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::tasks::{NewTask, Rate, RetryLater, Stop, Throttle, Work, Worker};

async fn count_words(work: Work) -> Result<String, Stop> {
    let text = String::from_utf8(work.body.clone())?;
    if text.is_empty() {
        return Err(Stop::GiveUp("the text is empty".into()));
    }
    if text.contains("busy") && work.task.checkpoint.is_none() {
        work.save_checkpoint("tried once").await?;
        return Err(Stop::RetryLater(RetryLater::after(Duration::from_millis(100))));
    }
    Ok(text.split_whitespace().count().to_string())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mesh = Mesh::builder().found().join().await?;
    let queue = mesh.queue("words");
    queue.set_throttle(Throttle::default().rate(Rate::new(20, Duration::from_secs(1)))).await?;
    let worker = tokio::spawn(Worker::new([queue.clone()]).concurrency(4).run(count_words));

    let texts = ["one two three", "", "a busy server"];
    let added = queue.add_all(texts.map(NewTask::new).into()).await?;
    let mut results = queue.in_order(added.into_iter().map(|task| task.id));
    while let Some(task) = results.next().await? {
        match &task.result {
            Some(result) => println!("{} words", String::from_utf8(queue.read(result).await?)?),
            None => println!("failed: {}", task.error.unwrap_or_default()),
        }
    }

    worker.abort();
    mesh.close().await;
    Ok(())
}
