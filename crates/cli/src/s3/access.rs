//! The S3 endpoint and credentials, from the configuration and the `AWS_*` variables.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use knhk_mesh::config_file::sections::Backup;
use knhk_mesh::storage::text_file;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::{BackoffConfig, ClientOptions, RetryConfig};

use crate::failure::{Code, Failure, Local};

const ID: &str = "aws_access_key_id";
const KEY: &str = "aws_secret_access_key";
const TOKEN: &str = "aws_session_token";
/// The timeout of one request, which may carry a whole part of an upload.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(4);

/// Configures a client, without network access. `environment` has the variables of the process.
pub(super) fn client(
    keys: &Backup,
    environment: impl Iterator<Item = (String, String)>,
) -> Result<AmazonS3Builder, Failure> {
    let ours = environment.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty());
    let mut all: BTreeMap<_, _> = ours.map(|(name, value)| (name.to_lowercase(), value)).collect();
    if let Some(file) = &keys.credentials_file {
        let found = credentials_in(file, all.get("aws_profile").map_or("default", |name| name))?;
        all.remove(TOKEN);
        all.extend(found);
    }
    let has_key = check_credentials(&all, keys.instance_role)?;
    let mut first = |given: &Option<String>, names: &[&str]| {
        let found: Vec<_> = names.iter().filter_map(|name| all.remove(*name)).collect();
        given.clone().or_else(|| found.into_iter().next())
    };
    let endpoint =
        first(&keys.endpoint, &["aws_endpoint_url_s3", "aws_endpoint_url", "aws_endpoint"]);
    let endpoint = endpoint.as_deref().map(checked_endpoint).transpose()?;
    let region = first(&keys.region, &["aws_region", "aws_default_region"]);
    let region = region.unwrap_or_else(|| "us-east-1".into());
    if region.is_empty() || !region.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)) {
        let message = format!("{region:?} is not the name of a region");
        return Err(Failure::new(Code::Usage, &message, "give one such as eu-west-1"));
    }
    // Plain HTTP is allowed on request, because the objects are encrypted and the requests signed.
    let is_plain = endpoint.as_ref().is_some_and(|url| url.starts_with("http:"));
    let options = ClientOptions::new().with_timeout(REQUEST_TIMEOUT).with_allow_http(is_plain);
    let options = options.with_no_system_certificates(is_plain && has_key);
    // Objects are deleted one at a time anyway, and not every storage has `DeleteObjects`.
    let mut client =
        AmazonS3Builder::new().with_client_options(options).with_disable_bulk_delete(true);
    for (name, value) in all {
        if let Ok(key) = name.parse::<AmazonS3ConfigKey>() {
            client = client.with_config(key, value);
        }
    }
    Ok(endpoint.into_iter().fold(client.with_region(region), AmazonS3Builder::with_endpoint))
}

/// Retries a request for `retry_timeout`, after a failed connection or a status such as 503.
pub(super) fn retrying_for(retry_timeout: Duration) -> RetryConfig {
    let backoff = BackoffConfig { max_backoff: MAX_RETRY_DELAY, base: 3., ..Default::default() };
    RetryConfig { backoff, max_retries: usize::MAX, retry_timeout }
}

/// Returns whether there is an access key. Without one, or a service account's token,
/// `object_store` would query the instance metadata service, which only `may_ask` allows.
fn check_credentials(all: &BTreeMap<String, String>, may_ask: bool) -> Result<bool, Failure> {
    let has = |name: &str| all.contains_key(name);
    let is_usable =
        |name| all.get(name).is_none_or(|value| value.chars().all(|c| c.is_ascii_graphic()));
    let has_account = has("aws_web_identity_token_file") && has("aws_role_arn");
    let message = match (has(ID), has(KEY)) {
        _ if !is_usable(ID) || !is_usable(TOKEN) => {
            "the access key for the bucket has a space, a line break or a character beyond ASCII"
        }
        (true, true) => return Ok(true),
        (false, false) if has_account || may_ask => return Ok(false),
        (false, false) => "there are no credentials for the bucket",
        (true, false) => "AWS_ACCESS_KEY_ID is set, and AWS_SECRET_ACCESS_KEY is not",
        (false, true) => "AWS_SECRET_ACCESS_KEY is set, and AWS_ACCESS_KEY_ID is not",
    };
    let help = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or name a file with them \
                (--credentials-file, `backup.credentials_file`), or let the node use the role of \
                its machine (--instance-role, `backup.instance_role`)";
    Err(Failure::new(Code::Denied, &message, help))
}

/// Reads the `name = value` lines that precede any section, or are in the section `profile`.
fn credentials_in(file: &Path, profile: &str) -> Result<BTreeMap<String, String>, Failure> {
    let failed = |why: &dyn std::fmt::Display| {
        let message = format!("{} gives no credentials: {why}", file.display());
        let help = "name a readable file with the lines AWS_ACCESS_KEY_ID=... and \
                    AWS_SECRET_ACCESS_KEY=...; AWS_PROFILE chooses among its sections";
        Failure::new(Local::Key, &message, help)
    };
    let text = text_file::read(file).map_err(|error| failed(&error))?;
    let (mut found, mut counts) = (BTreeMap::new(), true);
    for line in text.lines().map(str::trim) {
        if let Some(heading) = line.strip_prefix('[') {
            counts = heading.trim_end_matches(']').trim() == profile;
        } else if counts && let Some((name, value)) = line.split_once('=') {
            let name = name.trim_start_matches("export ").trim().to_lowercase();
            if [ID, KEY, TOKEN].contains(&name.as_str()) {
                found.insert(name, value.trim().trim_matches(['"', '\'']).to_owned());
            }
        }
    }
    let is_whole = found.contains_key(ID) && found.contains_key(KEY);
    is_whole.then_some(found).ok_or_else(|| failed(&format!("it has no key for {profile:?}")))
}

fn checked_endpoint(text: &str) -> Result<String, Failure> {
    let is_plain = |url: &reqwest::Url| {
        ["http", "https"].contains(&url.scheme())
            && url.username().is_empty()
            && url.password().or(url.query()).or(url.fragment()).is_none()
            && url.as_str().parse::<hyper::Uri>().is_ok()
    };
    // The text is not repeated, because it may have a password.
    let message = "the endpoint of the storage is not a URL of http or https without a user";
    let wrong = || Failure::new(Code::Usage, &message, "write it as https://HOST:PORT");
    let url = reqwest::Url::parse(text).ok().filter(is_plain).ok_or_else(wrong)?;
    Ok(url.as_str().trim_end_matches('/').into())
}
