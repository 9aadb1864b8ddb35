//! Sends bytes over one plain quinn stream between two processes on loopback, with quinn's default
//! settings, and prints the MiB a second. `make bench-files` compares files with this.
//!
//! ```text
//! cargo run --release --example quinn_stream -- MIB
//! ```
#![allow(clippy::print_stdout, reason = "it prints its result")]

use std::error::Error;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Instant;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use quinn::{ClientConfig, Endpoint, ServerConfig};
use rustls::pki_types::PrivatePkcs8KeyDer;

type Outcome = Result<(), Box<dyn Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let mut arguments = std::env::args().skip(1);
    let mib = arguments.next().map_or(Ok(1_024), |mib| mib.parse())?;
    if arguments.next().is_some() { send(mib).await } else { receive(mib).await }
}

async fn send(mib: usize) -> Outcome {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
    let config = ServerConfig::with_single_cert(vec![made.cert.der().clone()], key.into())?;
    let endpoint = Endpoint::server(config, ([127, 0, 0, 1], 0).into())?;
    println!("{} {}", endpoint.local_addr()?, HEXLOWER.encode(made.cert.der()));
    let connection = endpoint.accept().await.ok_or("nobody dialled")?.await?;
    let (mut stream, piece) = (connection.open_uni().await?, Bytes::from(vec![7; 1 << 20]));
    for _ in 0..mib {
        stream.write_chunk(piece.clone()).await?;
    }
    stream.finish()?;
    connection.closed().await;
    Ok(())
}

async fn receive(mib: usize) -> Outcome {
    let mut sender = Command::new(std::env::current_exe()?);
    let mut sender = sender.args([&mib.to_string(), "send"]).stdout(Stdio::piped()).spawn()?;
    let mut line = String::new();
    BufReader::new(sender.stdout.take().ok_or("no output")?).read_line(&mut line)?;
    let (address, certificate) = line.trim().split_once(' ').ok_or("the sender did not start")?;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(HEXLOWER.decode(certificate.as_bytes())?.into())?;
    let config = ClientConfig::with_root_certificates(roots.into())?;
    let endpoint = Endpoint::client(([127, 0, 0, 1], 0).into())?;
    let connection = endpoint.connect_with(config, address.parse()?, "localhost")?.await?;
    let (begun, mut bytes) = (Instant::now(), 0);
    let mut stream = connection.accept_uni().await?;
    while let Some(chunk) = stream.read_chunk(usize::MAX, true).await? {
        bytes += chunk.bytes.len();
    }
    println!("{:.1}", bytes as f64 / f64::from(1 << 20) / begun.elapsed().as_secs_f64());
    sender.kill()?;
    sender.wait()?;
    Ok(())
}
