//! Refuses a node of an older release than this command. Such a node still runs after an upgrade
//! has replaced the binary, and may misunderstand a request.

use std::path::Path;

use knhk_mesh::RELEASE;
use knhk_mesh_gateway::Client;
use knhk_mesh_gateway::operations::GetStatus;
use serde_json::{Map, Value};

use super::{how_to_start, running};
use crate::failure::{Failure, Local};

/// The oldest node with which the commands of an upgrade work.
pub(crate) const LAST_RELEASE: &str = "0.1.6";

/// Fails if `client`, which is connected to `socket`, has reached a node of a release before
/// `oldest`.
pub(crate) async fn check(client: &mut Client, socket: &Path, oldest: &str) -> Result<(), Failure> {
    let release = match client.release().await? {
        Some(release) => Some(release),
        // Up to release 0.1.6, only the status names it.
        None => release_in_status(client).await?,
    };
    let of_node = numbers(release.as_deref().unwrap_or_default());
    if of_node >= numbers(oldest) {
        return Ok(());
    }

    let message = match &release {
        Some(release) => {
            format!("the node runs release {release}, which is older than this command ({RELEASE})")
        }
        None => format!("the node runs an older release than this command ({RELEASE})"),
    };
    let flag = running::selecting_flag(socket);
    let start = how_to_start(socket, &flag, "up --detach");
    let mut help = format!("restart it: run `knhk-mesh down{flag}`, and {start}");
    if of_node < numbers(LAST_RELEASE) {
        help = format!(
            "back it up with the command of its own release, which this one cannot do, and read \
             docs/UPGRADING.md. Then {help}"
        );
    }

    let details = [("release".into(), release.into()), ("needed".into(), RELEASE.into())];
    Err(Failure::new(Local::OlderNode, &message, &help).with_details(Map::from_iter(details)))
}

async fn release_in_status(client: &mut Client) -> Result<Option<String>, Failure> {
    let status = client.call_json(GetStatus::new()).await?.cast::<Value>().parse()?;
    Ok(status["release"].as_str().map(String::from))
}

/// Whether `release` is older than that of this command.
pub(crate) fn is_older(release: &str) -> bool {
    numbers(release) < numbers(RELEASE)
}

/// The major, minor and patch number, without a suffix such as `-rc.1`.
fn numbers(release: &str) -> Vec<u64> {
    release.split(['.', '-', '+']).take(3).map(|part| part.parse().unwrap_or_default()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_as_numbers() {
        assert!(numbers("0.1.9") < numbers("0.1.10"));
        assert!(numbers("0.9.9") < numbers("1.0.0"));
        assert_eq!(numbers("0.2.0-rc.1"), numbers("0.2.0"));
        assert!(is_older("0.1.6") && is_older("") && !is_older(RELEASE));
    }
}
