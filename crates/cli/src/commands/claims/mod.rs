//! `claim`, `reserve`, `claims`, `reopen` and `leaders`.

mod claim;
mod groups;
mod merge;
mod recover;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use knhk_mesh::in_words;
use knhk_mesh_gateway::claims::{Claim, Founding, Group};
use knhk_mesh_gateway::operations::{ListClaims, ReopenClaim, StartLeaders};

use super::key_path::KeyPath;
use super::{show, until_interrupted};
use crate::control::link::Link;
use crate::failure::{Code, Failure};
use crate::flags::InScope;
use crate::output::eprint;
use crate::output::table::{Column, in_columns};
use crate::process::block_on;

const RISKS: &str = "recovering replaces the voters by this node, and risks that work is done \
                     twice:\n  - It keeps the newest copy of the claims and tasks that this node \
                     reaches. What only others have is missing until they return, so start them \
                     first.\n  - If the old majority still runs somewhere, it grants claims until \
                     it meets this node. If this node reaches no other member, it may only be \
                     offline: check its network first.";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a command under a lock, unless it is taken or already done
    ///
    /// For example: `knhk-mesh claim issue-42 -- ./fix-it`
    ///
    /// The claim is renewed while the command runs, and the command is ended if the claim is lost.
    /// KNHK_FENCE holds a number that is greater than that of every earlier holder. If the command
    /// succeeds, the claim is done, and nobody gets it for 30 days. Otherwise it is free at once.
    ///
    /// The exit code is that of the command, or 9 (held by somebody else), 10 (done), 11 (lost) or
    /// 7 (too few voters answer).
    Claim(claim::Claim),
    /// Lock paths while a command runs
    ///
    /// For example: `knhk-mesh reserve src/parser tests/parser.rs -- ./fix-it`
    ///
    /// It takes all paths or none, and frees them when the command ends. A folder includes all that
    /// is below it. Clones and worktrees of one git repository are one project. The lock is
    /// advisory: it does not stop a program that writes without reserving.
    ///
    /// The exit code is that of the command, or 9 (reserved by somebody else), 11 (lost) or 7 (too
    /// few voters answer).
    Reserve(claim::Reserve),
    /// Free a claim that is done, or that a frozen or denied node holds
    ///
    /// On an admin, or on the machine that founded the mesh, this also frees a claim or a reserved
    /// path that a frozen or denied node holds. The next holder gets a greater fence.
    Reopen(Reopen),
    /// List the claims that are held or done
    Claims(Claims),
    /// Show the voters, replace lost ones, or merge their data
    Leaders(Leaders),
}

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help("The claims of the mesh, or those of the region")))]
pub(crate) struct Claims {
    /// Prefix of the names [default: all claims]
    prefix: Option<String>,
    #[command(flatten)]
    at: InScope,
}

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help("The claims of the mesh, or those of the region")))]
pub(crate) struct Reopen {
    /// The name of the claim
    name: String,
    #[command(flatten)]
    at: InScope,
}

#[derive(Debug, Args)]
#[command(mut_arg("scope", |arg| arg.help("The group to recover")))]
pub(crate) struct Leaders {
    /// Start a group of voters at this node, or merge a file into the group
    #[arg(value_enum)]
    action: Option<Action>,
    /// For `merge`: an unmerged.jsonl, or the data folder that has it
    #[arg(required_if_eq("action", "merge"))]
    path: Option<PathBuf>,
    /// File of the operator's key; an admin needs none, nor does a single voter or its learner to
    /// recover [default: operator.key in the data folder]
    #[arg(long, value_name = "FILE", requires = "action")]
    key: Option<PathBuf>,
    /// Accept the risks of recovering
    #[arg(long, requires = "action")]
    yes: bool,
    #[command(flatten)]
    at: InScope,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Action {
    /// The first group of a mesh that was not founded by `up`; run it once, on one node
    Init,
    /// A new group, because more than half of the voters are gone for good
    Recover,
    /// Take over the results and done claims in PATH, and add its unfinished tasks
    Merge,
}

pub(crate) fn run(command: Command, json: bool) -> Result<(), Failure> {
    match command {
        // It passes signals on to its command.
        Command::Claim(options) => block_on(claim::run(options, json)),
        Command::Reserve(options) => block_on(claim::reserve(options, json)),
        Command::Reopen(options) => until_interrupted(reopen(options, json)),
        Command::Claims(options) => until_interrupted(list(options, json)),
        Command::Leaders(options) => until_interrupted(leaders(options, json)),
    }
}

async fn list(Claims { prefix, at }: Claims, json: bool) -> Result<(), Failure> {
    let list = ListClaims::new().prefix(super::checked_prefix(prefix)?);
    show(&Link::in_scope(&at)?, list, json, |all| claims(&all)).await
}

async fn reopen(Reopen { name, at }: Reopen, json: bool) -> Result<(), Failure> {
    show(&Link::in_scope(&at)?, ReopenClaim::new(name), json, |answer| {
        if let Some(fence) = answer.revoked_fence {
            eprint(&format!(
                "warning: a frozen or denied node held this claim, and may still be working. Only \
                 a resource that refuses fences up to {fence} is safe from it\n"
            ));
        }
        if answer.reopened {
            return "the claim is free again\n".into();
        }
        "the claim was free; its next holder no longer waits for the writes of earlier ones\n"
            .into()
    })
    .await
}

async fn leaders(
    Leaders { action, path, key, yes, at }: Leaders,
    json: bool,
) -> Result<(), Failure> {
    let text = |all: Vec<Group>| groups::text(&all, None);
    let Some(action) = action else {
        return groups::list(&Link::in_scope(&at)?, json).await;
    };
    if action != Action::Merge && path.is_some() {
        return Err(Failure::new(
            Code::Usage,
            &"only `leaders merge` takes a path",
            "leave it out",
        ));
    }
    if action == Action::Recover && !yes {
        let help = "if more than half of the voters are gone for good, add --yes";
        return Err(Failure::new(Code::Usage, &RISKS, help));
    }
    let for_node = key.as_deref().map(KeyPath::of).transpose()?;
    let key = for_node.as_ref().map(|key| key.path.clone());
    if action == Action::Recover {
        return recover::run(key, at, json).await;
    }
    if let Some(path) = path {
        return merge::run(&path, key, at, json).await;
    }
    let found = StartLeaders::new(Founding { recover: false, key });
    show(&Link::in_scope(&at)?, found, json, text).await
}

fn claims(claims: &[Claim]) -> String {
    let mut rows = Vec::new();
    for Claim { name, state, holder, fence, left_ms, .. } in claims {
        let left = in_words(Duration::from_millis(*left_ms));
        rows.push([name.clone(), format!("{state} by {holder}, fence {fence}, {left} left")]);
    }
    in_columns([Column::LEFT; 2], &rows)
}
