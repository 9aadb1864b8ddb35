//! The backups under a prefix: which there are, which to restore, and which to delete.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use knhk_mesh::config_file::sections::Backup;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt};

use super::access;
use super::names::{self, Name};
use super::seal::{HEAD, Opener, Secret, Unopened};
use crate::failure::{Code, Failure, Local};

/// A prefix with more objects is not searched.
const MOST_OBJECTS: usize = 200_000;
/// The most nodes that an error names.
const MOST_NAMED: usize = 20;
/// The time for one page of a list. It is the first request, so a silent server shows soon.
const LIST_WITHIN: Duration = Duration::from_secs(40);

pub(super) struct Bucket {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) name: String,
    pub(super) prefix: Path,
    pub(super) secret: Secret,
}

/// An object whose name is that of a backup.
#[derive(Clone, Debug)]
pub(super) struct Stored {
    pub(super) path: Path,
    pub(super) size: u64,
    /// `None` if it is restored under whatever name it has.
    pub(super) name: Option<Name>,
}

/// The node whose backups are meant.
pub(super) struct Owner {
    pub(super) name: String,
    pub(super) id: String,
}

impl Bucket {
    /// Reads the secret and the credentials, and contacts nobody.
    pub(super) fn open(url: &str, keys: &Backup) -> Result<Self, Failure> {
        let wrong = || {
            let help = "write s3://BUCKET or s3://BUCKET/PREFIX";
            Failure::new(Code::Usage, &format!("{url:?} names no bucket and prefix"), help)
        };
        let (name, prefix) = Backup::bucket_and_prefix(url).ok_or_else(wrong)?;
        let prefix = Path::parse(prefix).map_err(|_| wrong())?;
        let secret = Secret::read(keys.secret_file.as_deref())?;
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let client = access::client(keys, variables)?.with_bucket_name(name);
        // It fails if another part of the process has installed the same.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let store = client.build().map_err(|error| {
            let message = format!("cannot make a client for {url}: {}", root_cause(&error));
            let help = "check the AWS_* variables, and that the system has CA certificates";
            Failure::new(Local::Backup, &message, help)
        })?;
        Ok(Bucket { store: Arc::new(store), name: name.into(), prefix, secret })
    }

    pub(super) fn url(&self, path: &Path) -> String {
        format!("s3://{}/{path}", self.name)
    }

    pub(super) fn folder_of(&self, owner: &Owner) -> Path {
        self.prefix.clone().join(owner.name.as_str())
    }

    /// The backups under `folder`, the newest first.
    async fn list(&self, folder: &Path) -> Result<Vec<Stored>, Failure> {
        let (mut objects, mut found) = (self.store.list(Some(folder)), Vec::new());
        for _ in 0..=MOST_OBJECTS {
            let next = tokio::time::timeout(LIST_WITHIN, objects.next()).await;
            let next = next.map_err(|_| self.unreached("it does not answer in time"))?;
            let Some(object) = next.transpose().map_err(|error| self.failed(&error))? else {
                found
                    .sort_by_key(|one: &Stored| std::cmp::Reverse(one.name.as_ref().map(|n| n.at)));
                return Ok(found);
            };
            if let name @ Some(_) = object.location.filename().and_then(Name::parse) {
                found.push(Stored { path: object.location, size: object.size, name });
            }
        }
        let message = format!("{} has more than {MOST_OBJECTS} objects", self.url(folder));
        Err(Failure::new(Code::Usage, &message, "name a longer prefix"))
    }

    /// The backups of `owner`, the newest first.
    pub(super) async fn list_own(&self, owner: &Owner) -> Result<Vec<Stored>, Failure> {
        let folder = self.folder_of(owner);
        let mut found = self.list(&folder).await?;
        found.retain(|one| {
            one.path.parent().as_ref() == Some(&folder)
                && one.name.as_ref().is_some_and(|name| name.node == names::short(&owner.id))
        });
        Ok(found)
    }

    /// What a restore tries in turn: the object that the prefix names, or those under it.
    pub(super) async fn candidates(&self) -> Result<Vec<Stored>, Failure> {
        let is_named = self.prefix.filename().and_then(Name::parse).is_some();
        let found = if is_named { Vec::new() } else { self.list(&self.prefix).await? };
        if found.is_empty() {
            return Ok(vec![self.named().await?]);
        }
        let mut nodes = BTreeSet::new();
        let newest = found.iter().filter(|one| nodes.insert(one.name.as_ref().map(|n| &n.node)));
        let newest = Vec::from_iter(newest.map(|one| format!("\n    {}", self.url(&one.path))));
        if newest.len() == 1 {
            return Ok(found);
        }
        // Two machines that took the newest of all would have one key.
        let message = format!("{} has backups of {} nodes", self.url(&self.prefix), newest.len());
        let help = format!(
            "name one backup, or a folder that only one node has written to. The newest of each \
             node are:{}",
            newest[..newest.len().min(MOST_NAMED)].concat()
        );
        Err(Failure::new(Code::Ambiguous, &message, &help))
    }

    async fn named(&self) -> Result<Stored, Failure> {
        if !self.prefix.is_root() {
            match self.store.head(&self.prefix).await {
                Ok(object) if object.size > 0 => {
                    return Ok(Stored { path: object.location, size: object.size, name: None });
                }
                Ok(_) => {}
                // The answer to HEAD has no body, so only a list tells what is wrong.
                Err(error) => {
                    self.list(&self.prefix).await?;
                    if !matches!(error, Error::NotFound { .. }) {
                        return Err(self.failed(&error));
                    }
                }
            }
        }
        let message = format!("there is no backup at or under {}", self.url(&self.prefix));
        Err(Failure::new(Code::NotFound, &message, "check the name; a shorter prefix finds more"))
    }

    /// Reads and checks the head of an object. The outer error is one of the storage.
    pub(super) async fn opener(&self, one: &Stored) -> Result<Result<Opener, Unopened>, Failure> {
        let head = match one.size < HEAD as u64 {
            true => Ok(hyper::body::Bytes::new()),
            false => self.store.get_range(&one.path, 0..HEAD as u64).await,
        };
        let head = head.map_err(|error| self.failed(&error))?;
        let name = one.name.as_ref().and(one.path.filename());
        Ok(Opener::new(&head, one.size, &self.secret, name))
    }

    /// Deletes the scheduled backups of `owner` except the newest `keep` and the newest complete
    /// one, and returns their number. An object counts only if its head proves that a holder of the
    /// secret wrote it under its name, and if it has its whole size.
    ///
    /// Those from before `since` stay. If the disk was lost then, they may have what no later one
    /// has.
    pub(super) async fn prune(
        &self,
        owner: &Owner,
        keep: usize,
        since: jiff::Timestamp,
    ) -> Result<u64, Failure> {
        let mut own = self.list_own(owner).await?;
        own.retain(|one| {
            one.name.as_ref().is_some_and(|name| name.is_scheduled && name.at >= since)
        });
        let (mut kept, mut has_complete, mut deleted) = (0, false, 0);
        for one in own.iter().filter(|_| own.len() > keep) {
            if self.opener(one).await?.is_err() {
                continue;
            }
            let is_complete = one.name.as_ref().is_some_and(|name| name.is_complete);
            if kept < keep.max(1) || (is_complete && !has_complete) {
                kept += 1;
                has_complete |= is_complete;
            } else {
                self.store.delete(&one.path).await.map_err(|error| self.failed(&error))?;
                deleted += 1;
            }
        }
        Ok(deleted)
    }

    fn unreached(&self, why: &str) -> Failure {
        let message = format!("the storage of s3://{} is not reached: {why}", self.name);
        let help = "check the network and the endpoint (--s3-endpoint, `backup.endpoint`); \
                    SSL_CERT_FILE names the certificate of a private authority";
        Failure::new(Code::Unreachable, &message, help)
    }

    /// The cause and the remedy. The answer of the server is not repeated as a whole, because it
    /// may quote the request with its token.
    pub(super) fn failed(&self, error: &Error) -> Failure {
        let (text, bucket) = (error.to_string(), &self.name);
        let between = |start: &str, end: &str| {
            let inner = text.split_once(start)?.1.split(end).next()?;
            Some(String::from_iter(inner.chars().filter(|c| !c.is_control()).take(200)))
        };
        let code = between("<Code>", "<").or_else(|| between("(code: ", ")"));
        let status = between("status code: ", ":").unwrap_or_default();
        let why = match (&code, between("<Message>", "<")) {
            (Some(code), Some(message)) => format!("{code}: {message}"),
            (code, _) => code.clone().unwrap_or_else(|| status.clone()),
        };
        let refuses = format!("the storage of s3://{bucket} refuses the request ({why})");
        let code = code.unwrap_or_default();
        if code == "NoSuchBucket" {
            let help = "check its name and the endpoint, or create it";
            Failure::new(Code::NotFound, &format!("the bucket {bucket} does not exist"), help)
        } else if code == "AuthorizationHeaderMalformed" || text.contains("Received redirect") {
            let message = format!("the bucket {bucket} is in another region");
            Failure::new(Local::Backup, &message, "name it: --s3-region, `backup.region`")
        } else if code == "RequestTimeTooSkewed" {
            Failure::new(Local::Backup, &refuses, "set the clock of this machine")
        } else if code == "AccessDenied" || ["401", "403"].iter().any(|it| status.starts_with(it)) {
            let help = "check the access key, and that it may list the bucket, and get, put and \
                        delete objects under the prefix";
            Failure::new(Code::Denied, &refuses, help)
        } else if why.is_empty() {
            self.unreached(&root_cause(error))
        } else {
            Failure::new(Local::Backup, &refuses, "check the endpoint and the storage")
        }
    }
}

fn root_cause(error: &Error) -> String {
    let last = std::iter::successors(error.source(), |&cause| cause.source()).last();
    let text = last.map_or_else(|| error.to_string(), ToString::to_string);
    text.chars().filter(|c| !c.is_control()).take(300).collect()
}
