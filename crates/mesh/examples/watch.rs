//! Shows the keys under a prefix and every change of them, as a node of a running mesh.
//!
//! `cargo run -p knhk-mesh --example watch -- 127.0.0.1:9000 task/`
#![allow(clippy::print_stdout, reason = "an example talks to people")]

use knhk_mesh::{Mesh, Value, WatchError};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let seed = args.next().ok_or("usage: watch SEED_ADDRESS [PREFIX]")?;
    let prefix = args.next().unwrap_or_default();

    let mesh = Mesh::builder().seed(seed).join().await?;
    let outcome = tokio::select! {
        outcome = print_changes(&mesh, &prefix) => outcome,
        _ = tokio::signal::ctrl_c() => Ok(()),
    };

    mesh.close().await;
    outcome
}

async fn print_changes(mesh: &Mesh, prefix: &str) -> Result<(), Box<dyn std::error::Error>> {
    let mut watch = mesh.watch_with_existing(prefix).await?;
    while let Some(change) = watch.next().await {
        match change {
            Ok(change) => println!("{} {}", change.key, describe(change.value)),
            Err(lagged @ WatchError::Lagged(_)) => println!("{lagged}"),
            Err(stopped) => return Err(stopped.into()),
        }
    }
    Ok(())
}

fn describe(value: Option<Value>) -> String {
    match value {
        None => "was deleted".into(),
        Some(Value::Lww(entry)) => format!("= {:?} by {}", entry.value, entry.author.short()),
        Some(other) => format!("= {other:?}"),
    }
}
