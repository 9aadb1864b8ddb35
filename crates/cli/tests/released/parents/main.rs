//! Runs worker.rs with the library of a release. Its arguments are an invitation and the queues.

mod worker;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args = Vec::from_iter(std::env::args().skip(1));
    worker::serve(knhk_mesh::Mesh::builder(), &args[0], &args[1..]).await
}
