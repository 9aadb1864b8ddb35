//! `backup`: lets a running node copy what it holds into a file.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use knhk_mesh_gateway::operations::{BackUp, ListFiles};

use super::{absolute_path, print_json};
use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::{InScope, Reach, ScopeFlag};
use crate::output::eprint;
use crate::output::words::counted;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Copy what a running node holds into a new file
    ///
    /// The file has the records of all members, the node's mail, the claims and the files. With
    /// --with-keys, `knhk-mesh restore` needs no other file of the data folder. If the mesh has
    /// files, the command takes as long as it needs, unless --timeout is given.
    Backup(Backup),
}

#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// The new file; an existing one is not overwritten
    file: PathBuf,
    /// Add the node's key, its membership, the operator's key and node.yaml. The file is then a
    /// secret
    #[arg(long)]
    with_keys: bool,
    #[command(flatten)]
    reach: Reach,
}

pub(crate) async fn run(Command::Backup(backup): Command, json: bool) -> Result<(), Failure> {
    let file = absolute_path(&backup.file)?.display().to_string();
    let request = BackUp::new(knhk_mesh_gateway::Backup::new(file, backup.with_keys));
    let mut link = Link::to(&backup.reach)?;
    let spinner = match link.reach.timeout.is_none() && has_files(&backup.reach).await? {
        true => ProgressBar::new_spinner().with_message("copying the files"),
        false => ProgressBar::hidden(),
    };
    if !spinner.message().is_empty() {
        link.reach.timeout = Some(Duration::MAX);
        spinner.enable_steady_tick(Duration::from_millis(100));
    }
    let answer = link.json(request).await;
    spinner.finish_and_clear();
    let answer = answer?;
    if json {
        return print_json(&answer);
    }
    // A node of release 0.1.0 never stores claims, and lacks the field.
    let lacks_claims = answer.parse()?.claims.is_none() && answer.text().contains("\"claims\":");
    eprint(&remarks(&backup, lacks_claims));
    if let missing @ 1.. = answer.parse()?.files_missing {
        eprint(&format!(
            "The backup lacks {}: start the holders, or raise `storage.file_quota_mib` on this \
             node, and back up again.\n",
            counted(missing as usize, "file")
        ));
    }
    Ok(())
}

async fn has_files(reach: &Reach) -> Result<bool, Failure> {
    for scope in [ScopeFlag::Mesh, ScopeFlag::Region] {
        let link = Link::in_scope(&InScope { scope, reach: reach.clone() })?;
        match link.call(ListFiles::new().limit(1_usize)).await {
            // A node of release 0.1.0 has none.
            Err(why) if why.is(Code::NoSuchPath) => break,
            Ok(files) if files.is_empty() => {}
            found => return found.map(|_| true),
        }
    }
    Ok(false)
}

/// What a person has to know about the file.
fn remarks(backup: &Backup, lacks_claims: bool) -> String {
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
    if lacks_claims {
        text += "The backup has no claims, because no leader answered. If this mesh uses claims, \
                 back up again when `knhk-mesh claims` works.\n";
    }
    text
}
