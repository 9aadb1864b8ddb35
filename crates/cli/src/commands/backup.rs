//! `backup`.

use std::fmt::Write as _;

use knhk_mesh_gateway::{Method, Request};
use serde_json::{Value as Json, json};

use super::absolute_path;
use super::args::Backup;
use crate::failure::Failure;

pub(super) fn request(backup: &Backup) -> Result<Request, Failure> {
    let mut wanted = json!({ "file": absolute_path(&backup.file)? });
    // A node of an older release refuses the field, also if it is false.
    if backup.with_keys {
        wanted["with_keys"] = true.into();
    }
    Ok(Request::new(Method::POST, "/v1/backup").json(&wanted))
}

/// What a person has to know about the file.
pub(super) fn remarks(backup: &Backup, answer: &Json) -> String {
    let mut text = String::new();
    // Writing to a string cannot fail.
    if backup.with_keys {
        let _ = writeln!(
            text,
            "{} is a secret: whoever reads it can act as this node, and as the operator if the \
             node has operator.key.",
            backup.file.display()
        );
    }
    if answer.get("claims").is_some_and(Json::is_null) {
        text += "The backup has no claims, because no leader answered. If this mesh uses claims, \
                 back up again when `knhk-mesh claims` works.\n";
    }
    text
}
