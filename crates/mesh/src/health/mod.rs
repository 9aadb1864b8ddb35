//! Whether a node works: its writes, claims and mail, its quotas, and its credentials (ADR 0059).
//!
//! ```text
//!   the state of the node, its last writes ──> writes.rs ──────┐
//!   its last claims, the leader's answer ────> claims.rs ──────┤
//!   the outbox ──────────────────────────────> mail.rs ────────┼─> Health, with its problems
//!   slots, mail, claims, agents ─────────────> quotas.rs ──────┤
//!   pass, certificates ──────────────────────> credentials.rs ─┘
//! ```

mod causes;
mod claims;
mod credentials;
mod mail;
mod problem;
mod quotas;
mod writes;

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::node::Phase;
use knhk_mesh_core::partition::WATCH_ALL_UP_TO;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::error::Stopped;
use crate::leaders::Leaders;
use crate::mesh::{Mesh, with_node};
use crate::names::{labels, members};
use crate::node_task::TaskContext;
pub use claims::Claims;
pub use credentials::{Credential, CredentialKind};
pub use mail::Undelivered;
pub use problem::Problem;
pub use quotas::{Quota, QuotaKind};
pub(crate) use writes::Writes;

/// [`Mesh::health`] does not ask a leader that has answered within this time.
const FRESH: Duration = Duration::from_millis(500);
/// How long it waits for the leader, and how long if claims have just failed.
const PATIENCE: Duration = Duration::from_secs(1);
const PATIENCE_AFTER_FAILURE: Duration = Duration::from_millis(250);
/// [`Mesh::recent_health`] asks a leader that works this often at most.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// The same for each member of a large mesh, so that a leader gets ten questions a second.
const ASK_EVERY_PER_MEMBER: Duration = Duration::from_millis(100);
/// How often an observer is told.
const TELL_EVERY: Duration = Duration::from_secs(1);

/// What works at a node: [`Mesh::health`].
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct Health {
    /// Whether this node is a member. If not, one of the problems says why.
    pub is_member: bool,
    /// Whether writes are acknowledged, as far as there is room for them.
    pub can_write: bool,
    /// Whether claims are decided.
    pub claims: Claims,
    /// The members for which direct messages wait. All others have got theirs.
    pub undelivered: Vec<Undelivered>,
    /// How full everything is that refuses when it is full.
    pub quotas: Vec<Quota>,
    /// The pass and the certificates of this node, unless they never end.
    pub credentials: Vec<Credential>,
    /// What is wrong or will be soon. The text of each problem also says what to do.
    pub problems: Vec<Problem>,
}

impl Health {
    /// Whether the node can do its work now: it is a member, and neither writes nor claims fail.
    /// It may have problems all the same, such as a pass that ends next week.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.is_member && self.can_write && self.claims != Claims::Fail
    }
}

/// The names of the members. There may be thousands, so they are listed only if one is needed.
type Names<'a> =
    LazyCell<BTreeMap<NodeId, String>, Box<dyn FnOnce() -> BTreeMap<NodeId, String> + 'a>>;

fn name_of(names: &Names<'_>, node: &NodeId) -> String {
    names.get(node).cloned().unwrap_or_else(|| node.short())
}

/// What the health of a node depends on, outside its task.
pub(crate) struct Monitor {
    leaders: Arc<Leaders>,
    /// The places for the streams of a gateway, and their number.
    streams: OnceLock<(Arc<Semaphore>, usize)>,
}

impl Monitor {
    pub(crate) fn new(leaders: &Arc<Leaders>) -> Arc<Self> {
        Arc::new(Monitor { leaders: Arc::clone(leaders), streams: OnceLock::new() })
    }

    /// Asks the leaders if that is due, and returns the health without their answers.
    fn recent(&self, task: &mut TaskContext<'_>) -> Health {
        let members = u32::try_from(task.node.registry().members()).unwrap_or(u32::MAX);
        let is_in_doubt = claims::lacks_majority(task, &self.leaders);
        let fresh = if is_in_doubt { ASK_EVERY } else { ASK_EVERY_PER_MEMBER * members };
        // A leader has no room for a link with each node of a large mesh.
        let may_dial = is_in_doubt || members as usize <= WATCH_ALL_UP_TO;
        self.leaders.probe(fresh.max(ASK_EVERY), |leader| {
            may_dial || *leader == task.node.id() || task.effects.links.has(Some(leader))
        });
        self.assess(task)
    }

    fn assess(&self, task: &mut TaskContext<'_>) -> Health {
        let status = task.node.status(task.now);
        let slots = Scope::ALL.map(|scope| task.node.slots_in_use(task.now, scope));
        let task = &*task;
        let names: Names<'_> = LazyCell::new(Box::new(|| labels(&members(task.node))));
        let (claims, of_claims) = claims::assess(task, &self.leaders, &names);
        let mut problems = writes::problems(task, &status, claims, &names);
        problems.extend(of_claims.into_iter().filter(|_| !task.node.is_retired(&status.node)));
        let (undelivered, of_mail) = mail::assess(task, &names);
        problems.extend(of_mail.into_iter().filter(|_| status.phase == Phase::Ready));
        let quotas = quotas::all(task, slots, self, &undelivered);
        problems
            .extend(quotas.iter().filter(|quota| quota.is_short()).cloned().map(Problem::Quota));
        let credentials = credentials::all(task, &names);
        problems.extend(credentials.iter().filter(|one| one.ends_soon).cloned().map(Problem::Ends));
        // A cause may replace the problems that it explains.
        let writes_stop = problems.iter().any(Problem::stops_writes);
        causes::explain(task, &status, &self.leaders, &names, &mut problems);
        let is_refused = problems
            .iter()
            .any(|problem| matches!(problem, Problem::Refused(_) | Problem::PassEnded { .. }));
        let takes_part = matches!(status.phase, Phase::Recovering | Phase::Starting | Phase::Ready)
            && !task.node.is_retired(&status.node);
        let can_write = takes_part && !writes_stop && !problems.iter().any(Problem::stops_writes);
        let is_member = takes_part && !is_refused;
        Health { is_member, can_write, claims, undelivered, quotas, credentials, problems }
    }
}

/// # Health
impl Mesh {
    /// Whether this node can write, claim and deliver mail, how full its quotas are, and when its
    /// credentials end. This asks the leaders, and waits for them for a second at most.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let mesh = knhk_mesh::Mesh::builder().found().join().await?;
    /// for problem in mesh.health().await?.problems {
    ///     eprintln!("{}: {problem}", problem.name());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn health(&self) -> Result<Health, Stopped> {
        let leaders = &self.inner.leaders;
        let patience =
            if claims::have_just_failed(leaders) { PATIENCE_AFTER_FAILURE } else { PATIENCE };
        leaders.probe(FRESH, |_| true);
        // Without an answer in time, the last one counts.
        let _ = timeout(patience, leaders.probed()).await;
        let monitor = Arc::clone(&self.inner.monitor);
        self.with_node(move |task| monitor.assess(task)).await
    }

    /// Does the same as [`Mesh::health`] for a caller that looks every second. It never waits for
    /// the leaders. While claims work, it asks them every five seconds. In a large mesh it asks
    /// less often, and only over links that exist.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn recent_health(&self) -> Result<Health, Stopped> {
        let monitor = Arc::clone(&self.inner.monitor);
        self.with_node(move |task| monitor.recent(task)).await
    }

    /// Makes the `limit` places of a gateway for streams a quota of this node.
    #[doc(hidden)]
    pub fn count_streams(&self, places: Arc<Semaphore>, limit: usize) {
        // The first gateway of a node counts.
        let _ = self.inner.monitor.streams.set((places, limit));
    }

    /// Tells the observer the health until the node stops, and does not keep it running.
    pub(crate) fn tell_observer_of_health(&self) {
        let (node, monitor) =
            (self.inner.commands.downgrade(), Arc::downgrade(&self.inner.monitor));
        tokio::spawn(async move {
            while let Some((node, monitor)) = node.upgrade().zip(monitor.upgrade()) {
                let told = with_node(&node, move |task| {
                    let health = monitor.recent(task);
                    task.effects.observe(|observer| observer.health(&health));
                });
                if told.await.is_err() {
                    return;
                }
                drop(node);
                sleep(TELL_EVERY).await;
            }
        });
    }
}
