//! The tools `whoami` and `agents`.

use knhk_mesh_gateway::agents::{Agent, Found};
use knhk_mesh_gateway::operations::{FindAgents, GetStatus};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::answer::{Answer, MAX_ITEMS, WARNING};
use super::session::Session;
use super::tool::{Call, Tool};
use crate::failure::Failure;

pub(super) fn tools() -> Vec<Tool> {
    let own =
        "Your address, claims, tasks and paths. Use it to see what you hold, or what is wrong.";
    let others = "Lists the agents and what they do. Use it to find whom to ask.";
    vec![
        Tool::new("whoami", own, whoami).read_only().closed_world(),
        Tool::new("agents", others, agents).read_only(),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Whoami {}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Agents {
    /// Only agents with this skill.
    #[serde(default)]
    skill: String,
}

async fn whoami(Call { session, owner, .. }: Call, Whoami {}: Whoami) -> Answer {
    let address = address(&session).await?;
    let status = session.link.call(GetStatus::new()).await?;
    let problems = status.problems.into_iter().chain(status.warnings);
    let mut problems: Vec<_> = problems.map(|one| one.message).collect();
    if session.name != session.wanted {
        problems.push(format!("another session had the name {} and its inbox", session.wanted));
    }
    let [claims, tasks, paths] = session.held(|other| *other == owner);
    let mut answer = json!({
        "address": address, "skills": session.skills, "claims": claims, "tasks": tasks,
        "paths": paths, "nodes": status.members, "problems": problems,
    });
    let [claims, tasks, paths] = session.held(|other| other.is_subagent());
    if !owner.is_subagent() && claims.len() + tasks.len() + paths.len() > 0 {
        answer["subagents"] = json!({ "claims": claims, "tasks": tasks, "paths": paths });
    }

    // An agent with limited rights may read no other inbox.
    if !owner.is_subagent() && session.access.own.is_all() {
        let mut others = Vec::new();
        for (name, unread) in session.names.unread_of_others().await?.into_iter().take(MAX_ITEMS) {
            let help = format!("`knhk-mesh inbox --as {name} --keep` shows them");
            others.push(json!({ "name": name, "unread": unread, "help": help }));
        }
        if !others.is_empty() {
            answer["unread_under_other_names"] = others.into();
        }
    }

    if let Some(texts) = &session.access.texts {
        answer["rights"] = texts.clone().into();
    }
    if let Some(texts) = session.access.node.texts() {
        answer["node_rights"] = texts.into();
    }
    Ok(answer)
}

async fn agents(Call { session, .. }: Call, Agents { skill }: Agents) -> Answer {
    let you = address(&session).await?;
    let request = FindAgents::new().skill(Some(skill).filter(|skill| !skill.is_empty()));
    let Found { total, agents, .. } = session.link.call(request).await?;
    let agents = agents.into_iter().map(|Agent { address, state, skills, note, .. }| {
        let untrusted = json!({ "skills": skills, "note": note });
        json!({ "address": address, "state": state, "untrusted": untrusted })
    });
    let agents: Vec<_> = agents.collect();
    Ok(json!({ "agents": agents, "total": total, "you": you, "warning": WARNING }))
}

/// The address of this agent. The list of agents has the one that others can use even if two nodes
/// have the same name.
async fn address(session: &Session) -> Result<String, Failure> {
    if session.access.is_read_only() {
        let node = session.link.call(GetStatus::new()).await?.name;
        return Ok(format!("{}@{node}", session.name));
    }
    let me = session.attach().await?;
    let Found { agents, .. } = session.link.call(FindAgents::new()).await?;
    let is_me = |one: &Agent| one.node == me.node && one.address.starts_with(&me.address);
    let listed = agents.into_iter().find(is_me);
    Ok(listed.unwrap_or(me).address)
}
