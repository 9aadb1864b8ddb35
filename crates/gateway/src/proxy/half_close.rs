//! Tells a client that has only finished sending from one that has gone.
//!
//! Both end their stream. The first still gets its response, and the call of the second has to end,
//! or a model would go on answering nobody. So the first byte of the response is sent early, since
//! it is always the same. A client that has gone resets the connection then.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

#[derive(Default)]
pub(super) struct State {
    /// Whether a request has no response yet.
    pub(super) awaits_response: AtomicBool,
    /// Whether the client has ended its stream meanwhile.
    pub(super) has_half_closed: AtomicBool,
}

pub(super) struct ClientSocket<'a> {
    socket: &'a mut TcpStream,
    state: Arc<State>,
    has_sent_early: bool,
    /// After the early byte: it returns when the client resets the connection.
    reset: Option<BoxFuture<'static, ()>>,
}

impl<'a> ClientSocket<'a> {
    pub(super) fn new(socket: &'a mut TcpStream, state: Arc<State>) -> Self {
        ClientSocket { socket, state, has_sent_early: false, reset: None }
    }

    fn send_early(&mut self) -> io::Result<()> {
        let socket = SockRef::from(&*self.socket);
        let copy = TcpStream::from_std(socket.try_clone()?.into())?;
        self.has_sent_early = socket.send(b"H")? == 1;
        self.reset = Some(Box::pin(async move { drop(copy.ready(Interest::ERROR).await) }));
        self.state.has_half_closed.store(true, Relaxed);
        Ok(())
    }
}

impl AsyncRead for ClientSocket<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.socket).poll_read(cx, buffer)
    }
}

impl AsyncWrite for ClientSocket<'_> {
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
        if std::mem::take(&mut self.has_sent_early) {
            return Poll::Ready(Ok(1));
        }
        Pin::new(&mut *self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// hyper calls this whenever it has nothing to write, so it also looks for the client's end.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let gone = Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        if self.reset.is_none() {
            match self.socket.poll_peek(cx, &mut ReadBuf::new(&mut [0]))? {
                Poll::Ready(0) if self.state.awaits_response.load(Relaxed) => self.send_early()?,
                Poll::Ready(0) => return gone,
                _ => return Poll::Ready(Ok(())),
            }
        }
        if self.reset.take_if(|reset| reset.as_mut().poll(cx).is_ready()).is_some() {
            gone
        } else {
            Poll::Ready(Ok(()))
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.socket).poll_shutdown(cx)
    }
}
