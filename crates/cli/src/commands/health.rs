//! The health of a node in `status`: its details, and `--check`.

use std::fmt::Write as _;
use std::time::Duration;

use knhk_mesh::in_words;
use knhk_mesh_gateway::Status;
use knhk_mesh_gateway::health::Health;
use serde::Deserialize;

use crate::failure::Failure;

/// The part of a status that a node of release 0.1.0 does not send.
#[derive(Default, Deserialize)]
pub(crate) struct WithHealth {
    pub(crate) health: Option<Health>,
}

/// Fails if the node has a problem.
pub(super) fn check(status: &Status) -> Result<(), Failure> {
    let codes = Vec::from_iter(status.problems.iter().map(|problem| &problem.code[..]));
    let message = match codes[..] {
        [] => return Ok(()),
        [code] => format!("the node has a problem: {code}"),
        _ => format!("the node has {} problems: {}", codes.len(), codes.join(", ")),
    };
    Err(Failure::new("unhealthy", &message, "the text of each problem says what to do"))
}

/// What works, how full the quotas are, and when the credentials end.
pub(super) fn details(health: &Health) -> String {
    let writes = if health.can_write { "work" } else { "fail" };
    let claims = match &health.claims[..] {
        "off" => "are off, because the mesh has no leaders",
        other => other,
    };
    let mut out = format!("\nwrites {writes}, and claims {claims}\n");
    for waiting in &health.undelivered {
        let state = if waiting.here { "here" } else { "absent" };
        let _ = writeln!(out, "mail for {} ({state}): {} waiting", waiting.to, waiting.messages);
    }
    for credential in &health.credentials {
        let left = in_words(Duration::from_secs(credential.left_s));
        let _ = writeln!(out, "time left of the {}: {left}", credential.kind);
    }
    let _ = writeln!(out, "{:<20} {:>9} {:>9}", "QUOTA", "USED", "LIMIT");
    for quota in &health.quotas {
        let _ = writeln!(out, "{:<20} {:>9} {:>9}", quota.name, quota.used, quota.limit);
    }
    out
}
