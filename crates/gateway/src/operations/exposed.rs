//! `/v1/exposed/{name}` makes an HTTP server callable in the mesh, as an agent.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use knhk_mesh::config::is_name;
use knhk_mesh::refusals::RefusalLog;
use knhk_mesh::streams::Listener;
use knhk_mesh::{Agent, AgentState, Attached, FoundAgent};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::error::Error;
use crate::operation::{Call, JsonBody, Kind, Needs, Streamed, operation};
use crate::proxy::ServerUrl;
pub use crate::proxy::health::Suspicion;
pub use crate::proxy::members::SERVER_SKILL;
use crate::proxy::members::{self, Reports};
pub use crate::proxy::slots::Load;
use crate::proxy::slots::Slots;
use crate::proxy::upstream::{self, Upstream};
use crate::types::NAME;

/// The limits of an agent in the index.
const MAX_SKILLS: usize = 16;
const MAX_SKILL_BYTES: usize = 64;
const MAX_NOTE_BYTES: usize = 256;
const MAX_CONCURRENCY: u32 = 65_535;
/// How long a list waits for the node of a server, and how many it asks at a time.
const LOAD_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_ASKED: usize = 64;
/// The most servers in a list.
const MAX_LISTED: usize = 256;
const CARD_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the card is read, and how often while that fails.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The server to expose.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Server {
    /// Its URL, which begins with `http://`. Callers reach only the paths below it.
    pub url: String,
    /// How many calls it takes at a time, from all callers together (default: any number).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = MAX_CONCURRENCY))]
    pub concurrency: Option<u32>,
}

impl From<String> for Server {
    fn from(url: String) -> Self {
        Server { url, concurrency: None }
    }
}

impl JsonBody for Server {}

/// The state of an exposed server.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Exposed {
    /// The address of its agent: `name@node`.
    pub address: String,
    /// Its URL.
    pub url: String,
    /// The skills of its A2A card that are in the index.
    pub skills: Vec<String>,
    /// Why the card cannot be read, or why skills are missing; null if all is well.
    pub problem: Option<String>,
}

operation! {
    /// Attaches an agent for an HTTP server, until the client ends this stream of its states.
    Expose {
        route: post("/v1/exposed/{name}").waits(),
        path: { name: String = json!({ "pattern": NAME }) },
        body: { server: Server },
        answer: Streamed<Exposed>,
        errors: [Busy, Conflict, QuotaExceeded],
        needs: Needs::Socket,
        handler: expose,
    }
}

async fn expose(wanted: Expose, call: Call) -> Result<Streamed<Exposed>, Error> {
    let (url, concurrency) = (ServerUrl::parse(&wanted.server.url)?, wanted.server.concurrency);
    if concurrency.is_some_and(|count| !(1..=MAX_CONCURRENCY).contains(&count)) {
        return Err(Error::usage("a server takes 1 to 65,535 calls at a time"));
    }
    let permit = call.served.stream_permit()?;
    let agent = Agent::new(wanted.name, &[SERVER_SKILL]);
    let attached = call.host.attach_unmanaged(&agent)?;
    let (states, events) = watch::channel(Exposed::default());
    let refusals = Arc::clone(&call.served.refusals);
    let listener = attached.listen();
    let slots = Slots::new(concurrency, listener.load());
    let server = Arc::new(Upstream { host: Arc::clone(&call.host), url, slots });
    let serving = accept(listener, Arc::clone(&server), refusals);
    let mut task = JoinSet::new();
    task.spawn(call.host.node.background().watch("exposed server", async move {
        tokio::select! {
            biased;
            () = serving => {}
            () = follow_card(&server, agent, attached, &states) => {}
        }
    }));
    let events = stream::unfold((events, task), |(mut events, task)| async move {
        events.changed().await.ok()?;
        let state = events.borrow_and_update().clone();
        Some((state, (events, task)))
    });
    Ok(Streamed::new(events, permit))
}

/// An exposed server.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Listed {
    /// The address of its agent: `name@node`.
    pub address: String,
    /// Whether its node is a limited member, which a pool has to name.
    pub limited: bool,
    /// Null if its node does not answer, or if this node may not call it.
    pub load: Option<Load>,
}

operation! {
    /// Lists up to 256 exposed servers of the mesh, and asks their nodes for their calls.
    ListExposed {
        route: get("/v1/exposed"),
        answer: Vec<Listed>,
        errors: [],
        needs: Needs::Look,
        handler: list_exposed,
    }
}

async fn list_exposed(_: ListExposed, call: Call) -> Result<Vec<Listed>, Error> {
    let (mut all, limited) =
        (members::exposed(&call.node).await?, call.node.limited_members().await?);
    let readable = call.may.readable(Kind::Agent);
    all.retain(|found| readable.has(&found.agent.name));
    all.sort_unstable_by(|a, b| a.address.cmp(&b.address));
    let describe = |FoundAgent { address, node: at, agent, .. }| {
        let (node, limited) = (call.node.clone(), limited.contains_key(&at));
        async move {
            let ask = async { Reports::open(&node, at, &agent.name).await.ok()?.next().await };
            let load = match agent.state {
                AgentState::Asleep => None,
                _ => timeout(LOAD_TIMEOUT, ask).await.ok().flatten(),
            };
            Listed { address, limited, load }
        }
    };
    let asked = Vec::from_iter(all.into_iter().take(MAX_LISTED).map(describe));
    Ok(stream::iter(asked).buffered(MAX_ASKED).collect().await)
}

/// Serves calls until the node stops. Dropping the future ends those that are open.
async fn accept(mut listener: Listener, server: Arc<Upstream>, refusals: Arc<RefusalLog>) {
    let mut calls = JoinSet::new();
    while let Some(accepted) = listener.accept().await {
        while calls.try_join_next().is_some() {}
        let refusals = Arc::clone(&refusals);
        calls.spawn(upstream::serve(Arc::clone(&server), refusals, accepted));
    }
}

/// Keeps the skills and the note of the agent equal to the card. Returns if it loses its name.
async fn follow_card(
    upstream: &Upstream,
    mut agent: Agent,
    mut attached: Attached,
    states: &watch::Sender<Exposed>,
) {
    let Upstream { host, url: server, slots } = upstream;
    loop {
        let permit = slots.permit_for_card().await;
        let activity = slots.activity();
        let card = match timeout(CARD_TIMEOUT, upstream.fetch_card()).await {
            Ok(card) => card.map_err(|error| error.message),
            Err(_) => {
                slots.note_timeout(activity);
                Err(format!("{server} has not sent its card within {CARD_TIMEOUT:?}"))
            }
        };
        drop(permit);
        let has_failed = card.is_err();
        let (wanted, mut problem) = match card {
            Ok(card) => described_by(&agent.name, &card.unwrap_or_default()),
            Err(why) => (agent.clone(), Some(why)),
        };
        if wanted != agent {
            // The skills of an attached agent cannot change.
            drop(attached);
            attached = match host.attach_unmanaged(&wanted) {
                Ok(attached) => {
                    agent = wanted;
                    attached
                }
                Err(why) => {
                    problem = Some(format!("the skills of the card are not in the index: {why}"));
                    let Ok(attached) = host.node.attach(agent.clone()) else { return };
                    attached
                }
            };
        }
        let address = attached.address();
        let url = server.to_string();
        let skills = agent.skills.iter().filter(|it| *it != SERVER_SKILL).cloned().collect();
        let state = Exposed { address, url, skills, problem };
        states.send_if_modified(|old| std::mem::replace(old, state.clone()) != state);
        if has_failed {
            sleep(RETRY_INTERVAL).await;
        } else {
            tokio::select! {
                () = sleep(REFRESH_INTERVAL) => {}
                () = slots.until_retry() => {}
                () = slots.until_check() => {}
            }
        }
    }
}

/// How the index spells the skill with this id in a card. Empty if it has no letter or digit.
pub(super) fn skill_name(id: &str) -> String {
    let id = id.trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
    let plain = |c: char| if c.is_ascii_alphanumeric() || "_.".contains(c) { c } else { '-' };
    id.chars().map(plain).take(MAX_SKILL_BYTES).collect()
}

/// The agent that `card` describes, and a remark if it has too many skills.
fn described_by(name: &str, card: &Value) -> (Agent, Option<String>) {
    let mut agent = Agent::new(name, &[SERVER_SKILL]);
    let ids = card["skills"].as_array().into_iter().flatten().filter_map(|it| it["id"].as_str());
    let mut problem = None;
    for id in ids {
        let skill = skill_name(id);
        if !is_name(&skill) || agent.skills.len() == MAX_SKILLS {
            let only = "skills whose ids have ASCII letters or digits";
            problem = Some(format!("the index has only the first {} {only}", MAX_SKILLS - 1));
        } else if !agent.skills.contains(&skill) {
            agent.skills.push(skill);
        }
    }
    let description = card["description"].as_str().unwrap_or_default();
    agent.note = description[..description.floor_char_boundary(MAX_NOTE_BYTES)].into();
    (agent, problem)
}
