//! The writer thread of `others.log`. It appends each record as soon as it was merged; records that
//! arrive within [`WRITE_INTERVAL`] after a write are batched into the next one. A sync follows
//! within [`SYNC_DELAY`], or at once on request.
//!
//! ```text
//!   node task ──keep──┬─> others.log     too long, or a write failed: compact it
//!       │             └─> others.next ──complete──> others.log
//!       └──live records, one chunk for each request─^
//! ```
//!
//! The file is compacted when it exceeds twice the size of the live records at the last compaction,
//! plus [`MARGIN`], or when the node reports that most of its records are gone.

use std::io;
use std::mem::take;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use knhk_mesh_base::background::Background;
use knhk_mesh_core::identity::{Keypair, MeshId};
use knhk_mesh_core::reached::is_note;
use parking_lot::{Condvar, Mutex};
use ring::hmac;
use tokio::sync::mpsc;

use super::others::{FILE_NAME, Log, Messages, key_of, remove_next};
use super::topics;
use crate::fs::{StoreError, blocking};

/// The limit of the queue while the disk stalls, in bytes. Further messages are dropped, and the
/// next compaction restores them.
const MAX_QUEUED_BYTES: usize = 64 * 1024 * 1024;
/// The slack before a compaction, in bytes of messages.
const MARGIN: u64 = 16 * 1024 * 1024;
/// The slack if the size of the live records is known.
const SMALL_MARGIN: u64 = 1024 * 1024;
/// An estimate of what a record takes besides its bytes: its header, or its Merkle path.
const BYTES_PER_RECORD: usize = 256;
/// The minimum time between writes. Each write compresses and tags the whole last entry again,
/// which costs more than verifying a short frame.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);
/// A power cut takes the records of at most this time. A shorter one would compress fewer together.
const SYNC_DELAY: Duration = Duration::from_secs(5);
/// How long a caller waits for a sync, so that a stalled disk does not use up the blocking threads.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between a failure and the compaction that repairs it.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The file with the records of other nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OthersFile {
    /// Its size.
    pub bytes: u64,
    /// The number of bytes that were damaged at the start, and dropped. Peers send the records
    /// again.
    pub damaged: u64,
    /// Why the last write failed, until the file was rewritten.
    pub failure: Option<String>,
}

impl OthersFile {
    /// What is wrong with the file, if anything is.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        match (&self.failure, self.damaged) {
            (Some(why), _) => Some(format!("the records of others cannot be written: {why}")),
            (None, 0) => None,
            (None, damaged) => Some(format!(
                "{FILE_NAME} was damaged: {damaged} bytes were dropped, and peers send the \
                 records again"
            )),
        }
    }
}

/// The thread's request for a chunk of the live records, during a compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    /// Start from the beginning.
    First,
    /// Continue after the previous chunk.
    Next,
}

/// The handle of the thread. The thread ends when it is dropped.
pub struct OthersThread {
    queue: Arc<Queue>,
    /// The channel ends when the file is closed.
    requests: mpsc::Receiver<Request>,
    background: Background,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    wake: Condvar,
    synced: Condvar,
}

#[derive(Default)]
struct State {
    work: Work,
    waiting_bytes: usize,
    /// Whether the thread has to be woken for further messages.
    is_idle: bool,
    status: OthersFile,
    /// The numbers of the last request for a sync, and of the last one that is done.
    sync_requested: u64,
    sync_done: u64,
    /// Whether the file had all records at that sync.
    was_complete: bool,
    /// See [`OthersThread::lacks_records`].
    lacks_records: bool,
}

#[derive(Default)]
struct Work {
    merged: Vec<Bytes>,
    /// The answer to a request; empty after the last chunk.
    live: Option<Vec<Bytes>>,
    /// Messages were dropped because the queue was full.
    incomplete: bool,
    /// The log has to be compacted if it is larger than this now.
    limit: Option<u64>,
    /// The file has to be cleared.
    outdated: bool,
    /// The topic messages to save on closing.
    topics: Option<Vec<Bytes>>,
    /// The number of a request for a sync.
    sync: Option<u64>,
    closing: bool,
}

impl Work {
    const fn is_urgent(&self) -> bool {
        self.closing || self.outdated || self.live.is_some() || self.limit.is_some()
    }
}

impl Queue {
    /// Waits for [`WRITE_INTERVAL`], or until there is urgent work.
    fn pause(&self) {
        let mut state = self.state.lock();
        state.is_idle = false;
        self.wake.wait_while_for(&mut state, |state| !state.work.is_urgent(), WRITE_INTERVAL);
    }

    /// Waits for work. Returns without any at `retry`.
    fn next(&self, retry: Option<Instant>) -> Work {
        let mut state = self.state.lock();
        loop {
            let State { work, waiting_bytes, .. } = &mut *state;
            let has_work = work.is_urgent() || !work.merged.is_empty() || work.sync.is_some();
            let left = retry.map(|retry| retry.saturating_duration_since(Instant::now()));
            if has_work || left == Some(Duration::ZERO) {
                *waiting_bytes = 0;
                return take(work);
            }
            state.is_idle = true;
            match left {
                None => self.wake.wait(&mut state),
                Some(left) => _ = self.wake.wait_for(&mut state, left),
            }
        }
    }
}

impl OthersThread {
    /// Opens or creates the file in `folder`, and starts the thread. Also returns the stored
    /// records and the saved topic messages. Blocks on the disk.
    pub fn open(
        folder: &Path,
        node: &Keypair,
        mesh: MeshId,
    ) -> Result<(OthersThread, [Messages; 2]), StoreError> {
        let path = folder.join(FILE_NAME);
        let unusable = |reason| StoreError::Unusable { path: path.clone(), reason };
        let key = key_of(node, mesh);
        let (log, found) = Log::open(folder, key.clone())?;
        let topics = topics::open(folder, key.clone());
        let queue = Arc::new(Queue::default());
        queue.state.lock().status =
            OthersFile { bytes: log.bytes, damaged: found.damaged, failure: None };
        let (sender, requests) = mpsc::channel(1);
        let worker = Worker {
            folder: folder.into(),
            key,
            queue: Arc::clone(&queue),
            requests: sender,
            log: Some(log),
            next: None,
            // How much of the file is still live is not known.
            limit: MARGIN,
            retry: None,
            sync_at: None,
            has_pending_request: false,
        };
        let background = Background::default();
        let of_thread = background.clone();
        let run = move || of_thread.catch_blocking("storage of peers' records", || worker.run());
        let thread = std::thread::Builder::new().name("knhk-mesh-others".into());
        thread.spawn(run).map_err(unusable)?;
        Ok((OthersThread { queue, requests, background }, [found.messages, topics]))
    }

    /// Queues a message for the file.
    pub fn keep(&self, message: &[u8]) {
        let mut state = self.queue.state.lock();
        if state.waiting_bytes + message.len() > MAX_QUEUED_BYTES {
            state.work.incomplete = true;
            // The thread may be waiting for the disk, and would only say so afterwards.
            state.lacks_records = true;
            return;
        }
        state.waiting_bytes += message.len();
        // Copy it, or the slice would keep the whole received batch in memory.
        state.work.merged.push(Bytes::copy_from_slice(message));
        let is_idle = take(&mut state.is_idle);
        drop(state);
        if is_idle {
            self.queue.wake.notify_one();
        }
    }

    /// Has all messages so far synced without delay, and returns the number of that request.
    pub fn request_sync(&self) -> u64 {
        let mut state = self.queue.state.lock();
        state.sync_requested += 1;
        state.work.sync = Some(state.sync_requested);
        self.queue.wake.notify_one();
        state.sync_requested
    }

    /// Does the same. The future says whether they survive a power cut.
    pub fn sync(&self) -> impl Future<Output = bool> + Send + use<> {
        let number = self.request_sync();
        let queue = Arc::clone(&self.queue);
        // Unlike a channel, a blocking thread keeps a paused clock from running ahead of the disk.
        blocking(move || {
            let mut state = queue.state.lock();
            queue.synced.wait_while_for(&mut state, |it| it.sync_done < number, SYNC_TIMEOUT);
            state.sync_done >= number && state.was_complete
        })
    }

    /// Reports the number and the bytes of the live records. The file is compacted if it is much
    /// larger.
    pub fn note_live(&self, records: usize, bytes: usize) {
        let live = (bytes + records * BYTES_PER_RECORD) as u64;
        self.queue.state.lock().work.limit = Some(2 * live + SMALL_MARGIN);
        self.queue.wake.notify_one();
    }

    /// Clears the file.
    pub fn drop_kept(&self) {
        let mut state = self.queue.state.lock();
        state.work.merged.clear();
        state.work.outdated = true;
        self.queue.wake.notify_one();
    }

    /// Waits for the next request; `None` if there is no file, or if it is closed.
    pub async fn request(this: &mut Option<OthersThread>) -> Option<Request> {
        this.as_mut()?.requests.recv().await
    }

    /// Answers a request with a chunk of the live records. An empty chunk is the last one.
    pub fn answer(&self, live: Vec<Bytes>) {
        self.queue.state.lock().work.live = Some(live);
        self.queue.wake.notify_one();
    }

    /// Has the panic of the thread, if there was one.
    pub fn background(&self) -> &Background {
        &self.background
    }

    /// The size and the health of the file.
    pub fn status(&self) -> OthersFile {
        self.queue.state.lock().status.clone()
    }

    /// Whether a write has failed or messages were dropped, and the file is not rewritten yet.
    pub fn lacks_records(&self) -> bool {
        self.queue.state.lock().lacks_records
    }

    /// Like [`OthersThread::close`], and also saves these topic messages.
    pub async fn close_with(self, saved: Vec<Bytes>) {
        {
            let work = &mut self.queue.state.lock().work;
            work.topics = Some(saved);
            work.closing = true;
        }
        self.close().await;
    }

    /// Writes the queued messages, and returns when the file is closed.
    pub async fn close(mut self) {
        self.end();
        while self.requests.recv().await.is_some() {}
    }

    fn end(&self) {
        self.queue.state.lock().work.closing = true;
        self.queue.wake.notify_one();
    }
}

impl Drop for OthersThread {
    fn drop(&mut self) {
        self.end();
    }
}

/// The state of the thread.
struct Worker {
    folder: PathBuf,
    key: hmac::Key,
    queue: Arc<Queue>,
    /// `None` after a failed write, because the end of the file is unknown.
    log: Option<Log>,
    /// The new file during a compaction.
    next: Option<Log>,
    /// The uncompressed size at which the log is compacted.
    limit: u64,
    /// When to compact the log after a failure.
    retry: Option<Instant>,
    /// When to sync the log, if it has unsynced records.
    sync_at: Option<Instant>,
    /// Whether a request has no answer yet.
    has_pending_request: bool,
    /// Declared after the files, so that the channel closes only after they are closed.
    requests: mpsc::Sender<Request>,
}

impl Worker {
    fn run(mut self) {
        loop {
            let retry = if self.has_pending_request { None } else { self.retry };
            let mut work = self.queue.next(retry.into_iter().chain(self.sync_at).min());
            if work.incomplete {
                self.compact_later();
            }
            if work.outdated {
                self.next = None;
                if let Some(Err(error)) = self.log.as_mut().map(|log| log.clear(&self.folder)) {
                    self.log = None;
                    self.fail(&error);
                }
            }
            if self.retry.is_some() {
                // Until its compaction, the log may lack records for which a note would vouch.
                work.merged.retain(|message| !is_note(message));
            }
            self.append(&work.merged);
            self.sync_if_due(work.sync);
            if work.closing {
                self.log.iter().for_each(|log| log.note_size(&self.folder));
                work.topics.iter().for_each(|saved| topics::save(&self.folder, &self.key, saved));
                return;
            }
            if work.limit.zip(self.log.as_ref()).is_some_and(|(max, log)| log.uncompressed > max) {
                self.limit = 0;
            }
            self.has_pending_request &= work.live.is_none();
            if let Err(error) = self.compact(work.live) {
                self.fail(&error);
            }
            let bytes = self.log.as_ref().map_or(0, |log| log.bytes);
            self.queue.state.lock().status.bytes = bytes;
            self.queue.pause();
        }
    }

    fn sync_if_due(&mut self, request: Option<u64>) {
        if self.sync_at.is_some_and(|at| request.is_some() || at <= Instant::now()) {
            self.sync_at = None;
            if let Some(Err(error)) = self.log.as_mut().map(Log::sync) {
                self.log = None;
                self.fail(&error);
            }
        }

        if let Some(number) = request {
            let mut state = self.queue.state.lock();
            state.sync_done = number;
            state.was_complete = self.retry.is_none();
            self.queue.synced.notify_all();
        }
    }

    fn append(&mut self, merged: &[Bytes]) {
        if !merged.is_empty() {
            self.sync_at.get_or_insert_with(|| Instant::now() + SYNC_DELAY);
        }
        for file in 0..2 {
            let log = if file == 0 { &mut self.log } else { &mut self.next };
            if let Some(Err(error)) = log.as_mut().map(|log| log.append(merged)) {
                *log = None;
                self.fail(&error);
            }
        }
    }

    /// Schedules a compaction, and aborts a running one, which may lack the same records.
    fn compact_later(&mut self) {
        self.queue.state.lock().lacks_records = true;
        self.next = None;
        remove_next(&self.folder);
        self.retry = Some(Instant::now() + RETRY_DELAY);
    }

    fn fail(&mut self, error: &io::Error) {
        self.compact_later();
        self.queue.state.lock().status.failure = Some(error.to_string());
    }

    /// Advances the compaction by one step, or starts it if it is due.
    fn compact(&mut self, live: Option<Vec<Bytes>>) -> io::Result<()> {
        let Some(next) = &mut self.next else {
            let is_long = self.log.as_ref().is_some_and(|log| log.uncompressed > self.limit);
            let is_due = self.retry.map_or(is_long, |retry| retry <= Instant::now());
            if is_due && !self.has_pending_request {
                // What is merged from now on goes to both files.
                self.next = Some(Log::create_next(&self.folder, self.key.clone())?);
                self.ask(Request::First);
            }
            return Ok(());
        };
        let Some(live) = live else { return Ok(()) };
        if !live.is_empty() {
            next.append(&live)?;
            self.ask(Request::Next);
            return Ok(());
        }
        next.replace_log(&self.folder)?;
        self.limit = 2 * next.uncompressed + MARGIN;
        self.log = self.next.take();
        self.retry = None;

        let mut state = self.queue.state.lock();
        state.status.failure = None;
        state.lacks_records = state.work.incomplete;
        Ok(())
    }

    fn ask(&mut self, request: Request) {
        // The node may have ended.
        self.has_pending_request = self.requests.blocking_send(request).is_ok();
    }
}

#[cfg(test)]
mod tests;
