//! The log of a node on standard error: one event a line, as text or JSON. It contains no secrets.

mod filter;
mod library;
mod line_limit;

use std::fmt::Display;
use std::io::IsTerminal;

use clap::ValueEnum;
use jiff::Timestamp;
use serde_json::Value as Json;

use crate::failure::{Failure, Local};
use crate::output::eprint;
use crate::output::terminal::{escaped, escaped_json};
pub(crate) use library::LibraryEvents;
pub(crate) use line_limit::LineLimit;

/// The format, if no flag sets it.
pub(crate) const VARIABLE: &str = "KNHK_MESH_LOG";
/// The file in the data folder with the log of a node in the background.
pub(crate) const FILE: &str = "log";

/// How events are printed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum LogFormat {
    /// A line of text
    Text,
    /// A JSON object
    Json,
}

/// A field of an event. JSON keeps its type.
pub(crate) type Field<'a> = (&'a str, Json);

/// A value as text.
pub(crate) fn text(value: &impl Display) -> Json {
    Json::from(value.to_string())
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Log {
    form: LogFormat,
    interactive: bool,
}

impl Log {
    /// `flag`, else `KNHK_MESH_LOG`, else the form of the other output.
    pub(crate) fn new(flag: Option<LogFormat>, json: bool) -> Result<Log, Failure> {
        if let Some(form) = flag {
            return Ok(Log::of(form));
        }
        match std::env::var_os(VARIABLE).as_deref().and_then(|value| value.to_str()) {
            None | Some("") => Ok(Log::of(if json { LogFormat::Json } else { LogFormat::Text })),
            Some(value) => LogFormat::from_str(value, true).map(Log::of).map_err(|_| {
                let message = format!("{VARIABLE} is {value:?}");
                Failure::new(Local::BadConfiguration, &message, "set it to text or json")
            }),
        }
    }

    fn of(form: LogFormat) -> Log {
        Log { form, interactive: false }
    }

    /// The log of `up` and `join`, which is interactive if standard error is a terminal.
    pub(crate) fn of_up(flag: Option<LogFormat>, json: bool) -> Result<Log, Failure> {
        let log = Log::new(flag, json)?;
        let interactive = !log.is_json() && std::io::stderr().is_terminal();
        Ok(Log { interactive, ..log })
    }

    pub(crate) fn is_json(self) -> bool {
        self.form == LogFormat::Json
    }

    pub(crate) fn is_interactive(self) -> bool {
        self.interactive
    }

    /// Prints a plain line for an interactive user, without timestamp and fields.
    pub(crate) fn say(self, what: &str) {
        eprint(&format!("{}\n", escaped(what)));
    }

    pub(crate) fn info(self, event: &str, fields: &[Field<'_>]) {
        if !self.interactive {
            self.write("info", event, fields);
        }
    }

    pub(crate) fn warn(self, event: &str, fields: &[Field<'_>]) {
        self.write("warn", event, fields);
    }

    fn write(self, level: &str, event: &str, fields: &[Field<'_>]) {
        eprint(&line(self.form, Timestamp::now(), level, event, fields));
    }
}

fn line(
    form: LogFormat,
    time: Timestamp,
    level: &str,
    event: &str,
    fields: &[Field<'_>],
) -> String {
    let time = format!("{time:.3}");
    if form == LogFormat::Text {
        let mut line = format!("{time} {level:<4} {}", escaped(event));
        for (name, value) in fields {
            let text = plain_text(value);
            let is_word =
                !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || c == '"');
            let plain = is_word && text == escaped(&text);
            let text = if plain { text } else { format!("{text:?}") };
            line.push_str(&format!(" {name}={text}"));
        }
        line.push('\n');
        return line;
    }
    let mut object = serde_json::Map::new();
    object.insert("time".into(), Json::from(time));
    object.insert("level".into(), Json::from(level));
    object.insert("event".into(), Json::from(event));
    for (name, value) in fields {
        object.insert((*name).into(), value.clone());
    }
    format!("{}\n", escaped_json(&Json::Object(object).to_string()))
}

fn plain_text(value: &Json) -> String {
    match value {
        Json::String(text) => text.clone(),
        Json::Array(many) if many.is_empty() => "-".into(),
        Json::Array(many) => many.iter().map(plain_text).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_calendar_times() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_827_696_789, "2000-02-29T12:34:56.789Z"),
            (951_868_800_000, "2000-03-01T00:00:00.000Z"),
            (1_767_225_599_999, "2025-12-31T23:59:59.999Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ] {
            let time = Timestamp::from_millisecond(ms).unwrap();
            assert_eq!(line(LogFormat::Text, time, "info", "x", &[]), format!("{text} info x\n"));
        }
    }

    #[test]
    fn text_fields_are_quoted_if_needed_and_json_fields_keep_their_type() {
        let fields: [Field<'_>; 4] = [
            ("node", "abc".into()),
            ("why", "a \"b\"\nc".into()),
            ("links", 3.into()),
            ("keys", vec!["a", "b"].into()),
        ];
        let hostile = line(
            LogFormat::Text,
            Timestamp::UNIX_EPOCH,
            "warn",
            "lost",
            &[("of", "\u{1b}[2J\u{202e}".into())],
        );
        assert!(hostile.ends_with(" of=\"\\u{1b}[2J\\u{202e}\"\n"), "{hostile}");
        let text = line(LogFormat::Text, Timestamp::UNIX_EPOCH, "warn", "lost", &fields);
        assert_eq!(
            text,
            "1970-01-01T00:00:00.000Z warn lost node=abc why=\"a \\\"b\\\"\\nc\" links=3 keys=a,b\n"
        );
        let object: Json = serde_json::from_str(&line(
            LogFormat::Json,
            Timestamp::UNIX_EPOCH,
            "info",
            "x",
            &fields,
        ))
        .unwrap();
        assert_eq!((&object["event"], &object["why"]), (&"x".into(), &"a \"b\"\nc".into()));
        assert_eq!((&object["links"], &object["keys"][1]), (&3.into(), &"b".into()));
    }
}
