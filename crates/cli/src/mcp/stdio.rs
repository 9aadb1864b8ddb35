//! Standard input and output as one stream. They may be files or terminals, which tokio cannot
//! poll, so a thread copies each.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::thread;

use tokio::sync::watch;

pub(super) struct Stdio {
    pub(super) stream: tokio::net::UnixStream,
    /// Closes at the end of the input.
    pub(super) input: watch::Receiver<()>,
    /// Closes when the stream was dropped and all of it is written.
    pub(super) output: watch::Receiver<()>,
}

pub(super) fn open() -> io::Result<Stdio> {
    let (stream, calls) = UnixStream::pair()?;
    let answers = calls.try_clone()?;
    let (reading, input) = watch::channel(());
    let (writing, output) = watch::channel(());
    thread::Builder::new().spawn(move || {
        copy(io::stdin(), &calls);
        drop(reading);
        calls.shutdown(Shutdown::Write)
    })?;
    thread::Builder::new().spawn(move || {
        copy(&answers, io::stdout());
        drop(writing);
        answers.shutdown(Shutdown::Both)
    })?;
    stream.set_nonblocking(true)?;
    Ok(Stdio { stream: tokio::net::UnixStream::from_std(stream)?, input, output })
}

/// `io::copy` would splice, which can keep a pipe locked while it waits for the socket.
fn copy(mut from: impl Read, mut to: impl Write) {
    let mut buffer = [0; 16_384];
    while let Ok(len @ 1..) = from.read(&mut buffer)
        && to.write_all(&buffer[..len]).and_then(|()| to.flush()).is_ok()
    {}
}
