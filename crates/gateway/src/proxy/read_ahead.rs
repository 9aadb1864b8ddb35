//! Reads the start of a body, which the body keeps.

use std::future::pending;

use axum::body::{Body, BodyDataStream, Bytes};
use futures_util::stream::{self, Fuse, StreamExt};

/// How much of its body a call that waits has in memory.
const MAX_WAITING_BYTES: usize = 128 << 10;

struct Reader {
    start: Vec<u8>,
    error: Option<axum::Error>,
    rest: Fuse<BodyDataStream>,
}

impl Reader {
    fn new(body: &mut Body) -> Self {
        let rest = std::mem::take(body).into_data_stream().fuse();
        Reader { start: Vec::new(), error: None, rest }
    }

    /// Cancel safe.
    async fn fill(&mut self, limit: usize, is_enough: fn(&[u8]) -> bool) {
        while self.start.len() <= limit && self.error.is_none() && !is_enough(&self.start) {
            match self.rest.next().await {
                Some(Ok(bytes)) => self.start.extend(bytes),
                Some(Err(error)) => self.error = Some(error),
                None => break,
            }
        }
    }

    fn restore(self, body: &mut Body) -> Bytes {
        let start = Bytes::from(self.start);
        let read = stream::iter([Ok(start.clone())].into_iter().chain(self.error.map(Err)));
        *body = Body::from_stream(read.chain(self.rest));
        start
    }
}

/// Reads until the body ends, has more than `limit` bytes, or `is_enough`.
pub(super) async fn peek(body: &mut Body, limit: usize, is_enough: fn(&[u8]) -> bool) -> Bytes {
    let mut reader = Reader::new(body);
    reader.fill(limit, is_enough).await;
    reader.restore(body)
}

/// Reads ahead during `waiting`, because the end of a client is noticed only after its body.
pub(super) async fn during<T>(body: &mut Body, waiting: impl Future<Output = T>) -> T {
    if hyper::body::Body::is_end_stream(body) {
        return waiting.await;
    }
    let mut reader = Reader::new(body);
    let reading = async {
        reader.fill(MAX_WAITING_BYTES, |_| false).await;
        pending().await
    };
    let output = tokio::select! {
        biased;
        output = waiting => output,
        never = reading => never,
    };
    reader.restore(body);
    output
}
