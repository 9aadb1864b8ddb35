//! Warnings at the start of a node, about what keeps it from its mesh: its clock, its pass, its
//! addresses, or records that it still lacks.

use std::path::Path;
use std::time::Duration;

use knhk_mesh::{Mesh, Problem, Proxy};
use tokio::time::{Instant, sleep};

use crate::node::node_yaml;
use knhk_mesh::config_file::NodeConfig;

/// How long `up` waits for the first handshake with a member. The node works meanwhile.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The warnings for the greeting. Problems that arise later go to the log.
pub(super) async fn at_start(mesh: &Mesh, joins_again: bool) -> Vec<String> {
    let mut warnings = about_reach(mesh).await;
    if joins_again && !mesh.rights().is_all() {
        let warning = "it was a member already, and keeps its rights. To get those of the \
                       invitation, run `knhk-mesh leave`, and join again";
        warnings.push(warning.into());
    }
    let is_alone = joins_again
        && mesh.status().await.is_ok_and(|status| status.links == 0 && status.members > 1);
    let causes = clock_and_pass(mesh).await;
    if is_alone && causes.is_empty() {
        let warning = "no member has answered yet, also not at the addresses of the invitation. \
                       The node keeps trying; `knhk-mesh join INVITATION --via HOST` adds another \
                       address";
        warnings.push(warning.into());
    }
    let problems = mesh.recent_health().await.map(|health| health.problems).unwrap_or_default();
    let is_told = |problem: &&Problem| {
        matches!(problem, Problem::Behind { .. } | Problem::Removed | Problem::InviterDenied)
    };
    warnings.extend(problems.iter().filter(is_told).map(ToString::to_string));
    [warnings, causes].concat()
}

/// Warnings about the names, the TCP ports and the proxy of the node.
pub(crate) async fn about_reach(mesh: &Mesh) -> Vec<String> {
    let mut warnings = unknown_names(mesh);
    let tcp = mesh.tcp().await.unwrap_or_default();
    // Nothing blocks UDP between the nodes of one machine.
    let is_exposed = !mesh.local_addr().ip().is_loopback();
    for (addr, why) in &tcp.failures {
        let port = addr.port();
        if port != mesh.local_addr().port() {
            warnings.push(format!(
                "the node cannot listen on TCP port {port} ({why}). Free the port or choose \
                 another --tcp-port; one below 1024 needs the capability CAP_NET_BIND_SERVICE"
            ));
        } else if is_exposed && tcp.listening.is_empty() {
            warnings.push(format!(
                "the node cannot listen on TCP port {port} ({why}), so it is reachable only over \
                 UDP. If some members have no UDP, give it another port with --tcp-port"
            ));
        }
    }
    if let Err(why) = Proxy::from_environment()
        && tcp.is_on
        && is_exposed
    {
        warnings.push(format!("HTTPS_PROXY is not used: {why}"));
    }
    warnings
}

/// A warning if the node listens on `port`, because the one of its last start was in use.
pub(super) fn about_port(config: &NodeConfig, port: u16, folder: &Path) -> Option<String> {
    let former = config.network.port?;
    let is_saved = config.node.bind.is_none() && config.file_of("network.port").is_some();
    (is_saved && ![0, port].contains(&former)).then(|| {
        format!(
            "its port {former} is in use, so it has {port} from now on, which other members may \
             not find. To go back, free the port, set it in {}, and restart the node",
            node_yaml::path(folder).display()
        )
    })
}

/// A warning for each advertised name that is not found.
fn unknown_names(mesh: &Mesh) -> Vec<String> {
    let warning = |(host, why)| {
        format!(
            "this machine cannot resolve the advertised name {host} ({why}). The node keeps \
             trying; if the name is wrong, start it with another --advertise"
        )
    };
    mesh.unknown_names().into_iter().map(warning).collect()
}

async fn clock_and_pass(mesh: &Mesh) -> Vec<String> {
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let is_of_clock = |problem: &Problem| problem.name() == "wrong_clock";
    while let (Ok(status), Ok(health)) = (mesh.status().await, mesh.recent_health().await) {
        let has_met = status.members == 1 || (status.links > 0 && status.converged);
        if has_met || health.problems.iter().any(is_of_clock) || Instant::now() >= deadline {
            let is_cause = |one: &&Problem| is_of_clock(one) || one.name() == "pass_ended";
            return health.problems.iter().filter(is_cause).map(ToString::to_string).collect();
        }
        sleep(POLL_INTERVAL).await;
    }
    Vec::new()
}

/// What is set aside in `folder`: damaged files, or those of a former region.
pub(super) fn about_files_aside(folder: &Path) -> impl Iterator<Item = String> {
    let all = knhk_mesh::storage::aside::list(folder).into_iter();
    all.map(|it| format!("files were set aside in {}. {}", it.path.display(), it.reason))
}

#[cfg(test)]
mod tests {
    use knhk_mesh::config_file;

    use super::*;

    #[test]
    fn only_a_saved_port_that_is_given_up_causes_a_warning() {
        let warning = |text: &str, port| {
            let config = config_file::parse("node.yaml", text, &[], []).unwrap();
            about_port(&config, port, Path::new("data"))
        };
        let saved = "network:\n  port: 9000  # automatic\n";
        assert!(warning(saved, 9001).unwrap().starts_with("its port 9000 is in use"));
        assert_eq!([warning(saved, 9000), warning("", 9001)], [None, None]);
    }
}
