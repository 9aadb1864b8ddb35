//! How a leader serves a request that renews many leases of one node (ADR 0118). If it refuses, the
//! node sends a request for each lease, which gets the exact cause.

use knhk_mesh_core::admission::{Rights, Verb};
use knhk_mesh_core::messages::sink::Caller;

use super::Service;
use super::access::{check_name, rights_of};
use crate::leaders::refusal::RefusalCause;
use crate::leaders::validation::check_renewals;
use crate::protocol::renewals::Renewals;
use crate::protocol::tasks::{TaskOp, TaskRequest};
use crate::protocol::{Command, Name, Outcome};

/// The protocol version that has [`Command::Renew`].
const VERSION: u8 = 4;

impl Service {
    pub(super) async fn on_renewals(
        &self,
        from: &Caller,
        renewals: Renewals,
    ) -> Result<Outcome, RefusalCause> {
        let voter = &*self.voter;
        if renewals.node != from.node.0 {
            return Err(RefusalCause::OtherHolder);
        }
        check_renewals(&renewals).map_err(RefusalCause::Invalid)?;
        check_name(voter, from, &Name { region: renewals.region.clone(), text: String::new() })?;
        let rights = rights_of(&voter.context, from).await?;
        // A table that is not current may lack leases whose names have to be checked.
        voter.require_current()?;
        if !voter.may_use_version(VERSION).await {
            return Err(RefusalCause::Outdated { needed: VERSION });
        }
        self.admit_renewals(&rights, &renewals)?;
        Ok(voter.propose(Command::Renew(renewals)).await?)
    }

    /// Checks the rights for each lease, and updates the list of workers.
    fn admit_renewals(&self, rights: &Rights, renewals: &Renewals) -> Result<(), RefusalCause> {
        let require = |verb, name: &Name| match rights.allows(verb, &name.text) {
            true => Ok(()),
            false => Err(RefusalCause::MissingRight { verb, position: 0 }),
        };
        let state = self.voter.log.state();
        let groups = renewals.groups.iter().filter(|it| it.queue.is_some() || !rights.is_all());
        for held in groups.flat_map(|group| state.table.held_of(renewals, group)) {
            match held.command {
                Command::Claim { name, .. } => require(Verb::Claim, &name)?,
                Command::TaskRequest(TaskRequest { name, op: TaskOp::Act { id, .. }, .. }) => {
                    require(Verb::Work, &name)?;
                    self.queues.on_renew(&state.table, &name, &id, held.fence);
                }
                _ => {}
            }
        }
        Ok(())
    }
}
