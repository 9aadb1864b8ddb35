//! `file put`: sends a file or standard input to the node, and waits for its second copy.

use std::fs;
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use indicatif::ProgressBar;
use knhk_mesh_gateway::files::File;

use super::{Put, bar, is_dash};
use crate::commands::{print_json, without_controls};
use crate::control::link::Link;
use crate::control::source::Source;
use crate::control::transfer::{self, find};
use crate::failure::Failure;
use crate::output::eprint;

/// How often the progress of the second copy is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn run(link: &Link, put: &Put, json: bool) -> Result<(), Failure> {
    let path = put.path.display().to_string();
    let source = open(&put.path).map_err(|error| transfer::unreadable(&path, &error))?;
    let bar = bar("storing", source.size());
    let shown = bar.clone();
    let progress = move |read| shown.set_position(read);
    let answer = tokio::select! {
        answer = transfer::upload(link, (&put.name, put.ttl), (source, &path), progress) => answer,
        () = show_copy(link, &put.name, &bar) => return Err(Failure::interrupted()),
    };
    bar.finish_and_clear();
    let (answer, warnings) = answer?;
    for warning in warnings {
        eprint(&format!("warning: {warning}\n"));
    }
    if json {
        return print_json(&answer);
    }
    let File { holders, shortfall, .. } = without_controls(&answer)?;
    if let Some(why) = shortfall
        && let Some(holder) = holders.first()
    {
        eprint(&format!(
            "warning: there is only one copy, at {holder}: {why}. Another is made as soon as a \
             member takes it.\n"
        ));
    }
    Ok(())
}

fn open(path: &Path) -> io::Result<Source> {
    if !is_dash(path) {
        return Source::new(fs::File::open(path)?);
    }
    if io::stdin().is_terminal() {
        eprint("(reading from the terminal; Ctrl-D ends the file)\n");
    }
    Source::new(io::stdin().as_fd().try_clone_to_owned()?.into())
}

/// Lets the bar follow the second copy as soon as there is one. Never returns.
async fn show_copy(link: &Link, name: &str, bar: &ProgressBar) {
    let mut is_copying = false;
    while !bar.is_hidden() {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Ok(Some(File { copied: Some(copied), size, .. })) = find(link, name).await {
            if !std::mem::replace(&mut is_copying, true) {
                bar.set_style(super::bar("", Some(size)).style());
                bar.set_message("copying");
                bar.set_length(size);
                bar.reset();
            }
            bar.set_position(copied);
        }
        bar.tick();
    }
    std::future::pending::<()>().await;
}
