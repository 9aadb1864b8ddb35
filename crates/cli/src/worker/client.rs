//! Reads the events that Claude Code and Codex print, one JSON object a line. It turns them into a
//! log for people, and notes the last words, the tokens, and whether the account is at fault.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::coding_agent::client::Client;
use crate::failure::{Failure, Local};
use crate::git::task::Tokens;

/// A longer line is skipped. It is the output of a tool.
const MAX_LINE: usize = 8 << 20;
/// How many characters of a tool's input or output the log has.
const MAX_DETAIL: usize = 300;
/// After so many failed requests in a row, an agent is stopped if it has done nothing yet, or if
/// the time limit of the attempt is near. Claude Code would retry for minutes, and Codex for ever.
const MAX_RETRIES: u64 = 3;
/// The limit is near if less is left. This is longer than a client's pause between two requests.
const NEAR_LIMIT: Duration = Duration::from_secs(120);
/// Codex reports errors only as text. These are in lower case.
const CODEX_LIMIT: [&str; 15] = [
    "spend cap",
    "spend limit",
    "credit limit",
    "usage not included",
    "upgrade to plus",
    "insufficient_quota",
    "status 402",
    "status: 402",
    "usage limit",
    "rate limit",
    "quota exceeded",
    "out of credits",
    "credit balance",
    "status 429",
    "status: 429",
];
const CODEX_LOGIN: [&str; 7] = [
    "status: 401",
    "could not be refreshed",
    "status 401",
    "sign in again",
    "log in again",
    "refresh token",
    "missing environment variable",
];
const CODEX_OUTAGE: [&str; 9] = [
    "capacity unavailable",
    "status 5",
    "status: 5",
    "high demand",
    "at capacity",
    "stream disconnected",
    "connection failed",
    "error sending request",
    "timed out",
];
const CODEX_DENIAL: [&str; 3] = ["approval", "user cancelled", "user rejected"];
/// The model has cut its answer, which Codex reports like a broken connection.
const CODEX_CUT_ANSWER: &str = "incomplete response";
/// Codex retries for ever after these words.
const CODEX_OFFLINE: &str = "waiting for network";

/// Why a client can do no task at present.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Obstacle {
    Limit,
    Login,
    Outage,
}

impl Obstacle {
    fn of_codex(error: &str) -> Option<Self> {
        let error = error.to_lowercase();
        let has = |any: &[&str]| any.iter().any(|words| error.contains(words));
        let is_outage = has(&CODEX_OUTAGE) && !has(&[CODEX_CUT_ANSWER]);
        let limit = has(&CODEX_LIMIT).then_some(Self::Limit);
        limit.or(has(&CODEX_LOGIN).then_some(Self::Login)).or(is_outage.then_some(Self::Outage))
    }
}

pub(super) struct Transcript {
    pub(super) client: Client,
    /// When the attempt times out.
    limit: Instant,
    /// The failed requests of Codex since the last answer.
    retries: u64,
    line: Vec<u8>,
    /// Whether the model has answered.
    pub(super) has_begun: bool,
    obstacle: Option<(Obstacle, String)>,
    /// The error with which the turn has ended.
    pub(super) error: Option<String>,
    pub(super) last_words: String,
    pub(super) tokens: Option<Tokens>,
    /// The tools for which the agent had no permission.
    pub(super) denied: Vec<String>,
    /// Whether it is useless to let the client go on.
    pub(super) is_stuck: bool,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The start of `text`, in one line.
pub(super) fn brief(text: &str) -> String {
    let start: String = text.trim().chars().take(MAX_DETAIL).collect();
    let rest = if start.len() < text.trim().len() { "..." } else { "" };
    start.replace('\n', " ") + rest
}

impl Transcript {
    pub(super) fn new(client: Client, limit: Instant) -> Self {
        let (line, has_begun, obstacle, error, last_words, tokens, denied, is_stuck) =
            Default::default();
        Transcript {
            client,
            limit,
            retries: 0,
            line,
            has_begun,
            obstacle,
            error,
            last_words,
            tokens,
            denied,
            is_stuck,
        }
    }

    /// Takes a part of the client's standard output, and returns the lines for the log.
    pub(super) fn push(&mut self, bytes: &[u8]) -> String {
        let mut log = Vec::new();
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            if self.line.len() < MAX_LINE {
                self.line.extend(part);
            }
            if !part.ends_with(b"\n") {
                break;
            }
            let line = std::mem::take(&mut self.line);
            match (serde_json::from_slice::<Value>(&line), self.client) {
                (Ok(event), Client::Claude) => self.claude(&event, &mut log),
                (Ok(event), Client::Codex) => self.codex(&event, &mut log),
                (Err(_), _) => log.push(brief(&String::from_utf8_lossy(&line))),
            }
        }
        log.iter().filter(|line| !line.is_empty()).flat_map(|line| [line, "\n"]).collect()
    }

    fn say(&mut self, words: &Value, log: &mut Vec<String>) {
        text(words).trim().clone_into(&mut self.last_words);
        log.push(self.last_words.clone());
    }

    fn deny(&mut self, tool: &str, log: &mut Vec<String>) {
        if !self.denied.iter().any(|known| known == tool) {
            self.denied.push(tool.into());
            log.push(format!("[denied] {tool}"));
        }
    }

    /// Notes that `count` requests in a row have failed.
    fn retry(&mut self, count: u64, obstacle: Obstacle, cause: String) {
        if count >= MAX_RETRIES && (!self.has_begun || Instant::now() + NEAR_LIMIT > self.limit) {
            (self.obstacle, self.is_stuck) = (Some((obstacle, cause)), true);
        }
    }

    fn claude(&mut self, event: &Value, log: &mut Vec<String>) {
        let obstacle = match text(&event["error"]) {
            "rate_limit" | "billing_error" | "account_on_hold" => Some(Obstacle::Limit),
            "authentication_failed"
            | "oauth_org_not_allowed"
            | "cloud_credential_error"
            | "verification_required" => Some(Obstacle::Login),
            "server_error" | "overloaded" => Some(Obstacle::Outage),
            _ => None,
        };
        let blocks = items(&event["message"]["content"]);
        match text(&event["type"]) {
            "system" if event["subtype"] == "api_retry" => {
                let (error, status) = (text(&event["error"]), &event["error_status"]);
                let cause = format!("its requests fail with {error} (status {status})");
                log.push(format!("[retry] {cause}"));
                let count = event["attempt"].as_u64().unwrap_or(0);
                self.retry(count, obstacle.unwrap_or(Obstacle::Outage), cause);
            }
            "assistant" if event["error"].is_string() => {
                let cause = blocks.first().map_or("", |block| text(&block["text"]));
                log.push(format!("[error] {cause}"));
                self.obstacle = obstacle.map(|obstacle| (obstacle, brief(cause)));
            }
            "assistant" => {
                (self.has_begun, self.obstacle) = (true, None);
                for block in blocks {
                    if block["type"] == "text" {
                        self.say(&block["text"], log);
                    } else if let Some(tool) = block["name"].as_str() {
                        let input = &block["input"];
                        let main = input["command"].as_str().or(input["file_path"].as_str());
                        log.push(format!("[{tool}] {}", brief(main.unwrap_or(&input.to_string()))));
                    }
                }
            }
            "user" => {
                let failed = blocks.iter().filter(|block| block["is_error"] == true);
                log.extend(failed.map(|it| format!("[failed] {}", brief(text(&it["content"])))));
            }
            "result" => self.claude_result(event, log),
            _ => {}
        }
    }

    fn claude_result(&mut self, event: &Value, log: &mut Vec<String>) {
        // `usage` has only the last turn of the main agent, and `modelUsage` the totals.
        let models = event["modelUsage"].as_object().filter(|models| !models.is_empty());
        let count = |of_turn: &str, total: &str| match models {
            Some(models) => {
                models.values().filter_map(|it| it[total].as_u64()).fold(0, u64::saturating_add)
            }
            None => event["usage"][of_turn].as_u64().unwrap_or(0),
        };
        let cached = count("cache_read_input_tokens", "cacheReadInputTokens");
        let new = count("input_tokens", "inputTokens")
            .saturating_add(count("cache_creation_input_tokens", "cacheCreationInputTokens"));
        let input = new.saturating_add(cached);
        self.count(Tokens { input, cached, output: count("output_tokens", "outputTokens") }, log);
        for denial in items(&event["permission_denials"]) {
            self.deny(text(&denial["tool_name"]), log);
        }
        if event["is_error"] == true {
            self.error = Some(brief(event["result"].as_str().unwrap_or(text(&event["subtype"]))));
        } else {
            self.obstacle = None;
        }
    }

    fn codex(&mut self, event: &Value, log: &mut Vec<String>) {
        let item = &event["item"];
        // An item of the type `error` is a warning of the client.
        if item.is_object() && item["type"] != "error" {
            (self.has_begun, self.retries) = (true, 0);
        }
        match (text(&event["type"]), text(&item["type"])) {
            ("item.completed", "agent_message") => self.say(&item["text"], log),
            ("item.started", "command_execution") => {
                log.push(format!("[shell] {}", brief(text(&item["command"]))));
            }
            ("item.completed", "command_execution") if item["status"] == "declined" => {
                self.deny("shell", log);
            }
            ("item.completed", "mcp_tool_call") if item["error"].is_object() => {
                let cause = text(&item["error"]["message"]);
                log.push(format!("[failed] {}", brief(cause)));
                if CODEX_DENIAL.iter().any(|words| cause.contains(words)) {
                    self.deny(text(&item["tool"]), log);
                }
            }
            ("item.completed", "command_execution") if item["exit_code"] != 0 => {
                log.push(format!("[failed] {}", brief(text(&item["aggregated_output"]))));
            }
            ("item.completed", "file_change") => {
                let changes = items(&item["changes"]).iter();
                log.extend(
                    changes.map(|it| format!("[{}] {}", text(&it["kind"]), text(&it["path"]))),
                );
            }
            ("item.started", "mcp_tool_call") => {
                let arguments = brief(&item["arguments"].to_string());
                log.push(format!("[{}] {arguments}", text(&item["tool"])));
            }
            ("item.completed", "web_search") => {
                log.push(format!("[search] {}", text(&item["query"])));
            }
            ("error", _) => {
                let cause = text(&event["message"]);
                log.push(format!("[error] {cause}"));
                // Other retries end by themselves. At the start they may be those of a WebSocket,
                // after which Codex falls back to HTTPS.
                if (self.has_begun || cause.contains(CODEX_OFFLINE))
                    && let Some(obstacle) = Obstacle::of_codex(cause)
                {
                    self.retries += 1;
                    self.retry(self.retries, obstacle, brief(cause));
                }
            }
            ("turn.completed", _) => {
                let count = |name: &str| event["usage"][name].as_u64().unwrap_or(0);
                let (input, cached) = (count("input_tokens"), count("cached_input_tokens"));
                self.count(Tokens { input, cached, output: count("output_tokens") }, log);
            }
            ("turn.failed", _) => {
                let cause = text(&event["error"]["message"]);
                self.obstacle = Obstacle::of_codex(cause).map(|obstacle| (obstacle, brief(cause)));
                self.error = Some(brief(cause));
            }
            _ => {}
        }
    }

    fn count(&mut self, tokens: Tokens, log: &mut Vec<String>) {
        self.tokens = Some(tokens);
        log.push(format!("[tokens] {tokens}"));
    }

    /// The error, if the client has ended because its model fails or cannot be reached.
    pub(super) fn outage(&self) -> Option<&str> {
        let (obstacle, cause) = self.obstacle.as_ref()?;
        (*obstacle == Obstacle::Outage).then_some(cause.as_str())
    }

    /// Fails if the client has ended for a cause that any other task would meet too.
    pub(super) fn check_available(&self) -> Result<(), Failure> {
        let Some((obstacle, cause)) = &self.obstacle else { return Ok(()) };
        let program = self.client.program();
        let (what, help) = match obstacle {
            Obstacle::Limit => {
                ("has reached a usage limit", "the worker tries again by itself".into())
            }
            Obstacle::Login => ("is not logged in", format!("run `{program}` here, and log in")),
            Obstacle::Outage => {
                ("cannot reach its model", "the worker tries again by itself".into())
            }
        };
        Err(Failure::new(Local::AgentUnavailable, &format!("{program} {what}: {cause}"), &help))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(client: Client, events: &[Value]) -> (Transcript, String) {
        read_within(100 * NEAR_LIMIT, client, events)
    }

    fn read_within(limit: Duration, client: Client, events: &[Value]) -> (Transcript, String) {
        let mut transcript = Transcript::new(client, Instant::now() + limit);
        let bytes: String = events.iter().map(|event| format!("{event}\n")).collect();
        let log = bytes.as_bytes().chunks(7).map(|part| transcript.push(part)).collect();
        (transcript, log)
    }

    #[test]
    fn what_an_agent_says_about_limits_does_not_pause_its_worker() {
        let said = json!({ "type": "agent_message", "text": "I fixed the usage limit" });
        let failed = |cause| json!({ "type": "turn.failed", "error": { "message": cause } });
        let said = json!({ "type": "item.completed", "item": said });
        let (transcript, log) = read(Client::Codex, &[said, failed("context window exceeded")]);
        assert_eq!(log, "I fixed the usage limit\n");
        assert!(transcript.check_available().is_ok() && transcript.error.is_some());
        let (transcript, _) = read(Client::Codex, &[failed("You’ve hit your usage limit.")]);
        assert!(transcript.check_available().unwrap_err().message.contains("usage limit"));
    }

    #[test]
    fn caps_and_holds_of_an_account_are_not_the_fault_of_the_task() {
        for cause in [
            "You hit your spend cap set by the owner of your workspace.",
            "Flex capacity unavailable.",
        ] {
            let failed = json!({ "type": "turn.failed", "error": { "message": cause } });
            assert!(read(Client::Codex, &[failed]).0.check_available().is_err(), "{cause}");
        }
        for error in ["account_on_hold", "cloud_credential_error", "verification_required"] {
            let failed = json!({ "type": "assistant", "error": error });
            assert!(read(Client::Claude, &[failed]).0.check_available().is_err(), "{error}");
        }
    }

    #[test]
    fn the_tokens_of_all_models_count() {
        let used = json!({ "inputTokens": 5, "cacheReadInputTokens": 2, "outputTokens": 3 });
        let result =
            json!({ "type": "result", "usage": {}, "modelUsage": { "a": used, "b": used } });
        assert_eq!(
            read(Client::Claude, &[result]).0.tokens,
            Some(Tokens { input: 14, cached: 4, output: 6 })
        );
    }

    #[test]
    fn an_outage_in_the_middle_of_a_task_is_not_the_fault_of_the_task() {
        let said = json!({ "type": "item.completed", "item": { "type": "agent_message" } });
        for (cause, is_outage) in [
            ("unexpected status 503 Service Unavailable: boom", true),
            ("We’re currently experiencing high demand, which may cause temporary errors.", true),
            ("Selected model is at capacity. Please try a different model.", true),
            ("stream disconnected before completion: stream closed", true),
            ("stream disconnected before completion: Incomplete response returned", false),
            ("unexpected status 400 Bad Request", false),
        ] {
            let failed = json!({ "type": "turn.failed", "error": { "message": cause } });
            let (transcript, _) = read(Client::Codex, &[said.clone(), failed]);
            assert_eq!(transcript.check_available().is_err(), is_outage, "{cause}");
        }
        for (error, is_outage) in [("server_error", true), ("invalid_request", false)] {
            let events = [
                json!({ "type": "assistant" }),
                json!({ "type": "assistant", "error": error }),
                json!({ "type": "result", "is_error": true }),
            ];
            assert_eq!(read(Client::Claude, &events).0.check_available().is_err(), is_outage);
        }
    }

    #[test]
    fn codex_waits_for_the_network_only_while_it_has_work_to_lose_and_time() {
        let errors = |cause| vec![json!({ "type": "error", "message": cause }); 3];
        let offline = errors("Reconnecting... waiting for network (Connection failed: error)");
        assert!(read(Client::Codex, &offline).0.is_stuck);
        assert!(!read(Client::Codex, &errors("Reconnecting... 2/5 (timed out)")).0.is_stuck);
        let said = json!({ "type": "item.completed", "item": { "type": "agent_message" } });
        let later = [vec![said], offline].concat();
        assert!(!read(Client::Codex, &later).0.is_stuck);
        let (transcript, _) = read_within(NEAR_LIMIT / 2, Client::Codex, &later);
        assert!(transcript.is_stuck && transcript.check_available().is_err());
    }

    #[test]
    fn retries_stop_an_agent_only_before_it_has_done_anything() {
        let retry = json!({ "type": "system", "subtype": "api_retry", "attempt": 3 });
        let tool = json!({ "type": "tool_use", "name": "Bash", "input": { "command": "ls" } });
        let tool = json!({ "type": "assistant", "message": { "content": [tool] } });
        let (transcript, log) = read(Client::Claude, &[tool, retry.clone()]);
        assert!(!transcript.is_stuck && log.starts_with("[Bash] ls\n"), "{log}");
        let (transcript, _) = read(Client::Claude, &[retry]);
        assert!(transcript.is_stuck && transcript.check_available().is_err());
    }
}
