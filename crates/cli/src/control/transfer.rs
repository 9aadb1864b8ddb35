//! Moves the bytes of files between a command and its node. Each transfer has its own connection.

use std::io::{self, Read};
use std::time::Duration;

use hyper::body::Bytes;
use knhk_mesh_gateway::files::File;
use knhk_mesh_gateway::operations::{GetFile, ListFiles, PutFile};
use tokio::sync::mpsc;

use super::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::millis;

const PIECE: u64 = 256 << 10;

pub(crate) async fn find(link: &Link, name: &str) -> Result<Option<File>, Failure> {
    // A name comes before all that begin with it.
    let first = link.call(ListFiles::new().prefix(name).limit(1_usize)).await?.pop();
    Ok(first.filter(|file| file.name == name))
}

pub(crate) fn unknown(name: &str) -> Failure {
    let help = "`knhk-mesh file list` shows the files of a scope; if another node put it just now, \
                try again";
    Failure::new(Code::NotFound, &format!("this node knows no file {name:?}"), help)
}

/// Gives the bytes from `offset` on to `write`, as long as that returns true. An answer that breaks
/// off is asked for again, which goes on at another holder or tells the cause.
pub(crate) async fn fetch(
    link: &Link,
    file: &File,
    mut offset: u64,
    mut write: impl FnMut(&[u8]) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let link = link.brief();
    while offset < file.size {
        let rest = GetFile::new(file.name.as_str()).offset(offset).hash(file.hash.clone());
        let (mut pieces, before) = (link.client().await?.download(rest).await?, offset);
        loop {
            let bytes = match pieces.next().await {
                Ok(Some(bytes)) => bytes,
                Err(why) if offset == before => return Err(why.into()),
                Ok(None) | Err(_) => break,
            };
            if !write(&bytes)? {
                return Ok(());
            }
            offset += bytes.len() as u64;
        }
    }
    Ok(())
}

/// Stores the first `size` bytes of `source`. If it has fewer, nothing is stored.
pub(crate) async fn store(
    link: &Link,
    name: &str,
    life: Option<Duration>,
    (source, size): (impl Read + Send + 'static, u64),
) -> Result<File, Failure> {
    // What follows has no time limit, so a node that hangs has to show here.
    find(link, name).await?;
    let (send, pieces) = mpsc::channel(4);
    tokio::task::spawn_blocking(move || {
        let mut source = source.take(size);
        while source.limit() > 0 {
            let mut piece = Vec::new();
            let piece = match source.by_ref().take(PIECE).read_to_end(&mut piece) {
                Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
                read => read.map(|_| Bytes::from(piece)),
            };
            let is_last = piece.is_err();
            if send.blocking_send(piece).is_err() || is_last {
                break;
            }
        }
    });
    let request = PutFile::new(name, Bytes::new()).ttl_ms(life.map(millis));
    Ok(link.brief().client().await?.upload(request, Some(size), pieces).await?.parse()?)
}
