//! `/v1/files`: files of any size, whose bytes are streamed.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use data_encoding::HEXLOWER;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use knhk_mesh::identity::NodeId;
use knhk_mesh::{FileError, FileInfo, FileWriter, MAX_FILE_NAME, Mesh, ReplaceError, Verb};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::file_access::{readable_files, require_file};
use super::tasks::LEADER_ERRORS;
use super::updates::failed_write;
use crate::error::{Code, Error};
use crate::operation::{Call, Cursor, Download, Needs, Upload, drain, operation};

/// A file, without its bytes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct File {
    /// Its name.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
    /// Its BLAKE3 hash in hexadecimal, as `b3sum` prints it.
    pub hash: String,
    /// Whether it is a program, to be saved with the executable bit.
    pub executable: bool,
    /// The node that put it.
    pub author: String,
    /// The name of the author.
    pub author_name: Option<String>,
    /// The agent of the author that put it.
    pub agent: Option<String>,
    /// When it was put, in milliseconds since 1970.
    pub at_ms: u64,
    /// When it expires, if it does.
    pub expires_ms: Option<u64>,
    /// The names of the permanent members that have a copy. Some may be offline.
    pub holders: Vec<String>,
    /// While the node waits for another one to make a copy: the bytes that it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copied: Option<u64>,
    /// Only after a `PUT` that has left fewer than two copies: why. The node keeps trying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shortfall: Option<String>,
}

impl File {
    fn new(info: FileInfo, names: &BTreeMap<NodeId, String>) -> Self {
        let name_of = |node: &NodeId| names.get(node).cloned().unwrap_or_else(|| node.short());
        let mut holders: Vec<_> = info.holders.iter().map(name_of).collect();
        holders.sort_unstable();
        File {
            name: info.name,
            size: info.size,
            hash: HEXLOWER.encode(&info.hash),
            executable: info.executable,
            author: info.author.to_string(),
            author_name: names.get(&info.author).cloned(),
            agent: Some(info.agent).filter(|agent| !agent.is_empty()),
            at_ms: info.written.0,
            expires_ms: info.expires.map(|at| at.0),
            holders,
            copied: info.copied,
            shortfall: None,
        }
    }
}

fn name_schema() -> Value {
    let about = "1 to 240 bytes of UTF-8. A `/` need not be escaped.";
    json!({ "maxLength": MAX_FILE_NAME, "description": about })
}

fn text_of(name: Vec<u8>) -> Result<String, Error> {
    String::from_utf8(name).map_err(|_| Error::usage("the name of a file has to be UTF-8"))
}

pub(super) fn failed(error: FileError) -> Error {
    let (code, help) = match error {
        FileError::Write(error) => return error.into(),
        FileError::Stopped(error) => return error.into(),
        FileError::NameLength(_) => (Code::KeyLength, "choose another name"),
        FileError::NotFound(ref name) if !name.is_ascii() => (
            Code::NotFound,
            "an accent has two Unicode forms, and names are compared byte by byte: copy the name \
             from `knhk-mesh file list`",
        ),
        FileError::NotFound(_) => (
            Code::NotFound,
            "`knhk-mesh file list` shows the files of a scope; if another node put it just now, \
             try again",
        ),
        FileError::Replaced(_) => (
            Code::Conflict,
            "`knhk-mesh file list` shows who put it; add the task again with a new id",
        ),
        FileError::NoFolder => (Code::NoStore, "start the node with --data-dir, or use another"),
        FileError::Quota { .. } => (
            Code::QuotaExceeded,
            "nothing was stored: delete files with `knhk-mesh file del`, forget finished tasks \
             with `knhk-mesh task clear`, or raise `storage.file_quota_mib` and restart the node",
        ),
        FileError::TooMany(_) => (
            Code::QuotaExceeded,
            "nothing was stored: use `knhk-mesh file del` or `knhk-mesh task clear`",
        ),
        FileError::DiskFull(_) => (
            Code::DiskFull,
            "nothing was stored: free space there, or delete files with `knhk-mesh file del`",
        ),
        FileError::Disk { .. } => {
            (Code::DiskFailed, "nothing was stored: check the disk of the node")
        }
        FileError::Unavailable(_) => (
            Code::Unavailable,
            "start a node that holds it, and try again; if no intact copy is left, put it again",
        ),
        FileError::NoPermanentCopy(_) => (
            Code::Unavailable,
            "put it again when a permanent member is online and has capacity; until then, keep \
             this node running",
        ),
        _ => (Code::Failed, "see the message and the log of the node"),
    };
    Error::with_code(code, error, help)
}

operation! {
    /// Lists the files whose names begin with a prefix.
    ListFiles {
        route: get("/v1/files").in_scope().paged(),
        query: {
            /// The first characters of the names; without it, all files.
            prefix: String,
            /// The most items of a page; without it, all. `Link` leads to the next page.
            limit: usize,
            /// The name after which the page begins.
            after: Option<String>,
        },
        answer: Vec<File>,
        errors: [; LEADER_ERRORS],
        needs: Needs::Look,
        handler: list_files,
    }
}

async fn list_files(wanted: ListFiles, call: Call) -> Result<Vec<File>, Error> {
    let ListFiles { prefix, limit, after } = wanted;
    let after = Vec::read(after.as_deref().unwrap_or_default())?;
    // Fetch one extra item to learn whether there is a next page.
    let fetch_limit = if limit == 0 { usize::MAX } else { limit.saturating_add(1) };
    let after = String::from_utf8_lossy(&after);
    let found = readable_files(&call, &prefix, &after, fetch_limit).await?;
    let found = call.answer.page(found, (limit, None), |file| file.name.as_bytes().to_vec())?;
    let names = call.node.labels().await?;
    Ok(found.into_iter().map(|info| File::new(info, &names)).collect())
}

operation! {
    /// Stores the body as a file, and waits until a second permanent member has a copy.
    PutFile {
        route: put("/v1/files/{*name}").in_scope().by_agent().transfers(),
        path: { name: Vec<u8> = name_schema() },
        query: {
            /// The milliseconds after which the file is deleted.
            ttl_ms: Option<u64> = json!({ "minimum": 1 }),
            /// Whether the file is a program, to be saved with the executable bit.
            executable: bool,
            /// A precondition: the hash of the file that is replaced, or `none` for a new name.
            replaces: Option<String> = json!({ "pattern": "^(none|[0-9a-f]{64})$" }),
            /// Checks the precondition at this node only, so that two nodes can both succeed.
            local: bool,
        },
        body: { content: Upload },
        answer: File,
        errors: [NoStore, DiskFull, Taken, Lost, Unavailable; LEADER_ERRORS, Code::WRITE_ERRORS],
        needs: Needs::Right("write:NAME", |op, may| may.require(Verb::Write, &op.name)),
        handler: put_file,
    }
}

async fn put_file(put: PutFile, mut call: Call) -> Result<File, Error> {
    let PutFile { name, ttl_ms, executable, replaces, local, content } = put;
    if local {
        call.node = call.node.checking_locally();
    }

    let replaces = match replaces.as_deref().map(expected_hash).transpose() {
        Ok(replaces) => replaces,
        Err(error) => {
            drain(content.into_body());
            return Err(error);
        }
    };

    let mut writer = receive(create(&call.node, name, ttl_ms).await, content).await?;
    writer.set_executable(executable);
    let stored = match replaces {
        None => writer.finish().await.map_err(failed)?,
        Some(hash) => match writer.finish_replacing(hash).await {
            Ok(stored) => stored,
            Err(error) => return Err(not_replaced(&call, error).await),
        },
    };
    Ok(File { shortfall: stored.shortfall, ..File::new(stored.file, &*call.node.labels().await?) })
}

/// Parses `replaces`. `None` stands for a new name.
fn expected_hash(text: &str) -> Result<Option<[u8; 32]>, Error> {
    if text == "none" {
        return Ok(None);
    }

    let hash = HEXLOWER.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
    hash.map(Some).ok_or_else(|| Error::usage("replaces must be the hash of a file, or none"))
}

async fn not_replaced(call: &Call, error: ReplaceError) -> Error {
    match error {
        ReplaceError::File(error) => failed(error),
        ReplaceError::Name(error) => failed_write(call, error).await,
        error => {
            let help = "nothing was stored: get the file and its hash again";
            Error::with_code(Code::PreconditionFailed, error, help)
        }
    }
}

async fn create(node: &Mesh, name: Vec<u8>, ttl_ms: Option<u64>) -> Result<FileWriter, Error> {
    if ttl_ms == Some(0) {
        return Err(Error::usage(
            "ttl_ms must be at least 1; without it, the file does not expire",
        ));
    }
    let (name, ttl) = (text_of(name)?, ttl_ms.map(Duration::from_millis));
    node.create_file(&name, ttl).await.map_err(failed)
}

/// Writes `content` into `writer`. On any error, including one in `writer`, drains the body in the
/// background.
pub(super) async fn receive(
    writer: Result<FileWriter, Error>,
    content: Upload,
) -> Result<FileWriter, Error> {
    let mut body = content.into_body();
    let received = async { write_all(writer?, &mut body).await }.await;
    received.inspect_err(|_| drain(body))
}

async fn write_all(mut writer: FileWriter, body: &mut Body) -> Result<FileWriter, Error> {
    writer.reserve(body.size_hint().lower()).await.map_err(failed)?;
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|why| Error::usage(format!("the upload was interrupted: {why}")))?;
        writer.write(&frame.into_data().unwrap_or_default()).await.map_err(failed)?;
    }
    Ok(writer)
}

operation! {
    /// Returns the bytes of a file, each verified. If the answer breaks off, ask for the rest.
    GetFile {
        route: get("/v1/files/{*name}").in_scope().transfers(),
        path: { name: Vec<u8> = name_schema() },
        query: {
            /// The number of bytes to leave out at the start.
            offset: u64,
            /// The hash that the file has to have, so that the rest is of the same file.
            hash: Option<String>,
        },
        answer: Download,
        errors: [KeyLength, Unavailable; LEADER_ERRORS],
        needs: Needs::Look,
        handler: get_file,
    }
}

async fn get_file(GetFile { name, offset, hash }: GetFile, call: Call) -> Result<Download, Error> {
    let name = text_of(name)?;
    require_file(&call, Some(&name)).await?;

    let mut reader = call.node.open_file(&name).await.map_err(failed)?;
    let (size, actual) = (reader.info().size, HEXLOWER.encode(&reader.info().hash));
    if hash.is_some_and(|hash| !hash.eq_ignore_ascii_case(&actual)) {
        let message = "the file has another hash, so it has been replaced";
        return Err(Error::with_code(
            Code::PreconditionFailed,
            message,
            "fetch it again from the start",
        ));
    }
    let length = size.checked_sub(offset).ok_or_else(|| {
        let message = format!("the file has only {size} bytes");
        Error::with_code(Code::Conflict, message, "give a smaller offset")
    })?;
    reader.seek(offset);
    // Read the first range now, because an error cannot be reported once the headers are sent.
    let first = reader.next().await.map_err(failed)?;
    let rest = stream::try_unfold(reader, |mut reader| async move {
        Ok::<_, FileError>(reader.next().await?.map(|bytes| (bytes, reader)))
    });
    let body = Body::from_stream(stream::iter(first.map(Ok)).chain(rest));
    Ok(Download { length, etag: format!("\"{actual}\""), body })
}

operation! {
    /// Deletes a file at every node, and returns what it was.
    DeleteFile {
        route: delete("/v1/files/{*name}").in_scope().by_agent(),
        path: { name: Vec<u8> = name_schema() },
        answer: File,
        errors: [; Code::WRITE_ERRORS],
        needs: Needs::Right("write:NAME", |op, may| may.require(Verb::Write, &op.name)),
        handler: delete_file,
    }
}

async fn delete_file(DeleteFile { name }: DeleteFile, call: Call) -> Result<File, Error> {
    let deleted = call.node.delete_file(&text_of(name)?).await.map_err(failed)?;
    Ok(File::new(deleted, &*call.node.labels().await?))
}
