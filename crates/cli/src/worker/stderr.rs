//! The standard error of `work`. If its reader stalls, output is dropped, so that neither commands
//! nor lease renewals block. A later line says how many bytes were dropped.

use std::io::{self, Write};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

/// A write that takes longer has stalled.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Stderr(Mutex<State>);

#[derive(Default)]
struct State {
    last_write: Option<JoinHandle<()>>,
    dropped: usize,
}

impl Stderr {
    pub(super) async fn write(&self, bytes: &[u8]) {
        let mut state = self.0.lock().await;
        if state.last_write.as_ref().is_some_and(|write| !write.is_finished()) {
            state.dropped += bytes.len();
            return;
        }
        let mut all = match std::mem::take(&mut state.dropped) {
            0 => Vec::new(),
            count => format!("\n(left out {count} bytes while nobody read this)\n").into_bytes(),
        };
        all.extend(bytes);
        // If standard error is closed, nothing can be reported.
        let write = spawn_blocking(move || drop(io::stderr().write_all(&all)));
        if timeout(WRITE_TIMEOUT, state.last_write.insert(write)).await.is_ok() {
            state.last_write = None;
        }
    }
}
