//! `file put`, `get`, `list` and `del`. The command reads and writes the paths itself, and the node
//! only sees bytes.

mod get;
mod put;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::HumanBytes;
use knhk_mesh_gateway::files::File;
use knhk_mesh_gateway::operations::{DeleteFile, ListFiles};

use super::{show, show_nothing, until_timeout};
use crate::control::link::Link;
use crate::control::transfer::list_normalized;
use crate::failure::{Failure, Local};
use crate::flags::{InScope, duration};
use crate::output::formatting::{address, age, seconds_until};
use crate::output::table::{Column, in_columns};
use crate::output::{bar, eprint};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Store a file in the mesh
    ///
    /// Returns when a second permanent member has a copy, or says that there is only one. A file of
    /// the same name is replaced. Without --timeout, it takes as long as it needs.
    Put(Put),
    /// Fetch a file from any node that holds it
    ///
    /// Every byte is verified, and PATH is replaced only when the file is complete. After an
    /// interruption, the same command resumes the download. Without --timeout, it takes as long as
    /// it needs.
    Get(Get),
    /// List the files whose names begin with a prefix
    List(List),
    /// Delete a file at every node
    Del(Del),
}

#[derive(Debug, Args)]
pub(crate) struct Put {
    /// The name of the file in the mesh
    name: String,
    /// The file on this machine; - reads standard input to its end
    path: PathBuf,
    /// Delete the file after this time, such as 7d
    #[arg(long, value_name = "D", value_parser = duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    at: InScope,
}

#[derive(Debug, Args)]
pub(crate) struct Get {
    /// The name of the file in the mesh
    name: String,
    /// Where to write it; - is standard output
    path: PathBuf,
    #[command(flatten)]
    at: InScope,
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// Prefix of the names [default: all files]
    prefix: Option<String>,
    #[command(flatten)]
    at: InScope,
}

#[derive(Debug, Args)]
pub(crate) struct Del {
    /// The name of the file in the mesh
    name: String,
    #[command(flatten)]
    at: InScope,
}

pub(crate) async fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        Command::Put(put) => {
            let link = Link::in_scope(&put.at)?;
            until_timeout(&link, put::run(&link, &put, json)).await.map_err(|mut why| {
                if why.is(Local::Timeout) {
                    why.help = "the file may still be stored. `knhk-mesh status` shows whether \
                                the node is ready; if it is, use a longer --timeout"
                        .into();
                }
                why
            })
        }
        Command::Get(get) => {
            let link = Link::in_scope(&get.at)?;
            until_timeout(&link, get::run(&link, &get, json)).await
        }
        Command::List(List { prefix, at }) => {
            let (link, prefix) = (Link::in_scope(&at)?, super::checked_prefix(prefix)?);
            show(&link, ListFiles::new().prefix(&*prefix), json, |files| table(&files)).await?;
            if json || prefix.is_ascii() {
                Ok(())
            } else {
                report_other_unicode_forms(&link, &prefix).await
            }
        }
        Command::Del(Del { name, at }) => {
            let link = Link::in_scope(&at)?;
            show_nothing(&link, DeleteFile::new(name.as_str()), json).await?;
            if name.starts_with("tasks/")
                && crate::control::transfer::find(&link, &name).await?.is_some()
            {
                eprint(
                    "this belongs to a task, and stays until `knhk-mesh task clear` forgets that\n",
                );
            }
            Ok(())
        }
    }
}

/// Names the files that `prefix` misses only because of the Unicode form of its accents.
async fn report_other_unicode_forms(link: &Link, prefix: &str) -> Result<(), Failure> {
    let files = list_normalized(link, prefix).await?;
    for file in files.iter().filter(|file| !file.name.starts_with(prefix)) {
        let name = crate::output::terminal::escaped(&file.name);
        eprint(&format!("(in another Unicode form: {name})\n"));
    }
    Ok(())
}

fn is_dash(path: &Path) -> bool {
    path.as_os_str() == "-"
}

fn table(files: &[File]) -> String {
    if files.is_empty() {
        return String::new();
    }
    let row = |file: &File| {
        let left = |at| knhk_mesh::in_words(Duration::from_secs(seconds_until(at).max(2)));
        [
            file.name.clone(),
            HumanBytes(file.size).to_string(),
            address(file.agent.as_deref(), file.author_name.as_deref(), &file.author),
            age(file.at_ms),
            file.expires_ms.map_or_else(|| "never".into(), |at| format!("in {}", left(at))),
            if file.holders.is_empty() { "none".into() } else { file.holders.join(", ") },
        ]
    };
    let titles = ["NAME", "SIZE", "AUTHOR", "AGE", "EXPIRES", "COPIES"].map(String::from);
    let rows: Vec<_> = [titles].into_iter().chain(files.iter().map(row)).collect();
    let left = Column::LEFT;
    in_columns([left, Column::RIGHT, left, left, left, left], &rows)
}
