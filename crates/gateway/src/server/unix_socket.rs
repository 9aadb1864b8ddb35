//! A Unix stream that is registered for writability only once its buffer has been full.
//!
//! Linux reports a Unix socket as writable whenever its peer has read. tokio's `UnixStream` always
//! listens for that, so each answer would wake the node once more (ADR 0071).

use std::io::{self, ErrorKind, IoSlice};
use std::net::Shutdown;
use std::pin::Pin;
use std::task::{Context, Poll};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::net::unix::pipe::Receiver;

/// One task has to do both the reading and the writing.
pub(super) enum UnixSocket {
    /// The end of a pipe is tokio's only safe type that is registered for reads alone.
    ForReads(Receiver),
    ForBoth(UnixStream),
    Failed,
}

impl UnixSocket {
    pub(super) fn new(stream: UnixStream) -> io::Result<Self> {
        Receiver::from_owned_fd_unchecked(stream.into_std()?.into()).map(Self::ForReads)
    }

    fn register_for_writes(&mut self) -> io::Result<()> {
        if let Self::ForReads(reader) = std::mem::replace(self, Self::Failed) {
            *self = Self::ForBoth(UnixStream::from_std(reader.into_nonblocking_fd()?.into())?);
        }
        Ok(())
    }
}

impl AsyncRead for UnixSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::ForReads(reader) => Pin::new(reader).poll_read(cx, buffer),
            Self::ForBoth(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Failed => Poll::Ready(Err(ErrorKind::NotConnected.into())),
        }
    }
}

impl AsyncWrite for UnixSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = match &mut *self {
            Self::ForReads(reader) => SockRef::from(&*reader).send_vectored(slices),
            Self::ForBoth(stream) => return Pin::new(stream).poll_write_vectored(cx, slices),
            Self::Failed => Err(ErrorKind::NotConnected.into()),
        };
        if !written.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
            return Poll::Ready(written);
        }
        self.register_for_writes()?;
        // This write and any pending read have to give their waker to the new registration.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::ForReads(reader) => {
                Poll::Ready(SockRef::from(&*reader).shutdown(Shutdown::Write))
            }
            Self::ForBoth(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Failed => Poll::Ready(Ok(())),
        }
    }
}
