//! Checks whether the node is running already. If so, it is no fault that its data folder and port
//! are in use, and the node reports its own problems.

use std::path::Path;
use std::time::Duration;

use knhk_mesh::config_file::NodeConfig;
use knhk_mesh::identity::{Keypair, Signer};
use knhk_mesh_gateway::operations::GetStatus;

use super::clock::Reading;
use super::{Check, State};
use crate::control::{self, release, socket};
use crate::failure::{Failure, Local};

/// How long the node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Replaces the line "no problems" of the node if another check has found one.
pub(super) fn reword_no_problems(checks: &mut [Check]) {
    if checks.iter().all(|check| check.state == State::Ok) {
        return;
    }

    for check in checks {
        if check.check == "health" && check.state == State::Ok {
            check.detail = "the node answers, and reports nothing itself".into();
        }
    }
}

/// Returns checks, and the clock of the members, if a node with this key answers at the socket of
/// this node. A node that is too slow to tell its key counts as this one unless the folder is free.
pub(super) async fn check(
    config: &NodeConfig,
    keypair: Option<&Keypair>,
    is_folder_free: bool,
) -> Option<(Vec<Check>, Option<Reading>)> {
    let socket = socket::named(None, config.node.data_dir.as_deref())?;
    if let Some(why) = control::link::still_joining(&socket)
        && !socket::is_free(&socket)
    {
        return Some((vec![Check::fail("running", &why.message, &why.help)], None));
    }

    let node = keypair?.node_id().to_string();
    let asked = tokio::time::timeout(TIMEOUT, async {
        let mut client = control::connect(&socket).await?;
        release::check(&mut client, &socket, release::LAST_RELEASE).await?;
        Ok::<_, Failure>((client.call(GetStatus::new()).await?, client.process()))
    });
    let Ok(answer) = asked.await else {
        return (!is_folder_free).then(|| (vec![no_answer(&socket)], None));
    };

    let (status, process) = match answer {
        Err(why) if why.is(Local::OlderNode) => {
            return Some((vec![Check::fail("running", &why.message, &why.help)], None));
        }
        answer => answer.ok()?,
    };
    let process = process.map_or_else(String::new, |id| format!(" as process {id}"));
    if status.node != node {
        return None;
    }
    let mut checks = vec![Check::ok("running", format!("this node runs{process}"))];
    checks.extend(status.problems.iter().map(|problem| {
        let help = format!("docs/TROUBLESHOOTING.md has more about `{}`", problem.code);
        match status.health.ready {
            true => Check::warn("health", &problem.message, help),
            false => Check::fail("health", &problem.message, help),
        }
    }));
    let warnings = &status.warnings;
    let help = "docs/TROUBLESHOOTING.md explains each warning";
    checks.extend(warnings.iter().map(|warning| Check::warn("health", &warning.message, help)));
    let is_well = status.problems.is_empty() && warnings.is_empty();
    checks.extend(is_well.then(|| Check::ok("health", "no problems")));
    checks.extend(super::network::check(&status));
    Some((checks, status.clock_skew_ms.map(Reading::of_members)))
}

fn no_answer(socket: &Path) -> Check {
    let (at, seconds) = (socket.display(), TIMEOUT.as_secs());
    let detail = format!("a node runs at {at}, but has not answered within {seconds} s");
    let help = "it may lack CPU time, or be suspended: read its log, or run `knhk-mesh status \
                --timeout 30s`";
    Check::fail("running", detail, help)
}
