//! How a node becomes a member, and the files from which it reads the secrets for that.

use std::io::ErrorKind;
use std::path::Path;

use knhk_mesh::MeshBuilder;
use knhk_mesh::admission::{Invitation, NodeSecret, StandingInvitation};
use knhk_mesh::config_file::NodeConfig;
use knhk_mesh::identity::MeshId;
use knhk_mesh::storage::text_file;

use super::Run;
use crate::control::former_member;
use crate::failure::{Failure, Local, exit};
use crate::node::up::invitation::{self, Given};

/// How a node becomes a member if its data folder holds no membership.
#[derive(Clone, Debug)]
pub(crate) enum Entry {
    /// Not at all. The configuration may admit it in another way.
    Member,
    /// It founds a mesh.
    Found,
    /// By an invitation.
    Invited(Invitation),
    /// By an invitation that any inviter redeems.
    Standing(Box<StandingInvitation>),
    /// It is a member already, by the secret that `fleet found` or `fleet add` made.
    Secret(Box<NodeSecret>),
}

impl Entry {
    /// Joining by an invitation. Its hosts are added to the `--via` hosts of `run` and `config`.
    pub(crate) fn by(given: Given, run: &mut Run, config: &NodeConfig) -> Self {
        let line = match given {
            Given::Line(line) => line,
            Given::Standing(invitation) => return Entry::Standing(invitation),
        };
        if !line.hosts.is_empty() {
            let given =
                config.reach.via.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
            run.node.via = invitation::via(&line, Some(&*given).filter(|hosts| !hosts.is_empty()));
        }
        Entry::Invited(line.invitation)
    }

    /// Joining by the secret or invitation file that `config` names. A node that is a member
    /// already starts even if that file is gone.
    pub(crate) fn of_files(run: &mut Run, config: &NodeConfig) -> Result<Option<Self>, Failure> {
        let is_member = config.membership().is_some()
            && !config.node.data_dir.as_deref().is_some_and(former_member::is_marked);
        let is_gone = |file: &Path| is_member && file.try_exists().is_ok_and(|exists| !exists);
        if let Some(file) = config.secret_file.as_deref().filter(|file| !is_gone(file)) {
            let help =
                "`knhk-mesh fleet found` and `fleet add` write the secrets into FOLDER/nodes";
            let secret = read(file, help)?.parse().map_err(|why| unusable(file, &why, help))?;
            return Ok(Some(Entry::Secret(Box::new(secret))));
        }
        let Some(file) = config.invitation_file.as_deref().filter(|file| !is_gone(file)) else {
            return Ok(None);
        };
        let help = "`knhk-mesh fleet invite` and `knhk-mesh invite` print invitations";
        let given =
            invitation::parse(&read(file, help)?).map_err(|why| unusable(file, &why, help))?;
        Ok(Some(Entry::by(given, run, config)))
    }

    pub(crate) fn invitation(&self) -> Option<&Invitation> {
        match self {
            Entry::Invited(invitation) => Some(invitation),
            _ => None,
        }
    }

    /// The mesh to which an invitation of either kind leads.
    pub(crate) fn invited_to(&self) -> Option<MeshId> {
        match self {
            Entry::Standing(invitation) => Some(invitation.mesh_id()),
            _ => self.invitation().map(|invitation| invitation.mesh),
        }
    }

    pub(super) fn apply_to(&self, node: MeshBuilder, config: &NodeConfig) -> MeshBuilder {
        match self {
            Entry::Member => node,
            Entry::Found => node.found(),
            Entry::Invited(invitation) => node.invitation(invitation.clone()),
            Entry::Standing(invitation) => node.standing_invitation((**invitation).clone()),
            Entry::Secret(secret) if config.node.name.is_some() => {
                node.secret((**secret).clone()).name(config.core_config().name)
            }
            Entry::Secret(secret) => node.secret((**secret).clone()),
        }
    }
}

/// Reads the file of a secret. Its mode is not checked, because Kubernetes and systemd give such
/// files to a group.
pub(crate) fn read(file: &Path, help: &str) -> Result<String, Failure> {
    match text_file::read_bytes(file, text_file::MAX_BYTES) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into()),
        Err(why) if why.kind() == ErrorKind::IsADirectory => {
            let why = "it is a folder, as in a pod whose Secret has no key of this name";
            Err(unusable(file, &why, help))
        }
        Err(why) => Err(unusable(file, &why, help)),
    }
}

fn unusable(file: &Path, why: &dyn std::fmt::Display, help: &str) -> Failure {
    let message = format!("{}: {why}", file.display());
    Failure::new(Local::Unreadable, &message, help).with_exit_code(exit::BAD_CONFIGURATION)
}
