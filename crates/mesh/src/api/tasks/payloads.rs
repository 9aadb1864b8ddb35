//! Bodies and results that are too long for the log of the leaders are files.

use std::time::Duration;

use tokio::time::sleep;

use super::{MAX_INLINE, Payload, Queue, TaskError};
use crate::storage::shelf::FileError;

const DAY: u64 = 24 * 3_600;
/// The name of a file reaches this node on another way than its task, and may come later.
const TRIES: u32 = 50;
const PAUSE: Duration = Duration::from_millis(200);

/// What a [`Payload`] is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Purpose {
    /// It says what a task is.
    Body,
    /// It is what a worker found.
    Result,
}

impl Purpose {
    /// The name of the file for these bytes. A late attempt cannot replace the result of another.
    #[must_use]
    pub fn file_name(self, queue: &str, bytes: &[u8]) -> String {
        let word = if self == Purpose::Body { "body" } else { "result" };
        format!("tasks/{queue}/{word}-{}", &blake3::hash(bytes).to_hex()[..32])
    }

    /// How long that file is kept. A result outlasts its task.
    #[must_use]
    pub const fn life(self) -> Duration {
        Duration::from_secs(if matches!(self, Purpose::Body) { 30 * DAY } else { 8 * DAY })
    }
}

impl Queue {
    /// The bytes of a body or a result, also if they are in a file.
    ///
    /// # Errors
    /// [`TaskError::File`] if the file has expired, or if no node that holds it answers.
    pub async fn read(&self, payload: &Payload) -> Result<Vec<u8>, TaskError> {
        let name = match payload {
            Payload::Bytes(bytes) => return Ok(bytes.clone()),
            Payload::File(name) => name,
        };
        let (mut bytes, mut tries) = (Vec::new(), 0);
        while let Err(error) = self.mesh.get_file(name, &mut bytes).await {
            tries += 1;
            if tries == TRIES || !matches!(error, FileError::NotFound(_)) {
                return Err(error.into());
            }
            sleep(PAUSE).await;
        }
        Ok(bytes)
    }

    /// Moves long bytes into a file.
    pub(super) async fn shorten(
        &self,
        payload: &mut Payload,
        purpose: Purpose,
    ) -> Result<(), TaskError> {
        if let Payload::Bytes(bytes) = payload
            && bytes.len() > MAX_INLINE
        {
            super::check_queue(&self.name.text)?;
            let name = purpose.file_name(&self.name.text, bytes);
            // The writer is large, and most payloads need none.
            Box::pin(self.mesh.put_file(&name, &bytes[..], Some(purpose.life()))).await?;
            *payload = Payload::File(name);
        }
        Ok(())
    }
}
