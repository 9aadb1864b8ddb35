//! Moves the base commit of a task from its author to the workers.
//!
//! The commits that the remote lacks are a bundle in the file `git/bundles/TIP`. The file
//! `git/bundles/TIP-PARENT` leaves out what the bundle of `PARENT` has, so a commit is sent once.
//! These names are not trusted: a task has the hash of its base, and git checks the contents.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use knhk_mesh_gateway::files::File;
use knhk_mesh_gateway::operations::ListFiles;
use tokio::time::{Instant, sleep};

use super::command::{Git, refused};
use super::repository::{Repository, unwritable};
use super::task::Oid;
use crate::control::link::Link;
use crate::control::source::Source;
use crate::control::transfer;
use crate::failure::{Failure, Local};
use crate::output::bar;
use crate::output::formatting::seconds_until;

const PREFIX: &str = "git/bundles/";
/// How long bundles and long prompts are kept.
const TTL: Duration = Duration::from_secs(30 * 24 * 3_600);
/// A new task relies only on bundles that have this much time left.
const MIN_TTL: Duration = Duration::from_secs(14 * 24 * 3_600);
const MAX_CHAIN: usize = 256;
/// A task reaches a node by Raft and its bundle's name by gossip, which may take this much longer.
const NAME_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The last base that a worker had to get. It saves git from walking that history for each task.
const LAST_BASE: &str = "refs/knhk-mesh/base";

/// What `git fsck` finds in the history of many old projects.
const HARMLESS: [&str; 11] = [
    "badDate",
    "badDateOverflow",
    "badEmail",
    "badName",
    "badTimezone",
    "missingEmail",
    "missingNameBeforeEmail",
    "missingSpaceBeforeDate",
    "missingSpaceBeforeEmail",
    "zeroPaddedDate",
    "zeroPaddedFilemode",
];

struct Bundle {
    file: File,
    tip: Oid,
    parent: Option<Oid>,
}

/// The bundles in the mesh, the newest first.
async fn bundles(link: &Link) -> Result<Vec<Bundle>, Failure> {
    let parse = |file: File| {
        let mut hashes = file.name.strip_prefix(PREFIX)?.split('-').map(String::from);
        let tip = hashes.next()?.try_into().ok()?;
        let parent = hashes.next().map(Oid::try_from).transpose().ok()?;
        Some(Bundle { file, tip, parent })
    };
    let files = link.call_retrying(ListFiles::new().prefix(PREFIX)).await?;
    let mut all: Vec<_> = files.into_iter().filter_map(parse).collect();
    all.sort_by_key(|bundle| std::cmp::Reverse(bundle.file.at_ms));
    Ok(all)
}

/// The bundle of `tip`, and those on which it builds.
fn chain<'a>(all: &'a [Bundle], tip: &Oid) -> Vec<&'a Bundle> {
    let find = |tip: &Oid| all.iter().find(|bundle| bundle.tip == *tip);
    std::iter::successors(find(tip), |bundle| find(bundle.parent.as_ref()?))
        .take(MAX_CHAIN)
        .collect()
}

/// Whether the chain of `tip` is complete, and will stay.
fn is_reliable(all: &[Bundle], tip: &Oid) -> bool {
    let lasts =
        |file: &File| file.expires_ms.is_none_or(|at| seconds_until(at) > MIN_TTL.as_secs());
    let chain = chain(all, tip);
    chain.len() < MAX_CHAIN
        && chain.last().is_some_and(|bundle| bundle.parent.is_none())
        && chain.iter().all(|bundle| lasts(&bundle.file) && !bundle.file.holders.is_empty())
}

/// Stores `file` in the mesh for [`TTL`].
pub(crate) async fn upload(link: &Link, name: &str, file: fs::File) -> Result<File, Failure> {
    let source = Source::new(file).map_err(|error| transfer::unreadable(&name, &error))?;
    let bar = bar("sending", source.size());
    let shown = bar.clone();
    let progress = move |read| shown.set_position(read);
    let stored = transfer::upload(link, (name, Some(TTL)), (source, name), progress).await;
    bar.finish_and_clear();
    Ok(stored?.0.parse()?)
}

impl Repository {
    /// Stores the commits up to `head`, which the ref `name_of_head` has, that a worker may lack.
    /// Returns their number and their file, unless there are none.
    pub(crate) async fn send_base(
        &self,
        link: &Link,
        name_of_head: &str,
        head: &Oid,
        since: Option<&Oid>,
    ) -> Result<Option<(usize, File)>, Failure> {
        let mut known: Vec<String> = match since {
            Some(since) => vec![since.to_string()],
            None => self.remote().await?.iter().map(|name| format!("--remotes={name}")).collect(),
        };
        let count = async |known: &[String]| {
            let count = self.git(&["rev-list", "--count", head, "--not"]).arguments(known);
            Ok::<usize, Failure>(count.text().await?.parse().unwrap_or(0))
        };
        if count(&known).await? == 0 {
            return Ok(None);
        }
        let mut name = format!("{PREFIX}{}", &**head);
        if let Some(since) = since {
            // Without a parent in its name, later tasks would take the bundle for complete.
            name = format!("{name}-{}", &**since);
        } else {
            let all = bundles(link).await?;
            if is_reliable(&all, head) {
                return Ok(None);
            }
            for Bundle { tip, .. } in all.iter().take(MAX_CHAIN) {
                if is_reliable(&all, tip) && self.resolve(tip).await.is_some() {
                    name = format!("{name}-{}", &**tip);
                    // A bundle cannot be empty, so it has `head` even if its parent has.
                    let is_sent = self.is_ancestor(head, tip).await;
                    known.push(if is_sent { format!("{}^@", &**head) } else { tip.to_string() });
                    break;
                }
            }
        }
        let scratch = self.scratch()?;
        let path = bundle_in(&scratch.folder)?;
        let create = self.git(&["bundle", "create", "--quiet"]).arguments([&path]);
        create.arguments([name_of_head, "--not"]).arguments(&known).bytes().await?;
        if self.resolve(name_of_head).await.as_ref() != Some(head) {
            return Err(refused(&format!("{name_of_head} has moved meanwhile"), "try again"));
        }
        let file = fs::File::open(&path).map_err(|error| transfer::unreadable(&name, &error))?;
        Ok(Some((count(&known).await?, upload(link, &name, file).await?)))
    }

    /// Gets `base` into the clone, from the mesh or from the remote. The caller has the lock.
    pub(super) async fn obtain(&self, link: &Link, base: &Oid) -> Result<(), Failure> {
        if self.has(base).await {
            return self.accept_base(base).await;
        }
        let (end, mut fetched, mut steps) = (Instant::now() + NAME_TIMEOUT, None, 0);
        let cause = loop {
            let imported = self.import_chain(link, base).await;
            if self.has(base).await {
                return self.accept_base(base).await;
            }
            let depth = self.next_depth(steps);
            match (&fetched, imported) {
                (None, _) => fetched = Some(self.fetch_remote(None).await),
                (Some(_), Ok(0)) if Instant::now() < end => sleep(POLL_INTERVAL).await,
                _ if depth.is_some() => {
                    (fetched, steps) = (Some(self.fetch_remote(depth).await), steps + 1);
                }
                (Some(remote), Ok(0)) => break format!("the mesh has no bundle of it; {remote}"),
                (Some(remote), Ok(_)) => break format!("its bundle is incomplete; {remote}"),
                (Some(remote), Err(why)) => break format!("{why}; {remote}"),
            }
        };
        let message = format!("this clone cannot get the commit {}: {cause}", base.short());
        let help = "check that it is a clone of the same project, and update it with `git fetch`; \
                    `task add --git --since REV` sends all commits after one that it has";
        Err(Failure::new(Local::MissingCommit, &message, help))
    }

    /// Checks a base that no ref of the clone has, and gives it one.
    async fn accept_base(&self, base: &Oid) -> Result<(), Failure> {
        if self.git(&["rev-list", "--max-count=1", base, "--not", "--all"]).text().await?.is_empty()
        {
            return Ok(());
        }
        self.check_extent(base, None).await?;
        self.git(&["update-ref", LAST_BASE, base]).run().await
    }

    /// Imports a pack. Unlike `git bundle`, this refuses malformed objects, such as a tree with an
    /// entry `.git`.
    fn index_pack(&self) -> Git<'_> {
        // To check the links, a partial clone would fetch each object that the pack refers to.
        let check = match self.settings.promisor() {
            Some(_) => "--fsck-objects".into(),
            None => format!("--strict={}", HARMLESS.map(|id| format!("{id}=ignore")).join(",")),
        };
        self.git(&["index-pack", "--stdin", "--fix-thin", &check])
    }

    /// Imports the bundles that lead to `base`, and returns their number.
    async fn import_chain(&self, link: &Link, base: &Oid) -> Result<usize, Failure> {
        let (all, mut missing) = (bundles(link).await?, Vec::new());
        for bundle in chain(&all, base) {
            if self.has(&bundle.tip).await {
                break;
            }
            missing.push(bundle);
        }
        let mut imported = Ok(());
        for bundle in missing.iter().rev() {
            // A later bundle may do without the commits of one that fails.
            imported = imported.and(self.import_bundle(link, &bundle.file).await);
        }
        imported.map(|()| missing.len())
    }

    async fn import_bundle(&self, link: &Link, bundle: &File) -> Result<(), Failure> {
        let scratch = self.scratch()?;
        let path = bundle_in(&scratch.folder)?;
        let failed = |error| unwritable(&path, &error);
        let mut file = fs::File::create(&path).map_err(failed)?;
        // The pack follows the first empty line.
        let mut newlines = 0;
        let write = |mut bytes: &[u8]| {
            while let ([first, rest @ ..], 0..2) = (bytes, newlines) {
                (bytes, newlines) = (rest, if *first == b'\n' { newlines + 1 } else { 0 });
            }
            file.write_all(bytes).map(|()| true).map_err(failed)
        };
        transfer::fetch(link, bundle, 0, write).await?;
        self.index_pack().env("GIT_ALLOC_LIMIT", "1g").input_from(&path).run().await
    }

    /// Imports the bundle of a result, whose `commit` has to descend from `base`.
    pub(super) async fn import_result(
        &self,
        bundle: &[u8],
        base: &Oid,
        commit: &Oid,
    ) -> Result<(), Failure> {
        if !self.has(commit).await {
            let pack = memchr::memmem::find(bundle, b"\n\n").map_or(bundle, |at| &bundle[at + 2..]);
            self.index_pack().input(pack).bounded().run().await?;
        }
        if self.has(commit).await && self.is_ancestor(base, commit).await {
            return self.check_extent(commit, Some(base)).await;
        }
        let message = "its result has no commit that descends from its base";
        Err(refused(message, "add the task again with a new id"))
    }
}

fn bundle_in(folder: &Path) -> Result<std::path::PathBuf, Failure> {
    fs::create_dir(folder).map_err(|error| unwritable(folder, &error))?;
    Ok(folder.join("bundle"))
}
