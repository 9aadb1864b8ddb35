//! The writer thread of `others.log`. It appends each record as soon as it was merged; records that
//! arrive within [`WRITE_INTERVAL`] after a write are batched into the next one.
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
use parking_lot::{Condvar, Mutex};
use ring::hmac;
use tokio::sync::mpsc;

use super::others::{FILE_NAME, Log, Messages, key_of, remove_next};
use super::topics;
use crate::fs::StoreError;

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
}

#[derive(Default)]
struct State {
    work: Work,
    waiting_bytes: usize,
    /// Whether the thread has to be woken for further messages.
    is_idle: bool,
    status: OthersFile,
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
            let has_work = work.is_urgent() || !work.merged.is_empty();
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
    /// Whether a request has no answer yet.
    has_pending_request: bool,
    /// Declared after the files, so that the channel closes only after they are closed.
    requests: mpsc::Sender<Request>,
}

impl Worker {
    fn run(mut self) {
        loop {
            let retry = self.retry.filter(|_| !self.has_pending_request);
            let work = self.queue.next(retry);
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
            self.append(&work.merged);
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

    fn append(&mut self, merged: &[Bytes]) {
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
        self.queue.state.lock().status.failure = None;
        Ok(())
    }

    fn ask(&mut self, request: Request) {
        // The node may have ended.
        self.has_pending_request = self.requests.blocking_send(request).is_ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    const MESH: MeshId = MeshId([2; 32]);
    const LIMIT: Duration = Duration::from_secs(20);

    async fn next_request(others: &mut Option<OthersThread>) -> Option<Request> {
        tokio::time::timeout(LIMIT, OthersThread::request(others)).await.expect("a request")
    }

    fn open(folder: &TempDir, key: u8) -> (OthersThread, Vec<Bytes>) {
        super::super::create_folder(folder.path()).unwrap();
        let opened = OthersThread::open(folder.path(), &Keypair::from_secret(&[key; 32]), MESH);
        opened.map(|(thread, [others, _])| (thread, others.collect())).unwrap()
    }

    fn message(number: u32) -> Bytes {
        Bytes::from(number.to_le_bytes().repeat(50))
    }

    fn size(folder: &TempDir) -> u64 {
        std::fs::metadata(folder.path().join(FILE_NAME)).unwrap().len()
    }

    #[tokio::test]
    async fn kept_messages_are_in_the_file_soon_and_in_order() {
        let folder = TempDir::new().unwrap();
        let (others, found) = open(&folder, 1);
        assert!(found.is_empty());
        (0..300).for_each(|number| others.keep(&message(number)));
        // A process that is killed now leaves this copy behind.
        let copy = TempDir::new().unwrap();
        let deadline = Instant::now() + LIMIT;
        let found = loop {
            std::fs::copy(folder.path().join(FILE_NAME), copy.path().join(FILE_NAME)).unwrap();
            let (reader, found) = open(&copy, 1);
            reader.close().await;
            if found.len() >= 300 || Instant::now() >= deadline {
                break found;
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
        };
        assert_eq!(found, (0..300).map(message).collect::<Vec<_>>());
        others.close().await;
    }

    #[tokio::test]
    async fn a_cut_entry_is_normal_and_a_changed_one_is_damage() {
        let folder = TempDir::new().unwrap();
        let (others, _) = open(&folder, 1);
        others.keep(&message(1));
        others.close().await;
        let first = size(&folder) as usize;
        let (others, _) = open(&folder, 1);
        others.keep(&message(2));
        others.close().await;
        let path = folder.path().join(FILE_NAME);
        let whole = std::fs::read(&path).unwrap();
        let flipped = |at: usize| {
            let mut bytes = whole.clone();
            bytes[at] ^= 1;
            bytes
        };
        let zeros = [&whole[..first], &[0; 9_000]].concat();
        let len = whole.len();
        for (bytes, key, left, damaged) in [
            (whole.clone(), 1, 2, 0),
            (whole[..len - 1].to_vec(), 1, 1, 0),
            (whole[..first + 1].to_vec(), 1, 1, 0),
            (zeros, 1, 1, 0),
            (flipped(len - 1), 1, 1, len - first),
            (flipped(first), 1, 1, len - first),
            (flipped(0), 1, 1, first),
            (whole.clone(), 9, 0, len),
        ] {
            std::fs::write(&path, &bytes).unwrap();
            // The node crashed in its first run.
            std::fs::remove_file(folder.path().join("others.size")).unwrap();
            let (others, found) = open(&folder, key);
            assert_eq!((found.len(), others.status().damaged), (left, damaged as u64));
            others.keep(&message(3));
            others.close().await;
            let (others, found) = open(&folder, key);
            assert_eq!((found.len(), others.status().damaged), (left + 1, 0));
            others.close().await;
        }
    }

    /// Returns the bytes of a file with two entries, and the offset of the second.
    async fn two_entries(folder: &TempDir) -> (Vec<u8>, usize) {
        let mut second = 0;
        for number in 0..2 {
            let (others, _) = open(folder, 1);
            second = size(folder) as usize;
            others.keep(&message(number));
            others.close().await;
        }
        (std::fs::read(folder.path().join(FILE_NAME)).unwrap(), second)
    }

    #[tokio::test]
    async fn after_a_stop_every_cut_and_every_flipped_bit_is_damage() {
        let folder = TempDir::new().unwrap();
        let (whole, _) = two_entries(&folder).await;
        let damaged = |bytes: &[u8]| {
            std::fs::write(folder.path().join(FILE_NAME), bytes).unwrap();
            super::super::inspect_others(folder.path(), &Keypair::from_secret(&[1; 32]), MESH)
                .unwrap()
        };
        assert_eq!(damaged(&whole), 0);
        for at in 0..whole.len() {
            assert!(damaged(&whole[..at]) > 0, "cut at {at}");
            for bit in 0..8 {
                let mut bytes = whole.clone();
                bytes[at] ^= 1 << bit;
                assert!(damaged(&bytes) > 0, "byte {at}, bit {bit}");
            }
        }
        damaged(&[]);
        for lost in [whole.len() as u64, 0] {
            let (others, _) = open(&folder, 1);
            assert_eq!(others.status().damaged, lost, "it is reported once");
            others.close().await;
        }
    }

    #[tokio::test]
    async fn a_file_with_an_entry_of_a_newer_format_is_not_cut() {
        let folder = TempDir::new().unwrap();
        let (mut bytes, second) = two_entries(&folder).await;
        let keypair = Keypair::from_secret(&[1; 32]);
        for (format, has_our_tag) in [(2, false), (3, true)] {
            bytes[second + 32] = format;
            if has_our_tag {
                let tag = hmac::sign(&key_of(&keypair, MESH), &bytes[second + 32..]);
                bytes[second..second + 32].copy_from_slice(tag.as_ref());
            }
            std::fs::write(folder.path().join(FILE_NAME), &bytes).unwrap();
            let refused = OthersThread::open(folder.path(), &keypair, MESH).err().unwrap();
            assert!(refused.to_string().contains("newer release"), "{refused}");
            assert_eq!(std::fs::read(folder.path().join(FILE_NAME)).unwrap(), bytes);
        }
    }

    /// A large message of random bytes, which cannot be compressed.
    fn large(number: u64) -> Bytes {
        let mut rng = knhk_mesh_core::rng::Rng::new(number);
        (0..25_000).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
    }

    #[tokio::test]
    async fn messages_that_can_be_compressed_do_not_fill_the_memory_of_the_next_start() {
        let folder = TempDir::new().unwrap();
        let (others, _) = open(&folder, 1);
        let message = Bytes::from([&large(0)[..10_000], &[0; 190_000]].concat());
        (0..MARGIN / 200_000 + 1).for_each(|_| others.keep(&message));
        let mut others = Some(others);
        assert_eq!(next_request(&mut others).await, Some(Request::First));
        assert!(size(&folder) < MARGIN / 8);
    }

    #[tokio::test]
    async fn a_compaction_during_which_a_message_is_dropped_is_aborted() {
        let folder = TempDir::new().unwrap();
        let (others, _) = open(&folder, 1);
        (0..6).for_each(|number| others.keep(&large(number)));
        others.note_live(0, 0);
        let mut others = Some(others);
        assert_eq!(next_request(&mut others).await, Some(Request::First));
        let others = others.unwrap();
        let next = folder.path().join("others.next");
        assert!(next.exists());
        others.keep(&vec![0; MAX_QUEUED_BYTES + 1]);
        others.answer(Vec::new());
        others.close().await;
        assert!(!next.exists());
        assert_eq!(open(&folder, 1).1.len(), 6);
    }

    #[tokio::test]
    async fn a_long_file_is_replaced_by_the_live_records_and_what_comes_meanwhile() {
        let folder = TempDir::new().unwrap();
        let (others, _) = open(&folder, 1);
        let mut others = Some(others);
        let mut number = 0;
        let first = loop {
            others.as_ref().unwrap().keep(&large(number));
            number += 1;
            let request = OthersThread::request(&mut others);
            match tokio::time::timeout(Duration::from_millis(1), request).await {
                Ok(request) => break request,
                Err(_) => assert!(number < 500, "the file grows for ever"),
            }
        };
        assert_eq!(first, Some(Request::First));
        let thread = others.as_ref().unwrap();
        thread.answer(vec![message(1), message(2)]);
        thread.keep(&message(3));
        assert_eq!(next_request(&mut others).await, Some(Request::Next));
        let thread = others.take().unwrap();
        assert!(size(&folder) > MARGIN, "the old file is there until the new one is complete");
        thread.answer(Vec::new());
        let deadline = Instant::now() + LIMIT;
        while thread.status().bytes > MARGIN {
            assert!(Instant::now() < deadline, "the file is not replaced");
            std::thread::sleep(Duration::from_millis(5));
        }
        thread.keep(&message(4));
        thread.close().await;
        let (others, mut found) = open(&folder, 1);
        found.retain(|message| message.len() == 200);
        found.sort_unstable();
        assert_eq!(found, [1, 2, 3, 4].map(message));
        assert!(size(&folder) < MARGIN / 2);
        assert_eq!(others.status().failure, None);
    }
}
