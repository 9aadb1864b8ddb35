//! `backup`: lets a running node copy what it holds into a file.

use std::fmt::Write as _;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use knhk_mesh_gateway::operations::BackUp;

use super::{absolute_path, print_json};
use crate::control::link::Link;
use crate::failure::Failure;
use crate::flags::Reach;
use crate::output::eprint;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Copy what a running node holds into a new file
    ///
    /// The file has the records of all members, the node's mail, and the claims. With --with-keys,
    /// `knhk-mesh restore` needs no other file of the data folder.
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
    let answer = Link::to(&backup.reach)?.json(request).await?;
    if json {
        return print_json(&answer);
    }
    // A node of release 0.1.0 never stores claims, and lacks the field.
    let lacks_claims = answer.parse()?.claims.is_none() && answer.text().contains("\"claims\":");
    eprint(&remarks(&backup, lacks_claims));
    Ok(())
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
