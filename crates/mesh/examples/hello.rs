//! Two nodes of one process find each other over QUIC and share a key.
//!
//! `cargo run -p knhk-mesh --example hello`
#![allow(clippy::print_stdout, reason = "an example talks to people")]

use knhk_mesh::Mesh;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let ada = Mesh::builder().join().await?;
    let bob = Mesh::builder().seed(ada.local_addr()).join().await?;

    let mut news = bob.watch("greeting").await?;
    ada.set("greeting", "hello from ada").await?;
    if let Some(change) = news.next().await {
        println!("{} has changed", change?.key);
    }

    let greeting = bob.get("greeting").await?.ok_or("absent")?;
    let text = String::from_utf8_lossy(&greeting.value);
    let author = greeting.author.short();
    println!("bob reads {text:?}, signed by {author}");

    bob.close().await;
    ada.close().await;
    Ok(())
}
