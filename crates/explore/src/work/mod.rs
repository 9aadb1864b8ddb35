//! The work of a run, through the public library. Each kind keeps a history of its calls, checks
//! the answers against it, and at the end checks the whole mesh. A call without an acknowledgement
//! may have had its effect or not.

mod agent;
mod claims;
mod conditions;
mod files;
mod handovers;
mod health;
mod keys;
mod messages;
mod rights;
mod sequences;
mod step_calls;
mod steps;
mod subtasks;
mod swarm;
mod task_calls;
mod tasks;
mod theft;
mod topics;
mod updates;
mod values;

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::{ClaimError, Mesh};
use knhk_mesh_base::future::{BoxFuture, boxed};
use tokio::sync::RwLock;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::agent::Agent;
pub(crate) use self::tasks::NEVER_CLEARED;
use crate::cluster::{Cluster, check_equal_roots_in};
use crate::node::Node;
use crate::plan::{Kind, Plan, Work};
use crate::random::one_of;
use crate::rules::{self, Rule};
use crate::timeline::note;

pub(crate) use messages::note_destroyed_messages;
pub(crate) use rights::administer_guest;

type Check = fn(Agent) -> BoxFuture<'static, Result<(), String>>;

pub(crate) struct Workload {
    cluster: &'static Cluster,
    plan: &'static Plan,
    is_winding_down: AtomicBool,
    gate: RwLock<()>,
}

impl Workload {
    /// Starts agents at every node, now and after each of its starts.
    pub(crate) async fn start(cluster: &'static Cluster, plan: &'static Plan) -> &'static Workload {
        let is_winding_down = AtomicBool::new(false);
        let workload: &Workload = Box::leak(Box::new(Workload {
            cluster,
            plan,
            is_winding_down,
            gate: RwLock::default(),
        }));
        if plan.kind == Kind::Rights {
            rights::prepare(cluster).await;
        }
        if plan.work.contains(&Work::Tasks) {
            workload.at_one(rules::WORK_GOES_ON, |it| boxed(tasks::prepare(it))).await;
        }

        cluster.on_start.get_or_init(|| Box::new(|node, mesh| workload.start_agents(node, mesh)));
        for node in cluster.all() {
            let Some(mesh) = node.mesh.lock().clone() else { continue };
            node.run(async move { workload.start_agents(node, &mesh) }).await;
        }
        workload
    }

    fn is_in_scope(&self, node: &Node) -> bool {
        self.plan.is_in_scope(node.number)
    }

    fn agent(&'static self, node: &'static Node, mesh: &Mesh) -> Agent {
        let Workload { cluster, plan, is_winding_down, gate } = self;
        let mesh = if plan.kind == Kind::Region { mesh.region() } else { mesh.clone() };
        Agent { mesh, node, cluster, losses: &cluster.losses, plan, is_winding_down, gate }
    }

    fn start_agents(&'static self, node: &'static Node, mesh: &Mesh) {
        let agent = self.agent(node, mesh);
        if node.is_guest {
            tokio::spawn(boxed(rights::run_guest(agent)));
            return;
        }

        for work in &self.plan.work {
            let agent = agent.clone();
            tokio::spawn(match work {
                // Direct messages have no scope.
                Work::Messages => boxed(messages::run(agent)),
                _ if !self.is_in_scope(node) => continue,
                Work::Values => boxed(values::run(agent)),
                Work::Topics => boxed(topics::run(agent)),
                Work::Claims => boxed(claims::run(agent)),
                Work::Tasks => boxed(tasks::run(agent)),
                Work::TaskCalls => boxed(task_calls::run(agent)),
                Work::Rights => boxed(rights::run(agent)),
                Work::Files => boxed(files::run(agent)),
                Work::Updates => boxed(updates::run(agent)),
                Work::Swarm => boxed(swarm::run(agent)),
                Work::Subtasks => boxed(subtasks::run(agent)),
                Work::Keys => boxed(keys::run(agent)),
                Work::Handovers => boxed(handovers::run(agent)),
                Work::Conditions => boxed(conditions::run(agent)),
                Work::Steps => boxed(steps::run(agent)),
                Work::StepCalls => boxed(step_calls::run(agent)),
            });
        }
        tokio::spawn(boxed(health::run(agent)));
    }

    /// Holds back new work until all members have the same records, and notes what they report.
    pub(crate) async fn pause_until_converged(&'static self) {
        let _pause = self.gate.write().await;
        self.cluster.until_converged().await;
        // Roots can agree while a displaced record is on the way to its author.
        sleep(Duration::from_millis(500)).await;
        self.cluster.until_converged().await;
        self.at_each(rules::NODES_RESTART, |it| boxed(health::note_reports(it))).await;
    }

    /// Checks what further work would hide, such as a lost checkpoint by the next attempt.
    pub(crate) async fn check_after_repair(&'static self) {
        self.claim_at_once(one_of(&self.nodes_in_scope()), 1).await;
        self.at_one(rules::WORK_GOES_ON, |it| boxed(claims::check_done(it))).await;
        self.at_one(rules::CHECKPOINTS_STAY, |it| boxed(tasks::check_parked(it))).await;
    }

    /// Asks for `count` free names at once, and returns the errors.
    pub(crate) async fn claim_at_once(
        &'static self,
        node: &'static Node,
        count: usize,
    ) -> Vec<ClaimError> {
        note!("{node} asks for {count} claims at once");
        let results = node.call(|mesh| async move {
            let mut calls = JoinSet::new();
            for _ in 0..count {
                calls.spawn(claims::claim_new_name(self.agent(node, &mesh)));
            }
            Ok::<_, String>(calls.join_all().await)
        });
        results.await.into_iter().flatten().filter_map(Result::err).collect()
    }

    /// Checks that the claims of [`Workload::claim_at_once`] are held as their results say.
    pub(crate) async fn check_burst(&'static self) {
        self.at_one(rules::WORK_GOES_ON, |it| boxed(claims::check_new_names(it))).await;
    }

    /// Ends the new work. Readers and workers go on.
    pub(crate) fn wind_down(&self) {
        self.is_winding_down.store(true, Relaxed);
    }

    /// Checks all that was acknowledged.
    pub(crate) async fn check(&'static self) {
        self.at_each(rules::WORK_GOES_ON, |it| boxed(health::check_work(it))).await;
        for work in &self.plan.work {
            note!("checking {work:?}");
            match work {
                Work::Values => {
                    // Equal roots mean equal values, so this check is not repeated.
                    self.until_converged().await;
                    for node in self.nodes_in_scope() {
                        if let Err(why) =
                            node.call(|mesh| values::check(self.agent(node, &mesh))).await
                        {
                            rules::WRITES_STAY.broken(why);
                        }
                    }
                }
                Work::Topics => {
                    self.at_each(rules::GAPS_ARE_REPORTED, |it| boxed(topics::check(it))).await;
                    self.at_each(rules::TOPICS_ARRIVE, |it| {
                        boxed(async move { topics::check_whole(&it) })
                    })
                    .await;
                }
                Work::Messages => self.check_messages().await,
                Work::Files => self.at_one(rules::FILES_STAY, |it| boxed(files::check(it))).await,
                Work::Claims => {
                    self.at_one(rules::DONE_STAYS_DONE, |it| boxed(claims::check_done(it))).await;
                    self.at_one(rules::CLAIMS_END, |it| boxed(claims::check_locks(it))).await;
                }
                Work::Updates => {
                    self.at_each(rules::UPDATES_ARE_KEPT, |it| boxed(updates::check(it))).await;
                }
                Work::Swarm => self.check_swarm().await,
                Work::Subtasks => {
                    self.at_one(rules::SUBTASKS_RUN_ONCE, |it| boxed(subtasks::check(it))).await;
                }
                Work::Keys => {
                    self.at_one(rules::KEYS_GO_IN_ORDER, |it| boxed(keys::check(it))).await;
                }
                Work::Handovers => {
                    self.at_each(rules::WORK_GOES_ON, |it| boxed(handovers::check(it))).await;
                }
                Work::Conditions => {
                    self.at_each(rules::WORK_GOES_ON, |it| boxed(conditions::check(it))).await;
                }
                Work::Rights => {
                    self.at_each(rights::final_rule(), |it| boxed(rights::check(it))).await;
                }
                Work::TaskCalls => {
                    self.at_one(rules::WORK_GOES_ON, |it| boxed(task_calls::check(it))).await;
                }
                Work::Tasks => self.check_tasks().await,
                Work::Steps => self.at_one(rules::WAITS_END, |it| boxed(steps::check(it))).await,
                Work::StepCalls => {
                    self.at_one(rules::WORK_GOES_ON, |it| boxed(step_calls::check(it))).await;
                }
            }
        }
        self.at_each(rules::NODES_RESTART, |it| boxed(health::check_no_problem(it))).await;
    }

    async fn check_messages(&'static self) {
        self.at_one(rules::MESSAGES_ONCE, |it| boxed(async move { messages::check(&it) })).await;
        self.at_one(rules::KEPT_UNTIL_READ, |it| boxed(async move { messages::check_unread(&it) }))
            .await;
    }

    async fn check_tasks(&'static self) {
        self.at_one(rules::TASKS_STAY, |it| boxed(tasks::check_kept(it))).await;
        self.at_one(rules::WORK_GOES_ON, |it| boxed(tasks::check_finished(it))).await;
        self.at_one(rules::ONE_RESULT, |it| boxed(tasks::check_results(it))).await;
        self.at_one(rules::CHECKPOINTS_STAY, |it| boxed(tasks::check_parked(it))).await;
        self.at_one(rules::THROTTLES_HOLD, |it| boxed(tasks::check_throttles(it))).await;
        self.at_one(rules::RESULTS_EXPIRE, |it| boxed(tasks::check_expired(it))).await;
    }

    async fn check_swarm(&'static self) {
        self.at_each(rules::NAMES_FOLLOW_AGENTS, |it| boxed(swarm::check_name(it))).await;
        self.at_each(rules::TOTALS_ARE_EXACT, |it| boxed(swarm::check_totals(it))).await;
    }

    /// Waits until each file has copies in two failure domains.
    pub(crate) async fn check_spread(&'static self) {
        self.at_one(rules::COPIES_ARE_SPREAD, |it| boxed(files::check_spread(it))).await;
    }

    /// Checks the nodes that an outage has left, once they have noticed it.
    pub(crate) async fn check_survivors(&'static self, survivors: &[&'static Node]) {
        for node in survivors {
            self.at(node, rules::OUTAGES_ARE_SURVIVED, |it| boxed(health::check_work(it))).await;
        }

        let node = one_of(survivors);
        self.at(node, rules::OUTAGES_ARE_SURVIVED, |it| boxed(files::check_readable(it))).await;
        self.at(node, rules::COPIES_ARE_SPREAD, |it| boxed(files::check_spread(it))).await;
    }

    fn nodes_in_scope(&self) -> Vec<&'static Node> {
        self.cluster.members().into_iter().filter(|node| self.is_in_scope(node)).collect()
    }

    /// Waits until the nodes have the same records, also in the region in which they work.
    async fn until_converged(&'static self) {
        self.cluster.until_converged().await;
        if self.plan.kind == Kind::Region {
            let check = || check_equal_roots_in(self.nodes_in_scope(), Mesh::region);
            rules::NODES_CONVERGE.eventually(check).await;
        }
    }

    async fn at_each(&'static self, rule: Rule, check: Check) {
        for node in self.nodes_in_scope() {
            self.at(node, rule, check).await;
        }
    }

    async fn at_one(&'static self, rule: Rule, check: Check) {
        self.at(one_of(&self.nodes_in_scope()), rule, check).await;
    }

    async fn at(&'static self, node: &'static Node, rule: Rule, check: Check) {
        rule.eventually(|| node.call(move |mesh| check(self.agent(node, &mesh)))).await;
    }
}
