//! The bodies and results of tasks. Long ones are files.

use std::io::Cursor;
use std::time::Duration;

use knhk_mesh::tasks::{MAX_INLINE, Purpose};
use knhk_mesh_gateway::Data;
use knhk_mesh_gateway::files::File;
use tokio::time::{Instant, sleep};

use super::link::Link;
use super::transfer;
use super::worker::RETRY;
use crate::failure::{Code, Failure};

/// The longest body or result that a command handles. It holds them in memory.
pub(crate) const MAX_PAYLOAD: usize = 64 << 20;
/// The longest file that the answer of a tool shows.
const MAX_SHOWN: u64 = 32_000;
/// The name of a file reaches a node on another way than its task, and may come so much later.
const LATE: Duration = Duration::from_secs(10);

fn too_large() -> Failure {
    let message = "a body or a result has up to 64 MiB";
    Failure::new(Code::TooLarge, &message, "use `knhk-mesh file`, and pass the name of the file")
}

/// Returns the bytes as a request carries them, or else the name of a file that has them.
pub(crate) async fn store(
    link: &Link,
    queue: &str,
    purpose: Purpose,
    bytes: Vec<u8>,
) -> Result<(Option<Data>, Option<String>), Failure> {
    if bytes.len() <= MAX_INLINE {
        return Ok((Some(bytes[..].into()), None));
    }
    if bytes.len() > MAX_PAYLOAD {
        return Err(too_large());
    }
    let (name, size) = (purpose.file_name(queue, &bytes), bytes.len() as u64);
    transfer::store(link, &name, Some(purpose.life()), (Cursor::new(bytes), size)).await?;
    Ok((None, Some(name)))
}

/// The bytes of a body or a result.
pub(crate) async fn load(
    link: &Link,
    data: Option<&Data>,
    file: Option<&str>,
) -> Result<Vec<u8>, Failure> {
    match file {
        Some(name) => read(link, &find(link, name).await?, MAX_PAYLOAD as u64).await,
        None => Ok(data.and_then(Data::bytes).unwrap_or_default()),
    }
}

/// The text of a file, if it is short enough for the answer of a tool.
pub(crate) async fn short_text(link: &Link, name: &str) -> Option<String> {
    let reading = async { read(link, &find(link, name).await?, MAX_SHOWN).await };
    String::from_utf8(tokio::time::timeout(LATE, reading).await.ok()?.ok()?).ok()
}

async fn find(link: &Link, name: &str) -> Result<File, Failure> {
    let end = Instant::now() + LATE;
    loop {
        match transfer::find(link, name).await? {
            Some(file) => return Ok(file),
            None if Instant::now() < end => sleep(RETRY).await,
            None => return Err(transfer::unknown(name)),
        }
    }
}

async fn read(link: &Link, file: &File, most: u64) -> Result<Vec<u8>, Failure> {
    if file.size > most {
        return Err(too_large());
    }
    let mut all = Vec::new();
    let append = |bytes: &[u8]| {
        all.extend_from_slice(bytes);
        Ok(true)
    };
    transfer::fetch(link, file, 0, append).await?;
    Ok(all)
}
