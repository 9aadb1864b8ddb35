//! `invite`: makes, lists and revokes invitations.

use std::time::Duration;

use clap::Args;
use knhk_mesh::admission::{InvitationLine, StandingInvitation, invitation_id};
use knhk_mesh::{Host, in_words};
use knhk_mesh_gateway::operations::invitations::{InvitationInfo, Invitations};
use knhk_mesh_gateway::operations::{self, ListInvitations, RevokeInvitations};
use knhk_mesh_gateway::{Grant, Invited};

use super::{print_json, show, without_controls};
use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::{ConnectionFlags, MemberRights, duration, millis};
use crate::node::up;
use crate::output::formatting::{counted, rights_in_words, seconds_until, short};
use crate::output::table::table;
use crate::output::{eprint, stdout};

/// The options that say what a new invitation grants.
const TERMS: [&str; 10] = [
    "uses",
    "within",
    "region",
    "inviter",
    "admin",
    "via",
    "no_lead",
    "ephemeral",
    "allow",
    "roles",
];
/// How long the node may take to ask the other inviters, and then to have them revoke.
const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub(crate) struct Invite {
    /// How many machines can use it [default: any number; with --admin, 1]
    #[arg(long, value_name = "N")]
    uses: Option<u32>,
    /// How long it can be used, such as 30m or 1h
    #[arg(long, value_name = "D", value_parser = duration, default_value = "24h")]
    within: Duration,
    /// The only region in which the machines become members [default: any]
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Let the machines invite others, too
    #[arg(long, conflicts_with_all = ["allow", "roles"])]
    inviter: bool,
    /// Let the machines do all that needs the operator's key: invite, deny, recover the voters
    #[arg(long, conflicts_with_all = ["region", "no_lead", "ephemeral", "allow", "roles"])]
    admin: bool,
    /// Dial the new machine at its public name or address, because it cannot reach a member
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    via: Vec<Host>,
    /// Never let the machines become voters, which are trusted with claims
    #[arg(long, conflicts_with = "inviter")]
    no_lead: bool,
    /// For short-lived machines: they never count for a quorum, and are gone when they stop
    #[arg(long, conflicts_with = "inviter")]
    ephemeral: bool,
    /// List the ids and terms of the valid invitations of all inviters
    #[arg(long, conflicts_with_all = TERMS)]
    list: bool,
    /// Revoke the invitation with this id, or `all` except a fleet's. Members stay
    #[arg(long, value_name = "ID|all", conflicts_with_all = TERMS, conflicts_with = "list")]
    revoke: Option<String>,
    #[command(flatten)]
    rights: MemberRights,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(super) async fn run(mut options: Invite, json: bool) -> Result<(), Failure> {
    if !options.list && options.revoke.is_none() {
        return invite(options, json).await;
    }
    options.connection.timeout.get_or_insert(TIMEOUT);
    let link = Link::to(&options.connection)?;
    match &options.revoke {
        Some(which) => revoke(&link, which, json).await,
        None => show(&link, ListInvitations::new(), json, |all| listed(&all)).await,
    }
}

async fn invite(options: Invite, json: bool) -> Result<(), Failure> {
    let rights = options.rights.parse()?;
    let Invite {
        uses, within, region, inviter, admin, via, no_lead, ephemeral, connection, ..
    } = options;
    let via: Vec<_> = via.iter().map(ToString::to_string).collect();
    let invite = operations::Invite::new(Grant {
        uses,
        within_ms: Some(millis(within)),
        region,
        inviter,
        no_lead,
        ephemeral,
        admin,
        via: via.clone(),
        allow: rights.texts(),
        roles: None,
    });
    let text = |invited: Invited| {
        // Standard output is the invitation alone, so that it can be given to `join`.
        if via.is_empty() {
            eprint(&up::describe_addresses(&invited.addresses, invited.advice.as_deref()));
        } else {
            let hosts = via.join(", ");
            eprint(&format!("This node dials {hosts} for an hour: run `knhk-mesh join` there.\n"));
        }
        if admin {
            let admins = counted(uses.unwrap_or(1) as usize, "admin");
            eprint(&format!("It admits {admins}. An admin can remove any member and its data.\n"));
        }
        if !rights.is_all() {
            eprint(&format!("The rights of the new members: {rights}\n"));
        }
        invited.invitation + "\n"
    };
    show(&Link::to(&connection)?, invite, json, text).await
}

fn listed(Invitations { invitations, not_reached, .. }: &Invitations) -> String {
    if !not_reached.is_empty() {
        eprint(&format!("{} Their invitations are not listed.\n", no_answer_from(not_reached)));
    }
    if invitations.is_empty() {
        eprint("No invitation is open.\n");
        return String::new();
    }
    let row = |one: &InvitationInfo| {
        let uses = one.uses.map_or(one.used.to_string(), |uses| format!("{} of {uses}", one.used));
        let left = |until| in_words(Duration::from_secs(seconds_until(until)));
        let ends = one.until_ms.map_or("never".into(), |until| format!("in {}", left(until)));
        let maker = one.made_by.as_deref().unwrap_or("(fleet)");
        [short(&one.id).to_string(), maker.into(), uses, ends, terms(one)]
    };
    table(["ID", "MADE BY", "USED", "ENDS", "ADMITS"], invitations.iter().map(row))
}

fn terms(one: &InvitationInfo) -> String {
    let kind = match one {
        InvitationInfo { admin: true, .. } => "admins",
        InvitationInfo { inviter: true, .. } => "inviters",
        InvitationInfo { ephemeral: true, .. } => "ephemeral members",
        InvitationInfo { no_lead: true, .. } => "members that never vote",
        _ => "members",
    };
    let region = one.region.as_ref().map(|region| format!(" in {region}")).unwrap_or_default();
    let rights =
        one.rights.as_ref().map(|rights| format!(", with the rights: {}", rights_in_words(rights)));
    format!("{kind}{region}{}", rights.unwrap_or_default())
}

fn no_answer_from(inviters: &[String]) -> String {
    format!("No answer from these inviters, which are offline: {}.", inviters.join(", "))
}

fn named(one: &InvitationInfo) -> String {
    match &one.made_by {
        Some(inviter) => format!("the invitation {} of {inviter}", short(&one.id)),
        None => format!("the fleet's invitation {}", short(&one.id)),
    }
}

async fn revoke(link: &Link, which: &str, json: bool) -> Result<(), Failure> {
    let ordinary = which.parse().map(|line: InvitationLine| invitation_id(&line.invitation));
    let id = ordinary.ok().or_else(|| which.parse().ok().as_ref().map(StandingInvitation::id));
    let answer =
        link.json(RevokeInvitations::new(id.map_or(which.into(), |id| id.to_string()))).await?;
    let Invitations { invitations: ended, not_reached, .. } = without_controls(&answer)?;
    if json {
        print_json(&answer)?;
    } else {
        let lines: Vec<_> = ended.iter().map(|one| format!("Revoked {}.\n", named(one))).collect();
        stdout::print(&lines.concat())?;
        eprint(if ended.is_empty() {
            "No invitation was revoked.\n"
        } else {
            "Machines that have joined stay members.\n"
        });
    }
    if !json && which.eq_ignore_ascii_case("all") {
        for one in without_controls(&link.json(ListInvitations::new()).await?)?.invitations {
            eprint(&format!("Still open: {}. On an admin: {}\n", named(&one), revoke_line(&one)));
        }
    }
    if not_reached.is_empty() {
        return Ok(());
    }
    let message = format!("some invitations may still be valid. {}", no_answer_from(&not_reached));
    let help = "start them, and run this command again";
    Err(Failure::new(Code::Unreachable, &message, help))
}

fn revoke_line(one: &InvitationInfo) -> String {
    format!("knhk-mesh invite --revoke {}", short(&one.id))
}

/// Says with which invitations a machine could return after `retire`, or after it `is_denied`.
pub(super) fn rejoin_advice(used: &Invitations, is_denied: bool) -> String {
    let line = |one: &InvitationInfo| match is_denied && one.made_by.is_some() {
        true => format!("It could have rejoined with {}, which is now revoked.\n", named(one)),
        false => format!(
            "It can join again with {}. To stop that:\n  {}\n",
            named(one),
            revoke_line(one)
        ),
    };
    let mut text: String = used.invitations.iter().map(line).collect();
    if !used.not_reached.is_empty() {
        let inviters = no_answer_from(&used.not_reached);
        text += &format!(
            "{inviters} If one of them has invited it, run this when that answers:\n  knhk-mesh \
             invite --revoke all\n"
        );
    }
    text
}
