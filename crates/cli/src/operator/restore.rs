//! `restore`: fills the data folder of a stopped node from a backup, and names the commands that
//! follow. The node takes newer records from its peers when it starts.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use clap::Args;
use knhk_mesh::config_file::{FlagValue, NodeConfig, edit};
use knhk_mesh::identity::Signer;
use knhk_mesh::key_file::{self, KeyFileError};
use knhk_mesh::storage::StoreError;
use knhk_mesh::storage::backup::{self, Contents, Gaps, RestoreError, Trust};
use knhk_mesh::storage::text_file;
use serde_json::{Value, json};

use super::replaced::{Replaced, require_stopped};
use crate::control::{running, socket};
use crate::failure::{Code, Failure, Local};
use crate::node::config::{self, NodeFlags};
use crate::node::node_yaml;
use crate::output::eprint;
use crate::output::formatting::counted;
use crate::output::stdout;
use crate::output::terminal::escaped;
use crate::s3::staging::Staged;
use crate::s3::{self, S3Flags};

/// Options of `restore`.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The backup file, /dev/stdin, s3://BUCKET/PREFIX for its newest backup, or one object
    file: PathBuf,
    /// Data folder of the node [default: $KNHK_MESH_DATA_DIR, else from the configuration]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Key file of the node [default: DIR/node.key]
    #[arg(long, value_name = "FILE")]
    identity: Option<String>,
    /// The node's configuration [default: $KNHK_MESH_CONFIG, else none]
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Let the node write at once. Use it only if no peer has newer records of this node: they
    /// would be lost
    #[arg(long)]
    newest: bool,
    /// Move what the stopped node has stored into DIR/replaced-TIME first
    #[arg(long)]
    replace: bool,
    /// Take only the tasks and claims, for `leaders recover`. The stopped node keeps its values
    #[arg(long, conflicts_with_all = ["newest", "replace"])]
    queues: bool,
    #[command(flatten)]
    s3: S3Flags,
}

/// Runs `restore`.
pub(crate) fn run(restore: &Restore, json: bool) -> Result<(), Failure> {
    let flag = |key, flag, text: &Option<String>| {
        text.as_ref().map(|text| FlagValue::new(key, flag, text))
    };
    let flags = [
        flag("node.data_dir", "--data-dir", &restore.data_dir),
        flag("node.identity", "--identity", &restore.identity),
    ];
    let flags = flags.into_iter().flatten().chain(restore.s3.values());
    let config = config::load_with(restore.config.as_deref(), &NodeFlags::default(), flags)?;
    let folder = config.node.data_dir.clone().or_else(socket::default_data_dir);
    let is_piped = restore.file == Path::new("/dev/stdin");
    let staged =
        is_piped.then(|| from_stdin(folder.as_deref().ok_or_else(no_folder)?)).transpose()?;
    let source = staged.as_ref().map_or_else(|| restore.file.clone(), Staged::path);
    let from_plain = if restore.queues { queues_from_file } else { from_file };
    if s3::url(&source).is_none() && !s3::is_encrypted(&source) {
        return from_plain(restore, &config, (&source, json!({})), json);
    }
    let folder = folder.ok_or_else(no_folder)?;
    // Check this before the download, which may take long.
    if !restore.queues
        && !replaces(restore, &folder)
        && folder.join("state.redb").symlink_metadata().is_ok()
    {
        return Err(occupied(&folder));
    }
    s3::restore(&source, &folder, &config.backup, |file, origin| {
        if !json {
            eprint(&where_from(&origin));
        }
        from_plain(restore, &config, (file, origin), json)
    })
}

/// A restore that was interrupted near its end has left a store, which the next one replaces.
fn replaces(restore: &Restore, folder: &Path) -> bool {
    restore.replace || (backup::is_restoring_all(folder) && folder.join("state.redb").exists())
}

/// Copies standard input into `folder`, because a backup is not read in order.
fn from_stdin(folder: &Path) -> Result<Staged, Failure> {
    let mut staged = Staged::new(folder, "stdin");
    let copied = staged.create().and_then(|mut file| io::copy(&mut io::stdin(), &mut file));
    match copied {
        Ok(0) => {
            let help = "redirect the backup into this command, and run `kubectl exec` with -i";
            Err(Failure::new(Code::Usage, &"standard input is empty", help))
        }
        Ok(_) => Ok(staged),
        Err(why) => {
            let message = format!("cannot copy the backup into {}: {why}", folder.display());
            Err(Failure::new(Local::DataDir, &message, "choose a folder with enough free space"))
        }
    }
}

/// Says which backup was taken, and why it was not a newer one.
fn where_from(origin: &Value) -> String {
    let name = |url: &Value| url.as_str().map(escaped);
    let skipped = origin["skipped"].as_array().into_iter().flatten().filter_map(name);
    let skipped =
        skipped.map(|url| format!("warning: {url} is damaged or forged, and was skipped\n"));
    let from = name(&origin["from"]).map(|url| format!("Restoring {url}\n"));
    skipped.chain(from).collect()
}

fn no_folder() -> Failure {
    let message = "the data folder of the node is not known";
    let help = "give --data-dir DIR, or the node's configuration with -c FILE";
    Failure::new(Code::Usage, &message, help)
}

/// Only a backup with keys goes into the default folder. One that cannot be read may have them.
fn no_folder_for(file: &Path) -> Failure {
    match backup::inspect(file) {
        Ok(_) => no_folder(),
        Err(unreadable) => refused(&unreadable),
    }
}

fn occupied(folder: &Path) -> Failure {
    let message = format!("{} holds a node already", folder.display());
    let help =
        "restore into an empty folder with --data-dir DIR, or add --replace; nothing was changed";
    Failure::new(Code::Conflict, &message, help)
}

/// Restores the plain backup `file`. `origin` has further fields for the result in JSON.
fn from_file(
    restore: &Restore,
    config: &NodeConfig,
    (file, origin): (&Path, Value),
    json: bool,
) -> Result<(), Failure> {
    // Whatever is wrong with the file is reported below.
    let contents = backup::inspect(file).ok().flatten();
    let has_keys = contents.is_some_and(|contents| contents.has_keys);
    let folder = match &config.node.data_dir {
        Some(folder) => folder.clone(),
        None if has_keys => socket::default_data_dir().ok_or_else(no_folder)?,
        None => return Err(no_folder_for(file)),
    };
    let trust = if restore.newest { Trust::Newest } else { Trust::AskPeers };
    let key = config.key_file().unwrap_or_else(|| folder.join(key_file::KEY_FILE));
    if let Some(contents) = contents.filter(|contents| contents.has_keys) {
        require_same_node(config, &contents)?;
    }
    let replaced =
        replaces(restore, &folder).then(|| Replaced::begin(&folder, file)).transpose()?;
    let restored = if has_keys {
        let whole = backup::restore_with_keys(file, &folder, trust);
        whole.map(|contents| (contents.node, contents.own))
    } else {
        let node = key_file::load(&key).map_err(|error| no_key(&error, file))?.node_id();
        config.restore(file, &folder, node, trust).map(|own| (node, own))
    };
    let (node, own) = restored.map_err(|error| match error {
        RestoreError::Exists { .. } | RestoreError::Copy(StoreError::Foreign { .. })
            if has_keys && !restore.replace =>
        {
            occupied(&folder)
        }
        _ => refused(&error),
    })?;
    let kept = replaced.and_then(Replaced::keep);
    if !json && let Some(kept) = kept {
        eprint(&format!("The former files, with all later values, are in {}.\n", kept.display()));
    }
    if let Some(twin) = running::twin_of(&folder)
        && !json
    {
        eprint(&format!("warning: {twin}\n"));
    }
    let flag = running::selecting_flag(&socket::in_folder(&folder));
    let start = match &config.file {
        Some(file) => format!("knhk-mesh run -c {file}{flag}"),
        None => format!("knhk-mesh up{flag}"),
    };
    let recover = format!("knhk-mesh leaders recover --yes{flag}");
    let (records, asks) = (own.records, !restore.newest);
    if json {
        let mut result = json!({
            "node": node.to_string(),
            "records": records,
            "incarnation": own.incarnation.0,
            "asks_peers": asks,
            "claims": contents.and_then(|contents| contents.claims),
            "with_keys": has_keys,
            "start": start,
            "recover": recover,
        });
        for (name, value) in origin.as_object().into_iter().flatten() {
            result[name] = value.clone();
        }
        stdout::print_line(&result)?;
        return require_complete(contents, &origin);
    }
    stdout::print_line(&what_is_restored(&node.to_string(), records, asks))?;
    eprint(&what_is_next(contents, &start, &recover));
    if has_keys && config.file.is_none() {
        eprint(&what_is_missing(&folder).unwrap_or_default());
    }
    require_complete(contents, &origin)
}

/// The node starts with the key that `--identity` names, and not with that of the backup.
fn require_same_node(config: &NodeConfig, contents: &Contents) -> Result<(), Failure> {
    let Some(file) = &config.node.identity else { return Ok(()) };
    if key_file::load(file).is_ok_and(|key| key.node_id() != contents.node) {
        let message = format!("the backup belongs to another node than {}", file.display());
        let help = "name the key of that node, or none: the backup has it";
        return Err(Failure::new(Code::Conflict, &message, help));
    }
    Ok(())
}

/// Fails if the backup that was restored lacks something.
fn require_complete(contents: Option<Contents>, origin: &Value) -> Result<(), Failure> {
    let gaps = contents.as_ref().map_or_else(Gaps::default, Contents::gaps);
    // An object of 0.1.6 or before shows most gaps only in its name.
    let is_named_so = origin["from"].as_str().is_some_and(|it| it.ends_with("-incomplete.backup"));
    let message = match (gaps.is_empty(), is_named_so) {
        (true, false) => return Ok(()),
        (true, true) => "the backup was restored, but may lack claims, tasks or values".into(),
        (false, _) => format!("the backup was restored, but lacks {gaps}"),
    };

    let mut help = "the node can start, and gets what its peers still have".to_owned();
    if let Some(url) = origin["last_complete"].as_str() {
        help += &format!(". The last complete backup is {}", escaped(url));
    }
    Err(Failure::new(Code::Unavailable, &message, &help))
}

/// Like [`from_file`], for `--queues`.
fn queues_from_file(
    _: &Restore,
    config: &NodeConfig,
    (file, mut result): (&Path, Value),
    json: bool,
) -> Result<(), Failure> {
    let folder = config.node.data_dir.clone().or_else(socket::default_data_dir);
    let folder = folder.ok_or_else(no_folder)?;
    let conflict = |message: &str, help| Err(Failure::new(Code::Conflict, &message, help));
    require_stopped(&folder)?;
    if !folder.join("state.redb").exists() {
        return conflict("the data folder has no node", "restore all, without --queues");
    }
    let contents = backup::inspect(file).map_err(|error| refused(&error))?;
    let Some(Contents { node, claims: Some(claims), .. }) = contents else {
        return conflict("the backup has no claims and no queues", "use another backup");
    };
    let key = config.key_file().unwrap_or_else(|| folder.join(key_file::KEY_FILE));
    if key_file::load(&key).map_err(|error| no_key(&error, file))?.node_id() != node {
        return conflict(
            "the backup belongs to another node",
            "restore it at the node that made it",
        );
    }

    backup::restore_queues(file, &folder).map_err(|error| refused(&error))?;

    let flag = running::selecting_flag(&socket::in_folder(&folder));
    let recover = format!("knhk-mesh leaders recover --yes{flag}");
    if json {
        result["node"] = node.to_string().into();
        result["claims"] = claims.into();
        result["recover"] = recover.into();
        stdout::print_line(&result)?;
        return require_complete(contents, &result);
    }
    stdout::print_line(&format!(
        "The queues and claims of the backup are restored, and are used unless a member has a \
         newer copy. Start the node, and if tasks are stopped, run:\n\n  {recover}"
    ))?;
    require_complete(contents, &result)
}

fn what_is_restored(node: &str, records: u64, asks: bool) -> String {
    let records = counted(records as usize, "record");
    let next = if asks { "; at its start, the node takes newer ones from its peers" } else { "" };
    format!("node {node} restored, with {records} of its own{next}")
}

fn what_is_next(contents: Option<Contents>, start: &str, recover: &str) -> String {
    let claims = match contents.and_then(|contents| contents.claims) {
        Some(count) => format!(
            "The backup has the queues and {}. A recovery begins with the newest copy that it \
             reaches, and other copies are merged when their nodes return. If no newer one is \
             left, tasks that were added since the backup are lost. Those that were done since \
             can run again, unless the recovery reaches a newer copy.",
            counted(count as usize, "claim")
        ),
        None => {
            "The backup has no claims and no queues. If they are lost, finished work can run again."
                .into()
        }
    };
    let files = match contents.map_or(0, |contents| contents.files) {
        0 => String::new(),
        files => format!("Files in the backup, counting equal ones once: {files}.\n"),
    };
    let when = match contents.is_some_and(|contents| contents.was_alone) {
        true => {
            "It was the only member. Only if no other has joined since the backup, let it write \
             and claim again:"
        }
        false => {
            "Start the other members too. Then wait a minute, unless this node was the only \
             voter. Only if claims and tasks still fail, run this once. Except on a single voter \
             or one of its learners, it needs an admin, or operator.key in the folder or with \
             --key:"
        }
    };
    format!("\nStart the node:\n\n  {start}\n\n{when}\n\n  {recover}\n\n{files}{claims}\n")
}

/// Names the files outside the data folder that the node had, and that no backup holds.
fn what_is_missing(folder: &Path) -> Option<String> {
    let Some(Ok(options)) = node_yaml::find(folder).map(text_file::read) else {
        return Some("If the node ran with a configuration, add it to the start: -c FILE\n".into());
    };
    let missing = |key| {
        let file = folder.join(edit::get(&options, key)?.as_str()?);
        (!file.exists()).then(|| file.display().to_string())
    };
    let key = missing("node.identity").map(|file| {
        let restored = folder.join(key_file::KEY_FILE);
        format!("Before the start, copy {} to {file}.\n", restored.display())
    });
    let others = [
        "extends",
        "node.certificate",
        "mesh.ca_file",
        "backup.secret_file",
        "backup.credentials_file",
    ];
    let others = others.into_iter().filter_map(missing);
    let others = others.map(|file| format!("Before the start, put {file} back.\n"));
    Some(key.into_iter().chain(others).collect())
}

fn no_key(error: &KeyFileError, file: &Path) -> Failure {
    // The keys may be in a backup that cannot be read.
    if let Err(unreadable) = backup::inspect(file) {
        return refused(&unreadable);
    }
    match error {
        KeyFileError::Io { source, .. } if source.kind() == ErrorKind::NotFound => {
            let help = "put the key file of the node back first: this backup has no key";
            Failure::new(Code::NotFound, error, help)
        }
        _ => Failure::new(Local::Identity, error, "repair the key file of the node"),
    }
}

fn refused(error: &RestoreError) -> Failure {
    match error {
        RestoreError::Exists { .. } => {
            let help = "stop the node and move the file away, then try again; nothing was changed";
            Failure::new(Code::Conflict, error, help)
        }
        RestoreError::Copy(StoreError::Unusable { reason, .. })
            if reason.kind() == ErrorKind::NotFound =>
        {
            let help = "give a file that `knhk-mesh backup` wrote";
            Failure::new(Code::NotFound, error, help)
        }
        RestoreError::Copy(StoreError::Foreign { .. }) => {
            let help = "the backup belongs to another node or mesh: give the key (--identity) and \
                        the configuration (-c) of that node";
            Failure::new(Code::Conflict, error, help)
        }
        RestoreError::Copy(StoreError::Damaged { reason, .. }) => {
            let message = format!("the file is damaged or is not a backup: {reason}");
            let help = "use another backup; without one, a node that has its key takes its records \
                        back from its peers";
            Failure::new(Local::Damaged, &message, help)
        }
        RestoreError::Copy(_) => Failure::new(Local::Backup, error, "nothing was changed"),
        _ => Failure::new(Local::DataDir, error, "choose a folder that this user can write to"),
    }
}
