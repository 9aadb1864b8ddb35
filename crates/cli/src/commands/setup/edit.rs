//! The change to one file of settings, and the rule for which servers `setup` may change.

use serde_json::{Value as Json, json};

use super::Client;

pub(super) const SERVER: &str = "mesh";
/// The keys of a server that are no customisation: `setup` writes them, or the client does when
/// the user approves a tool.
const USUAL_KEYS: [&str; 5] = ["command", "args", "type", "default_tools_approval_mode", "tools"];

/// The new text of a file, and what differs.
#[derive(Default)]
pub(super) struct Edit {
    pub(super) text: String,
    pub(super) removed: Vec<String>,
    pub(super) added: Vec<String>,
    /// What the user has to know about entries that stay as they are.
    pub(super) notes: Vec<String>,
}

impl Edit {
    pub(super) const fn has_changes(&self) -> bool {
        !self.removed.is_empty() || !self.added.is_empty()
    }

    /// Returns whether the server `old` has to be replaced by `new`, and records that. One that the
    /// user has customised, for example with a name or skills, is kept.
    pub(super) fn decide_server(
        &mut self,
        client: Client,
        old: Option<&Json>,
        new: Option<&Json>,
    ) -> Result<bool, String> {
        // The variables of a server may be secrets.
        let line = |it: &Json| format!("server {SERVER}: {} {}", it["command"], it["args"]);
        match old {
            Some(old) if !is_ours(old) => {
                let taken = |_| Err(format!("it has another server that is called {SERVER}"));
                return new.map_or(Ok(false), taken);
            }
            Some(old) if !is_plain(old) => {
                let client = client.program();
                self.notes.push(format!(
                    "the server {SERVER} has settings of your own, so it stays as it is; `{client} \
                     mcp remove {SERVER}` removes it"
                ));
                return Ok(false);
            }
            _ if old.map(line) == new.map(line) => return Ok(false),
            _ => {}
        }
        self.removed.extend(old.map(line));
        self.added.extend(new.map(line));
        Ok(true)
    }
}

fn is_ours(server: &Json) -> bool {
    server["command"].as_str().is_some_and(|command| command.contains("knhk-mesh"))
        || server["args"].to_string().contains("knhk-mesh")
}

fn is_plain(server: &Json) -> bool {
    let is_usual = |(key, value): (&String, &Json)| {
        USUAL_KEYS.contains(&key.as_str()) || (key == "env_vars" && *value == json!(["CODEX_HOME"]))
    };
    let args = &server["args"];
    server.as_object().is_some_and(|keys| keys.iter().all(is_usual))
        && (*args == json!(["mcp"]) || *args == json!(["mcp", "--data-dir", args[2]]))
}
