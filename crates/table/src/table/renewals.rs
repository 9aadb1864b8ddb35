//! Renews many leases of one node, each exactly as its own request would.

use std::collections::BTreeSet;

use super::Table;
use crate::protocol::renewals::{LeaseGroup, Renewals};
use crate::protocol::tasks::{TaskAction, TaskOp, TaskRequest};
use crate::protocol::{Action, Command, Name, Outcome};

/// One lease of a [`Renewals`] that its node holds.
pub struct Renewal {
    /// The fence of the claim or the attempt.
    pub fence: u64,
    /// The command that renews it alone.
    pub command: Command,
}

impl Table {
    /// The leases of `group` that the node of `renewals` holds.
    pub fn held_of(&self, renewals: &Renewals, group: &LeaseGroup) -> Vec<Renewal> {
        match &group.queue {
            Some(queue) => self.held_attempts(renewals, group, queue),
            None => self.held_claims(renewals, group),
        }
    }

    fn held_claims(&self, renewals: &Renewals, group: &LeaseGroup) -> Vec<Renewal> {
        let mut held = Vec::new();
        for fence in group.fences() {
            // After a restore, claims of two scopes can have the same fence.
            let first = (fence, Name { region: renewals.region.clone(), text: String::new() });
            for (_, name) in self.by_fence.range(first..).take_while(|(other, _)| *other == fence) {
                let Some(lease) = self.leases.get(name) else { continue };
                if lease.holder.node != renewals.node || lease.name.region != renewals.region {
                    continue;
                }

                let command = Command::Claim {
                    name: lease.name.clone(),
                    holder: lease.holder.clone(),
                    action: Action::Renew(group.ttl),
                };
                held.push(Renewal { fence: lease.fence, command });
            }
        }
        held
    }

    fn held_attempts(&self, renewals: &Renewals, group: &LeaseGroup, queue: &str) -> Vec<Renewal> {
        let name = Name { region: renewals.region.clone(), text: queue.into() };
        let Some(queue) = self.tasks.queue(&name) else { return Vec::new() };
        let fences = group.fences();

        let mut held = Vec::new();
        for task in queue.held_at(renewals.node) {
            if fences.contains(&task.fence)
                && let Some(holder) = &task.holder
            {
                let action = TaskAction::Renew(task.fence, group.ttl);
                let op = TaskOp::Act { id: task.spec.id.clone(), action };
                let request = TaskRequest { name: name.clone(), holder: holder.clone(), op };
                held.push(Renewal { fence: task.fence, command: Command::TaskRequest(request) });
            }
        }
        held
    }

    pub(super) fn renew(&mut self, renewals: &Renewals) -> Outcome {
        if !self.decides(&renewals.region) {
            return Outcome::Elsewhere;
        }

        let mut missing = BTreeSet::new();
        for group in &renewals.groups {
            let mut fences = group.fences();
            for Renewal { fence, command } in self.held_of(renewals, group) {
                if matches!(self.execute(command), Outcome::Granted { .. } | Outcome::Applied) {
                    fences.remove(&fence);
                }
            }
            missing.append(&mut fences);
        }
        Outcome::Renewed { missing: missing.into_iter().collect() }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::protocol::tasks::{TaskOutcome, TaskSpec};
    use crate::protocol::{Batch, Holder, encode};

    const TTL: Duration = Duration::from_secs(30);

    fn after(table: &mut Table, seconds: u64, command: Command) -> Outcome {
        let elapsed = Duration::from_secs(seconds);
        table.apply(&Batch { after: table.batches, elapsed, commands: [command].into() }).remove(0)
    }

    fn name(text: &str) -> Name {
        Name { region: String::new(), text: text.into() }
    }

    fn holder(node: u8, nonce: u64) -> Holder {
        Holder { node: [node; 32], agent: format!("agent-{nonce}"), nonce }
    }

    fn renewals(node: u8, queue: Option<&str>, fences: impl Iterator<Item = u64>) -> Command {
        let groups = vec![LeaseGroup::new(queue.map(String::from), TTL, &fences.collect())];
        Command::Renew(Renewals { node: [node; 32], region: String::new(), groups })
    }

    #[test]
    fn one_short_command_renews_the_claims_that_it_names_and_only_those_of_its_node() {
        let mut table = Table { is_open: true, ..Table::default() };
        for number in 1..=1_000 {
            let node = if number == 7 { 2 } else { 1 };
            let name = name(&format!("claim-{number}"));
            let take =
                Command::Claim { name, holder: holder(node, number), action: Action::Take(TTL) };
            assert_eq!(after(&mut table, 0, take), Outcome::Granted { fence: number });
        }
        let mut table = Table::decode(&table.freeze().encode()).unwrap();
        let command = renewals(1, None, (1..=900).chain([5_000]));
        assert!(encode(&command).len() <= command.weight() && command.weight() < 1_000);
        assert_eq!(after(&mut table, 20, command), Outcome::Renewed { missing: vec![7, 5_000] });
        after(&mut table, 20, Command::Tick);
        assert_eq!((table.claim_counts().held, table.by_fence.len()), (899, 899));
        after(&mut table, 10, Command::Tick);
        assert_eq!((table.claim_counts().held, table.by_fence.len()), (0, 0));
    }

    #[test]
    fn claims_of_two_scopes_with_the_same_fence_are_kept_apart() {
        let mut table = Table { is_open: true, ..Table::default() };
        let take =
            Command::Claim { name: name("a"), holder: holder(1, 1), action: Action::Take(TTL) };
        after(&mut table, 0, take);
        let mut twin = table.leases[&name("a")].seen_at(table.clock);
        twin.name.region = "eu".into();
        table.insert(twin);
        let decoded = Table::decode(&table.freeze().encode()).unwrap();
        for mut table in [table, decoded] {
            let outcome = after(&mut table, 20, renewals(1, None, 1..=1));
            assert_eq!(outcome, Outcome::Renewed { missing: Vec::new() });
            after(&mut table, 20, Command::Tick);
            assert_eq!(Vec::from_iter(table.leases.keys()), [&name("a")]);
        }
    }

    #[test]
    fn attempts_are_renewed_like_claims() {
        let mut table = Table { is_open: true, ..Table::default() };
        let request =
            |holder, op| Command::TaskRequest(TaskRequest { name: name("q"), holder, op });
        let spec = |id: u64| TaskSpec {
            options: Default::default(),
            id: id.to_string(),
            body: "".into(),
            after: Vec::new(),
            max_attempts: 3,
            limit: 100 * TTL,
            trace: None,
        };
        after(&mut table, 0, request(holder(1, 0), TaskOp::Add((0..4).map(spec).collect())));
        for (nonce, node) in (1..).zip([1, 1, 2, 1]) {
            let taken =
                after(&mut table, 0, request(holder(node, nonce), TaskOp::Take { ttl: TTL }));
            assert!(matches!(taken, Outcome::Task(TaskOutcome::Taken(it)) if it.fence == nonce));
        }
        let outcome = after(&mut table, 20, renewals(1, Some("q"), 1..=3));
        assert_eq!(outcome, Outcome::Renewed { missing: vec![3] });
        after(&mut table, 20, Command::Tick);
        assert_eq!(table.tasks.counts(&name("q")).held, 2);
    }
}
