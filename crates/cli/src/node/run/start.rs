//! Starts a node from its configuration.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use knhk_mesh::admission::{
    AdmissionError, Invitation, InvitationRefused, Membership, NoAnswerCause,
};
use knhk_mesh::config_file::{Diagnostic, NodeConfig, Origin, Transport};
use knhk_mesh::storage::StoreError;
use knhk_mesh::transport::BindError;
use knhk_mesh::{Host, JoinError, Mesh, MeshBuilder, Proxy};

use super::Entry;
use super::join_progress::JoinProgress;
use super::joined::confirm;
use crate::control::former_member::{archive_former_node, mark, put_back};
use crate::failure::{Code, Failure, Local, exit};
use crate::process;

/// The first port that `up` tries.
const FIRST_PORT: u16 = 9_000;
/// The pause before a service tries its standing invitation again.
const JOIN_RETRY: Duration = Duration::from_secs(1);

pub(crate) fn not_runnable(why: &Diagnostic) -> Failure {
    Failure::new(Local::NotRunnable, &why.message, &why.help)
}

/// Whether the node may start only as a member of a mesh with invitations. That holds with a
/// configuration file and QUIC, unless the file sets `mesh.admission`, or the data folder comes
/// from release 5034089.
pub(super) fn needs_pass(config: &NodeConfig) -> bool {
    config.file.is_some()
        && config.network.transport == Transport::Quic
        && config.origin("mesh.admission") == Origin::Default
        && !config.is_from_5034089()
}

/// Fails if the node cannot be admitted in the way of `entry`.
pub(super) fn check_entry(config: &NodeConfig, entry: &Entry) -> Result<(), Failure> {
    addresses(config, entry, false).map(drop)
}

/// The addresses of which the node takes the first free one. A member listens on all interfaces,
/// any other node on loopback. `any_port` adds the ports from 9000.
///
/// # Errors
/// The node is not a member, and has to be one.
fn addresses(
    config: &NodeConfig,
    entry: &Entry,
    any_port: bool,
) -> Result<Box<dyn Iterator<Item = SocketAddr>>, Failure> {
    let is_member = !matches!(entry, Entry::Member) || config.membership().is_some();
    if !matches!(entry, Entry::Member) && config.network.transport == Transport::Tcp {
        let message = "a mesh with invitations needs QUIC, and `network.transport` is TCP";
        let help = "remove that key, or start the node with `knhk-mesh run` and no invitation";
        return Err(Failure::new(Local::Admission, &message, help));
    }
    if needs_pass(config) && !is_member {
        if let Some(Err(error)) = config.node.data_dir.as_ref().map(Membership::read) {
            return Err(not_joined(&error.into()));
        }
        let help = "join a mesh with `knhk-mesh join INVITATION` and the same --data-dir, or set \
                    KNHK_MESH_INVITATION; `mesh.admission: user` admits your nodes on this \
                    machine, and `mesh.admission: open` those of every user";
        let message = "this node is not a member of a mesh";
        return Err(Failure::new(Local::NotAMember, &message, help));
    }
    Ok(listen_addresses(config, is_member, any_port))
}

/// The same as [`addresses`], without the checks.
pub(crate) fn listen_addresses(
    config: &NodeConfig,
    is_member: bool,
    any_port: bool,
) -> Box<dyn Iterator<Item = SocketAddr>> {
    if config.node.bind.is_some() || !is_member {
        return Box::new(config.bind_candidates());
    }
    let is_quic = config.network.transport == Transport::Quic;
    let more = any_port.then_some(FIRST_PORT..=u16::MAX).into_iter().flatten();
    let ports = config.bind_candidates().map(|address| address.port()).chain(more);
    Box::new(ports.filter_map(move |port| {
        let ipv4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        let both = SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
        let is_free = |address| UdpSocket::bind(address).is_ok();
        match is_free(ipv4) {
            // The system may lack IPv6, or another program may have its side of the port.
            true => Some(if is_quic && is_free(both) { both } else { ipv4 }),
            // Skip a port that is in use here, since finding that out later costs a whole start of
            // the node.
            false => (!any_port).then_some(ipv4),
        }
    }))
}

/// Starts the node. With a standing invitation and a service's `progress`, this retries until an
/// inviter answers, because the machines of a fleet start in any order.
pub(super) async fn until_joined(
    config: &NodeConfig,
    entry: &Entry,
    any_port: bool,
    progress: Option<JoinProgress<'_>>,
) -> Result<Mesh, Failure> {
    let is_join = progress.is_none() && entry.invited_to().is_some();
    let progress = if matches!(entry, Entry::Standing(_)) { progress } else { None };
    if let Some(progress) = &progress {
        progress.begin();
    }

    loop {
        let candidates = addresses(config, entry, any_port)?;
        match (join(config, entry, candidates).await, &progress) {
            (Err(why), Some(progress)) if why.is(Code::Unreachable) => progress.failed(&why),
            (Ok(mesh), _) if is_join => {
                if confirm(&mesh, config.node.data_dir.as_deref()).await? {
                    return Ok(mesh);
                }
            }
            (joined, _) => {
                progress.iter().for_each(JoinProgress::end);
                return joined;
            }
        }
        tokio::time::sleep(JOIN_RETRY).await;
    }
}

/// Starts the node at the first free one of `addresses`.
async fn join(
    config: &NodeConfig,
    entry: &Entry,
    addresses: impl Iterator<Item = SocketAddr>,
) -> Result<Mesh, Failure> {
    let mut last = None;
    let folder = config.node.data_dir.as_deref();
    let archive_if_left =
        || entry.invited_to().map_or(Ok(None), |to| archive_former_node(folder, to));
    let mut archive = archive_if_left()?;
    for bind in addresses {
        let node = || Ok::<_, Failure>(entry.apply_to(node(config)?.bind(bind), config));
        let mut joined = node()?.join().await;
        if matches!(joined, Err(JoinError::Admission(AdmissionError::Left))) {
            mark(folder, true).await;
            archive = archive_if_left()?;
            if archive.is_some() {
                joined = node()?.join().await;
            }
        }
        match joined {
            Ok(mesh) => return Ok(mesh),
            Err(error) if is_taken(&error) => last = Some(error),
            Err(error) => {
                if let Some((folder, archive)) = folder.zip(archive) {
                    // If that fails, the files are still in the archive.
                    let _ = put_back(folder, &archive);
                }
                let failure = not_invited(&error, entry, &config.reach.via);
                return Err(failure.unwrap_or_else(|| not_joined(&error)));
            }
        }
    }
    Err(match last {
        Some(error) => not_joined(&error),
        None => Failure::new(
            Local::Bind,
            &"the configuration has no address to listen on",
            "give one: --bind IP:PORT",
        ),
    })
}

/// The node as the configuration describes it.
pub(crate) fn node(config: &NodeConfig) -> Result<MeshBuilder, Failure> {
    let node = config.builder_without_warnings().map_err(|error| {
        let help = "make a key with `knhk-mesh keygen`; only its owner may be able to read it";
        Failure::new(Local::Identity, &error, help).with_exit_code(exit::BAD_CONFIGURATION)
    })?;
    // A proxy that is of no use to the node gets a warning when the node runs.
    let node = node.proxy(Proxy::from_environment().ok().flatten());
    // An open mesh may rely on a firewall for UDP, and nothing blocks UDP on loopback.
    let is_local = config.node.bind.is_some_and(|bind| bind.ip().is_loopback());
    let listens = config.reach.tcp && !config.network.insecure && !is_local;
    let node = if listens { node.tcp(true) } else { node };
    Ok(match &config.node.name {
        Some(_) => node,
        None => node.name(process::host_name()),
    })
}

pub(crate) fn is_taken(error: &JoinError) -> bool {
    matches!(error, JoinError::Bind(BindError::Socket { source, .. })
        if source.kind() == std::io::ErrorKind::AddrInUse)
}

/// Says why an invitation did not make the node a member.
fn not_invited(error: &JoinError, entry: &Entry, via: &[Host]) -> Option<Failure> {
    let JoinError::Admission(AdmissionError::Invitation(why)) = error else { return None };
    let causes = match why {
        InvitationRefused::NoAnswer(causes) => causes,
        InvitationRefused::NoInviter(_) => return Some(Failure::new(Code::Unreachable, error, "")),
        _ => return Some(Failure::new(Local::Invitation, error, "").with_exit_code(exit::DENIED)),
    };
    let invitation = entry.invitation()?;
    Some(match NoAnswerCause::of(causes) {
        NoAnswerCause::NotANode => {
            let message = format!("no answer over UDP, and no node behind TCP, at {causes}");
            let help = "if that is a reverse proxy or a load balancer, configure it as in \
                        docs/reference/networks.md, and add `--via NAME:PORT` here unless the \
                        invitation ends in that name. Otherwise another program has the port";
            Failure::new(Code::Unreachable, &message, help)
        }
        // A proxy refuses a private address too, for which `--via` is the remedy.
        NoAnswerCause::ProxyRefused => {
            no_answer_because(invitation, via, &format!(". The proxy did not help: {causes}"))
        }
        NoAnswerCause::ProxyFailed => {
            let message = format!("no answer over UDP, nor through the proxy, from {causes}");
            Failure::new(Code::Unreachable, &message, "check HTTPS_PROXY, and that the node runs")
        }
        NoAnswerCause::NameNotFound => {
            let message = format!("a name was not found, and nobody has answered: {causes}");
            Failure::new(Code::Unreachable, &message, "check the name")
        }
        _ => match Proxy::from_environment() {
            Err(why) => {
                let help = format!("HTTPS_PROXY was not used: {why}");
                Failure::new(Code::Unreachable, error, &help)
            }
            Ok(_) => no_answer(invitation, via),
        },
    })
}

/// The hosts and addresses that a node tries when it joins.
pub(crate) fn tried(invitation: &Invitation, via: &[Host]) -> String {
    let addresses = invitation.addresses.iter().map(ToString::to_string);
    via.iter().map(ToString::to_string).chain(addresses).collect::<Vec<_>>().join(", ")
}

/// The error when none of the addresses of [`tried`] has answered.
pub(crate) fn no_answer(invitation: &Invitation, via: &[Host]) -> Failure {
    no_answer_because(invitation, via, "")
}

fn no_answer_because(invitation: &Invitation, via: &[Host], causes: &str) -> Failure {
    let port = invitation.addresses.first().map_or(FIRST_PORT, SocketAddr::port);
    let tried = tried(invitation, via);
    let message = format!("no answer from the node that made the invitation, at {tried}{causes}");
    let help = format!(
        "on that machine, start it with `knhk-mesh up`, and let port {port} through the firewall, \
         for UDP and TCP. If it has a public name or address that is not among these, as in a \
         cloud, add `--via HOST` here. If only this machine has one, run `knhk-mesh invite --via \
         HOST` there, with this machine as HOST, and join with that invitation. If both machines \
         are behind routers, the mesh needs one member that both can reach"
    );
    Failure::new(Code::Unreachable, &message, &help)
}

fn not_joined(error: &JoinError) -> Failure {
    let failure = match error {
        JoinError::Bind(BindError::Socket { source, .. })
            if source.kind() == std::io::ErrorKind::AddrInUse =>
        {
            let help = "another program uses this port: choose another one with --bind IP:PORT \
                        (port 0: any free one)";
            Failure::new(Local::Bind, error, help)
        }
        JoinError::Bind(BindError::Socket { .. }) => {
            Failure::new(Local::Bind, error, "give an address of this host: --bind IP:PORT")
        }
        JoinError::Admission(_) => Failure::new(Local::Admission, error, ""),
        JoinError::Bind(BindError::Admission(AdmissionError::OwnPass(_))) => {
            let help = "run `knhk-mesh invite` on a member, and `knhk-mesh join INVITATION` here";
            Failure::new(Local::Admission, error, help)
        }
        JoinError::Bind(BindError::Admission(_)) => {
            let help = "`knhk-mesh cert issue` makes certificates";
            Failure::new(Local::Admission, error, help)
        }
        JoinError::Bind(_) => {
            let help = "join a mesh with an invitation, or listen on 127.0.0.1";
            Failure::new(Local::Bind, error, help).with_exit_code(exit::BAD_CONFIGURATION)
        }
        JoinError::Config(_) => {
            let help = "see where the value was set: knhk-mesh config show --origin";
            Failure::new(Local::BadConfiguration, error, help)
        }
        JoinError::Upgrade(_) => Failure::new(Local::Upgrade, error, ""),
        JoinError::Key(_) => {
            Failure::new(Local::Identity, error, "repair the key file in the data folder")
        }
        JoinError::Store(why) => Failure::new(Local::DataDir, error, store_help(why)),
        _ => Failure::new(Code::Start, error, "see the message"),
    };
    failure.with_file_advice(error)
}

fn store_help(why: &StoreError) -> &'static str {
    match why {
        StoreError::InUse { .. } => "stop that node, or use another --data-dir",
        StoreError::Foreign { .. } => {
            "check --data-dir, --identity and the section `mesh:`, whose name and limits determine \
             the mesh"
        }
        StoreError::Version { .. } => {
            "use the version of knhk-mesh that wrote it, or another folder"
        }
        _ => "choose a folder that this user can write to: --data-dir DIR",
    }
}
