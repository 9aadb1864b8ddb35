//! Moves the bytes of files between a command and its node. No transfer shares its connection
//! with a concurrent request.

use std::io::{self, Read};
use std::time::Duration;

use hyper::body::Bytes;
use knhk_mesh_gateway::files::File;
use knhk_mesh_gateway::operations::{GetFile, ListFiles, PutFile};
use tokio::sync::{mpsc, oneshot};
use unicode_normalization::UnicodeNormalization;

use super::link::Link;
use super::source::Source;
use crate::failure::{Code, Failure, Local};
use crate::flags::millis;

const CHUNK_SIZE: u64 = 256 << 10;

pub(crate) async fn find(link: &Link, name: &str) -> Result<Option<File>, Failure> {
    // A name sorts before all names that it is a prefix of.
    let first = link.call(ListFiles::new().prefix(name).limit(1_usize)).await?.pop();
    Ok(first.filter(|file| file.name == name))
}

/// The files whose names begin with `prefix`, in whichever Unicode form their accents are.
pub(crate) async fn list_normalized(link: &Link, prefix: &str) -> Result<Vec<File>, Failure> {
    let wanted: String = prefix.nfc().collect();
    // Up to the first accent, all forms are the same.
    let common: String = wanted.chars().take_while(char::is_ascii).collect();
    let mut files = link.call(ListFiles::new().prefix(common)).await?;
    files.retain(|file| file.name.nfc().collect::<String>().starts_with(&wanted));
    Ok(files)
}

/// The file `name`, or else the newest one whose name differs only in its Unicode form.
pub(crate) async fn find_as_typed(link: &Link, name: &str) -> Result<File, Failure> {
    let mut found = find(link, name).await?;
    if found.is_none() && !name.is_ascii() {
        let similar = list_normalized(link, name).await?.into_iter();
        found = similar.filter(|file| file.name.nfc().eq(name.nfc())).max_by_key(|file| file.at_ms);
    }
    found.ok_or_else(|| unknown(name))
}

pub(crate) fn unknown(name: &str) -> Failure {
    let help = "`knhk-mesh file list` shows the files of a scope; if another node put it just now, \
                try again";
    Failure::new(Code::NotFound, &format!("this node knows no file {name:?}"), help)
}

/// Passes the bytes from `offset` on to `write`, as long as that returns true. A download that
/// breaks off is resumed, so that the node tries another holder or reports the cause.
pub(crate) async fn fetch(
    link: &Link,
    file: &File,
    mut offset: u64,
    mut write: impl FnMut(&[u8]) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    while offset < file.size {
        let rest = GetFile::new(file.name.as_str()).offset(offset).hash(file.hash.clone());
        let mut client = link.transfer_client().await?;
        let (mut pieces, before) = (client.begin_download(rest).await?, offset);
        loop {
            let bytes = match pieces.next().await {
                Ok(Some(bytes)) => bytes,
                Err(why) if offset == before => return Err(why.into()),
                Err(_) => break,
                Ok(None) => {
                    link.keep_transfer_client(client);
                    break;
                }
            };
            if !write(&bytes)? {
                return Ok(());
            }
            offset += bytes.len() as u64;
        }
    }
    Ok(())
}

pub(crate) fn unreadable(path: &dyn std::fmt::Display, error: &io::Error) -> Failure {
    let message = format!("cannot read {path}: {error}");
    let help = "nothing was stored: name a file that you can read, or - for standard input";
    match error.kind() {
        io::ErrorKind::NotFound => Failure::new(Code::NotFound, &message, help),
        io::ErrorKind::ResourceBusy => {
            let help = "nothing was stored: try again when nothing writes to the file";
            Failure::new(Code::Conflict, &message, help)
        }
        _ => Failure::new(Local::Input, &message, help),
    }
}

/// Uploads the local file `path`, which `source` reads, and reports the bytes read to `progress`.
/// Returns the node's answer and any warnings.
pub(crate) async fn upload(
    link: &Link,
    (name, ttl): (&str, Option<Duration>),
    source: (Source, &str),
    progress: impl Fn(u64) + Send + 'static,
) -> Result<(knhk_mesh_gateway::Json<File>, Vec<String>), Failure> {
    let request = PutFile::new(name, Bytes::new()).ttl_ms(ttl.map(millis));
    upload_with(link, (name, request), source, progress).await
}

/// Like [`upload`], with a `request` for `name` that has further parameters.
pub(crate) async fn upload_with(
    link: &Link,
    (name, request): (&str, PutFile),
    (mut source, path): (Source, &str),
    progress: impl Fn(u64) + Send + 'static,
) -> Result<(knhk_mesh_gateway::Json<File>, Vec<String>), Failure> {
    // Detects a node that hangs, before any input is consumed.
    find(link, name).await?;
    let (size, executable) = (source.size(), source.is_executable());
    let ((send, pieces), (report, mut outcome)) = (mpsc::channel(4), oneshot::channel());
    // A read of standard input cannot be cancelled, so the runtime must not wait for it.
    std::thread::spawn(move || {
        let last = send_all_but_last(&mut source, &send, progress);
        let (last, result) = match last {
            Ok(last) => (Ok(last), Ok(source.has_grown())),
            Err(error) => (Err(io::ErrorKind::Other.into()), Err(error)),
        };
        // Nobody receives if the node has refused the file.
        let _ = (report.send(result), send.blocking_send(last));
    });
    let request = request.executable(executable);
    let answer = link.per_request().client().await?.upload(request, size, pieces).await;
    let mut warnings = Vec::new();
    if outcome.try_recv().unwrap_or(Ok(false)).map_err(|error| unreadable(&path, &error))? {
        let size = size.unwrap_or_default();
        warnings.push(format!("{path} grew while it was read; its first {size} bytes are stored"));
    }
    Ok((answer?, warnings))
}

/// Sends all chunks but the last, and returns that one: sending it makes the node store the file.
fn send_all_but_last(
    source: &mut Source,
    send: &mpsc::Sender<io::Result<Bytes>>,
    progress: impl Fn(u64),
) -> io::Result<Bytes> {
    let mut read = 0;
    loop {
        let mut piece = Vec::with_capacity(CHUNK_SIZE as usize);
        let len = source.by_ref().take(CHUNK_SIZE).read_to_end(&mut piece)? as u64;
        read += len;
        progress(read);
        if len < CHUNK_SIZE || source.size() == Some(read) {
            return Ok(piece.into());
        }
        if send.blocking_send(Ok(piece.into())).is_err() {
            return Ok(Bytes::new());
        }
    }
}
