//! Saves a copy of each long answer. Clients cut those, and a message has left the inbox by then.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde_json::{Value as Json, json};

use crate::coding_agent::sessions;

/// Codex and Gemini CLI cut an answer at about 40,000 characters.
const MAX_UNCUT_BYTES: usize = 32_000;
/// How many copies of one agent are kept. A further one replaces the oldest.
const MAX_COPIES: usize = 64;
/// The tools with which agents read files cut a line at 2,000 characters, some of them escapes.
const MAX_LINE_BYTES: usize = 1_000;

/// Names a file with the whole `answer` in that answer, if it is long.
pub(super) fn add_copy(registry: &Path, agent: &str, answer: &mut Json) {
    if answer.to_string().len() <= MAX_UNCUT_BYTES {
        return;
    }

    // The fields of an answer are sorted, so this one comes before the long ones.
    answer["copy"] = match save(&sessions::state_file(registry, agent, "answers"), answer) {
        Ok(file) => json!({
            "file": file.display().to_string(),
            "help": "If this answer was cut, read that file in parts with your shell before you \
                     act on it. There, each long text is a list of its pieces.",
        }),
        Err(error) => json!({
            "error": format!("no copy could be saved: {error}"),
            "help": "If this answer was cut, ask its author for a shorter one.",
        }),
    };
}

fn save(folder: &Path, answer: &Json) -> io::Result<PathBuf> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let mut copies = Vec::from_iter(fs::read_dir(folder)?.flatten().map(|entry| entry.path()));
    copies.sort();
    for old in copies.iter().rev().skip(MAX_COPIES - 1) {
        // Another process of this agent may have removed it.
        let _ = fs::remove_file(old);
    }

    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
    let file = folder.join(format!("{now:020}.json"));
    fs::write(&file, serde_json::to_vec_pretty(&with_short_lines(answer))?)?;
    Ok(file)
}

/// Replaces each long text by the list of its pieces, which get a line each.
fn with_short_lines(value: &Json) -> Json {
    match value {
        Json::String(text) if text.len() > MAX_LINE_BYTES => pieces(text).into(),
        Json::Array(items) => items.iter().map(with_short_lines).collect(),
        Json::Object(fields) => {
            fields.iter().map(|(name, value)| (name.clone(), with_short_lines(value))).collect()
        }
        other => other.clone(),
    }
}

fn pieces(mut text: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    while !text.is_empty() {
        let (piece, rest) = text.split_at(text.floor_char_boundary(MAX_LINE_BYTES));
        pieces.push(piece);
        text = rest;
    }
    pieces
}
