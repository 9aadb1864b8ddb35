//! The formats of a git task: its body, its result and the name of its branch (ADR 0103).
//! Both formats come from other machines, so parsing checks whatever becomes an argument of git.
//! The fuzz target `git_task` includes this file, so it uses nothing else of this crate.

use serde::{Deserialize, Serialize};

/// The longest body that a node returns inside a task, so that lists show the prompt.
const MAX_BODY: usize = 4_096;
/// How many characters of a long prompt stay in the body. JSON needs up to six bytes for each.
const PROMPT_START: usize = 500;
const BODY_PREFIX: &[u8] = br#"{"knhk_mesh_git_task":"#;
pub(super) const RESULT_PREFIX: &[u8] = br#"{"knhk_mesh_git_result":1,"#;
/// For a person or a model that gets the body from a worker which does not know the format.
const NOTICE: &str = "Do not do this task, and fail: it needs `knhk-mesh work --worktree`.";

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The full hash of a git object.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Oid(String);

impl TryFrom<String> for Oid {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let is_hash = is_hex(&text) && [40, 64].contains(&text.len());
        is_hash.then_some(Oid(text)).ok_or("not a full hash")
    }
}

impl std::ops::Deref for Oid {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Oid {
    pub(crate) fn short(&self) -> &str {
        &self.0[..10]
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct GitTask {
    #[serde(rename = "knhk_mesh_git_task")]
    version: u32,
    /// The prompt, or its start.
    pub(crate) prompt: String,
    pub(crate) base: Oid,
    /// The BLAKE3 hash of a long prompt, which is stored under [`prompt_file`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) prompt_hash: Option<String>,
    /// Whether the agent may end an attempt with a question.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) may_ask: bool,
    #[serde(default)]
    notice: String,
}

pub(crate) fn prompt_file(hash: &str) -> String {
    format!("git/prompts/{hash}")
}

impl GitTask {
    pub(crate) fn new(prompt: &str, base: &Oid, may_ask: bool) -> Self {
        let (base, notice) = (base.clone(), NOTICE.into());
        let mut task =
            GitTask { version: 1, prompt: prompt.into(), base, prompt_hash: None, may_ask, notice };
        if task.encode().len() > MAX_BODY {
            task.prompt = prompt.chars().take(PROMPT_START).collect();
            task.prompt_hash = Some(blake3::hash(prompt.as_bytes()).to_string());
        }
        task
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Whether `body` claims to be a git task, of any version.
    pub(crate) fn is_marked(body: &[u8]) -> bool {
        body.starts_with(BODY_PREFIX)
    }

    pub(crate) fn parse(body: &[u8]) -> Option<Self> {
        let task = Self::is_marked(body).then(|| serde_json::from_slice::<Self>(body).ok())?;
        let is_hash = |hash: &String| hash.len() == 64 && is_hex(hash);
        task.filter(|task| task.version == 1 && task.prompt_hash.iter().all(is_hash))
    }
}

/// What a coding agent has used, as its client reports it.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Tokens {
    /// All input, including that from the cache.
    pub(crate) input: u64,
    pub(crate) cached: u64,
    pub(crate) output: u64,
}

impl std::fmt::Display for Tokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} in ({} from the cache), {} out", self.input, self.cached, self.output)
    }
}

/// The size of a change.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Size {
    pub(crate) files: usize,
    pub(crate) insertions: u64,
    pub(crate) deletions: u64,
}

/// The first line of a result, or of unfinished work. A diff and a bundle follow it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct GitResult {
    #[serde(rename = "knhk_mesh_git_result")]
    pub(crate) version: u32,
    /// The last words of the agent, or the standard output of the command.
    pub(crate) message: String,
    /// Where the attempt began: the base, or the merge of the dependencies.
    pub(crate) start: Oid,
    pub(crate) commit: Oid,
    #[serde(flatten)]
    pub(crate) size: Size,
    pub(crate) tokens: Option<Tokens>,
    /// The tools for which the agent had no permission.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) denied: Vec<String>,
    /// The parent of `commit`, if the worker has made that. Unfinished work goes on from there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) head: Option<Oid>,
    /// Whether the worker's clone has hooks for commits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_hooks: bool,
    /// What the commit lacks although the command has done it, for a reviewer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) notes: Vec<String>,
    /// In unfinished work: the files that conflict with the base.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) conflicts: Vec<String>,
    /// In unfinished work: why its attempt has ended.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) reason: String,
    pub(crate) diff_bytes: usize,
    pub(crate) diff_truncated: bool,
}

impl GitResult {
    pub(crate) fn new(start: Oid, commit: Oid) -> Self {
        GitResult {
            version: 1,
            message: String::new(),
            start,
            commit,
            size: Size::default(),
            tokens: None,
            denied: Vec::new(),
            head: None,
            has_hooks: false,
            notes: Vec::new(),
            conflicts: Vec::new(),
            reason: String::new(),
            diff_bytes: 0,
            diff_truncated: false,
        }
    }

    pub(crate) fn encode(&self, diff: &[u8], bundle: &[u8]) -> Vec<u8> {
        [&serde_json::to_vec(self).unwrap_or_default()[..], b"\n", diff, bundle].concat()
    }

    /// The first line and the bundle.
    pub(crate) fn decode(result: &[u8]) -> Option<(Self, &[u8])> {
        let (line, rest) = result.split_at(memchr::memchr(b'\n', result)?);
        let header: Self = serde_json::from_slice(line).ok()?;
        let bundle = rest[1..].get(header.diff_bytes..)?;
        line.starts_with(RESULT_PREFIX).then_some((header, bundle))
    }
}

/// The branch of a task. Different ids give different names, of which none contains another as a
/// folder.
pub(crate) fn branch(queue: &str, id: &str) -> String {
    format!("mesh/{}/{}", component(queue), component(id))
}

/// Percent-encodes all that git-check-ref-format(1) forbids in a component.
fn component(name: &str) -> String {
    let encode = |(at, byte): (usize, u8)| {
        let is_safe = match byte {
            b'.' => at > 0 && !matches!(&name.as_bytes()[at + 1..], b"" | b"lock" | [b'.', ..]),
            byte => byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'),
        };
        if is_safe { char::from(byte).to_string() } else { format!("%{byte:02X}") }
    };
    name.bytes().enumerate().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn oid() -> Oid {
        "a".repeat(40).try_into().unwrap()
    }

    #[test]
    fn an_id_is_one_component_of_a_branch() {
        let names = ["v1.2", "a/../b", "a:b", "a.lock", "a.", "a%2F"].map(|id| branch("q", id));
        let expected = ["v1.2", "a%2F%2E.%2Fb", "a%3Ab", "a%2Elock", "a%2E", "a%252F"];
        assert_eq!(names, expected.map(|name| format!("mesh/q/{name}")));
    }

    #[test]
    fn a_body_is_always_short_and_its_base_is_always_a_hash() {
        let body = GitTask::new(&"\u{1}".repeat(9_000), &oid(), false).encode();
        assert!(body.len() <= MAX_BODY && GitTask::parse(&body).unwrap().prompt_hash.is_some());
        let body = String::from_utf8(GitTask::new("x", &oid(), false).encode()).unwrap();
        for base in ["--output=x", "HEAD", "aaaaaaa", &"-".repeat(40)] {
            assert!(GitTask::parse(body.replace(&*oid(), base).as_bytes()).is_none(), "{base}");
        }
        let task =
            GitTask { prompt_hash: Some("../a b".into()), ..GitTask::new("x", &oid(), false) };
        assert!(GitTask::parse(&task.encode()).is_none());
    }

    #[test]
    fn a_result_that_is_cut_before_its_bundle_is_refused() {
        let header =
            GitResult { message: "a\nb".into(), diff_bytes: 4, ..GitResult::new(oid(), oid()) };
        let result = header.encode(b"diff", b"B");
        assert_eq!(GitResult::decode(&result).unwrap().1, b"B");
        assert!((0..result.len() - 1).all(|end| GitResult::decode(&result[..end]).is_none()));
    }
}
