//! What `up` and `join` print as soon as the node is a member.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use indicatif::ProgressBar;
use knhk_mesh::admission::{Grant, Invitation, InvitationLine, InviteError};
use knhk_mesh::config_file::NodeConfig;
use knhk_mesh::identity::NodeId;
use knhk_mesh::{Mesh, Problem};
use serde::{Deserialize, Serialize};

use super::options::Options;
use crate::control::service_mark::ServiceMark;
use crate::control::{OPERATOR_FILE, former_member, running, socket};
use crate::failure::{Code, Failure, Local};
use crate::node::run::joined::end_retired;
use crate::node::serving;
use crate::output::formatting::{rights_in_words, seconds_until};
use crate::output::stdout;

/// The secrets that a greeting has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(super) enum Secrets {
    None,
    Page,
    Invitation,
    Both,
}

/// The node, as the one line of JSON describes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Greeting {
    name: String,
    node: String,
    mesh: String,
    addresses: Vec<String>,
    /// For further machines. Null unless it was asked for, and this node may invite.
    invitation: Option<String>,
    /// When it expires, in milliseconds since 1970.
    #[serde(default)]
    invitation_until_ms: Option<u64>,
    /// The names and addresses in it.
    #[serde(default)]
    invitation_addresses: Vec<String>,
    /// What to do if machines in other networks cannot use any of them.
    #[serde(default)]
    advice: Option<String>,
    /// The number of members that may invite others.
    inviters: usize,
    /// The address of the page. Only a terminal gets it with the token.
    page: Option<String>,
    /// Unambiguous names of the absent members that have the same name as this node.
    #[serde(default)]
    absent_namesakes: Vec<String>,
    /// Whether the node was retired. It has then stopped, and the command fails.
    #[serde(default)]
    pub(super) retired: bool,
    /// Whether the node leaves the mesh when it stops.
    #[serde(default)]
    ephemeral: bool,
    /// Whether the node is an admin.
    #[serde(default)]
    admin: bool,
    /// The only rights of the node; null if it has all.
    #[serde(default)]
    rights: Option<Vec<String>>,
    /// The region of a node that has just joined, if it knows no other member there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    first_of_region: Option<String>,
    /// Problems that keep the node from reaching its mesh.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// Prints the greeting, once.
#[derive(Clone, Debug)]
pub(crate) struct Greeter {
    pub(super) json: bool,
    /// Whether the node became a member just now.
    pub(super) is_new: bool,
    /// An invitation is made only if the greeting has it.
    pub(super) secrets: Secrets,
    /// The node that the data folder held before this start.
    pub(super) former: Option<NodeId>,
    /// Whether it was started with an invitation.
    pub(super) is_invited: bool,
    pub(super) folder: PathBuf,
    pub(super) options: Options,
    /// The spinner that is shown until the greeting.
    pub(super) progress: ProgressBar,
}

impl Greeter {
    pub(crate) async fn greet(
        &self,
        mesh: &Mesh,
        config: &NodeConfig,
        page: Option<String>,
    ) -> Result<(), Failure> {
        let kept = self.options.save(config, mesh.local_addr().port());
        kept.and_then(|()| ServiceMark::note_up(&self.folder)).map_err(|error| {
            let message = format!("{}: {error}", self.folder.display());
            Failure::new(Local::DataDir, &message, "free space on the disk, and start again")
                .caused_by(&error)
        })?;
        let former = self.former.filter(|former| !self.is_new && *former != mesh.node_id());
        let joins_again = self.is_invited && !self.is_new && former.is_none();
        let mut warnings = super::warnings::at_start(mesh, joins_again).await;
        warnings.extend(former.map(|former| {
            format!(
                "it is a new member, because its former node is gone. The files of that are in {}",
                former_member::archive_of(&self.folder, former).display()
            )
        }));
        warnings.extend(running::twin_of(&self.folder));
        warnings.extend(super::warnings::about_files_aside(&self.folder));
        warnings.extend(super::warnings::about_port(
            config,
            mesh.local_addr().port(),
            &self.folder,
        ));
        // The warnings have waited for the first link, so an invitation can now name a relay.
        let invitation = self.invitation(mesh).await?;
        let invitation_until_ms = invitation.as_ref().map(|invitation| invitation.until.0);
        let line = match invitation {
            Some(invitation) => mesh.invitation_line(invitation).await.ok(),
            None => None,
        };
        let addresses = mesh.addresses().await.unwrap_or_default();
        let greeting = Greeting {
            name: config.core_config().name,
            node: mesh.node_id().to_string(),
            mesh: mesh.mesh_id().to_string(),
            addresses: addresses.iter().map(ToString::to_string).collect(),
            invitation: line.as_ref().map(ToString::to_string),
            invitation_until_ms,
            invitation_addresses: line.as_ref().map(InvitationLine::addresses).unwrap_or_default(),
            advice: line.as_ref().and_then(InvitationLine::advice),
            inviters: mesh.inviters().await.map_or(0, |inviters| inviters.len()),
            page: page.map(|url| self.page_address(url)),
            retired: mesh.is_retired().await == Ok(true),
            ephemeral: mesh.is_ephemeral().await == Ok(true),
            admin: mesh.admins().await.is_ok_and(|admins| admins.contains(&mesh.node_id())),
            rights: mesh.rights().texts(),
            absent_namesakes: mesh.absent_namesakes(mesh.name()).await.unwrap_or_default(),
            first_of_region: if self.is_new { region_if_first(mesh).await } else { None },
            warnings,
        };
        if greeting.retired {
            return self.refuse_retired(mesh, &greeting).await;
        }
        self.print(&greeting)
    }

    /// Lets a retired node hand over its last work, stops it, and fails.
    async fn refuse_retired(&self, mesh: &Mesh, greeting: &Greeting) -> Result<(), Failure> {
        end_retired(mesh, Some(&self.folder)).await;
        self.print(greeting)?;

        let flag = running::selecting_flag(&socket::in_folder(&self.folder));
        let mut help = format!("to come back, run `knhk-mesh join INVITATION{flag}`");
        let unmerged = self.folder.join("unmerged.jsonl");
        if unmerged.exists() {
            let file = unmerged.display();
            help += &format!(". {file} has its tasks and claims, for `knhk-mesh leaders merge`");
        }
        let message = format!("{} was retired, and is not a member", greeting.name);
        Err(Failure::new(Code::Denied, &message, &help))
    }

    /// The `url` of the page, without its token if the greeting must not have that.
    fn page_address(&self, url: String) -> String {
        match (self.secrets, url.split_once('#')) {
            (Secrets::None | Secrets::Invitation, Some((address, _))) => address.into(),
            _ => url,
        }
    }

    /// The invitation of the greeting. Fails if the node was denied for good.
    async fn invitation(&self, mesh: &Mesh) -> Result<Option<Invitation>, Failure> {
        let made = if matches!(self.secrets, Secrets::Invitation | Secrets::Both) {
            mesh.invite(Grant::default()).await
        } else if is_removed(mesh).await {
            Err(InviteError::Denied)
        } else {
            return Ok(None);
        };

        match made {
            Ok(invitation) => Ok(Some(invitation)),
            Err(InviteError::NotAnInviter | InviteError::NotNeeded | InviteError::Frozen) => {
                Ok(None)
            }
            // It keeps running for a moment, to hand over what it wrote last.
            Err(InviteError::Denied) if mesh.is_retired().await == Ok(true) => Ok(None),
            // It keeps running, because the denial may be revoked.
            Err(InviteError::Denied) if mesh.is_denied_by_admin().await == Ok(true) => Ok(None),
            Err(error @ InviteError::Denied) => {
                let folder = self.folder.display();
                let help = format!(
                    "to come back, ask a member for a new invitation, and run\n    mv {folder} \
                     {folder}.old\n    knhk-mesh join INVITATION"
                );
                Err(Failure::new(Code::Denied, &error, &help))
            }
            Err(error) => {
                let failure = Failure::new(Local::Invite, &error, "check the disk of the node");
                Err(failure.caused_by_invite(&error))
            }
        }
    }

    pub(super) fn print(&self, greeting: &Greeting) -> Result<(), Failure> {
        self.progress.finish_and_clear();
        if self.json {
            // A struct of texts and numbers can always be written as JSON.
            return stdout::print_line(&serde_json::to_string(greeting).unwrap_or_default());
        }
        if greeting.retired {
            // The error says it all.
            return Ok(());
        }
        stdout::print(&greeting.text(self.is_new, self.is_new && !self.is_invited, &self.folder))
    }
}

async fn is_removed(mesh: &Mesh) -> bool {
    mesh.recent_health().await.is_ok_and(|health| health.problems.contains(&Problem::Removed))
}

/// The region of this node, if there are other members and all are in other regions.
async fn region_if_first(mesh: &Mesh) -> Option<String> {
    let own = mesh.status().await.ok()?.region;
    let mut others = mesh.member_states().await.ok()?;
    others.retain(|member| member.id != mesh.node_id());
    if others.is_empty() {
        return None;
    }

    for member in others {
        if mesh.region_of(member.id).await.ok()?.as_ref() == Some(&own) {
            return None;
        }
    }
    Some(own)
}

/// The lines that tell a person about the addresses of an invitation.
pub(crate) fn describe_addresses(addresses: &[String], advice: Option<&str>) -> String {
    let mut text = String::new();
    if !addresses.is_empty() {
        text += &format!("The invitation points to {}.\n", addresses.join(", "));
    }
    if let Some(advice) = advice {
        text += &format!("{advice}\n");
    }
    text
}

impl Greeting {
    fn text(&self, is_new: bool, founds: bool, folder: &Path) -> String {
        let Greeting { name, invitation, inviters, .. } = self;
        let flag = running::selecting_flag(&socket::in_folder(folder));
        let founded = founds && folder.join(OPERATOR_FILE).exists();
        let mut text = match (founded, is_new) {
            (true, _) => format!("{name} is up, the first node of a new mesh.\n"),
            (false, true) => format!("{name} is now a member of the mesh.\n"),
            (false, false) => format!("{name} is up.\n"),
        };
        if let Some(region) = &self.first_of_region {
            text.push_str(&format!("It is the first member of region {region}.\n"));
        }
        if self.ephemeral {
            text.push_str("It is ephemeral: it leaves the mesh for good when it stops.\n");
        }
        if let Some(rights) = &self.rights {
            text.push_str(&format!("Its rights: {}\n", rights_in_words(rights)));
        }
        if self.admin {
            text.push_str("It is an admin: it can invite, remove nodes and recover the voters.\n");
        }
        if !self.absent_namesakes.is_empty() {
            let advice = knhk_mesh_gateway::life::advice_about_namesakes(&self.absent_namesakes);
            text.push_str(&format!("\nAnother member is called {name}, too. {advice}\n"));
        }
        for warning in &self.warnings {
            text.push_str(&format!("\nBut {warning}.\n"));
        }
        if let Some(page) = &self.page {
            let has_token = page.contains('#');
            text.push_str(&serving::how_to_see_page(has_token.then_some(page.as_str()), &flag));
        }
        if let Some((invitation, until_ms)) = invitation.as_ref().zip(self.invitation_until_ms) {
            let left = knhk_mesh::in_words(Duration::from_secs(seconds_until(until_ms)));
            text.push_str(&format!(
                "\nTo add a machine, run there within {left}:\n\n  knhk-mesh join {invitation}\n"
            ));
            text.push('\n');
            text.push_str(&describe_addresses(&self.invitation_addresses, self.advice.as_deref()));
        } else if founded {
            text.push_str(&format!("\nTo add a machine, run `knhk-mesh invite{flag}` here.\n"));
        }
        if founded {
            let key = folder.join(OPERATOR_FILE);
            text.push_str(&format!(
                "\nPlease copy {} to a safe place.\nWhoever has this key can remove nodes from the \
                 mesh, admins too.\n",
                key.display()
            ));
        }
        if *inviters == 1 && folder.join(OPERATOR_FILE).exists() {
            text.push_str(&format!(
                "\nOnly {name} can add machines so far. `knhk-mesh invite --admin{flag}` makes \
                 an invitation for one that can take over if {name} is lost.\n"
            ));
        }
        if is_new && !founded && self.rights.is_none() {
            text.push_str(&format!(
                "\nTry it: `knhk-mesh set greeting hello{flag}` here, and `knhk-mesh get greeting` \
                 on another machine.\n"
            ));
        }
        text
    }
}
