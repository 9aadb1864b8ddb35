//! The `backup` section: scheduled backups to object storage, which the command line carries out.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

/// `backup`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Backup {
    /// Where `run` and `up` put scheduled backups: `s3://BUCKET/PREFIX`. Nodes may share it.
    pub to: Option<String>,
    /// The absolute path of the file with the secret that encrypts backups in object storage.
    pub secret_file: Option<PathBuf>,
    /// The time between two scheduled backups.
    #[default = 3_600]
    #[schemars(range(min = 1, max = 2_592_000))]
    pub interval_sec: u64,
    /// How many of its scheduled backups a node keeps.
    #[default = 24]
    #[schemars(range(min = 1, max = 1_000))]
    pub keep: u64,
    /// The URL of a storage other than Amazon's. The default is `AWS_ENDPOINT_URL`.
    pub endpoint: Option<String>,
    /// The region of the bucket. The default is `AWS_REGION`, else us-east-1.
    pub region: Option<String>,
    /// The absolute path of a file with the access key. Without it, the `AWS_*` variables count.
    pub credentials_file: Option<PathBuf>,
    /// Whether a node without an access key asks the metadata service of its machine or container.
    pub instance_role: bool,
}

impl Backup {
    /// Splits `s3://BUCKET/PREFIX`. The prefix may be empty, and has no trailing slash.
    #[must_use]
    pub fn bucket_and_prefix(url: &str) -> Option<(&str, &str)> {
        let rest = url.strip_prefix("s3://")?;
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_part = |part: &str| !["", ".", ".."].contains(&part);
        let is_valid = bucket.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
            && rest.split('/').all(is_part)
            && !prefix.contains(char::is_control);
        is_valid.then_some((bucket, prefix))
    }

    /// The keys with invalid values, each with a message that follows the key's name.
    pub(super) fn conflicts(&self) -> Vec<(&'static str, &'static str)> {
        let is_relative =
            |file: &Option<PathBuf>| file.as_ref().is_some_and(|path| path.is_relative());
        let is_http = |url: &String| url.starts_with("http://") || url.starts_with("https://");
        let relative = "has to be an absolute path, because the next start may be elsewhere";
        let all = [
            (
                self.to.as_ref().is_some_and(|url| Backup::bucket_and_prefix(url).is_none()),
                ("backup.to", "has to be s3://BUCKET or s3://BUCKET/PREFIX"),
            ),
            (
                self.to.is_some() && self.secret_file.is_none(),
                ("backup.to", "needs `backup.secret_file`, because backups are encrypted"),
            ),
            (is_relative(&self.secret_file), ("backup.secret_file", relative)),
            (is_relative(&self.credentials_file), ("backup.credentials_file", relative)),
            (
                self.endpoint.as_ref().is_some_and(|url| !is_http(url) || url.contains('@')),
                ("backup.endpoint", "has to be a URL of https or http, without a user"),
            ),
        ];
        all.into_iter().filter_map(|(applies, conflict)| applies.then_some(conflict)).collect()
    }
}
