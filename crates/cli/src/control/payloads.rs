//! Task payloads: bodies and results. Short ones travel inside the request, and long ones are
//! stored as files.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::body::Bytes;
use knhk_mesh::tasks::{Purpose, fits_name};
use knhk_mesh_gateway::Data;
use knhk_mesh_gateway::files::File;
use knhk_mesh_gateway::operations::{GetRights, PutPayload};
use knhk_mesh_gateway::progress::NewCheckpoint;
use knhk_mesh_gateway::tasks::Task;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::link::{Link, Unary};
use super::retry::Retry;
use super::transfer;
use crate::failure::{Code, Failure};
use crate::process::boxed;

/// The longest body or result that a command handles. It holds them in memory.
pub(crate) const MAX_PAYLOAD: usize = 64 << 20;
/// A longer one is uploaded before its request.
pub(crate) const MAX_INLINE: usize = 32 << 10;
/// How many bodies of a list are uploaded at a time. Each mostly waits for disks and round trips.
const PARALLEL_UPLOADS: usize = 8;
/// The longest file that the answer of a tool shows.
const MAX_SHOWN: u64 = 32_000;
/// A task reaches a node by Raft and its file's name by gossip, which may take this much longer.
const NAME_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a file with another hash than the signed one may still be an earlier one.
const HASH_TIMEOUT: Duration = Duration::from_secs(3);

fn too_large() -> Failure {
    let message = "a body or a result can have at most 64 MiB";
    Failure::new(Code::TooLarge, &message, "use `knhk-mesh file`, and pass the name of the file")
}

pub(crate) fn check_size(len: usize) -> Result<(), Failure> {
    if len > MAX_PAYLOAD { Err(too_large()) } else { Ok(()) }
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
    check_size(bytes.len())?;

    // An upload has no timeout, so this request detects a node that hangs.
    link.call(GetRights::new()).await?;

    let purpose = if purpose == Purpose::Body { "body" } else { "result" };
    let put = PutPayload::new(queue, Bytes::new()).purpose(purpose.to_owned());
    Ok((None, Some(upload(link, put, bytes).await?.file)))
}

/// Uploads the long ones of `bodies`, several at a time. Returns their names by their indexes.
pub(crate) async fn store_long_bodies(
    link: &Link,
    queue: &str,
    bodies: impl Iterator<Item = (usize, Result<Vec<u8>, Failure>)>,
) -> Result<BTreeMap<usize, String>, Failure> {
    let mut uploads = JoinSet::new();
    let mut names = BTreeMap::new();
    let mut long = bodies.filter(|(_, it)| !it.as_ref().is_ok_and(|it| it.len() <= MAX_INLINE));
    loop {
        while uploads.len() < PARALLEL_UPLOADS
            && let Some((index, body)) = long.next()
        {
            let (link, queue, body) = (link.clone(), queue.to_owned(), body?);
            uploads.spawn(boxed(async move {
                (index, store(&link, &queue, Purpose::Body, body).await)
            }));
        }

        let Some(uploaded) = uploads.join_next().await else { return Ok(names) };
        let (index, stored) = uploaded.map_err(|error| Failure::new(Code::Failed, &error, ""))?;
        if let (_, Some(name)) = stored? {
            names.insert(index, name);
        }
    }
}

/// Stores `bytes` as [`store`] does, for a checkpoint of the attempt with `fence`.
pub(crate) async fn store_checkpoint(
    link: &Link,
    queue: &str,
    fence: u64,
    bytes: Vec<u8>,
) -> Result<NewCheckpoint, Failure> {
    let mut new = NewCheckpoint::default();
    (new.checkpoint, new.checkpoint_file) = store(link, queue, Purpose::Result, bytes).await?;
    new.fence = fence;
    Ok(new)
}

async fn upload<O: Unary>(link: &Link, put: O, bytes: Vec<u8>) -> Result<O::Answer, Failure> {
    let (size, (send, pieces)) = (bytes.len() as u64, mpsc::channel(1));
    // This cannot fail: the channel is new and has capacity for one item.
    let _ = send.try_send(Ok(bytes.into()));
    drop(send);

    let mut client = link.transfer_client().await?;
    let answer = client.upload(put, Some(size), pieces).await?.parse()?;
    link.keep_transfer_client(client);
    Ok(answer)
}

/// Where the body or the result of a task is.
pub(crate) struct Payload {
    data: Option<Data>,
    file: Option<String>,
    /// The hash of the file when it was signed.
    hash: Option<String>,
}

impl Payload {
    pub(crate) fn of(task: &Task, purpose: Purpose) -> Self {
        let (data, file, hash) = match purpose {
            Purpose::Body => (&task.body, &task.body_file, &task.body_hash),
            _ => (&task.result, &task.result_file, &task.result_hash),
        };
        Payload { data: data.clone(), file: file.clone(), hash: hash.clone() }
    }

    pub(crate) fn of_checkpoint(task: &Task) -> Self {
        Payload { data: task.checkpoint.clone(), file: task.checkpoint_file.clone(), hash: None }
    }

    /// The ordinary file `name`, which has to have `hash`.
    pub(crate) fn of_file(name: String, hash: String) -> Self {
        Payload { data: None, file: Some(name), hash: Some(hash) }
    }

    /// Its bytes. Fails if they are in a file that has been replaced.
    pub(crate) async fn load(&self, link: &Link) -> Result<Vec<u8>, Failure> {
        self.load_up_to(link, MAX_PAYLOAD as u64).await
    }

    /// What the JSON of a task has in its place: all of it, however long. A file that the author
    /// has named is left at its name, because it may be huge, or gone.
    pub(crate) async fn whole(self, link: &Link) -> Result<Option<Data>, Failure> {
        if !self.file.as_deref().is_some_and(is_generated) {
            return Ok(self.data);
        }
        Ok(Some(self.load(link).await?[..].into()))
    }

    /// The text of its file, if that is short enough for the answer of a tool and can be read now.
    /// Fails only if the file has been replaced.
    pub(crate) async fn short_text(&self, link: &Link) -> Result<Option<String>, Failure> {
        if self.file.is_none() {
            return Ok(None);
        }
        match tokio::time::timeout(NAME_TIMEOUT, self.load_up_to(link, MAX_SHOWN)).await {
            Ok(Ok(bytes)) => Ok(String::from_utf8(bytes).ok()),
            Ok(Err(why)) if why.is(Code::Conflict) => Err(why),
            _ => Ok(None),
        }
    }

    async fn load_up_to(&self, link: &Link, max_size: u64) -> Result<Vec<u8>, Failure> {
        let inline = self.data.as_ref().and_then(Data::bytes);
        let Some(name) = &self.file else { return Ok(inline.unwrap_or_default()) };
        // A link that prefers it gets the bytes of a stored payload beside its name.
        if let Some(bytes) = inline
            && bytes.len() as u64 <= max_size
            && fits_name(name, &bytes)
        {
            return Ok(bytes);
        }

        let file = find(link, name, self.hash.as_deref()).await?;
        let bytes = read(link, &file, max_size).await?;
        if fits_name(name, &bytes) { Ok(bytes) } else { Err(replaced(name)) }
    }
}

/// Whether the node chose this name. It has the queue, the purpose and a hash.
pub(crate) fn is_generated(name: &str) -> bool {
    let rest = name.strip_prefix("tasks/").and_then(|rest| Some(rest.split_once('/')?.1));
    let hash = rest.and_then(|it| it.strip_prefix("body-").or_else(|| it.strip_prefix("result-")));
    hash.is_some_and(|hash| hash.bytes().take_while(u8::is_ascii_hexdigit).count() >= 32)
}

fn replaced(name: &str) -> Failure {
    let message = format!("the file {name:?} has been replaced since its task got it");
    let help = "`knhk-mesh file list` shows who put it; add the task again with a new id";
    Failure::new(Code::Conflict, &message, help)
}

async fn find(link: &Link, name: &str, hash: Option<&str>) -> Result<File, Failure> {
    let old_until = Instant::now() + HASH_TIMEOUT;
    let (end, mut retry) = (Instant::now() + NAME_TIMEOUT, Retry::forever());
    loop {
        match transfer::find(link, name).await? {
            Some(file) if hash.is_none_or(|hash| hash == file.hash) => return Ok(file),
            Some(_) if Instant::now() < old_until => retry.wait().await,
            Some(_) => return Err(replaced(name)),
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
