//! Payloads of up to 32 KiB, which a request attaches and the table of the voters stores
//! (ADR 0163).

use std::sync::Arc;

use super::payloads::{Purpose, run_concurrently};
use super::{MAX_INLINE, Payload, Queue, TaskAction, TaskError};
use crate::dropped::Dropped;
use crate::protocol::attachments::MAX_ATTACHED;
use crate::protocol::tasks::{PayloadRef, fingerprint};
use crate::protocol::{ClaimError, StoredName, content_of};

impl Queue {
    /// The bytes of each of `payloads` that is long and stored in the table of the voters, with few
    /// requests. [`Queue::read`] finds the others, and those that the leader has not sent.
    #[doc(hidden)]
    pub async fn read_from_table(&self, payloads: &[&Payload]) -> Vec<Option<Arc<[u8]>>> {
        let leaders = &self.mesh.inner.leaders;
        let region = &self.name.region;
        let mut contents = vec![None; payloads.len()];
        let mut positions = Vec::new();
        let mut wanted = Vec::new();

        for (position, payload) in payloads.iter().enumerate() {
            let Some(name) = payload.stored().filter(StoredName::fits_log) else { continue };
            // If a table here knows the content and lacks its bytes, it is a file.
            let known = leaders.voters.find_in_tables(|tasks| {
                let is_known = tasks.uses(region, fingerprint(&name.hash));
                is_known.then(|| tasks.contents().get(region, &name))
            });
            match known {
                Some(bytes) => contents[position] = bytes,
                None if self.may_name_content_in_table(payload) => {
                    positions.push(position);
                    wanted.push(name);
                }
                // A file on this node is read without a leader.
                None => {}
            }
        }

        let answers = leaders.client.contents_at_leader(&self.name, &wanted).await;
        for (position, bytes) in positions.into_iter().zip(answers) {
            contents[position] = bytes;
        }
        contents
    }

    /// Replaces long bytes by their name, and attaches them if the leader will probably take them.
    pub(super) async fn attach_if_possible(&self, payload: &mut Payload, purpose: Purpose) {
        let PayloadRef::Bytes(bytes) = payload.borrowed() else { return };
        let fits = (MAX_INLINE + 1..=MAX_ATTACHED).contains(&bytes.len());
        if !fits || !self.mesh.inner.leaders.client.may_attach(&self.name, bytes.len()).await {
            return;
        }

        let hash = blake3::hash(bytes).into();
        let name = StoredName { hash, size: bytes.len() as u64, node: self.mesh.node_id() };
        let stem = purpose.stem(&self.name.text);
        let name = content_of(&name, self.mesh.scope).stored_name(&stem, name.node);
        let bytes = Arc::from(bytes);
        *payload = Payload::File(name).with_type(payload.media_type());
        payload.attach(bytes);
    }

    /// Attaches the bytes to those of `payloads` that only name a content of the table. A program
    /// may pass on such a name, and the task that it comes from could be cleared at any time.
    pub(super) async fn attach_passed_on(&self, payloads: &mut [&mut Payload]) {
        let mut names = Vec::new();
        for payload in payloads {
            if self.may_name_content_in_table(payload) {
                names.push(&mut **payload);
            }
        }

        let contents = self.read_from_table(&Vec::from_iter(names.iter().map(|it| &**it))).await;
        for (payload, bytes) in names.into_iter().zip(contents) {
            if let Some(bytes) = bytes {
                payload.attach(bytes);
            }
        }
    }

    /// Whether `payload` is only a name, of a content that is no file here and fits into the log.
    pub(super) fn may_name_content_in_table(&self, payload: &Payload) -> bool {
        let Some(name) = payload.stored().filter(StoredName::fits_log) else { return false };
        let store = self.mesh.inner.blobs.store.as_ref();
        let is_file = store.is_some_and(|it| it.is_whole(&content_of(&name, self.mesh.scope)));
        !is_file && payload.attachment().is_none()
    }

    /// If `answer` says that the leader has declined the attachments among `payloads`, stores them
    /// as files. Returns whether the request has to be sent again.
    pub(super) async fn store_if_declined<T: Sync>(
        &self,
        answer: &Result<T, TaskError>,
        mut payloads: Vec<&mut Payload>,
        purpose: Purpose,
    ) -> Result<bool, TaskError> {
        payloads.retain(|payload| payload.attachment().is_some());
        if payloads.is_empty() || !answer.as_ref().is_err_and(declines_attachments) {
            return Ok(false);
        }

        self.mesh.inner.leaders.client.note_declined_attachment(&self.name);
        let mut storing = Vec::new();
        for payload in payloads {
            storing.push(self.store_as_file(payload, purpose));
        }
        Box::pin(run_concurrently(storing)).await?;
        Ok(true)
    }

    /// Fails an attempt if `error` says that its result could be neither attached nor stored.
    pub(super) async fn fail_if_not_stored(&self, id: &str, fence: u64, error: &TaskError) {
        if matches!(error, TaskError::File(_)) {
            let fail = TaskAction::Fail(fence, format!("the result cannot be stored: {error}"));
            Box::pin(self.act(id, fail)).await.or_debug("the attempt fails when its lease ends");
        }
    }
}

/// Whether a request with attachments would succeed with files.
const fn declines_attachments(error: &TaskError) -> bool {
    matches!(error, TaskError::NotAttached | TaskError::Leaders(ClaimError::Version(_)))
}
