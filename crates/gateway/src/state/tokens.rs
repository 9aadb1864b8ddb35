//! Agent tokens (ADR 0096). The node keeps only their hashes, in memory and in one text file with a
//! line of JSON for each.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use knhk_mesh::Rights;
use knhk_mesh::storage::text_file::{self, Condition};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::page_tokens::{LazySecret, new_secret};
use super::token_rights::TokenRights;
use crate::error::{Code, Error};

/// Every agent token begins with this, and goes on with 32 hexadecimal digits.
pub const AGENT_TOKEN_PREFIX: &str = "knhka1";
/// Limit on the agent tokens of a node.
pub const MAX_TOKENS: usize = 1_024;
/// Limit on the file. A line has less than 5 KiB.
const MAX_FILE_BYTES: u64 = 5_120 * MAX_TOKENS as u64;
/// A token remembers at least so many of its latest payloads, and at most twice as many.
const MAX_PAYLOAD_HINTS: usize = 4_096;
/// How often the end of a token in use is compared with the wall clock, which may jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a session has for its first connection, before another may replace its token.
const CONNECT_GRACE_MS: u64 = 60_000;

/// The agent of the read-only token of the page.
const READ_ONLY_AGENT: &str = "read-only-page";

/// A token, without its secret.
#[derive(Debug)]
pub(crate) struct AgentToken {
    hash: String,
    pub(crate) agent: String,
    pub(crate) rights: TokenRights,
    payload_hints: Mutex<PayloadHints>,
    pub(crate) created_ms: u64,
    pub(crate) until_ms: Option<u64>,
    /// Whether only one running program has the secret.
    pub(crate) is_session: bool,
    /// Whether this process has made it, and no connection has used it yet.
    is_unused: AtomicBool,
    is_revoked: watch::Sender<bool>,
}

/// For the files that a token has stored, or has seen in a task: the queue and the id of that task.
#[derive(Debug, Default)]
struct PayloadHints {
    newer: HashMap<String, (String, String)>,
    older: HashMap<String, (String, String)>,
}

/// A line of the file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    hash: String,
    agent: String,
    rights: Vec<String>,
    /// Absent if the token reads everything, as do all that were stored up to release 0.1.6. Those
    /// releases refuse a file with this field, and so never widen a token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reads: Option<Vec<String>>,
    created_ms: u64,
    until_ms: Option<u64>,
    session: bool,
}

fn now_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

fn hash_of(secret: &str) -> String {
    HEXLOWER.encode(blake3::hash(secret.as_bytes()).as_bytes())
}

impl AgentToken {
    fn read_only(secret: &str) -> Self {
        AgentToken {
            hash: hash_of(secret),
            agent: READ_ONLY_AGENT.into(),
            rights: TokenRights::reader(),
            payload_hints: Mutex::default(),
            created_ms: 0,
            until_ms: None,
            is_session: true,
            is_unused: true.into(),
            is_revoked: watch::Sender::new(false),
        }
    }

    /// The public name of the token: the start of its hash.
    pub(crate) fn id(&self) -> &str {
        self.hash.get(..12).unwrap_or_default()
    }

    /// Names the token in the log.
    pub(crate) fn describe(&self) -> String {
        format!("{} (token {})", self.agent, self.id())
    }

    /// Remembers which task has `file` as a payload, which spares its download a search.
    pub(crate) fn note_payload(&self, file: &str, queue: &str, id: &str) {
        let mut hints = self.payload_hints.lock();
        if hints.newer.len() >= MAX_PAYLOAD_HINTS {
            hints.older = std::mem::take(&mut hints.newer);
        }
        hints.newer.insert(file.into(), (queue.into(), id.into()));
    }

    /// The queue and the id of a task that had `file` as a payload. It may be gone by now.
    pub(crate) fn payload_hint(&self, file: &str) -> Option<(String, String)> {
        let hints = self.payload_hints.lock();
        hints.newer.get(file).or_else(|| hints.older.get(file)).cloned()
    }

    fn is_about_to_connect(&self) -> bool {
        self.is_unused.load(Ordering::Acquire)
            && now_ms().abs_diff(self.created_ms) < CONNECT_GRACE_MS
    }

    fn has_expired(&self) -> bool {
        self.until_ms.is_some_and(|until| until <= now_ms())
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        if *self.is_revoked.borrow() || self.has_expired() { Err(unknown()) } else { Ok(()) }
    }

    /// Waits until the token is revoked or has expired.
    pub(crate) async fn ended(&self) {
        let mut revoked = self.is_revoked.subscribe();
        self.is_unused.store(false, Ordering::Release);
        while self.check().is_ok() {
            let left = self.until_ms.map_or(Duration::MAX, |until| {
                Duration::from_millis(until.saturating_sub(now_ms())).min(CLOCK_CHECK_INTERVAL)
            });
            // The condition of the loop covers both outcomes.
            let _ = tokio::time::timeout(left, revoked.changed()).await;
        }
    }

    fn from_line(line: &str) -> Option<Self> {
        let Line { hash, agent, rights, reads, created_ms, until_ms, session } =
            serde_json::from_str(line).ok()?;
        let rights: Option<Vec<_>> = rights.iter().map(|right| right.parse().ok()).collect();
        let rights = TokenRights { actions: Rights::only(rights?).ok()?, reads };
        let is_revoked = watch::Sender::new(false);
        let is_session = session;
        let is_unused = false.into();
        Some(AgentToken {
            hash,
            agent,
            rights,
            payload_hints: Mutex::default(),
            created_ms,
            until_ms,
            is_session,
            is_unused,
            is_revoked,
        })
    }

    fn to_line(&self) -> String {
        let line = Line {
            hash: self.hash.clone(),
            agent: self.agent.clone(),
            rights: self.rights.actions.texts().unwrap_or_default(),
            reads: self.rights.reads.clone(),
            created_ms: self.created_ms,
            until_ms: self.until_ms,
            session: self.is_session,
        };
        // Texts and numbers can always be written as JSON.
        serde_json::to_string(&line).unwrap_or_default() + "\n"
    }
}

fn unknown() -> Error {
    let message = "this agent token is unknown, revoked or expired";
    let help = "the user of the node can make a new one, with `knhk-mesh token create` or by \
                starting `knhk-mesh mcp` again";
    Error::with_code(Code::Unauthorized, message, help)
}

type ByHash = HashMap<String, Arc<AgentToken>>;

/// The agent tokens of a process. The methods that change them block on the disk.
#[derive(Default)]
pub(crate) struct Tokens {
    by_hash: Mutex<ByHash>,
    /// The file, if there is one. A change holds this lock, so that requests never wait for a disk.
    file: Mutex<Option<PathBuf>>,
    /// The secret of the page's token without rights, which is neither stored nor listed.
    pub(crate) read_only: LazySecret,
    /// Why the file cannot be read. Then no token counts, and the file is left as it is.
    problem: Option<Error>,
}

impl Tokens {
    pub(crate) fn load(file: &Path) -> Self {
        let unreadable = |why: String| {
            let message = format!("no agent token works, because {} {why}", file.display());
            let help = "move the file away, restart the node, and create the tokens again";
            Error::with_code(Code::Failed, message, help)
        };
        match read(file) {
            Ok(all) => Tokens {
                by_hash: all.into(),
                file: Mutex::new(Some(file.into())),
                ..Tokens::default()
            },
            Err(why) => Tokens { problem: Some(unreadable(why)), ..Tokens::default() },
        }
    }

    pub(super) fn check_file(&self) -> Result<(), Error> {
        self.problem.clone().map_or(Ok(()), Err)
    }

    /// Returns the token with this secret, or `None` if it does not have the form of an agent
    /// token. The time of the lookup depends only on the hash, so it reveals no secret.
    pub(crate) fn find(&self, secret: &str) -> Result<Option<Arc<AgentToken>>, Error> {
        if !secret.starts_with(AGENT_TOKEN_PREFIX) {
            return Ok(None);
        }
        if self.read_only.is(secret) {
            return Ok(Some(Arc::new(AgentToken::read_only(secret))));
        }
        if self.problem.is_some() {
            let message = "the node cannot read its file of agent tokens";
            let help = "`knhk-mesh token list` at the node says what to do";
            return Err(Error::with_code(Code::Unauthorized, message, help));
        }
        let token = self.by_hash.lock().get(&hash_of(secret)).cloned().ok_or_else(unknown)?;
        token.check().map(|()| Some(token))
    }

    /// The number of tokens that count against [`MAX_TOKENS`]. A new one can replace that of a
    /// session which has ended.
    pub(super) fn count(&self) -> usize {
        let is_replaceable = |it: &AgentToken| it.is_session && it.is_revoked.receiver_count() == 0;
        self.by_hash.lock().values().filter(|it| it.check().is_ok() && !is_replaceable(it)).count()
    }

    /// The valid tokens, the oldest first.
    pub(crate) fn list(&self) -> Result<Vec<Arc<AgentToken>>, Error> {
        self.check_file()?;
        let mut all: Vec<_> = self.by_hash.lock().values().cloned().collect();
        all.retain(|token| token.check().is_ok());
        all.sort_by(|a, b| (a.created_ms, &a.hash).cmp(&(b.created_ms, &b.hash)));
        Ok(all)
    }

    /// Makes a token, and returns its secret with it. A session that is killed leaves its token
    /// behind, so the next session of that agent replaces it, or any new token if there is no room.
    pub(crate) fn create(
        &self,
        agent: String,
        rights: TokenRights,
        ttl_ms: Option<u64>,
        is_session: bool,
    ) -> Result<(String, Arc<AgentToken>), Error> {
        let file = self.file.lock();
        let mut kept = self.list()?;
        let is_full = kept.len() >= MAX_TOKENS;
        let is_left_behind = |old: &Arc<AgentToken>| {
            let is_wanted =
                is_full || (is_session && old.agent == agent && !old.is_about_to_connect());
            is_wanted && old.is_session && old.is_revoked.receiver_count() == 0
        };
        let replaced = kept.iter().position(is_left_behind).map(|at| kept.remove(at));
        if kept.len() >= MAX_TOKENS {
            let message = format!("this node has reached its limit of {MAX_TOKENS} agent tokens");
            let help = "revoke some with `knhk-mesh token revoke`, and give new ones a --ttl";
            return Err(Error::with_code(Code::QuotaExceeded, message, help));
        }
        let secret = new_secret(AGENT_TOKEN_PREFIX)?;
        let created_ms = now_ms();
        let token = Arc::new(AgentToken {
            hash: hash_of(&secret),
            agent,
            rights,
            payload_hints: Mutex::default(),
            created_ms,
            until_ms: ttl_ms.map(|ttl| created_ms.saturating_add(ttl)),
            is_session,
            is_unused: true.into(),
            is_revoked: watch::Sender::new(false),
        });
        kept.push(Arc::clone(&token));
        self.store(file.as_deref(), kept, "no token was made: check the disk of the node")?;
        if let Some(old) = replaced {
            old.is_revoked.send_replace(true);
        }
        Ok((secret, token))
    }

    /// Revokes the token with this id, or else all of the agent with this name, and returns them.
    /// They end at once even if the disk fails, and then stay known for a retry.
    pub(crate) fn revoke(&self, name: &str) -> Result<Vec<Arc<AgentToken>>, Error> {
        self.check_file()?;
        let file = self.file.lock();
        let mut found: Vec<_> = self.by_hash.lock().values().cloned().collect();
        let is_id = found.iter().any(|token| token.id() == name);
        found.retain(|token| if is_id { token.id() == name } else { token.agent == name });
        if found.is_empty() {
            let message = format!("no token has the id or the agent {name:?}");
            return Err(Error::with_code(Code::NotFound, message, "see `knhk-mesh token list`"));
        }
        for token in &found {
            token.is_revoked.send_replace(true);
        }
        let help = "the token is revoked, but would be valid again after a restart: check the disk \
                    of the node, and revoke it again";
        self.store(file.as_deref(), self.list()?, help).map(|()| found)
    }

    /// Replaces the valid tokens, first in the file and then in memory. Expired ones stay as far as
    /// the limit allows, the latest first, because the clock may be ahead.
    fn store(
        &self,
        file: Option<&Path>,
        mut all: Vec<Arc<AgentToken>>,
        help: &str,
    ) -> Result<(), Error> {
        let mut expired: Vec<_> = self.by_hash.lock().values().cloned().collect();
        expired.retain(|token| {
            token.has_expired()
                && !*token.is_revoked.borrow()
                && !all.iter().any(|valid| Arc::ptr_eq(valid, token))
        });
        expired.sort_by_key(|token| std::cmp::Reverse(token.until_ms));
        all.extend(expired.into_iter().take(MAX_TOKENS.saturating_sub(all.len())));
        if let Some(file) = file {
            let content: String = all.iter().map(|token| token.to_line()).collect();
            text_file::write(file, &content).map_err(|why| {
                Error::with_code(Code::DiskFailed, format!("{}: {why}", file.display()), help)
            })?;
        }
        *self.by_hash.lock() = all.into_iter().map(|token| (token.hash.clone(), token)).collect();
        Ok(())
    }
}

/// Reads the file. An error completes a sentence that begins with its name.
fn read(file: &Path) -> Result<ByHash, String> {
    let text = match text_file::read_up_to(file, MAX_FILE_BYTES) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(ByHash::new()),
        read => read.map_err(|why| format!("cannot be read: {why}"))?,
    };
    let damaged = || "is damaged, or was edited".to_owned();
    match text_file::condition(text.as_bytes()) {
        Condition::Intact => {}
        Condition::Newer(_) => return Err("is from a later release".into()),
        _ => return Err(damaged()),
    }
    let entry = |line| AgentToken::from_line(line).map(|it| (it.hash.clone(), Arc::new(it)));
    let content = text_file::content(&text);
    content.lines().map(entry).collect::<Option<_>>().ok_or_else(damaged)
}
