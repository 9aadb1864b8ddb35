//! Task payloads: bodies and results. Short ones travel inside the request, and long ones are
//! stored as files.

use std::time::Duration;

use hyper::body::Bytes;
use knhk_mesh::tasks::Purpose;
use knhk_mesh_gateway::Data;
use knhk_mesh_gateway::files::File;
use knhk_mesh_gateway::operations::{GetStatus, PutFile, PutPayload};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::link::{Link, Unary};
use super::retry::Retry;
use super::transfer;
use crate::failure::{Code, Failure};
use crate::flags::millis;

/// The longest body or result that a command handles. It holds them in memory.
pub(crate) const MAX_PAYLOAD: usize = 64 << 20;
/// A longer one is uploaded before its request.
const MAX_INLINE: usize = 32 << 10;
/// The longest file that the answer of a tool shows.
const MAX_SHOWN: u64 = 32_000;
/// A task reaches a node by Raft and its file's name by gossip, which may take this much longer.
const NAME_TIMEOUT: Duration = Duration::from_secs(10);

fn too_large() -> Failure {
    let message = "a body or a result has up to 64 MiB";
    Failure::new(Code::TooLarge, &message, "use `knhk-mesh file`, and pass the name of the file")
}

/// Returns a short payload inline. Uploads a long one, and returns its file name.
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
    // An upload has no timeout, so this request also detects a node that hangs.
    let name = if link
        .call(GetStatus::new())
        .await?
        .versions
        .is_some_and(|versions| versions.protocol >= 3)
    {
        let purpose = if purpose == Purpose::Body { "body" } else { "result" };
        let put = PutPayload::new(queue, Bytes::new()).purpose(purpose.to_owned());
        upload(link, put, bytes).await?.file
    } else {
        let put = PutFile::new(purpose.file_name(queue, &bytes), Bytes::new());
        upload(link, put.ttl_ms(millis(purpose.life())), bytes).await?.name
    };
    Ok((None, Some(name)))
}

async fn upload<O: Unary>(link: &Link, put: O, bytes: Vec<u8>) -> Result<O::Answer, Failure> {
    let (size, (send, pieces)) = (bytes.len() as u64, mpsc::channel(1));
    // This cannot fail: the channel is new and has capacity for one item.
    let _ = send.try_send(Ok(bytes.into()));
    drop(send);
    Ok(link.per_request().client().await?.upload(put, Some(size), pieces).await?.parse()?)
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
    String::from_utf8(tokio::time::timeout(NAME_TIMEOUT, reading).await.ok()?.ok()?).ok()
}

async fn find(link: &Link, name: &str) -> Result<File, Failure> {
    let (end, mut retry) = (Instant::now() + NAME_TIMEOUT, Retry::forever());
    loop {
        match transfer::find(link, name).await? {
            Some(file) => return Ok(file),
            None if Instant::now() < end => retry.wait().await,
            None => return Err(transfer::unknown(name)),
        }
    }
}

async fn read(link: &Link, file: &File, max_size: u64) -> Result<Vec<u8>, Failure> {
    if file.size > max_size {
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
