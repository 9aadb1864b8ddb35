//! Standard input and output as one stream. They may be files or terminals, which tokio cannot
//! poll, so a thread copies each.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::thread;

use knhk_mesh::storage::text_file::without_bom;
use rmcp::model::ClientJsonRpcMessage;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use tokio::sync::watch;

/// The longest message of a client, in bytes.
const MAX_LINE: u64 = 4 << 20;

pub(super) struct Stdio {
    pub(super) stream: tokio::net::UnixStream,
    /// Closes at the end of the input.
    pub(super) input: watch::Receiver<()>,
    /// Closes when the stream was dropped and all of it is written.
    pub(super) output: watch::Receiver<()>,
}

pub(super) fn open() -> io::Result<Stdio> {
    let (stream, calls) = UnixStream::pair()?;
    let answers = calls.try_clone()?;
    let (reading, input) = watch::channel(());
    let (writing, output) = watch::channel(());
    thread::Builder::new().spawn(move || {
        // An error ends the stream, as its end does.
        let _ = pass_calls(io::stdin().lock(), &calls);
        drop(reading);
        calls.shutdown(Shutdown::Write)
    })?;
    thread::Builder::new().spawn(move || {
        let _ = pass_answers(BufReader::new(&answers));
        drop(writing);
        answers.shutdown(Shutdown::Both)
    })?;
    stream.set_nonblocking(true)?;
    Ok(Stdio { stream: tokio::net::UnixStream::from_std(stream)?, input, output })
}

/// Forwards the client's messages. rmcp would drop one that it cannot parse, and the client would
/// wait for ever, so such a request gets its error here.
fn pass_calls(mut from: impl BufRead, mut to: impl Write) -> io::Result<()> {
    let mut line = Vec::new();
    while from.by_ref().take(MAX_LINE).read_until(b'\n', &mut line)? > 0 {
        let is_cut = line.len() as u64 == MAX_LINE && !line.ends_with(b"\n");
        let text = replace_lone_surrogates(without_bom(&String::from_utf8_lossy(&line)));
        let fault = match is_cut {
            true => from.skip_until(b'\n').map(|_| Some("the request is too long".into()))?,
            false => serde_json::from_str::<ClientJsonRpcMessage>(&text)
                .err()
                .map(|error| error.to_string()),
        };
        match fault.zip(id_of_request(&text)) {
            Some((why, id)) => {
                let error =
                    json!({ "code": -32_600, "message": format!("invalid request: {why}") });
                let answer = json!({ "jsonrpc": "2.0", "id": id, "error": error });
                write_line(format!("{answer}\n").as_bytes())?;
            }
            None if is_cut => {}
            None => to.write_all(text.as_bytes())?,
        }
        line.clear();
    }
    Ok(())
}

fn pass_answers(mut from: impl BufRead) -> io::Result<()> {
    let mut line = Vec::new();
    while from.read_until(b'\n', &mut line)? > 0 {
        write_line(&line)?;
        line.clear();
    }
    Ok(())
}

fn write_line(line: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(line).and_then(|()| out.flush())
}

/// Replaces unpaired surrogates by U+FFFD. JavaScript produces them when it cuts a string inside an
/// emoji.
fn replace_lone_surrogates(json: &str) -> String {
    let unit = |text: &str| u16::from_str_radix(text.strip_prefix("\\u")?.get(..4)?, 16).ok();
    let (mut out, mut rest) = (String::with_capacity(json.len()), json);
    while let Some(at) = rest.find('\\') {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        let (length, replacement) = match (unit(rest), rest.get(6..).and_then(unit)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => (12, None),
            (Some(0xd800..=0xdfff), _) => (6, Some("\\ufffd")),
            _ => (if rest.starts_with("\\\\") { 2 } else { 1 }, None),
        };
        out.push_str(replacement.unwrap_or(&rest[..length]));
        rest = &rest[length..];
    }
    out + rest
}

/// The id of a request, also if the rest of it is no valid JSON.
fn id_of_request(text: &str) -> Option<Json> {
    #[derive(Deserialize)]
    struct Head {
        id: Option<Json>,
    }
    if !text.contains("\"method\"") {
        return None;
    }
    let id = match serde_json::from_str::<Head>(text) {
        Ok(head) => head.id?,
        Err(_) => {
            let rest = text.split_once("\"id\"")?.1.trim_start().strip_prefix(':')?;
            serde_json::Deserializer::from_str(rest).into_iter().next()?.ok()?
        }
    };
    (id.is_number() || id.is_string()).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_halves_of_pairs_are_replaced() {
        let text = replace_lone_surrogates(
            r#""\ud83d\ude00 \\ud83d \ud83d\ud83d\ude00 \ude00 é\n\ud83d""#,
        );
        let read: String = serde_json::from_str(&text).unwrap();
        assert_eq!(read, "😀 \\ud83d \u{fffd}😀 \u{fffd} é\n\u{fffd}");
    }
}
