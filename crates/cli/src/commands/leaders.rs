//! `leaders` and `claims`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use knhk_mesh::in_words;
use knhk_mesh_gateway::claims::{Claim, Found, Group};
use knhk_mesh_gateway::{Method, Request};

use super::absolute_path;
use super::args::State;
use crate::exit;
use crate::failure::Failure;

const RISKS: &str = "recovering replaces the leaders by this node, and risks that work is done \
    twice:\n  - Claims that this node does not know are forgotten, done ones too. A voter knows \
    the most.\n  - If the old majority still runs somewhere, it grants claims until it meets this \
    node.";

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help("The group to recover")))]
pub(crate) struct Leaders {
    /// Start a group of leaders at this node
    #[arg(value_enum)]
    action: Option<Action>,
    /// File of the operator's key [default: operator.key in the data folder of the node]
    #[arg(long, value_name = "FILE", requires = "action")]
    key: Option<PathBuf>,
    /// Accept the risks of recovering
    #[arg(long, requires = "action")]
    yes: bool,
    #[command(flatten)]
    pub(crate) state: State,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Action {
    /// The first one of a mesh that was not founded by `up`; run it once, on one node
    Init,
    /// A new one, because more than half of the voters are gone for good
    Recover,
}

pub(super) fn request(leaders: &Leaders) -> Result<Request, Failure> {
    let Some(action) = leaders.action else { return Ok(Request::new(Method::GET, "/v1/leaders")) };
    let recover = action == Action::Recover;
    if recover && !leaders.yes {
        let help = "if more than half of the voters are gone for good, add --yes";
        return Err(Failure::new("usage", &RISKS, help).ending_with(exit::WRONG_USAGE));
    }
    let key = leaders.key.as_deref().map(absolute_path).transpose()?.map(PathBuf::from);
    Ok(Request::new(Method::POST, "/v1/leaders").json(&Found { recover, key }))
}

pub(super) fn groups(groups: &[Group]) -> String {
    if groups.is_empty() {
        return "no leaders are known; `knhk-mesh leaders init` starts the first one\n".into();
    }
    groups.iter().map(group).collect()
}

fn group(group: &Group) -> String {
    let Group { epoch, term, voters, .. } = group;
    let scope = group.region.as_ref().map_or("the mesh".into(), |name| format!("region {name}"));
    let mut text = format!("{scope} (epoch {epoch}, term {term})\n");
    for voter in voters {
        let role = match &group.leader {
            Some(leader) if leader == voter => "leader",
            _ if group.silent.contains(voter) => "voter, silent",
            _ => "voter",
        };
        text += &format!("  {voter:<15} {role}\n");
    }
    if group.leader.is_none() {
        text += &format!(
            "  Claims of {scope} are stopped until {} of these vote and can be reached.\n  \
             `knhk-mesh status` tells why. If they are gone for good, see `knhk-mesh leaders \
             recover`.\n",
            voters.len() / 2 + 1
        );
    } else if let [only] = &voters[..] {
        text += &format!("  Claims of {scope} stop while {only} is off or asleep.\n");
    }
    text
}

pub(super) fn claims(claims: &[Claim]) -> String {
    let width = claims.iter().map(|claim| claim.name.chars().count()).max().unwrap_or(0);
    let row = |Claim { name, state, holder, fence, left_ms, .. }: &Claim| {
        let left = in_words(Duration::from_millis(*left_ms));
        format!("{name:<width$}  {state} by {holder}, fence {fence}, {left} left\n")
    };
    claims.iter().map(row).collect()
}
