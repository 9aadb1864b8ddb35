//! The tools `file_put` and `file_get`. They refuse paths outside the agent's working folder,
//! hidden ones such as `.env` or `.git`, and a node's data folder or keys, because the call may
//! result from a prompt injection by a peer.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Seek, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use hyper::body::Bytes;
use knhk_mesh_gateway::operations::{ListFiles, PutFile};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, mkdirat, openat};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::access::Needs;
use super::answer::{Answer, MAX_ITEMS, Page, refuse_pattern};
use super::caller::Owner;
use super::secrets;
use super::seen::{self, MAX_TRIES, Shared, UNCHECKED};
use super::session::Session;
use super::tool::{Call, Tool};
use super::workspace::{Located, START_IN_PROJECT, Workspace, expand};
use crate::coding_agent::project::resolve;
use crate::coding_agent::reservations::{Wanted, add_claims, conflicts};
use crate::control::claimant::{PathSet, random_nonce};
use crate::control::link::Link;
use crate::control::source::Source;
use crate::control::transfer;
use crate::failure::{Code, Failure};
use crate::output::formatting::address;
use crate::process::spawn_blocking;
use crate::replace::Target;

pub(super) fn tools() -> Vec<Tool> {
    let put = "Shares a file of your working folder under a name. To replace one, get it first.";
    let get = "Saves a shared file in your working folder, or without `path` lists shared files.";
    vec![
        Tool::new("file_put", put, file_put)
            .needs(Needs::Right(knhk_mesh::Verb::Write))
            .idempotent(),
        Tool::new("file_get", get, file_get).idempotent(),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Put {
    /// The name in the mesh.
    name: String,
    path: String,
    /// How long to keep it (default: until it is deleted).
    days: Option<u16>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Get {
    /// The name in the mesh, or the start of the names to list.
    #[serde(default)]
    name: String,
    /// Where to save it. A file that is there is replaced.
    #[serde(default)]
    path: String,
}

fn unusable(path: &str, error: impl Into<io::Error>) -> Failure {
    let error = error.into();
    let code = match error.kind() {
        io::ErrorKind::NotFound => Code::NotFound,
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Code::DiskFull,
        _ => Code::Usage,
    };
    Failure::new(code, &format!("cannot use {path:?}: {error}"), "name a plain file in your folder")
}

fn off_limits(path: &str, why: &str) -> Failure {
    let help = "these tools never read or replace keys or the secrets of a node; use another file";
    Failure::new(Code::Usage, &format!("{path:?} {why}"), help)
}

/// Runs work on the file `path` that blocks on the disk.
async fn on_disk<T: Send + 'static>(
    path: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Failure> {
    let done = spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(io::Error::other(error))).map_err(|error| unusable(path, error))
}

fn open(folder: &OwnedFd, name: &OsString) -> io::Result<fs::File> {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(openat(folder, name, flags, Mode::empty())?.into())
}

/// Returns `file`, unless it holds a secret of a node.
async fn without_secrets(link: &Link, path: &str, file: fs::File) -> Result<fs::File, Failure> {
    if secrets::is_private_link(&file).map_err(|error| unusable(path, error))? {
        return Err(off_limits(path, "is a hard link to a private file, which may be a node's"));
    }
    let own = link.socket.with_file_name("");
    match on_disk(path, move || Ok((secrets::contains_secret(&file, &own)?, file))).await? {
        (true, _) => Err(off_limits(path, "contains a private key, or the token of a node")),
        (false, file) => Ok(file),
    }
}

/// Opens the parent folder of `path`, and returns it with the file name. Symbolic links are
/// resolved first and never followed afterwards, so one that is created meanwhile cannot lead
/// outside.
fn locate(
    workspace: &Workspace,
    path: &str,
    may_create: bool,
) -> Result<(OwnedFd, OsString), Failure> {
    let refused = |why: &str| {
        let help =
            "use a file inside your working folder whose path has no name with a leading dot";
        Failure::new(Code::Usage, &format!("{path:?} {why}"), help)
    };
    if workspace.is_unknown() {
        let here = workspace.folder.display();
        let message = format!("your project is not known, because this server runs in {here}");
        return Err(Failure::new(Code::Usage, &message, START_IN_PROJECT));
    }

    let whole = resolve(&workspace.folder, &expand(path));
    let root = workspace.folder_around(&whole);
    let root = root.ok_or_else(|| refused("is outside your working folder"))?;
    if Workspace::is_hidden(root, &whole) {
        return Err(refused("is hidden"));
    }
    if let Some(folder) = secrets::node_folder_of(&whole) {
        let why = format!("is in {}, which has the keys and data of a node", folder.display());
        return Err(off_limits(path, &why));
    }

    let mut parts = whole.iter().skip(root.iter().count()).collect::<Vec<_>>().into_iter();
    let name = parts.next_back().ok_or_else(|| refused("is a folder"))?;
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut folder =
        openat(CWD, root, flags, Mode::empty()).map_err(|error| unusable(path, error))?;
    for part in parts {
        if may_create {
            // If the folder is missing after this, opening it says so.
            let _ = mkdirat(&folder, part, Mode::from(0o777));
        }
        folder =
            openat(&folder, part, flags, Mode::empty()).map_err(|error| unusable(path, error))?;
    }
    match rustix::fs::statat(&folder, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(there) if FileType::from_raw_mode(there.st_mode) != FileType::RegularFile => {
            Err(refused("is not a regular file"))
        }
        _ => Ok((folder, name.to_owned())),
    }
}

/// Returns the hash of the file that putting `file` as `name` replaces, or `none`. Fails if that
/// would destroy a content that the caller has not got.
async fn replaced_hash(
    call: &Call,
    name: &str,
    path: &str,
    file: &fs::File,
) -> Result<String, Failure> {
    let Some(old) = transfer::find(&call.session.link, name).await? else {
        return Ok("none".into());
    };
    if seen::was_known(call, Shared::File(name.into()), &old.hash) {
        return Ok(old.hash);
    }

    let file = rewound(file).map_err(|error| unusable(path, error))?;
    let hash_file = move || Ok(blake3::Hasher::new().update_reader(&file)?.finalize());
    if on_disk(path, hash_file).await?.to_string() == old.hash {
        return Ok(old.hash);
    }

    let message = format!("the shared file {name:?} has a content that you have not read");
    let help = "nothing was written: use another name, or save it with file_get and merge it first";
    Err(Failure::new(Code::PreconditionFailed, &message, help))
}

/// Another handle of `file`, at its start.
fn rewound(file: &fs::File) -> io::Result<fs::File> {
    let mut file = file.try_clone()?;
    file.rewind()?;
    Ok(file)
}

async fn file_put(call: Call, Put { name, path, days }: Put) -> Answer {
    let session = &call.session;
    session.access.require_write(&name)?;

    let (folder, last) = locate(&Workspace::find(&session.roots).await?, &path, false)?;
    let file = open(&folder, &last).map_err(|error| unusable(&path, error))?;
    let file = without_secrets(&session.link, &path, file).await?;
    let ttl_ms = days.filter(|days| *days > 0).map(|days| u64::from(days) * 86_400_000);

    let mut is_local = !seen::has_voters(session).await?;
    let mut tries = 0;
    let (file, warnings) = loop {
        let replaces = replaced_hash(&call, &name, &path, &file).await?;
        let request = PutFile::new(name.as_str(), Bytes::new());
        let request = request.ttl_ms(ttl_ms).replaces(replaces).local(is_local);
        let source =
            rewound(&file).and_then(Source::new).map_err(|error| unusable(&path, error))?;

        let upload =
            transfer::upload_with(&session.link, (&name, request), (source, &path), |_| ());
        tries += 1;
        match upload.await {
            Err(why) if seen::lacks_voters(&why) && !is_local => is_local = true,
            // The node has the other file now, so the next try decides about that one.
            Err(why) if why.is(Code::PreconditionFailed) && tries < MAX_TRIES => {}
            result => break result?,
        }
    };
    let file = file.parse()?;
    seen::show(&call, vec![(Shared::File(name), file.hash)]);

    let mut answer = json!({ "saved": true, "bytes": file.size, "copies": file.holders.len() });
    if is_local {
        answer["help"] = UNCHECKED.into();
    }
    if !warnings.is_empty() {
        answer["warning"] = warnings.join("; ").into();
    }
    Ok(answer)
}

/// A file that is not complete yet. It is removed when a call fails or is cancelled.
struct PartialFile {
    folder: OwnedFd,
    name: String,
}

impl PartialFile {
    /// Hard links are not preserved, because another one may lie outside the working folder.
    fn target<'a>(&'a self, name: &'a OsString) -> Target<'a> {
        Target { folder: self.folder.as_fd(), path: Path::new(name), keeps_links: false }
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // It is gone if it was renamed.
        let _ = rustix::fs::unlinkat(&self.folder, &self.name, AtFlags::empty());
    }
}

/// Fails if another agent has reserved `path`. As with the edit hook, a mesh that cannot tell stops
/// no work.
async fn check_not_reserved(
    session: &Session,
    owner: &Owner,
    workspace: &Workspace,
    path: &str,
) -> Result<(), Failure> {
    let whole = resolve(&workspace.folder, &expand(path)).display().to_string();
    let Located { project, paths, mut also, .. } = workspace.locate(&[whole], &session.registry)?;
    also.push(PathSet::new(project, paths));
    let mut wanted = Wanted::new();
    for PathSet { project, paths, .. } in also {
        for path in &paths {
            add_claims(&mut wanted, &project, path);
        }
    }

    let found = conflicts(&session.link, Some(&session.name), owner.0.as_ref(), &wanted).await;
    match found.unwrap_or_default().first() {
        Some(conflict) => {
            Err(Failure::new(Code::Conflict, conflict, "choose another path, or ask the holder"))
        }
        None => Ok(()),
    }
}

async fn list_files(link: &Link, prefix: String) -> Answer {
    refuse_pattern(&prefix)?;
    let files = match prefix.is_ascii() {
        true => link.call(ListFiles::new().prefix(prefix).limit(MAX_ITEMS + 1)).await?,
        false => transfer::list_normalized(link, &prefix).await?,
    };

    let mut page = Page::default();
    for file in files {
        let from = address(file.agent.as_deref(), file.author_name.as_deref(), &file.author);
        let name = json!({ "name": file.name });
        if !page.add(json!({ "from": from, "bytes": file.size, "untrusted": name })) {
            break;
        }
    }
    Ok(page.into_answer("files"))
}

async fn file_get(call: Call, Get { name, path }: Get) -> Answer {
    let Call { session, owner, .. } = &call;
    let link = &session.link;
    if path.is_empty() {
        return list_files(link, name).await;
    }
    if session.access.is_read_only() {
        let message = "this agent is read-only, so it cannot save files";
        return Err(Failure::new(Code::Denied, &message, "leave out `path` to list them"));
    }
    let file = transfer::find_as_typed(link, &name).await?;
    let workspace = Workspace::find(&session.roots).await?;
    let (folder, last) = locate(&workspace, &path, true)?;
    let exists = rustix::fs::statat(&folder, &last, AtFlags::SYMLINK_NOFOLLOW).is_ok();
    if exists && !session.access.own.is_all() {
        let message = format!("{path:?} exists, and an agent with limited rights replaces no file");
        return Err(Failure::new(Code::Denied, &message, "choose a new path"));
    }
    if let Ok(old) = open(&folder, &last) {
        without_secrets(link, &path, old).await?;
        check_not_reserved(session, owner, &workspace, &path).await?;
    }
    let part = PartialFile { folder, name: format!(".knhk-mesh-{:016x}.part", random_nonce()) };
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let target = openat(&part.folder, &part.name, flags, Mode::from(0o666));
    let mut target = fs::File::from(target.map_err(|error| unusable(&path, error))?);
    part.target(&last).prepare(&target).map_err(|error| unusable(&path, error))?;
    let mut write = |bytes: &[u8]| target.write_all(bytes).map(|()| true);
    transfer::fetch(link, &file, 0, |bytes| write(bytes).map_err(|error| unusable(&path, error)))
        .await?;
    let executable = file.executable;
    let replace = move || part.target(&last).replace(&target, Path::new(&part.name), executable);
    on_disk(&path, replace).await?;

    seen::show(&call, vec![(Shared::File(file.name), file.hash)]);
    let from = address(file.agent.as_deref(), file.author_name.as_deref(), &file.author);
    Ok(json!({ "saved": true, "bytes": file.size, "from": from }))
}
