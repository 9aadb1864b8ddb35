//! Chooses the name of a session's agent. An inbox belongs to a name, so two sessions never have
//! one name at a time, and a default name stays with its project.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use knhk_mesh_gateway::Unread;
use knhk_mesh_gateway::operations::GetInbox;
use tokio::time::{Instant, sleep};

use super::Mcp;
use super::node::POLL_INTERVAL;
use super::workspace::{Roots, Workspace};
use crate::coding_agent::project::{Project, is_too_wide};
use crate::coding_agent::sessions::{self, NotedProject, Started};
use crate::control::link::Link;
use crate::failure::{Code, Failure, Local};

/// How long to wait for the agent's name, which a session that is ending may still have locked.
const NAME_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct LockedName {
    pub(super) name: String,
    /// The name that the agent would have if no other session had it.
    pub(super) wanted: String,
    /// The system releases it however the process ends.
    pub(super) lock: File,
}

/// The names of the agents at one node, as a session of one project sees them.
pub(super) struct Names {
    /// It has all rights, and no agent.
    link: Link,
    registry: PathBuf,
    project: Option<Project>,
}

impl Names {
    pub(super) async fn new(link: Link, roots: &Roots) -> Names {
        let workspace = Workspace::find(roots).await;
        let project = workspace.and_then(|workspace| Project::at(&workspace.folder, None));
        Names { registry: sessions::folder(&link), link, project: project.ok() }
    }

    pub(super) const fn project(&self) -> Option<&Project> {
        self.project.as_ref()
    }

    /// Locks the first of `NAME`, `NAME-2` and so on that is free. `taken` has the names of the
    /// other sessions of this process.
    ///
    /// With `--keep-holdings`, the processes of one agent share the lock. They never move on to
    /// another name, under which the agent would not find its holdings.
    pub(super) async fn lock(
        &self,
        options: &Mcp,
        client: &str,
        taken: &[String],
    ) -> Result<LockedName, Failure> {
        let folder = std::env::current_dir().unwrap_or_default();
        let first = options.name.clone().unwrap_or_else(|| default_name(client, &folder));
        let deadline = Instant::now() + NAME_LOCK_TIMEOUT;

        let numbered = |number: usize| match number {
            1 => first.clone(),
            _ => format!("{first:.58}-{number}"),
        };
        let has_own_name = (1..)
            .map_while(|number| sessions::last_start(&self.registry, &numbered(number)))
            .any(|started| self.is_own_project(&started) == Some(true));

        let mut wanted = None;
        let mut number = 0;
        loop {
            number += 1;
            let name = numbered(number);
            if options.name.is_none() && self.is_of_other_project(&name, has_own_name).await {
                continue;
            }

            let wanted = wanted.get_or_insert_with(|| name.clone()).clone();
            if taken.contains(&name) {
                continue;
            }

            let locked = self.try_lock(&name, options.keep_holdings, deadline).await;
            if let Some(lock) = locked.map_err(|error| self.failure(&error))? {
                return Ok(LockedName { name, wanted, lock });
            }
            if options.keep_holdings {
                let message = format!("an `mcp` without --keep-holdings has the name {first}");
                let help = "end it, or choose another --name";
                return Err(Failure::new(Code::Conflict, &message, help));
            }
        }
    }

    async fn try_lock(&self, name: &str, shares: bool, end: Instant) -> io::Result<Option<File>> {
        fs::create_dir_all(&self.registry)?;
        // The file of another session has to stay as it is.
        let path = sessions::lock_file(&self.registry, name);
        let file =
            File::options().read(true).write(true).create(true).truncate(false).open(path)?;

        loop {
            let locked = if shares { file.try_lock_shared() } else { file.try_lock() };
            match locked {
                Ok(()) => return Ok(Some(file)),
                Err(TryLockError::WouldBlock) if Instant::now() < end => sleep(POLL_INTERVAL).await,
                Err(TryLockError::WouldBlock) => return Ok(None),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
    }

    fn failure(&self, error: &io::Error) -> Failure {
        let message = format!("{}: {error}", self.registry.display());
        Failure::new(Local::DataDir, &message, "run the command as the user that runs the node")
    }

    /// Whether the session of `started` has run in this project; `None` if that is not known. A
    /// project may move, or get another origin, so one of the two has to be the same.
    fn is_own_project(&self, started: &Started) -> Option<bool> {
        let own = NotedProject::of(self.project.as_ref()?);
        let other = match &started.project {
            Some(other) => other.clone(),
            // Release 0.1.5 has noted only the folder.
            None if !started.folder.is_dir() => return None,
            None => NotedProject::of(&Project::at(&started.folder, None).ok()?),
        };
        if other.root == own.root || other.location == own.location {
            return Some(true);
        }

        // That session did not know its project, or had no roots to tell it.
        let began_here = std::env::current_dir().is_ok_and(|here| here == started.folder);
        if is_too_wide(&other.root) || (started.project.is_none() && began_here) {
            return None;
        }
        Some(false)
    }

    /// A project that is gone gives up its name once no messages wait for it, but not to a project
    /// that has a name already, whose inbox would stay behind.
    async fn is_of_other_project(&self, name: &str, has_own_name: bool) -> bool {
        let Some(started) = sessions::last_start(&self.registry, name) else { return false };
        if self.is_own_project(&started) != Some(false) {
            return false;
        }

        let root = started.project.map_or(started.folder, |project| project.root);
        has_own_name || root.is_dir() || self.count_unread(name).await.is_ok_and(|count| count > 0)
    }

    async fn count_unread(&self, name: &str) -> Result<usize, Failure> {
        let link = self.link.clone().for_agent(Some(name.into()));
        let request = GetInbox::new().alone(true);
        let Unread { messages, left, .. } = link.call(request).await?;
        Ok(messages.len() + left)
    }

    /// The names of this project that no session has now, and how many messages wait for each.
    pub(super) async fn unread_of_others(&self) -> Result<Vec<(String, usize)>, Failure> {
        let mut found = Vec::new();
        for (name, started) in sessions::ended(&self.registry) {
            if self.is_own_project(&started) == Some(true)
                && let count @ 1.. = self.count_unread(&name).await?
            {
                found.push((name, count));
            }
        }
        found.sort();
        Ok(found)
    }
}

fn default_name(client: &str, folder: &Path) -> String {
    let client = client.trim_end_matches("-mcp-client");
    let both = format!("{client} {}", folder.file_name().unwrap_or_default().display());
    let words = both.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let name = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    if name.is_empty() { "agent".into() } else { format!("{name:.64}") }
}
