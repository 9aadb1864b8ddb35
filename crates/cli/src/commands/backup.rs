//! `backup`: lets a running node copy what it holds into a file, or into object storage.

use std::io::{self, IsTerminal, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use knhk_mesh::storage::{aside, new_file};
use knhk_mesh_gateway::operations::GetStatus;
use tokio::time::{Instant, sleep};

use super::{absolute_path, until_interrupted};
use crate::control::backup::{self, Written};
use crate::control::link::Link;
use crate::control::socket;
use crate::failure::{Code, Failure};
use crate::flags::ConnectionFlags;
use crate::node::config::{self, NodeFlags};
use crate::node::node_yaml;
use crate::output::terminal::escaped_json;
use crate::output::{eprint, stdout};
use crate::s3::staging::Staged;
use crate::s3::{self, S3Flags};

const REDRAW_EVERY: Duration = Duration::from_millis(200);
/// After so long without progress, the node has as long again to answer a request.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Back up a running node to a new file or a bucket
    ///
    /// The file has the records of all members, the node's messages, the claims, the files and the
    /// node's key, so it is a secret. `knhk-mesh restore` needs nothing else. If the backup lacks
    /// something, it is kept, and the exit code is 3. The command takes as long as it needs, unless
    /// --timeout is given.
    ///
    /// With s3://BUCKET/PREFIX, the backup has all keys, is encrypted with the secret, and gets a
    /// new name under the prefix, which is printed. The section `backup` of the configuration makes
    /// such backups on a schedule.
    Backup(Backup),
}

#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// The new file, /dev/stdout or s3://BUCKET/PREFIX; an existing file is not overwritten
    file: PathBuf,
    /// Add the operator's key, if the node has it
    #[arg(long)]
    with_keys: bool,
    /// With s3://, the configuration with the section `backup` [default: $KNHK_MESH_CONFIG, else
    /// node.yaml in the data folder]
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    s3: S3Flags,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(crate) fn run(Command::Backup(backup): Command, json: bool) -> Result<(), Failure> {
    match s3::url(&backup.file) {
        Some(url) => to_bucket(&backup, url, json),
        None if backup.file == Path::new("/dev/stdout") => {
            backup.s3.refuse().and_then(|()| until_interrupted(to_stdout(backup)))
        }
        None => backup.s3.refuse().and_then(|()| until_interrupted(to_file(&backup, json))),
    }
}

/// The data folder. The node writes its copy there, and a hardened service may write nowhere else.
fn staging_folder(backup: &Backup, link: &Link) -> Result<PathBuf, Failure> {
    let folder = socket::named_folder(backup.connection.data_dir.as_deref()).unwrap_or_else(|| {
        link.socket.canonicalize().unwrap_or_else(|_| link.socket.clone()).with_file_name(".")
    });
    let folder = absolute_path(&folder)?;
    if link.socket.exists() && !folder.join("state.redb").exists() {
        let message = format!("{} is not the data folder of a node", folder.display());
        let help = "name it with --data-dir: the plain copy with the keys is written only there";
        return Err(Failure::new(Code::Usage, &message, help));
    }
    Ok(folder)
}

/// An upgrade begins with a backup, so the node may still run the older release.
fn link_for(connection: &ConnectionFlags) -> Result<Link, Failure> {
    Ok(Link::to(connection)?.accepting_older_node())
}

async fn to_stdout(backup: Backup) -> Result<(), Failure> {
    if io::stdout().is_terminal() {
        let help = "redirect it into a file, and run `kubectl exec` without -t";
        return Err(Failure::new(Code::Usage, &"a backup is not written to a terminal", help));
    }
    let folder = staging_folder(&backup, &link_for(&backup.connection)?)?;
    let staged = Staged::new(&folder, &std::process::id().to_string());
    let written = write(&backup, &staged.path()).await?;
    warn_of_secret(&backup, &written);

    let copy = |(mut file, _)| io::copy(&mut file, &mut io::stdout());
    staged.take().and_then(copy).and_then(|_| io::stdout().flush()).map_err(|why| {
        Failure::new(Code::Output, &format!("the backup is incomplete: {why}"), "back up again")
    })?;
    written.require_complete()
}

fn to_bucket(backup: &Backup, url: &str, json: bool) -> Result<(), Failure> {
    let link = link_for(&backup.connection)?;
    let folder = staging_folder(backup, &link)?;
    let file = config::named(backup.config.as_deref()).or_else(|| node_yaml::find(&folder));
    let config = config::load_with(file.as_deref(), &NodeFlags::default(), backup.s3.values())?;
    let (answer, written) = s3::back_up(link, &folder, url, &config.backup)?;
    if json {
        stdout::print_line(&answer)?;
        return written.require_complete();
    }

    if s3::has_operator_key(&folder) {
        eprint(&format!(
            "The backup contains the operator's key, so whoever has it and the secret controls the \
             mesh. To keep that key out of backups, {}.\n",
            s3::MOVE_OPERATOR_KEY
        ));
    }
    stdout::print_line(&answer["file"].as_str().unwrap_or_default())?;
    written.require_complete()
}

async fn to_file(backup: &Backup, json: bool) -> Result<(), Failure> {
    let written = write(backup, &backup.file).await?;
    if json {
        stdout::print_line(&escaped_json(&serde_json::json!(written.answer).to_string()))?;
    } else {
        warn_of_secret(backup, &written);
    }
    written.require_complete()
}

/// Lets the node write `file`, and shows the progress.
async fn write(backup: &Backup, file: &Path) -> Result<Written, Failure> {
    let file = absolute_path(file)?;
    let link = link_for(&backup.connection)?;
    // A node that does not answer now gets only the usual time.
    let status = link.call(GetStatus::new()).await?;

    let mut writing = link.clone();
    writing.connection.timeout.get_or_insert(Duration::MAX);
    tokio::select! {
        written = backup::write(&writing, &status, &file, backup.with_keys) => written,
        failure = show_progress(link, &file) => Err(failure),
    }
}

/// Shows how much the node has written beside `file`. Returns only if that stands still and the
/// node does not answer either.
async fn show_progress(mut link: Link, file: &Path) -> Failure {
    let style = ProgressStyle::with_template("{spinner} backing up: {bytes} written in {elapsed}");
    let style = style.unwrap_or_else(|_| ProgressStyle::default_spinner());
    let bar = ProgressBar::new_spinner().with_style(style).with_finish(ProgressFinish::AndClear);
    link.connection.timeout.get_or_insert(STALL_TIMEOUT);

    let mut size = 0;
    let mut changed = Instant::now();
    loop {
        sleep(REDRAW_EVERY).await;
        let before = size;
        size = new_file::temporaries_of(file).iter().map(|part| aside::size_of_all(part)).sum();
        bar.inc(u64::saturating_sub(size, before));
        if size != before {
            changed = Instant::now();
        } else if changed.elapsed() >= STALL_TIMEOUT {
            if let Err(failure) = link.json(GetStatus::new()).await {
                return failure;
            }
            changed = Instant::now();
        }
    }
}

fn warn_of_secret(backup: &Backup, written: &Written) {
    let operator = if written.answer.with_keys {
        ", and as the operator if the node has operator.key"
    } else {
        ", and as an admin if the node has operator.key"
    };
    let file = backup.file.display();
    eprint(&format!("{file} is a secret: whoever reads it can act as this node{operator}.\n"));
}
