//! The backups under a prefix: which there are, which to restore, and which to delete.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use knhk_mesh::config_file::sections::Backup;
use object_store::aws::{AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt};

use super::access;
use super::encryption::{DecryptError, Decryptor, HEADER_LEN, Secret};
use super::names::{self, Name};
use crate::failure::{Code, Failure, Local};

/// A prefix with more objects is not searched.
const MAX_OBJECTS: usize = 200_000;
/// The maximum number of nodes that an error names.
const MAX_NAMED: usize = 20;
/// The timeout for one page of a listing. Listing comes first, so this detects a server that does
/// not answer.
const LIST_TIMEOUT: Duration = Duration::from_secs(40);
/// How long the first request of a backup or a restore is retried. It also finds a wrong endpoint,
/// and has to end within [`LIST_TIMEOUT`] to name the cause.
const PROBE_RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long any other request is retried. A failure would lose all parts so far.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// S3 refuses a client whose clock is further off than this.
const MAX_CLOCK_SKEW: jiff::SignedDuration = jiff::SignedDuration::from_mins(15);
/// The code of S3 for an archived object. `object_store` passes it on only in the text of an error.
const ARCHIVED: &str = "InvalidObjectState";
/// How `object_store` words the answer of S3 for a bucket in another region. Its type is private.
const REDIRECTED: &str = "Received redirect";

pub(super) struct Bucket {
    pub(super) store: Arc<dyn ObjectStore>,
    /// The same store with fewer retries, for finding objects.
    pub(super) probe: Arc<dyn ObjectStore>,
    /// The configuration of `store`.
    pub(super) client: AmazonS3Builder,
    pub(super) name: String,
    pub(super) prefix: Path,
    pub(super) secret: Secret,
}

/// An object whose name is that of a backup.
#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) path: Path,
    pub(super) size: u64,
    /// `None` if the user named an object that lacks the usual name.
    pub(super) name: Option<Name>,
}

/// The node that a backup belongs to.
pub(super) struct Owner {
    pub(super) name: String,
    pub(super) id: String,
}

impl Bucket {
    /// Reads the secret and the credentials, without network access.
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
        // This fails harmlessly if a provider is installed already.
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, which we do not use")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let probe = client.clone().with_retry(access::retrying_for(PROBE_RETRY_TIMEOUT));
        let client = client.with_retry(access::retrying_for(RETRY_TIMEOUT));
        let (store, probe) = (build(client.clone(), name)?, build(probe, name)?);
        Ok(Bucket { store, probe, client, name: name.into(), prefix, secret })
    }

    /// The store, with a SHA-256 checksum on each upload.
    pub(super) fn store_with_checksums(&self) -> Result<Arc<dyn ObjectStore>, Failure> {
        build(self.client.clone().with_checksum_algorithm(Checksum::SHA256), &self.name)
    }

    pub(super) fn url(&self, path: &Path) -> String {
        format!("s3://{}/{path}", self.name)
    }

    pub(super) fn folder_of(&self, owner: &Owner) -> Path {
        self.prefix.clone().join(owner.name.as_str())
    }

    /// The backups under `folder`, the newest first.
    async fn list(&self, folder: &Path) -> Result<Vec<Object>, Failure> {
        let (mut objects, mut found) = (self.probe.list(Some(folder)), Vec::new());
        for _ in 0..=MAX_OBJECTS {
            let next = tokio::time::timeout(LIST_TIMEOUT, objects.next()).await;
            let next = next.map_err(|_| self.unreachable("it does not answer in time"))?;
            let Some(object) = next.transpose().map_err(|error| self.failed(&error))? else {
                found
                    .sort_by_key(|one: &Object| std::cmp::Reverse(one.name.as_ref().map(|n| n.at)));
                return Ok(found);
            };
            if let name @ Some(_) = object.location.filename().and_then(Name::parse) {
                found.push(Object { path: object.location, size: object.size, name });
            }
        }
        let message = format!("{} has more than {MAX_OBJECTS} objects", self.url(folder));
        Err(Failure::new(Code::Usage, &message, "name a longer prefix"))
    }

    /// Removes the objects from `found` whose names are dated in the future, and which the secret
    /// does not authenticate. They were planted, and would be the newest for ever. Returns their
    /// URLs. If there are no other objects, they stay: the secret or the clock is wrong.
    async fn remove_planted(&self, found: &mut Vec<Object>) -> Result<Vec<String>, Failure> {
        let now = jiff::Timestamp::now();
        let (mut kept, mut planted) = (Vec::new(), Vec::new());
        for one in found.iter() {
            let ahead = one.name.as_ref().map(|name| name.at.duration_since(now));
            if ahead > Some(MAX_CLOCK_SKEW) && self.decryptor(one).await?.is_err() {
                planted.push(self.url(&one.path));
            } else {
                kept.push(one.clone());
            }
        }
        if kept.is_empty() {
            return Ok(Vec::new());
        }
        *found = kept;
        Ok(planted)
    }

    /// The URL of the first of `objects` that the secret authenticates, among the first few.
    pub(super) async fn first_authentic(&self, objects: &[Object]) -> Option<String> {
        for one in objects.iter().take(MAX_NAMED) {
            if self.decryptor(one).await.ok()?.is_ok() {
                return Some(self.url(&one.path));
            }
        }
        None
    }

    /// The backups of `owner`, the newest first.
    pub(super) async fn list_own(&self, owner: &Owner) -> Result<Vec<Object>, Failure> {
        let folder = self.folder_of(owner);
        let mut found = self.list(&folder).await?;
        found.retain(|one| {
            one.path.parent().as_ref() == Some(&folder)
                && one.name.as_ref().is_some_and(|name| name.node == names::short(&owner.id))
        });
        self.remove_planted(&mut found).await?;
        Ok(found)
    }

    /// The objects that a restore tries in turn: the one that the prefix names, or those under it.
    /// Also returns the URLs of planted objects.
    pub(super) async fn candidates(&self) -> Result<(Vec<Object>, Vec<String>), Failure> {
        let is_named = self.prefix.filename().and_then(Name::parse).is_some();
        let mut found = if is_named { Vec::new() } else { self.list(&self.prefix).await? };
        if found.is_empty() {
            return Ok((vec![self.named().await?], Vec::new()));
        }
        let planted = self.remove_planted(&mut found).await?;
        let mut nodes = BTreeSet::new();
        let newest = found.iter().filter(|one| nodes.insert(one.name.as_ref().map(|n| &n.node)));
        let newest: Vec<_> = newest.map(|one| format!("\n    {}", self.url(&one.path))).collect();
        if newest.len() == 1 {
            return Ok((found, planted));
        }
        // If two machines each restored the newest backup, they would share one node key.
        let message = format!("{} has backups of {} nodes", self.url(&self.prefix), newest.len());
        let help = format!(
            "name one backup, or a folder that only one node has written to. The newest of each \
             node are:{}",
            newest[..newest.len().min(MAX_NAMED)].concat()
        );
        Err(Failure::new(Code::Ambiguous, &message, &help))
    }

    async fn named(&self) -> Result<Object, Failure> {
        if !self.prefix.is_root() {
            match self.probe.head(&self.prefix).await {
                Ok(object) if object.size > 0 => {
                    return Ok(Object { path: object.location, size: object.size, name: None });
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

    /// Reads and authenticates the header of an object. The outer error comes from the storage.
    pub(super) async fn decryptor(
        &self,
        one: &Object,
    ) -> Result<Result<Decryptor, DecryptError>, Failure> {
        let head = match one.size < HEADER_LEN as u64 {
            true => Ok(hyper::body::Bytes::new()),
            false => self.store.get_range(&one.path, 0..HEADER_LEN as u64).await,
        };
        if head.as_ref().is_err_and(|error| error.to_string().contains(ARCHIVED)) {
            return Ok(Err(DecryptError::Archived));
        }
        let head = head.map_err(|error| self.failed(&error))?;
        let name = one.name.as_ref().and(one.path.filename());
        Ok(Decryptor::new(&head, one.size, &self.secret, name))
    }

    /// Deletes the scheduled backups of `owner` except the newest `keep` and the newest complete
    /// one, and returns their number. Objects are ignored unless their header is authentic, matches
    /// their name, and matches their size. So archived ones are left to the lifecycle rule.
    ///
    /// Backups older than `since`, the creation of the node's store, are kept: they predate a lost
    /// disk, and may have data that no later backup has.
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
        if own.len() <= keep {
            return Ok(0);
        }

        let (mut kept, mut has_complete, mut deleted) = (0, false, 0);
        let mut refusal = None;
        for one in &own {
            if self.decryptor(one).await?.is_err() {
                continue;
            }
            let is_complete = one.name.as_ref().is_some_and(|name| name.is_complete);
            if kept < keep.max(1) || (is_complete && !has_complete) {
                kept += 1;
                has_complete |= is_complete;
            } else {
                match self.store.delete(&one.path).await {
                    // A retry finds nothing if the first answer was lost.
                    Ok(()) | Err(Error::NotFound { .. }) => deleted += 1,
                    // A retention period may protect this one, and no longer the older ones.
                    Err(error @ Error::PermissionDenied { .. }) => refusal = Some(error),
                    Err(error) => return Err(self.failed(&error)),
                }
            }
        }
        refusal.map_or(Ok(deleted), |error| Err(self.failed(&error)))
    }

    fn unreachable(&self, why: &str) -> Failure {
        let message = format!("the storage of s3://{} is not reached: {why}", self.name);
        let help = "check the network and the endpoint (--s3-endpoint, `backup.endpoint`); \
                    SSL_CERT_FILE names the certificate of a private authority";
        Failure::new(Code::Unreachable, &message, help)
    }

    /// Turns an error of the storage into a message and advice. The server's answer is not quoted
    /// in full, because it may contain the request's token.
    pub(super) fn failed(&self, error: &Error) -> Failure {
        let (text, bucket) = (error.to_string(), &self.name);
        let between = |start: &str, end: &str| {
            let inner = text.split_once(start)?.1.split(end).next()?;
            Some(inner.chars().filter(|c| !c.is_control()).take(200).collect::<String>())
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
        } else if code == "AuthorizationHeaderMalformed" || text.contains(REDIRECTED) {
            let message = format!("the bucket {bucket} is in another region");
            Failure::new(Local::Backup, &message, "name it: --s3-region, `backup.region`")
        } else if code == "RequestTimeTooSkewed" {
            Failure::new(Local::Backup, &refuses, "set the clock of this machine")
        } else if code == "AccessDenied"
            || ["401", "403"].iter().any(|code| status.starts_with(code))
        {
            let help = "check the access key, and that it may list the bucket, and get, put and \
                        delete objects under the prefix";
            Failure::new(Code::Denied, &refuses, help)
        } else if ["429", "500", "502", "503", "504"].iter().any(|code| status.starts_with(code)) {
            let help = "it is overloaded or down, and retries did not help: try again later";
            Failure::new(Local::Backup, &refuses, help)
        } else if why.is_empty() {
            self.unreachable(&root_cause(error))
        } else {
            Failure::new(Local::Backup, &refuses, "check the endpoint and the storage")
        }
    }
}

fn build(client: AmazonS3Builder, bucket: &str) -> Result<Arc<dyn ObjectStore>, Failure> {
    let store = client.build().map_err(|error| {
        let message = format!("cannot make a client for s3://{bucket}: {}", root_cause(&error));
        let help = "check the AWS_* variables, and that the system has CA certificates";
        Failure::new(Local::Backup, &message, help)
    })?;
    Ok(Arc::new(store))
}

fn root_cause(error: &Error) -> String {
    let last = std::iter::successors(error.source(), |&cause| cause.source()).last();
    let text = last.map_or_else(|| error.to_string(), ToString::to_string);
    text.chars().filter(|c| !c.is_control()).take(300).collect()
}
