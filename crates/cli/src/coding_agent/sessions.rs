//! The registry of a node's MCP sessions, through which hooks and `mcp` find each other (ADR 0105).
//!
//! ```text
//!   AGENT                 locked by the session of this agent; holds its `Started`
//!   .AGENT.WHAT           state of the agent that outlasts a process
//!   .servers/ID/started   locked by one process of `mcp`; holds its `Started`
//!   .servers/ID/*.json    events that hooks have left for that process
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use knhk_mesh::storage::text_file;
use serde::{Deserialize, Serialize};

use super::client_process;
use super::project::Project;
use crate::control::claimant::random_nonce;
use crate::control::link::Link;

/// How often `mcp` reads the events of hooks. It also reads them before each call.
pub(crate) const EVENT_INTERVAL: Duration = Duration::from_millis(300);
/// How long a hook waits for `mcp` to give a conversation its agent.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(3);
const SERVERS: &str = ".servers";
const STARTED: &str = "started";

/// The content of a lock file: which client has started the process, and where.
#[derive(Serialize, Deserialize)]
pub(crate) struct Started {
    /// The process id of the client.
    pub(crate) client: u32,
    pub(crate) folder: PathBuf,
    /// The client's id of the conversation, if it has several on one `mcp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) conversation: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) project: Option<NotedProject>,
}

/// The fields of a session's [`Project`] that tell it from others.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct NotedProject {
    pub(crate) root: PathBuf,
    /// A hash, because the URL of an origin can contain a token.
    pub(crate) location: String,
}

impl NotedProject {
    pub(crate) fn of(project: &Project) -> NotedProject {
        let location = blake3::hash(project.location.as_bytes()).to_string();
        NotedProject { root: project.root.clone(), location }
    }
}

impl Started {
    /// Describes this process, whose client has the name `client`.
    pub(crate) fn here(client: &str, conversation: Option<String>) -> Started {
        let folder = std::env::current_dir().unwrap_or_default();
        Started { client: client_process::of_server(client), folder, conversation, project: None }
    }

    pub(crate) fn in_project(self, project: Option<&Project>) -> Started {
        Started { project: project.map(NotedProject::of), ..self }
    }

    pub(crate) fn write(&self, file: &File) -> io::Result<()> {
        let json = serde_json::to_vec(self)?;
        file.write_all_at(&json, 0).and_then(|()| file.set_len(json.len() as u64))
    }

    fn read(file: &Path) -> Option<Started> {
        serde_json::from_str(&text_file::read(file).ok()?).ok()
    }

    /// Reads `file`, if a running process of `client` has locked it.
    fn of_running(file: &Path, client: u32) -> Option<Started> {
        Started::read(file).filter(|started| started.client == client && is_locked(file))
    }
}

/// What a hook tells `mcp`, because the protocol does not.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Event {
    /// A window of Codex needs an agent.
    Began { conversation: String },
    /// A conversation has ended.
    Ended { conversation: String },
    /// Claude Code is about to make the tool call with this id.
    Call { id: String, subagent: Option<String> },
    /// A subagent has returned.
    SubagentEnded { subagent: String },
}

/// The folder with the files of the sessions at the node of `link`.
pub(crate) fn folder(link: &Link) -> PathBuf {
    link.socket.with_extension("agents").join(link.connection.number.to_string())
}

/// Agent names are case-sensitive, and file names may not be, so a capital gets a `+` before it.
fn file_name(agent: &str) -> String {
    let marked = agent.chars().flat_map(|c| [c.is_ascii_uppercase().then_some('+'), Some(c)]);
    marked.flatten().collect()
}

/// The file that the session of `agent` locks.
pub(crate) fn lock_file(sessions: &Path, agent: &str) -> PathBuf {
    sessions.join(file_name(agent))
}

/// A state file of `agent`. The leading dot keeps it apart from the lock files.
pub(crate) fn state_file(sessions: &Path, agent: &str, what: &str) -> PathBuf {
    sessions.join(format!(".{}.{what}", file_name(agent)))
}

/// For the claim of each path that a subagent has reserved, the id of that subagent.
pub(crate) type SubagentPaths = BTreeMap<String, String>;

pub(crate) fn subagent_paths(sessions: &Path, agent: &str) -> SubagentPaths {
    let json = fs::read(state_file(sessions, agent, "subagents")).unwrap_or_default();
    serde_json::from_slice(&json).unwrap_or_default()
}

pub(crate) fn set_subagent_paths(
    sessions: &Path,
    agent: &str,
    paths: &SubagentPaths,
) -> io::Result<()> {
    let [file, new] = ["subagents", "subagents-new"].map(|it| state_file(sessions, agent, it));
    if paths.is_empty() {
        return if file.exists() { fs::remove_file(file) } else { Ok(()) };
    }
    fs::write(&new, serde_json::to_vec(paths)?)?;
    fs::rename(new, file)
}

/// Whether a running process has locked `file`.
pub(crate) fn is_locked(file: &Path) -> bool {
    let Ok(file) = File::open(file) else { return false };
    // Only an exclusive lock also detects a shared one, as of `--keep-holdings` or a waiter.
    matches!(file.try_lock(), Err(TryLockError::WouldBlock))
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The lock files, each with its agent.
fn agents(sessions: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    entries(sessions).filter_map(|file| {
        let name = file.file_name()?.to_str().filter(|name| !name.starts_with('.'))?;
        Some((name.replace('+', ""), file))
    })
}

/// How the last session of `agent` was started.
pub(crate) fn last_start(sessions: &Path, agent: &str) -> Option<Started> {
    Started::read(&lock_file(sessions, agent))
}

/// The agents that have no session now, each with the start of its last one.
pub(crate) fn ended(sessions: &Path) -> Vec<(String, Started)> {
    let ended = agents(sessions).filter(|(_, file)| !is_locked(file));
    ended.filter_map(|(agent, file)| Some((agent, Started::read(&file)?))).collect()
}

fn modified(file: &Path) -> Option<SystemTime> {
    fs::metadata(file).ok()?.modified().ok()
}

/// The agent of the session that `client` has started. Of several, it is the newest in `cwd`.
pub(crate) fn of_client(sessions: &Path, client: u32, cwd: &Path) -> Option<String> {
    let own = agents(sessions).filter_map(|(agent, file)| {
        let started = Started::of_running(&file, client)?;
        Some((cwd.starts_with(&started.folder), modified(&file)?, agent))
    });
    own.max().map(|(.., agent)| agent)
}

/// The agent of one of the conversations of `client`, if it has one yet.
pub(crate) fn of_conversation(sessions: &Path, client: u32, conversation: &str) -> Option<String> {
    let own = agents(sessions).filter_map(|(agent, file)| {
        Started::of_running(&file, client)?.conversation.filter(|id| id == conversation)?;
        Some((modified(&file)?, agent))
    });
    own.max().map(|(_, agent)| agent)
}

/// The conversation that is `agent` now.
pub(crate) fn conversation_of(sessions: &Path, agent: &str) -> Option<String> {
    let file = lock_file(sessions, agent);
    let conversation = Started::read(&file)?.conversation?;
    if is_locked(&file) { Some(conversation) } else { None }
}

/// Like [`of_conversation`], but asks `mcp` for an agent if there is none, and blocks until then.
pub(crate) fn begin(sessions: &Path, client: u32, cwd: &Path, id: &str) -> Option<String> {
    if let Some(agent) = of_conversation(sessions, client, id) {
        return Some(agent);
    }
    let rank = |(server, started): &(PathBuf, Started)| {
        let depth = cwd.starts_with(&started.folder).then(|| started.folder.components().count());
        (depth, modified(&server.join(STARTED)))
    };
    let (server, _) = servers(sessions, client).max_by_key(rank)?;
    post(&server, &Event::Began { conversation: id.into() }).ok()?;
    let began = Instant::now();
    loop {
        std::thread::sleep(EVENT_INTERVAL / 6);
        let agent = of_conversation(sessions, client, id);
        if agent.is_some() || began.elapsed() > BEGIN_TIMEOUT {
            return agent;
        }
    }
}

/// Leaves `event` for each `mcp` that `client` has started. Returns whether there is one.
pub(crate) fn tell(sessions: &Path, client: u32, event: &Event) -> bool {
    servers(sessions, client).filter(|(server, _)| post(server, event).is_ok()).count() > 0
}

fn servers(sessions: &Path, client: u32) -> impl Iterator<Item = (PathBuf, Started)> + use<> {
    entries(&sessions.join(SERVERS)).filter_map(move |server| {
        Started::of_running(&server.join(STARTED), client).map(|started| (server, started))
    })
}

fn post(server: &Path, event: &Event) -> io::Result<()> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let file = server.join(format!("{now:024}-{}", std::process::id()));
    fs::write(&file, serde_json::to_vec(event)?)?;
    fs::rename(&file, file.with_extension("json"))
}

/// Where hooks leave their events for this process.
pub(crate) struct Events {
    folder: PathBuf,
    _lock: File,
}

impl Events {
    /// Also removes the folders of processes that were killed.
    pub(crate) fn open(sessions: &Path, client: &str) -> io::Result<Events> {
        for other in entries(&sessions.join(SERVERS)) {
            let started = other.join(STARTED);
            if Started::read(&started).is_some() && !is_locked(&started) {
                let _ = fs::remove_dir_all(other);
            }
        }
        let folder = sessions.join(SERVERS).join(format!("{:016x}", random_nonce()));
        fs::create_dir_all(&folder)?;
        let lock = File::create(folder.join(STARTED))?;
        lock.lock()?;
        Started::here(client, None).write(&lock)?;
        Ok(Events { folder, _lock: lock })
    }

    /// Removes the oldest event, and returns it. Those that this release does not know are dropped.
    pub(crate) fn take(&self) -> Option<Event> {
        let is_whole = |file: &PathBuf| file.extension().is_some_and(|end| end == "json");
        loop {
            let file = entries(&self.folder).filter(is_whole).min()?;
            let text = text_file::read(&file).unwrap_or_default();
            fs::remove_file(file).ok()?;
            if let Ok(event) = serde_json::from_str(&text) {
                return Some(event);
            }
        }
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}

/// Removes the files of the sessions that ran in `folder` and have ended, and returns their agents.
pub(crate) fn take_ended_in(sessions: &Path, folder: &Path) -> Vec<String> {
    let ended = agents(sessions).filter_map(|(agent, file)| {
        if !Started::read(&file)?.folder.starts_with(folder) || is_locked(&file) {
            return None;
        }
        for what in ["restarts", "subagents"] {
            let _ = fs::remove_file(state_file(sessions, &agent, what));
        }
        let _ = fs::remove_dir_all(state_file(sessions, &agent, "answers"));
        fs::remove_file(file).ok().map(|()| agent)
    });
    ended.collect()
}

#[cfg(test)]
mod tests {
    use knhk_mesh_testkit::Folder;

    use super::*;

    #[test]
    fn names_that_differ_in_case_have_different_files_where_case_is_ignored() {
        let names = ["coder", "Coder", "cOder", "CODER"];
        let folded = names.map(|name| file_name(name).to_lowercase());
        assert_eq!(std::collections::BTreeSet::from(folded).len(), names.len());
        let sessions = Folder::new();
        let lock = File::create(lock_file(&sessions.path(""), "Coder")).unwrap();
        let started = Started::here("editor", Some("window".into()));
        lock.lock().and_then(|()| started.write(&lock)).unwrap();
        let found = of_conversation(&sessions.path(""), started.client, "window");
        assert_eq!(found.as_deref(), Some("Coder"));
    }
}
