//! Detects a client that starts `mcp` for each call, and so needs `--keep-holdings`.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use knhk_mesh::storage::text_file;
use serde::{Deserialize, Serialize};

use crate::coding_agent::sessions;

/// An earlier start counts for this long.
const MAX_AGE: Duration = Duration::from_secs(600);
/// After so many processes in a row with one call each, the next one gives the advice.
const SUSPICIOUS_STARTS: u32 = 2;

/// The earlier processes of an agent, since the last one that got more than one call.
#[derive(Default, Serialize, Deserialize)]
struct History {
    starts: u32,
    /// Whether the last one freed at its exit what its only call had taken.
    has_freed: bool,
}

pub(super) struct Restarts {
    file: PathBuf,
    before: History,
    calls: AtomicUsize,
}

impl Restarts {
    pub(super) fn read(registry: &Path, agent: &str) -> Restarts {
        let file = sessions::state_file(registry, agent, "restarts");
        let read = || -> Option<History> {
            let age = fs::metadata(&file).ok()?.modified().ok()?.elapsed().ok()?;
            if age >= MAX_AGE {
                return None;
            }
            serde_json::from_str(&text_file::read(&file).ok()?).ok()
        };
        let before = read().unwrap_or_default();
        Restarts { file, before, calls: AtomicUsize::new(0) }
    }

    fn write(&self, has_freed: bool) {
        let history = History { starts: self.before.starts.saturating_add(1), has_freed };
        // If this fails, only the advice is missing.
        let _ = fs::write(&self.file, serde_json::to_vec(&history).unwrap_or_default());
    }

    /// Counts a call, and returns the advice if it is due.
    pub(super) fn record_call(&self) -> Option<&'static str> {
        let earlier_calls = self.calls.fetch_add(1, Ordering::Relaxed);
        // A process without a call does not count: some clients start one to probe the server.
        if earlier_calls == 0 {
            self.write(false);
        } else if earlier_calls == 1 {
            let _ = fs::remove_file(&self.file);
        }
        let is_suspicious = self.before.has_freed || self.before.starts >= SUSPICIOUS_STARTS;
        (earlier_calls == 0 && is_suspicious).then_some(
            "Your client seems to start `knhk-mesh mcp` for each call. Each exit frees your \
             claims, tasks and paths, so others can get them. Tell your user to start it as \
             `knhk-mesh mcp --name NAME --keep-holdings`.",
        )
    }

    /// Records that the exit frees something.
    pub(super) fn record_freeing(&self) {
        if self.calls.load(Ordering::Relaxed) == 1 {
            self.write(true);
        }
    }
}
