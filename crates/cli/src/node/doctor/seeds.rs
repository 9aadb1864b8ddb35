//! Checks the seeds: resolves their names, connects to them as a node would, and reads their
//! clocks. Nothing is written to the mesh, and the links end at once.
//!
//! ```text
//!   host:port ─ resolve ─> addresses ─ dial ─┬─> link ── digest ──> seed
//!                                            │        <── digest with its clock ──> Reading
//!                                            └─> why not ──> Check
//! ```
//!
//! The process that uses the node's own address is asked too, because it may be the node itself. In
//! an open mesh, a temporary key is used: with the node's own key, a running node would lose its
//! links.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh::admission::{AdmissionError, Credentials, UserAdmission};
use knhk_mesh::config_file::{NodeConfig, Transport as Wire};
use knhk_mesh::identity::{Keypair, ScopeId};
use knhk_mesh::key_file;
use knhk_mesh::transport::{
    DialError, EVENT_CAPACITY, Event, Link, LinkId, Profile, Settings, Target, Transport,
};
use knhk_mesh_core::digest::Root;
use knhk_mesh_core::messages::{Digest, Lane, Message};
use knhk_mesh_core::time::WallMs;
use tokio::net::lookup_host;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use super::Check;
use super::clock::Reading;
use super::port::{self, Port};
use crate::process::spawn;

const SEED: &str = "seed";
/// Time limit for resolving a name, and again for the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for the answer with the clock, after the slowest handshake.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// Requests may be lost, so they are repeated.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of addresses of one name that are tried.
const MAX_ADDRESSES: usize = 4;
/// Time for closing the links.
const GRACE: Duration = Duration::from_millis(100);

/// The results for the seeds, and the clocks that they showed.
#[derive(Default)]
pub(super) struct Seeds {
    pub(super) checks: Vec<Check>,
    pub(super) readings: Vec<Reading>,
}

/// Checks every seed. `running` says that a node with this key is already running.
pub(super) async fn check(
    config: &NodeConfig,
    keypair: Option<Keypair>,
    running: bool,
    port: &Port,
) -> Seeds {
    let names: Vec<String> = config.seeds().map(ToString::to_string).collect();
    let only = |check| Seeds { checks: vec![check], readings: Vec::new() };
    // A list of members admits the node's own key only.
    let replaced = config.replaced();
    let has = |path| replaced.iter().any(|note| note.path.as_deref() == Some(path));
    let is_listed = has("mesh.allowlist");
    if has("mesh.admission") && !is_listed && !names.is_empty() {
        let detail = "not checked: with admission by token, only the node itself can show its pass";
        return only(Check::warn(
            SEED,
            detail,
            "start the node, whose log names each seed it misses",
        ));
    }
    let open = matches!(credentials(config), Credentials::None) && !is_listed;
    let holder = if open { port.taken } else { None };
    if names.is_empty() && holder.is_none() {
        return only(no_seeds());
    }
    let key = match keypair {
        _ if open => key_file::fresh().ok(),
        Some(_) if running => {
            let detail = "not checked: a node with this key is running, and would lose its links";
            return only(Check::warn(
                SEED,
                detail,
                "see `knhk-mesh status` of that node, or stop it first",
            ));
        }
        own => own,
    };
    let Some(key) = key else {
        let help = "repair the key first: the seeds admit known keys only";
        return only(Check::warn(SEED, "not checked: there is no usable key", help));
    };
    let user = match user_admission(config).await {
        Ok(user) => user,
        Err(why) => return only(Check::fail(SEED, why.to_string(), "repair that key first")),
    };
    let resolved = resolve(&names).await;
    let (event, events) = mpsc::channel(EVENT_CAPACITY);
    match bind(config, key, user, event) {
        Ok(transport) => {
            let tried = resolved.iter().filter_map(|(_, found)| found.as_ref().ok()).flatten();
            let tried = tried.filter(|addr| !port.is_ours(addr)).copied().chain(holder);
            let answers = Attempts::start(&transport, tried).listen(events).await;
            transport.shutdown(GRACE).await;
            report(&resolved, port, &answers)
        }
        Err(why) => only(Check::warn(SEED, format!("not checked: {why}"), "repair the port first")),
    }
}

/// A seed and its addresses, or why it has none.
type Resolved = (String, Result<Vec<SocketAddr>, String>);

async fn resolve(names: &[String]) -> Vec<Resolved> {
    let lookup = |name: String| {
        spawn(async move {
            let found = match timeout(CONNECT_TIMEOUT, lookup_host(&name)).await {
                Ok(Ok(found)) => Ok(found.take(MAX_ADDRESSES).collect()),
                Ok(Err(error)) => Err(error.to_string()),
                Err(_) => Err("the name server does not answer".into()),
            };
            (name, found)
        })
    };
    let lookups: Vec<_> = names.iter().cloned().map(lookup).collect();
    let mut resolved = Vec::new();
    for (name, lookup) in names.iter().zip(lookups) {
        resolved.push(lookup.await.unwrap_or_else(|error| (name.clone(), Err(error.to_string()))));
    }
    resolved
}

/// The credentials that the node presents to its seeds.
fn credentials(config: &NodeConfig) -> Credentials {
    config.membership().map_or(Credentials::None, Credentials::Membership)
}

/// The user's key that the node presents instead, if it has no membership.
async fn user_admission(config: &NodeConfig) -> Result<Option<UserAdmission>, AdmissionError> {
    match config.builder_without_warnings() {
        Ok(builder) if config.membership().is_none() => builder.user_admission().await,
        // The check of the node's key reports a builder that fails.
        Ok(_) | Err(_) => Ok(None),
    }
}

fn bind(
    config: &NodeConfig,
    key: Keypair,
    user: Option<UserAdmission>,
    event: mpsc::Sender<Event>,
) -> Result<Transport, knhk_mesh::transport::BindError> {
    let core = config.core_config();
    let own = port::candidates(config).next().map(|addr| addr.ip());
    let settings = Settings {
        credentials: credentials(config),
        user,
        admission_key: core.genesis.admission_key,
        bind: SocketAddr::new(own.unwrap_or(Ipv4Addr::LOCALHOST.into()), 0),
        insecure: config.network.insecure,
        aes_256_only: config.security.encryption.is_some(),
        max_links: core.most_links(),
        handshake_timeout: CONNECT_TIMEOUT,
        ..Settings::new(Arc::new(key), core.genesis.mesh_id(), Profile::Normal)
    };
    if config.network.transport == Wire::Quic {
        Transport::quic(settings, event)
    } else {
        Transport::tcp(settings, event)
    }
}

/// What an address answered.
enum Answer {
    /// It has not answered.
    Nothing,
    /// It is linked, but has not sent its clock.
    Linked(Link),
    /// It sent its clock.
    Clock(Reading),
    /// The link ended before it sent its clock.
    Ended,
    /// The handshake failed.
    Failed(DialError),
}

/// All addresses, which are asked at the same time.
struct Attempts(BTreeMap<SocketAddr, Answer>);

impl Attempts {
    fn start(transport: &Transport, addresses: impl Iterator<Item = SocketAddr>) -> Self {
        let mut answers = BTreeMap::new();
        for addr in addresses {
            if answers.insert(addr, Answer::Nothing).is_none() {
                transport.dial(Target { node: None, addr });
            }
        }
        Attempts(answers)
    }

    async fn listen(mut self, mut events: mpsc::Receiver<Event>) -> BTreeMap<SocketAddr, Answer> {
        let end = Instant::now() + CONNECT_TIMEOUT + CLOCK_TIMEOUT;
        while self.waits() && Instant::now() < end {
            match timeout_at(end.min(Instant::now() + RESEND_INTERVAL), events.recv()).await {
                Ok(Some(event)) => self.take(event),
                Ok(None) => break,
                Err(_) => self.ask_again(),
            }
        }
        self.0
    }

    fn waits(&self) -> bool {
        self.0.values().any(|answer| matches!(answer, Answer::Nothing | Answer::Linked(_)))
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Up(link) => {
                ask(&link);
                if let Some(answer) = self.0.get_mut(&link.addr()) {
                    *answer = Answer::Linked(link);
                }
            }
            Event::Batch { link, messages, .. } => {
                let clock = messages.iter().find_map(|bytes| match Message::decode(bytes) {
                    Ok(Message::Digest(digest)) => Some(digest.wall),
                    _ => None,
                });
                if let (Some(WallMs(wall)), Some((addr, answer))) = (clock, self.by_link(link)) {
                    *answer = Answer::Clock(Reading::now(format!("the node at {addr}"), wall));
                }
            }
            Event::Down { link, .. } => {
                if let Some((_, answer)) = self.by_link(link) {
                    *answer = Answer::Ended;
                }
            }
            Event::DialFailed { target, why } => {
                if let Some(answer) = self.0.get_mut(&target.addr) {
                    *answer = Answer::Failed(why);
                }
            }
            // Dropping the question answers it with no address.
            Event::Find { .. }
            | Event::OtherUser { .. }
            | Event::OtherVersion { .. }
            | Event::Unversioned { .. } => {}
        }
    }

    fn by_link(&mut self, id: LinkId) -> Option<(SocketAddr, &mut Answer)> {
        let mut all = self.0.iter_mut().map(|(addr, answer)| (*addr, answer));
        all.find(|(_, answer)| matches!(answer, Answer::Linked(link) if link.id() == id))
    }

    fn ask_again(&self) {
        for answer in self.0.values() {
            if let Answer::Linked(link) = answer {
                ask(link);
            }
        }
    }
}

/// Sends an unknown digest. The peer answers with its own, which contains its clock.
fn ask(link: &Link) {
    let root = Root([0x5a; 32]);
    let digest = Digest { scope: ScopeId::MESH, reply: false, root, count: 1, wall: WallMs(0) };
    // If the link is about to end, an event reports that.
    let _ = link.send(Lane::Digest, Message::Digest(digest).encode());
}

fn report(resolved: &[Resolved], port: &Port, answers: &BTreeMap<SocketAddr, Answer>) -> Seeds {
    let mut seeds = Seeds::default();
    for (name, found) in resolved {
        seeds.checks.push(match found {
            Err(why) => {
                let help = "check the name in bootstrap.seeds and the name server of this host";
                Check::fail(SEED, format!("{name} has no address: {why}"), help)
            }
            Ok(addresses) if addresses.iter().any(|addr| port.is_ours(addr)) => {
                Check::ok(SEED, format!("{name} is this node itself"))
            }
            Ok(addresses) => {
                let own = addresses.iter().filter_map(|addr| Some((*addr, answers.get(addr)?)));
                answered(name, own)
            }
        });
    }
    if resolved.is_empty() {
        seeds.checks.push(no_seeds());
    }
    let readings = answers.values().filter_map(|answer| match answer {
        Answer::Clock(reading) => Some(reading.clone()),
        _ => None,
    });
    seeds.readings.extend(readings);
    seeds
}

fn no_seeds() -> Check {
    Check::ok(SEED, "none are configured, which is right for a node of `up` or `join`")
}

/// One address that answers is enough.
fn answered<'a>(name: &str, answers: impl Iterator<Item = (SocketAddr, &'a Answer)>) -> Check {
    let mut refused = None;
    for (addr, answer) in answers {
        let at = if addr.to_string() == name { String::new() } else { format!(" at {addr}") };
        let why = match answer {
            Answer::Linked(_) | Answer::Clock(_) | Answer::Ended => {
                return Check::ok(SEED, format!("{name} answers{at}"));
            }
            // This is another address of a seed that answered.
            Answer::Failed(DialError::AlreadyLinked | DialError::Myself) => {
                return Check::ok(SEED, format!("{name} answers{at}"));
            }
            Answer::Failed(why) => why.clone(),
            Answer::Nothing => DialError::TimedOut,
        };
        refused.get_or_insert((at, why));
    }
    let Some((at, why)) = refused else {
        return Check::fail(SEED, format!("{name} has no address"), "check bootstrap.seeds");
    };
    let detail = format!("{name}{at}: {why}");
    match &why {
        DialError::Full | DialError::Busy | DialError::Leaving | DialError::NoRoom => {
            Check::warn(SEED, detail, "the seed runs; a node tries again by itself")
        }
        _ => Check::fail(SEED, detail, seed_help(&why)),
    }
}

fn seed_help(why: &DialError) -> &'static str {
    match why {
        DialError::NotAdmitted => "join the mesh with an invitation; only members get an answer",
        DialError::OtherUser => "run `doctor` as the user of the node, with the same home folder",
        DialError::OtherMesh => "compare the output of `knhk-mesh genesis` on both machines",
        DialError::TimedOut | DialError::Unreachable(_) => {
            "start the seed, or check its address, port and transport; firewalls must allow UDP"
        }
        _ => "compare clocks, versions and the output of `knhk-mesh genesis` on both machines",
    }
}
