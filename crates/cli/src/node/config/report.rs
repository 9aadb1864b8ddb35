//! Prints configurations and their errors.

use std::path::Path;

use knhk_mesh::config_file::{Diagnostic, Diagnostics, NodeConfig, Note, Origin};
use serde_json::json;

use crate::failure::{Failure, Local};
use crate::node::telemetry;
use crate::output::stdout::print;
use crate::output::terminal::escaped;

/// Prints the result of `config check`. `waits_for` is why `run` would not start on this machine.
pub(super) fn checked(
    file: &Path,
    config: &NodeConfig,
    waits_for: Option<Failure>,
    json: bool,
) -> Result<(), Failure> {
    let name = file.display().to_string();
    let mut notes = config.notes();
    notes.extend(telemetry::warnings(config).into_iter().map(|(name, why)| Note {
        path: None,
        message: format!("{name}: {why}"),
        origin: Origin::Environment(name),
    }));
    if json {
        let notes: Vec<_> = notes.iter().map(note_json).collect();
        let object = json!({
            "file": name,
            "topology": config.topology,
            "runnable": waits_for.is_none(),
            "not_runnable_because": waits_for.map(|why| why.to_string()),
            "notes": notes,
        });
        return print(&format!("{object}\n"));
    }
    let mut out = format!("{name}: ok, topology {}\n", config.topology);
    for Note { path, origin, message } in notes {
        let path = path.map_or(String::new(), |path| format!("{path} ({origin}): "));
        out.push_str(&format!("  note: {path}{}\n", escaped(&message)));
    }
    if let Some(why) = waits_for {
        out.push_str(&format!("  `run` would not start here: {}\n", escaped(&why.to_string())));
        out.push_str(&format!("  help: {}\n", escaped(&why.help)));
    }
    print(&out)
}

fn note_json(note: &Note) -> serde_json::Value {
    let (line, column) = note.origin.place().unzip();
    json!({
        "key": note.path, "origin": note.origin.layer(), "line": line, "column": column,
        "message": note.message,
    })
}

/// Prints the result of `config show`.
pub(super) fn shown(config: &NodeConfig, origin: bool, json: bool) -> Result<(), Failure> {
    if !json {
        return print(&config.to_yaml(origin));
    }
    let rows = config.rows();
    let settings = rows.iter().map(|row| {
        let (line, column) = row.origin.place().unzip();
        let from = match &row.origin {
            Origin::Environment(name) | Origin::Flag(name) => Some(name.as_str()),
            Origin::File(_) => config.file_of(&row.path),
            Origin::Default => None,
        };
        json!({
            "key": row.path, "value": row.value, "origin": row.origin.layer(), "from": from,
            "line": line, "column": column,
        })
    });
    let settings: Vec<_> = settings.collect();
    print(&format!("{}\n", json!({ "file": config.file, "settings": settings })))
}

impl From<Diagnostics> for Failure {
    fn from(refused: Diagnostics) -> Self {
        let file = &refused.file;
        let each = refused.list.iter().map(|one| diagnostic_json(file, one)).collect();
        let mut text = refused.to_string();
        let (message, help) = match refused.list.as_slice() {
            [one] => (format!("{}: {}", position(file, one), one.message), one.help.as_str()),
            all => {
                let message = format!("{} errors in the configuration {file}", all.len());
                text.push_str(&format!("\n{message}\n"));
                (message, "correct each; `knhk-mesh config check FILE` shows their lines")
            }
        };
        Failure::new(Local::BadConfiguration, &message, help).with_text(text).with_diagnostics(each)
    }
}

fn position(file: &str, one: &Diagnostic) -> String {
    match &one.origin {
        Origin::Default => file.to_owned(),
        Origin::File(place) => format!("{file}:{}:{}", place.line(), place.column()),
        other => other.to_string(),
    }
}

fn diagnostic_json(file: &str, one: &Diagnostic) -> serde_json::Value {
    let (line, column) = one.origin.place().unzip();
    json!({
        "code": one.code, "file": file, "line": line, "column": column,
        "origin": one.origin.to_string(), "message": one.message, "help": one.help,
    })
}
