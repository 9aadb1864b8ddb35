//! `backup`: lets a running node copy what it holds into a file, or into object storage.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use knhk_mesh::storage::{aside, new_file};
use knhk_mesh_gateway::operations::{BackUp, GetStatus};
use tokio::time::{Instant, sleep};

use super::{absolute_path, print_json, until_interrupted};
use crate::control::link::Link;
use crate::control::socket;
use crate::failure::{Code, Failure};
use crate::flags::ConnectionFlags;
use crate::node::config::{self, NodeFlags};
use crate::node::node_yaml;
use crate::output::formatting::counted;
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
    /// The file has the records of all members, the node's messages, the claims and the files. With
    /// --with-keys, `knhk-mesh restore` needs no other file of the data folder. The command
    /// takes as long as it needs, unless --timeout is given.
    ///
    /// With s3://BUCKET/PREFIX, the backup has the keys, is encrypted with the secret, and gets a
    /// new name under the prefix, which is printed. The section `backup` of the configuration makes
    /// such backups on a schedule.
    Backup(Backup),
}

#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// The new file, /dev/stdout or s3://BUCKET/PREFIX; an existing file is not overwritten
    file: PathBuf,
    /// Add the node's key, its membership, the operator's key and node.yaml. The file is then a
    /// secret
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
        None => backup
            .s3
            .refuse()
            .and_then(|()| until_interrupted(to_file(&backup, &backup.file, json))),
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
    to_file(&backup, &staged.path(), false).await?;
    let copy = |(mut file, _)| io::copy(&mut file, &mut io::stdout());
    staged.take().and_then(copy).and_then(|_| io::stdout().flush()).map_err(|why| {
        Failure::new(Code::Output, &format!("the backup is incomplete: {why}"), "back up again")
    })
}

fn to_bucket(backup: &Backup, url: &str, json: bool) -> Result<(), Failure> {
    let link = link_for(&backup.connection)?;
    let folder = staging_folder(backup, &link)?;
    let file = config::named(backup.config.as_deref()).or_else(|| node_yaml::find(&folder));
    let config = config::load_with(file.as_deref(), &NodeFlags::default(), backup.s3.values())?;
    let answer = s3::back_up(link, &folder, url, &config.backup)?;
    if json {
        return stdout::print_line(&answer);
    }
    if answer["complete"] == false {
        eprint(&format!(
            "The backup is incomplete: it lacks {}, and may lack claims or records. Follow what \
             `knhk-mesh status` says, start the holders of the files, and back up again.\n",
            counted(answer["files_missing"].as_u64().unwrap_or_default() as usize, "file")
        ));
    }
    warn_of_unmerged(answer["unmerged"].as_u64().unwrap_or_default());
    if s3::has_operator_key(&folder) {
        eprint(&format!(
            "The backup contains the operator's key, so whoever has it and the secret controls the \
             mesh. To keep that key out of backups, {}.\n",
            s3::MOVE_OPERATOR_KEY
        ));
    }
    stdout::print_line(&answer["file"].as_str().unwrap_or_default())
}

async fn to_file(backup: &Backup, file: &Path, json: bool) -> Result<(), Failure> {
    let file = absolute_path(file)?;
    let wanted = knhk_mesh_gateway::Backup::new(file.display().to_string(), backup.with_keys);
    let link = link_for(&backup.connection)?;
    let mut writing = link.clone();
    if link.connection.timeout.is_none() {
        // A node that does not answer now gets only the usual time.
        link.json(GetStatus::new()).await?;
        writing.connection.timeout = Some(Duration::MAX);
    }
    let answer = tokio::select! {
        answer = writing.json(BackUp::new(wanted)) => answer?,
        failure = show_progress(link, &file) => return Err(failure),
    };

    if json {
        return print_json(&answer);
    }
    eprint(&remarks(backup, answer.parse()?.claims.is_none()));
    if let lost @ 1.. = answer.parse()?.lost_tasks {
        eprint(&format!(
            "warning: the backup lacks {} that a damaged disk has lost. Keep earlier backups.\n",
            counted(lost as usize, "task")
        ));
    }
    if let missing @ 1.. = answer.parse()?.files_missing {
        eprint(&format!(
            "The backup lacks {}: start the holders, or raise `storage.file_quota_mib` on this \
             node, and back up again.\n",
            counted(missing as usize, "file")
        ));
    }
    warn_of_unmerged(answer.parse()?.unmerged);
    Ok(())
}

fn warn_of_unmerged(lines: u64) {
    if lines > 0 {
        eprint(&format!(
            "warning: the backup lacks the {} of unmerged.jsonl in the data folder. Run \
             `knhk-mesh leaders merge` with that file, delete it once all its lines are merged, \
             and back up again. Until then, keep a copy of it and of the folder `unmerged` with \
             the backup.\n",
            counted(lines as usize, "line")
        ));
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
