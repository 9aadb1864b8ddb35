//! Backups in object storage: `backup s3://...`, `restore s3://...` and the schedule (ADR 0081).
//!
//! ```text
//!   node ─> temporary file ─> encrypt ──────> upload ────> PREFIX/NAME/TIME-ID-KIND.backup
//!           staging.rs        encryption.rs   transfer.rs  bucket.rs, names.rs
//! ```

#[cfg(not(feature = "s3"))]
mod absent;
#[cfg(feature = "s3")]
mod access;
#[cfg(feature = "s3")]
mod bucket;
#[cfg(feature = "s3")]
mod commands;
#[cfg(feature = "s3")]
mod encryption;
#[cfg(feature = "s3")]
mod names;
#[cfg(feature = "s3")]
mod schedule;
pub(crate) mod staging;
#[cfg(feature = "s3")]
#[cfg(test)]
mod tests;
#[cfg(feature = "s3")]
mod transfer;

use std::io::Read;
use std::path::{Path, PathBuf};

use knhk_mesh::config_file::FlagValue;

#[cfg(not(feature = "s3"))]
pub(crate) use absent::{Schedule, back_up, restore};
#[cfg(feature = "s3")]
pub(crate) use {
    commands::{back_up, restore},
    schedule::Schedule,
};

use crate::control::OPERATOR_FILE;
use crate::failure::{Code, Failure};

/// The first bytes of an encrypted backup.
const MAGIC: &[u8; 16] = b"knhk-mesh sealed";

/// Each overrides its key in the section `backup:`.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct S3Flags {
    /// With s3://, the file with the secret that encrypts the backup [default: backup.secret_file]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Endpoint of an S3-compatible storage [default: backup.endpoint, else $AWS_ENDPOINT_URL]
    #[arg(long, value_name = "URL")]
    s3_endpoint: Option<String>,
    /// Region of the bucket [default: backup.region, else $AWS_REGION, else us-east-1]
    #[arg(long, value_name = "NAME")]
    s3_region: Option<String>,
    /// File with the access key, such as ~/.aws/credentials [default: backup.credentials_file, else
    /// $AWS_ACCESS_KEY_ID and $AWS_SECRET_ACCESS_KEY]
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<PathBuf>,
    /// Without an access key, ask the metadata service of this machine or container for one
    #[arg(long)]
    instance_role: bool,
}

impl S3Flags {
    /// The flags that were given.
    pub(crate) fn values(&self) -> Vec<FlagValue> {
        let path = |file: &Option<PathBuf>| {
            let whole = |file| std::path::absolute(file).unwrap_or_default();
            file.as_ref().map(|file| whole(file).display().to_string())
        };
        let all = [
            ("backup.secret_file", "--secret-file", path(&self.secret_file)),
            ("backup.endpoint", "--s3-endpoint", self.s3_endpoint.clone()),
            ("backup.region", "--s3-region", self.s3_region.clone()),
            ("backup.credentials_file", "--credentials-file", path(&self.credentials_file)),
            ("backup.instance_role", "--instance-role", self.instance_role.then(|| "true".into())),
        ];
        let given =
            |(key, flag, text): (_, _, Option<String>)| Some(FlagValue::new(key, flag, text?));
        all.into_iter().filter_map(given).collect()
    }

    /// Fails if any flag was given, so that nobody mistakes a local backup for an encrypted one.
    pub(crate) fn refuse(&self) -> Result<(), Failure> {
        let Some(given) = self.values().into_iter().next() else { return Ok(()) };
        let message = format!("{} is only for a backup in object storage", given.flag);
        let help = "name the place as s3://BUCKET/PREFIX; a local file is not encrypted";
        Err(Failure::new(Code::Usage, &message, help))
    }
}

/// The argument as a URL, if it names object storage.
pub(crate) fn url(argument: &Path) -> Option<&str> {
    argument.to_str().filter(|text| text.starts_with("s3://"))
}

/// The remedy if the backups of a node contain the operator's key.
pub(crate) const MOVE_OPERATOR_KEY: &str = "make an admin with `knhk-mesh invite --admin`, move \
    operator.key from the data folder to a safe place, and restart the node";

/// Whether the backups of the node in `folder` contain the operator's key.
pub(crate) fn has_operator_key(folder: &Path) -> bool {
    folder.join(OPERATOR_FILE).exists()
}

/// Whether `file` is an encrypted backup, as `backup` uploads them.
pub(crate) fn is_encrypted(file: &Path) -> bool {
    let mut start = [0; MAGIC.len()];
    let read = std::fs::File::open(file).and_then(|mut file| file.read_exact(&mut start));
    read.is_ok() && start == *MAGIC
}
