//! Who makes a call: which conversation of the client, and which of its subagents (ADR 0105).

use rmcp::model::JsonObject;
use serde::{Deserialize, Serialize};

/// Who holds a claim, a task or paths within a conversation: a subagent, or by default the
/// conversation itself.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct Owner(pub(super) Option<String>);

impl Owner {
    pub(super) const fn is_subagent(&self) -> bool {
        self.0.is_some()
    }
}

/// What the `_meta` of a call says about its caller.
#[derive(Default)]
pub(super) struct Caller {
    /// The window of Codex, whose background server shares one `mcp` among its windows.
    pub(super) conversation: Option<String>,
    pub(super) owner: Owner,
    /// The id that Claude Code also passes to its hook, which knows the subagent.
    pub(super) tool_use: Option<String>,
}

impl Caller {
    pub(super) fn of(meta: &JsonObject) -> Caller {
        let text = |key: &str| {
            let text = meta.get(key).and_then(|value| value.as_str());
            text.filter(|text| !text.is_empty()).map(str::to_owned)
        };
        let tool_use = text("claudecode/toolUseId");
        let Some(thread) = text("threadId") else {
            return Caller { tool_use, ..Caller::default() };
        };
        let window = text("sessionId").unwrap_or_else(|| thread.clone());
        let owner = Owner(Some(thread).filter(|thread| *thread != window));
        Caller { conversation: Some(window), owner, tool_use }
    }

    /// Whether the client is known to keep its server for a whole conversation.
    pub(super) const fn is_coding_client(&self) -> bool {
        self.conversation.is_some() || self.tool_use.is_some()
    }
}
