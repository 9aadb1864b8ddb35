//! `join` for a member whose node runs. If it has lost the others, the addresses in a fresh
//! invitation lead it back to them.

use std::path::Path;
use std::time::Duration;

use indicatif::ProgressBar;
use knhk_mesh::Host;
use knhk_mesh::admission::{AdmissionError, Invitation};
use knhk_mesh_gateway::Status;
use knhk_mesh_gateway::operations::contacts::Contacts;
use knhk_mesh_gateway::operations::{AddContacts, GetStatus};
use tokio::time::{Instant, sleep};

use crate::control::link::Link;
use crate::control::socket;
use crate::failure::{Code, Failure, Local};
use crate::flags::ConnectionFlags;
use crate::node::run::start::no_answer;
use crate::output::formatting::rights_in_words;
use crate::output::{eprint, stdout};

/// How long the node may take to reach a member.
const TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Gives the addresses to the node in `folder`, and waits until it reaches somebody new. Returns
/// false if no node runs there that misses members. `unsaved` are the given options that the node
/// would need a new start for.
pub(super) async fn running_node(
    folder: &Path,
    invitation: &Invitation,
    via: &[Host],
    unsaved: &[String],
    progress: &ProgressBar,
    json: bool,
) -> Result<bool, Failure> {
    let link = Link::at(socket::in_folder(folder), &ConnectionFlags::default());
    let link = link.accepting_older_node();
    let status = async || link.call(GetStatus::new()).await;
    let here =
        |status: &Status| status.others.iter().filter(|member| member.state == "here").count();
    let Ok(before) = status().await else { return Ok(false) };
    if invitation.is_for_admin() && !before.admin {
        let help = "run `knhk-mesh down`, and then this command again. The node keeps its data";
        return Err(Failure::new(Code::Conflict, &"a node becomes an admin at its start", help));
    }
    if invitation.is_limited() && before.rights.is_none() {
        return Err(Failure::new(Local::Admission, &AdmissionError::WiderRights, ""));
    }
    if !json && let Some(rights) = &before.rights {
        let rights = rights_in_words(rights);
        progress.suspend(|| eprint(&format!("The running node keeps its rights: {rights}\n")));
    }
    let is_out = |code: &str| ["refused", "removed", "retired", "frozen"].contains(&code);
    if before.problems.iter().any(|problem| is_out(&problem.code)) {
        let help = "run `knhk-mesh down`, and then this command again";
        return Err(Failure::new(Code::Conflict, &"the mesh refuses the running node", help));
    }
    if before.node == invitation.inviter.to_string() || here(&before) == before.others.len() {
        return Ok(false);
    }
    if before.problems.iter().any(|problem| problem.code == "pass_ended") {
        let help = "run `knhk-mesh down`, and then this command again";
        return Err(Failure::new(
            Code::Conflict,
            &"the pass of the running node has expired",
            help,
        ));
    }
    if !unsaved.is_empty() {
        let message = format!("a running node cannot take new options: {}", unsaved.join(", "));
        let help = "leave them out, or run `knhk-mesh down`, and then this command again";
        return Err(Failure::new(Code::Conflict, &message, help));
    }

    let addresses = invitation.addresses.iter().map(ToString::to_string);
    let contacts = Contacts::new(via.iter().map(ToString::to_string).chain(addresses));
    link.call(AddContacts::new(contacts)).await?;

    // If the node has some links already, the missing members may just be off, so it waits less.
    let deadline = Instant::now() + if here(&before) == 0 { TIMEOUT } else { TIMEOUT / 5 };
    while here(&status().await?) <= here(&before) {
        if Instant::now() >= deadline {
            return if here(&before) == 0 { Err(no_answer(invitation, via)) } else { Ok(false) };
        }
        sleep(POLL_INTERVAL).await;
    }
    progress.finish_and_clear();
    let Status { name, node, .. } = before;
    let line = match json {
        true => serde_json::json!({ "name": name, "node": node, "reconnected": true }).to_string(),
        false => format!("{name} was running already, and is connected to its mesh again."),
    };
    stdout::print_line(&line).map(|()| true)
}
