//! Sends and receives the bytes of files, which need a plain HTTP connection.

use std::io;

use futures_util::stream;
use http_body_util::BodyExt;
use hyper::body::{Bytes, Incoming};
use serde::Serialize;
use tokio::sync::mpsc;

use super::http::{Http, read_to_end};
use super::{Client, Connection, Json, Request, no_answer, text_of};
use crate::error::Error;
use crate::operation::{Download, Operation};

/// # Files
///
/// These methods need a client of [`Client::connect`].
impl Client {
    /// Sends a [`PutFile`](crate::operations::PutFile) with the bytes of `pieces` in place of its
    /// own. The file ends when the channel is closed, and an error in it cancels the file. If
    /// `size` is given, the node refuses a file that does not fit before it is sent.
    ///
    /// # Errors
    ///
    /// The errors are those of [`Client::call`].
    pub async fn upload<O: Operation<Answer: Serialize>>(
        &mut self,
        put: O,
        size: Option<u64>,
        mut pieces: mpsc::Receiver<io::Result<Bytes>>,
    ) -> Result<Json<O::Answer>, Error> {
        let mut request = Request::of(put, &self.caller);
        request.headers.extend(size.map(|size| ("content-length", size.to_string())));
        let body = axum::body::Body::from_stream(stream::poll_fn(move |cx| pieces.poll_recv(cx)));
        let (_, answer) = self.http()?.send_with(request, body).await?;
        Ok(Json::new(text_of(read_to_end(answer).await?)?))
    }

    /// Sends an operation that answers with bytes. The download consumes this client.
    ///
    /// # Errors
    ///
    /// The errors are those of [`Client::call`].
    pub async fn download(
        mut self,
        operation: impl Operation<Answer = Download>,
    ) -> Result<Pieces, Error> {
        self.begin_download(operation).await
    }

    /// Like [`Client::download`]. After the last piece, this client can send another request.
    ///
    /// # Errors
    ///
    /// The errors are those of [`Client::call`].
    pub async fn begin_download(
        &mut self,
        operation: impl Operation<Answer = Download>,
    ) -> Result<Pieces, Error> {
        let request = Request::of(operation, &self.caller);
        Ok(Pieces(self.http()?.send(request).await?.1))
    }

    /// Whether the node keeps this connection open for a further transfer, for some seconds.
    #[must_use]
    pub fn is_reusable(&self) -> bool {
        matches!(&self.connection, Connection::Http(http) if http.is_reusable())
    }

    fn http(&mut self) -> Result<&mut Http, Error> {
        match &mut self.connection {
            Connection::Http(http) => Ok(http),
            Connection::Long(_) => Err(Error::needs_http()),
        }
    }
}

/// The bytes of a file, as they arrive.
#[derive(Debug)]
pub struct Pieces(Incoming);

impl Pieces {
    /// Waits for the next bytes; `None` at the end.
    ///
    /// # Errors
    ///
    /// Returns `unreachable` if the answer broke off. Requesting the rest returns the actual error.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let frame = self.0.frame().await.transpose().map_err(|error| no_answer(&error))?;
        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }
}
