//! `file put`: sends a file or standard input to the node, and waits for its second copy.

use std::fs;
use std::io::{self, IsTerminal as _, Read};
use std::path::Path;
use std::time::Duration;

use hyper::body::Bytes;
use indicatif::ProgressBar;
use knhk_mesh_gateway::files::File;
use knhk_mesh_gateway::operations::PutFile;
use tokio::sync::{mpsc, oneshot};

use super::{Put, bar, find, is_pipe};
use crate::commands::{print_json, without_controls};
use crate::control::link::Link;
use crate::failure::{Code, Failure, Local};
use crate::flags::millis;
use crate::output::eprint;

const PIECE: u64 = 256 << 10;
/// How often the node is asked how far the second copy is.
const ASK_EVERY: Duration = Duration::from_millis(250);

type Source = Box<dyn Read + Send>;

pub(super) async fn run(link: &Link, put: &Put, json: bool) -> Result<(), Failure> {
    let unreadable = |error: io::Error| {
        let message = format!("cannot read {}: {error}", put.path.display());
        let help = "nothing was stored: name a file that you can read, or - for standard input";
        match error.kind() {
            io::ErrorKind::NotFound => Failure::new(Code::NotFound, &message, help),
            _ => Failure::new(Local::Input, &message, help),
        }
    };
    let (source, size) = open(&put.path).map_err(unreadable)?;
    // A node that hangs or knows no files shows before any input is used up.
    find(link, &put.name).await?;
    let (mut client, bar) = (link.client().await?, bar("storing", size));
    let ((send, pieces), (fail, mut failure)) = (mpsc::channel(4), oneshot::channel());
    let shown = bar.clone();
    // A read of standard input cannot be cancelled, so the runtime must not wait for it.
    std::thread::spawn(move || {
        if let Err(error) = read(source, size, &send, &shown) {
            drop(fail.send(error));
            drop(send.blocking_send(Err(io::ErrorKind::Other.into())));
        }
    });
    let request = PutFile::new(put.name.as_str(), Bytes::new()).ttl_ms(put.ttl.map(millis));
    let answer = tokio::select! {
        answer = client.upload(request, size, pieces) => answer,
        () = show_copy(link, &put.name, &bar) => return Err(Failure::interrupted()),
    };
    bar.finish_and_clear();
    let answer =
        answer.map_err(|why| failure.try_recv().map_or_else(|_| why.into(), unreadable))?;
    if json {
        return print_json(&answer);
    }
    let File { holders, shortfall, .. } = without_controls(&answer)?;
    if let Some(why) = shortfall {
        let copies = match holders.first() {
            Some(holder) => format!("there is only one copy, at {holder}"),
            None => "the only copy is at this node, which is ephemeral".into(),
        };
        eprint(&format!(
            "warning: {copies}: {why}. Another is made as soon as a member takes it.\n"
        ));
    }
    Ok(())
}

/// Also returns the size, if it is known.
fn open(path: &Path) -> io::Result<(Source, Option<u64>)> {
    if is_pipe(path) {
        if io::stdin().is_terminal() {
            eprint("(reading from the terminal; Ctrl-D ends the file)\n");
        }
        return Ok((Box::new(io::stdin()), None));
    }
    let file = fs::File::open(path)?;
    let about = file.metadata()?;
    if about.is_dir() {
        return Err(io::Error::other("it is a folder, which `tar -c FOLDER` turns into one file"));
    }
    // The files of /proc and /sys have other sizes than they say.
    let size = Some(about.len()).filter(|size| about.is_file() && *size > PIECE);
    // A log may grow meanwhile.
    Ok((Box::new(file.take(size.unwrap_or(u64::MAX))), size))
}

fn read(
    mut source: Source,
    size: Option<u64>,
    send: &mpsc::Sender<io::Result<Bytes>>,
    bar: &ProgressBar,
) -> io::Result<()> {
    let mut sent = 0;
    loop {
        let mut piece = Vec::with_capacity(PIECE as usize);
        if source.by_ref().take(PIECE).read_to_end(&mut piece)? == 0 {
            let is_whole = size.is_none_or(|size| size == sent);
            return if is_whole { Ok(()) } else { Err(io::Error::other("it has become shorter")) };
        }
        let is_last = size.is_none() && (piece.len() as u64) < PIECE;
        sent += piece.len() as u64;
        bar.set_position(sent);
        // If nobody receives, the node has refused the file.
        if send.blocking_send(Ok(piece.into())).is_err() || is_last {
            return Ok(());
        }
    }
}

/// Lets the bar follow the second copy as soon as there is one. Never returns.
async fn show_copy(link: &Link, name: &str, bar: &ProgressBar) {
    let mut is_copying = false;
    while !bar.is_hidden() {
        tokio::time::sleep(ASK_EVERY).await;
        if let Ok(Some(File { copied: Some(copied), size, .. })) = find(link, name).await {
            if !std::mem::replace(&mut is_copying, true) {
                bar.set_style(super::bar("", Some(size)).style());
                bar.set_message("copying");
                bar.set_length(size);
                bar.reset();
            }
            bar.set_position(copied);
        }
        bar.tick();
    }
    std::future::pending::<()>().await;
}
