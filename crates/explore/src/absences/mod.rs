//! Runs in which members are offline for minutes to weeks, while others delete, overwrite and reset
//! what they have written. All clocks skip that time, so the nodes have the constants of real ones.
//!
//! One thing happens at a time. After each, the nodes that are connected have to reach equal roots,
//! and to show what the [model] says. So a run knows exactly which writes each node has seen.

mod history;
mod model;

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh_core::admission::Pass;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::network::{LineFault, LineGuard};
use crate::node::Node;
use crate::random::{any_of, below, chance, next_number, one_of};
use crate::report::add_count;
use crate::rules::{NODES_CONVERGE, WORK_GOES_ON, text};
use crate::timeline::note;
use history::History;
use model::{Key, Type};

const STEPS: usize = 36;
const MAX_RUNNERS: usize = 3;
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(24 * 3_600);
/// Garbage collection has a pass within this time.
const PASS: Duration = Duration::from_secs(2 * 3_600);
/// Longer than every retention time, with passes before and after its end.
const OVER_A_WEEK: &[Duration] = &[PASS, FOUR_DAYS, FOUR_DAYS, PASS, PASS, PASS];
const FOUR_DAYS: Duration = DAY.saturating_mul(4);
/// A skip ends all links. In this time they come back, and carry some digests.
const AFTER_SKIP: Duration = Duration::from_millis(1_500);

/// Nodes that are cut off from all others.
struct Offline {
    nodes: Vec<&'static Node>,
    state: State,
    cut: LineGuard,
}

enum State {
    Running,
    Asleep,
    SwitchedOff { _kept_down: Vec<watch::Receiver<()>> },
}

struct Run {
    cluster: &'static Cluster,
    history: History,
    offline: Vec<Offline>,
    skipped: Duration,
    /// When each runner has joined, by its number.
    joined: BTreeMap<usize, Duration>,
    /// The runners whose keys can join again.
    killed: Vec<&'static Node>,
}

/// The whole run, on a mesh that has formed.
pub(crate) async fn run(cluster: &'static Cluster) {
    let mut run = Run {
        cluster,
        history: History::new(),
        offline: Vec::new(),
        skipped: Duration::ZERO,
        joined: BTreeMap::new(),
        killed: Vec::new(),
    };
    run.check().await;

    for _ in 0..STEPS {
        run.take_step().await;
        run.check().await;
    }

    note!("==== all return");
    while !run.offline.is_empty() {
        run.bring_back().await;
        run.check().await;
    }
    run.let_pass(&[PASS, PASS]).await;

    // A disk still has what its node has dropped.
    run.restart().await;
    run.check().await;
    for node in cluster.members() {
        NODES_CONVERGE.eventually(|| check_not_behind(node)).await;
    }
    add_count("skipped days", run.skipped.as_secs() / DAY.as_secs());
}

async fn check_not_behind(node: &Node) -> Result<(), String> {
    let health = node.call(|mesh| async move { mesh.health().await.map_err(text) }).await?;
    match health.problems.iter().find(|it| matches!(it.name(), "behind" | "deletions_freed")) {
        Some(problem) => Err(format!("{node} reports: {problem}")),
        None => Ok(()),
    }
}

impl Run {
    async fn take_step(&mut self) {
        match below(20) {
            0..2 => self.write_anywhere().await,
            2..4 => self.delete_for_many_writers().await,
            4..11 => self.delete_offline_write().await,
            11 => self.suspend().await,
            12..14 => self.bring_back().await,
            14 => _ = self.add_runner().await,
            15 => self.end_runner().await,
            16 => self.write_result_offline().await,
            17 => self.restart().await,
            18 => self.sleep_overnight(one_of(&self.online())).await,
            _ => self.let_pass(OVER_A_WEEK).await,
        }
    }

    /// The members that are not cut off. At least one of them is permanent.
    fn online(&self) -> Vec<&'static Node> {
        let mut nodes = self.cluster.members();
        nodes.retain(|node| self.offline.iter().all(|group| !group.has(node)));
        nodes
    }

    fn online_permanent(&self) -> Vec<&'static Node> {
        self.online().into_iter().filter(|node| !node.is_ephemeral).collect()
    }

    /// The members that run, grouped by who reaches whom.
    fn connected_groups(&self) -> Vec<Vec<&'static Node>> {
        let running = self.offline.iter().filter(|group| matches!(group.state, State::Running));
        running.map(|group| group.nodes.clone()).chain([self.online()]).collect()
    }

    async fn check(&mut self) {
        for group in self.connected_groups() {
            self.history.check(&group).await;
        }
    }

    /// Several nodes in turn write or delete one key.
    async fn write_anywhere(&mut self) {
        let key = self.history.any_key();
        for _ in 0..=below(5) {
            let node = one_of(&self.connected_groups().concat());
            self.change(node, key, 0.25).await;
        }
    }

    async fn change(&mut self, node: &'static Node, key: Key, share_of_deletions: f64) {
        // Stamps follow the order of the steps.
        sleep(Duration::from_millis(100)).await;
        if chance(share_of_deletions) {
            self.history.delete(node, key).await;
        } else {
            self.history.write(node, key).await;
        }
        self.check().await;
    }

    /// A node writes a key without a link, and another one deletes or overwrites it later.
    async fn delete_offline_write(&mut self) {
        let runner = if chance(0.4) { self.add_runner().await } else { None };
        let key = self.key_with_few_writers().await;

        let mut groups = self.connected_groups();
        groups.pop();
        if let Some(runner) = runner {
            groups = Vec::from_iter(self.cut_off_nodes(vec![runner]).await);
        } else if groups.is_empty() || chance(0.3) {
            groups.extend(self.cut_off().await);
        }
        let Some(writer) = any_of(&groups.concat()) else { return };
        self.change(writer, key, 0.0).await;
        if chance(0.5) {
            self.let_pass(&[12 * MINUTE]).await;
        }

        // The deletion of a runner is freed by the collector.
        let passing = if chance(0.25) { self.add_runner().await } else { None };
        let deleter = passing.unwrap_or_else(|| one_of(&self.online()));
        if chance(0.8) {
            self.change(deleter, key, 0.0).await;
        }
        self.change(deleter, key, 0.85).await;
        if chance(0.3) && !writer.is_gone() {
            self.change(writer, key, 0.0).await;
        }

        if let Some(passing) = passing {
            self.end(passing, chance(0.3)).await;
            self.let_pass(OVER_A_WEEK).await;
        } else if writer.is_ephemeral && !writer.is_gone() && chance(0.4) {
            self.let_pass(&[MINUTE]).await;
            self.hand_over_offline(writer).await;
        } else if chance(0.3) {
            self.sleep_overnight(deleter).await;
        } else {
            self.let_pass(&[MINUTE, MINUTE]).await;
        }

        if chance(0.6) {
            self.bring_back().await;
        }
    }

    /// More members than a record lists write a key at once. One of them writes it again, without
    /// having seen its deletion.
    async fn delete_for_many_writers(&mut self) {
        self.add_runner().await;
        let key = self.history.fresh_key(one_of(&[Type::Counter, Type::Set, Type::Multi]));
        let deleter = one_of(&self.online_permanent());
        let mut writers = self.online();
        writers.retain(|node| node.number != deleter.number);

        let before = self.offline.len();
        for &writer in &writers {
            self.cut_off_nodes(vec![writer]).await;
            self.change(writer, key, 0.0).await;
        }
        for group in self.offline.split_off(before) {
            group.come_back().await;
        }
        self.check().await;

        let Some(late) = any_of(&writers) else { return };
        self.cut_off_nodes(vec![late]).await;
        self.change(deleter, key, 1.0).await;
        self.change(late, key, 0.0).await;
        if let Some(group) = self.offline.pop() {
            group.come_back().await;
        }
    }

    /// A deletion that hides no known value is the first to be freed.
    async fn key_with_few_writers(&mut self) -> Key {
        let mut key = self.history.any_key();
        if chance(0.7) {
            key = self.history.fresh_key(key.of);
        }
        for _ in 0..one_of(&[0, 0, 0, 1, 2, 4]) {
            self.change(one_of(&self.online()), key, 0.0).await;
        }
        key
    }

    async fn sleep_overnight(&mut self, node: &'static Node) {
        if self.cut_off_nodes(vec![node]).await.is_none() {
            return;
        }

        if let Some(group) = self.offline.last_mut() {
            group.sleep();
        }
        self.let_pass(&[14 * HOUR]).await;
        if let Some(group) = self.offline.pop_if(|group| group.has(node)) {
            group.come_back().await;
        }
        self.let_pass(&[MINUTE]).await;
    }

    /// Cuts off a member or a region.
    async fn cut_off(&mut self) -> Option<Vec<&'static Node>> {
        let first = one_of(&self.online());
        let regions = self.cluster.layout.regions;
        let mut nodes = vec![first];
        if regions > 1 && !first.is_ephemeral && chance(0.6) {
            nodes = self.online();
            nodes.retain(|node| node.number % regions == first.number % regions);
        }
        self.cut_off_nodes(nodes).await
    }

    /// Returns `nodes`, unless no permanent member would stay online without them.
    async fn cut_off_nodes(&mut self, nodes: Vec<&'static Node>) -> Option<Vec<&'static Node>> {
        let numbers = Vec::from_iter(nodes.iter().map(|node| node.number));
        if self.online_permanent().iter().all(|node| numbers.contains(&node.number)) {
            return None;
        }

        // The last digests before an absence are what garbage collection goes by.
        sleep(Duration::from_secs(below(3) as u64)).await;
        let cut = self.cluster.lines.impair(&numbers, LineFault::Cut);
        self.offline.push(Offline { nodes: nodes.clone(), state: State::Running, cut });
        Some(nodes)
    }

    async fn suspend(&mut self) {
        if chance(0.6) {
            self.cut_off().await;
        }
        if let Some(group) = self.offline.last_mut() {
            group.suspend().await;
        }
    }

    async fn bring_back(&mut self) {
        if !self.offline.is_empty() {
            self.offline.remove(below(self.offline.len())).come_back().await;
        }
    }

    async fn restart(&self) {
        let node = one_of(&self.online_permanent());
        node.stop().await;
        node.until_running().await;
    }

    async fn add_runner(&mut self) -> Option<&'static Node> {
        if self.cluster.members().iter().filter(|it| it.is_ephemeral).count() >= MAX_RUNNERS {
            return None;
        }

        let former = if chance(0.5) { self.killed.pop() } else { None };
        let runner = self.cluster.add_runner(one_of(&self.online_permanent()), former);
        self.joined.insert(runner.number, self.skipped);
        runner.until_running().await;
        self.check().await;

        for _ in 0..below(3) {
            let key = self.history.any_key();
            self.change(runner, key, 0.2).await;
        }
        if chance(0.3) {
            self.end(runner, chance(0.5)).await;
            return None;
        }
        Some(runner)
    }

    async fn end_runner(&mut self) {
        let mut runners = self.connected_groups().concat();
        runners.retain(|node| node.is_ephemeral);
        if let Some(runner) = any_of(&runners) {
            self.end(runner, chance(0.5)).await;
        }
    }

    async fn end(&mut self, runner: &'static Node, is_killed: bool) {
        if is_killed {
            self.killed.push(runner);
        } else {
            // A runner that cannot leave only stops, and would be started again.
            let _down = runner.keep_down();
            runner.stop().await;
        }
        runner.kill_for_good();

        for group in &mut self.offline {
            group.nodes.retain(|node| !node.is_gone());
        }
        self.offline.retain(|group| !group.nodes.is_empty());
    }

    /// A runner writes its result without a link, and only offline members get it.
    async fn write_result_offline(&mut self) {
        let Some(runner) = self.add_runner().await else { return };
        self.cut_off_nodes(vec![runner]).await;

        let key = self.history.fresh_key(Type::Single);
        self.change(runner, key, 0.0).await;
        self.hand_over_offline(runner).await;
    }

    /// Permanent members are cut off together with an offline `runner`, which then ends.
    async fn hand_over_offline(&mut self, runner: &'static Node) {
        let is_alone = |group: &Offline| group.has(runner) && group.nodes.len() == 1;
        if !self.offline.iter().any(is_alone) {
            return;
        }
        let Some(mut nodes) = self.cut_off().await else { return };
        if nodes.iter().all(|node| node.is_ephemeral) {
            return;
        }

        // The new cut is in force before the old ones end.
        nodes.push(runner);
        let numbers = Vec::from_iter(nodes.iter().map(|node| node.number));
        let cut = self.cluster.lines.impair(&numbers, LineFault::Cut);
        self.offline.retain(|group| nodes.iter().all(|node| !group.has(node)));
        self.offline.push(Offline { nodes, state: State::Running, cut });
        self.check().await;

        self.end(runner, chance(0.3)).await;
        if let Some(group) = self.offline.last_mut()
            && chance(0.7)
        {
            group.suspend().await;
        }
        if chance(0.7) {
            self.let_pass(OVER_A_WEEK).await;
        }
    }

    /// Skips each of the `spans`. Then new keys take whatever slots have become free.
    async fn let_pass(&mut self, spans: &[Duration]) {
        for &span in spans {
            self.skipped += span;
            for runner in self.cluster.members() {
                // A runner that is offline cannot renew its pass.
                let age = self.joined.get(&runner.number).map(|joined| self.skipped - *joined);
                if age.is_some_and(|age| age + HOUR > Pass::LASTS_EPHEMERAL) {
                    self.end(runner, true).await;
                }
            }

            note!("all clocks skip {span:?}");
            knhk_mesh_machine::skip(span);
            sleep(AFTER_SKIP).await;
        }

        for node in self.connected_groups().concat() {
            // A runner with a value is never forgotten.
            if node.is_ephemeral {
                continue;
            }
            for _ in 0..3 {
                let key = format!("other/{}", next_number());
                if let Err(why) = node.call(|mesh| async move { mesh.set(key, "").await }).await {
                    WORK_GOES_ON.broken(why);
                }
            }
        }
        self.check().await;
    }
}

impl Offline {
    fn has(&self, node: &Node) -> bool {
        self.nodes.iter().any(|other| other.number == node.number)
    }

    /// Lets its nodes sleep, or switches them off.
    async fn suspend(&mut self) {
        if !matches!(self.state, State::Running) {
            return;
        }

        // An ephemeral member cannot start again.
        if chance(0.5) || self.nodes.iter().any(|node| node.is_ephemeral) {
            self.sleep();
        } else {
            self.switch_off().await;
        }
    }

    fn sleep(&mut self) {
        for node in &self.nodes {
            note!("{node} sleeps");
            node.machine.sleep();
        }
        self.state = State::Asleep;
    }

    async fn switch_off(&mut self) {
        // A kill takes the records of others that have arrived in the last seconds.
        sleep(Duration::from_secs(6)).await;

        let kept_down = self.nodes.iter().map(|node| node.keep_down()).collect();
        for node in &self.nodes {
            node.kill();
        }
        self.state = State::SwitchedOff { _kept_down: kept_down };
    }

    async fn come_back(self) {
        let Offline { nodes, state, cut } = self;
        drop((state, cut));

        for node in &nodes {
            note!("{node} returns");
            node.machine.wake();
        }
        for node in nodes {
            node.until_running().await;
        }
    }
}
