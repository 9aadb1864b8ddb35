//! The commands that need a running node. Each group of commands has one file or folder with its
//! arguments, requests and output. With `-o json`, the node's answer is printed unchanged.
//!
//! ```text
//!   arguments ─> Link ─> the node's interface ─> answer ─> show
//! ```

pub(crate) mod agents;
pub(crate) mod backup;
pub(crate) mod changes;
pub(crate) mod claims;
pub(crate) mod expose;
pub(crate) mod files;
pub(crate) mod fleet;
mod invitations;
mod key_path;
pub(crate) mod keys;
pub(crate) mod mail;
pub(crate) mod members;
pub(crate) mod peers;
pub(crate) mod setup;
pub(crate) mod status;
pub(crate) mod tasks;
pub(crate) mod tokens;
pub(crate) mod topics;

use std::io::{self, Cursor, IsTerminal as _, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use encoding_rs::{Encoding, UTF_8};
use knhk_mesh::storage::text_file;
use knhk_mesh_gateway::{Json, MAX_BODY, Operation, Streamed};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::control::link::{Link, Unary};
use crate::failure::{Code, Failure, Local};
use crate::output::eprint;
use crate::output::stdout::{self, Reader};
use crate::output::terminal::{escaped, escaped_json};
use crate::process::{LocalBoxFuture, block_on_current_thread};

/// Runs `command` until it ends or Ctrl-C or SIGTERM interrupts it.
pub(crate) fn until_interrupted(
    command: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    run_until_interrupted(Box::pin(command))
}

fn run_until_interrupted(command: LocalBoxFuture<'_, Result<(), Failure>>) -> Result<(), Failure> {
    crate::process::end_on_sigterm();
    block_on_current_thread(async {
        tokio::select! {
            // A command reads standard input before its first request. Ctrl-C ends that read only
            // while the signal has no handler, so the command has to begin first.
            biased;
            result = command => result,
            _ = tokio::signal::ctrl_c() => Err(Failure::interrupted()),
        }
    })
}

/// Runs a command that does not end by itself, until `--timeout` is over.
fn until_timeout<'a>(
    link: &'a Link,
    command: impl Future<Output = Result<(), Failure>> + 'a,
) -> impl Future<Output = Result<(), Failure>> + 'a {
    run_until_timeout(link, Box::pin(command))
}

async fn run_until_timeout(
    link: &Link,
    command: LocalBoxFuture<'_, Result<(), Failure>>,
) -> Result<(), Failure> {
    let limit = link.connection.timeout.unwrap_or(Duration::MAX);
    tokio::time::timeout(limit, command).await.unwrap_or_else(|_| {
        let message = format!("the command ended after {limit:?}");
        let help = "use a longer --timeout, or none to run until Ctrl-C";
        Err(Failure::new(Local::Timeout, &message, help))
    })
}

/// Sends `operation` and prints the answer: as it is if `json`, else as `text` puts it. All strings
/// in the argument of `text` are escaped for a terminal.
async fn show<O: Unary>(
    link: &Link,
    operation: O,
    json: bool,
    text: impl FnOnce(O::Answer) -> String,
) -> Result<(), Failure> {
    let answer = link.json(operation).await?;
    if json { print_json(&answer) } else { stdout::print(&text(without_controls(&answer)?)) }
}

/// Does the same as [`show`] for a command that has no text when it succeeds.
async fn show_nothing(link: &Link, operation: impl Unary, json: bool) -> Result<(), Failure> {
    let answer = link.json(operation).await?;
    if json { print_json(&answer) } else { Ok(()) }
}

fn print_json<T>(answer: &Json<T>) -> Result<(), Failure> {
    stdout::print_line(&escaped_json(answer.text()))
}

/// Prints the events of a watch or a subscription, until there were `count` of them or nobody reads
/// standard output. `text` returns `Ok` with a line for standard output, or `Err` with one for
/// standard error.
async fn follow<T: DeserializeOwned>(
    link: &Link,
    operation: impl Operation<Answer = Streamed<T>>,
    count: Option<u64>,
    json: bool,
    text: fn(T) -> Result<String, String>,
) -> Result<(), Failure> {
    until_timeout(link, async {
        let mut events = link.stream(operation).await?;
        for _ in 0..count.unwrap_or(u64::MAX) {
            let event = events.next().await?;
            match if json { Ok(escaped_json(event.text())) } else { text(event.parse()?) } {
                Ok(line) if stdout::write(format!("{line}\n").as_bytes())? == Reader::Gone => break,
                Ok(_) => {}
                Err(remark) => eprint(&format!("{remark}\n")),
            }
        }
        Ok(())
    })
    .await
}

/// Reads the answer of a node, and escapes all its strings for a terminal.
fn without_controls<T: DeserializeOwned>(answer: &Json<T>) -> Result<T, Failure> {
    // Deserializing from text reuses the code of `Json::parse`; `from_value` would compile more.
    let escaped = serde_json::from_str(answer.text()).map(|json| all_escaped(json).to_string());
    escaped.and_then(|text| serde_json::from_str(&text)).map_err(|why| Failure::other_version(&why))
}

fn all_escaped(object: Value) -> Value {
    match object {
        Value::String(text) => escaped(&text).into(),
        Value::Array(all) => all.into_iter().map(all_escaped).collect(),
        Value::Object(all) => {
            all.into_iter().map(|(name, value)| (name, all_escaped(value))).collect()
        }
        other => other,
    }
}

/// The absolute path, because the node has another working directory.
fn absolute_path(file: &Path) -> Result<PathBuf, Failure> {
    let wrong = |why: &dyn std::fmt::Display| {
        let message = format!("{}: {why}", file.display());
        Failure::new(Code::Usage, &message, "name a new file")
    };
    let whole = std::path::absolute(file).map_err(|error| wrong(&error))?;
    whole.to_str().map(PathBuf::from).ok_or_else(|| wrong(&"the name is not UTF-8"))
}

/// Refuses a final star, which `sub` needs and which here would silently match nothing.
fn checked_prefix(prefix: Option<String>) -> Result<String, Failure> {
    let prefix = prefix.unwrap_or_default();
    if prefix.ends_with('*') {
        let message = "a prefix is not a pattern, so it would match only names with a literal star";
        return Err(Failure::new(Code::Usage, &message, "leave out the star"));
    }
    Ok(prefix)
}

/// Decodes up to `max_bytes` of UTF-16 by its byte order mark, and drops the mark of UTF-8. Other
/// bytes pass unchanged, because the name of a file need not be UTF-8.
fn decoded(mut input: impl Read, max_bytes: u64) -> io::Result<impl Read> {
    const LONGEST_MARK: u64 = 3;

    let mut start = Vec::new();
    let length = input.by_ref().take(LONGEST_MARK).read_to_end(&mut start)?;
    // After its end, a terminal would wait for further input.
    let mut rest = input.take(if length as u64 == LONGEST_MARK { u64::MAX } else { 0 });

    let (encoding, mark_length) = Encoding::for_bom(&start).unwrap_or((UTF_8, 0));
    start.drain(..mark_length);
    if encoding != UTF_8 {
        start.extend(text_file::read_from(&mut rest, max_bytes)?);
        rest.set_limit(0);

        let invalid = "the text has the byte order mark of UTF-16, but is not valid UTF-16";
        let text = encoding.decode_without_bom_handling_and_without_replacement(&start);
        let text = text.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, invalid))?;
        start = text.into_owned().into_bytes();
    }
    Ok(Cursor::new(start).chain(rest))
}

/// The bytes of an argument, or all of standard input if it is `-`.
fn bytes_of(argument: &str) -> Result<Vec<u8>, Failure> {
    if argument != "-" {
        return Ok(argument.as_bytes().to_vec());
    }
    if io::stdin().is_terminal() {
        eprint("(reading from the terminal; Ctrl-D ends the text)\n");
    }
    let mut value = Vec::new();
    // The client refuses what is longer.
    let read = io::stdin().lock().take(MAX_BODY as u64 + 1).read_to_end(&mut value);
    read.map_err(|e| Failure::new(Local::Input, &e, "give the value as an argument"))?;
    Ok(value)
}
