//! Logs each change of the node's state once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use knhk_mesh::SeedStatus;
use knhk_mesh::identity::NodeId;
use knhk_mesh::storage::Health;
use knhk_mesh::transport::DialError;
use knhk_mesh_core::node::Phase;
use knhk_mesh_core::partition::WATCH_ALL_UP_TO;

use super::Service;
use super::state::{SEED_LOG_INTERVAL, State};
use crate::control::former_member;
use crate::node::log::text;

impl Service<'_> {
    /// Logs what changed.
    pub(super) async fn log_changes(&mut self, now: &State) {
        if self.log.is_interactive() {
            self.report_connections(now.connected.clone());
        } else {
            self.log_counts(now.counts);
        }
        if now.phase != Phase::Denied {
            self.log_seeds(&now.seeds, &now.offline);
        }
        self.log_retirement(now.is_retired).await;
        self.log_phase(now.phase);
        self.log_storage(now.storage.clone());
        self.log_others(now.others.clone());
        self.problems.log(self.log, &now.problems);
        self.warnings.log(self.log, &now.warnings);
    }

    fn log_counts(&mut self, (members, links): (usize, usize)) {
        let (members_before, links_before) = self.counts;
        // In a large mesh, links open and close all the time.
        let have_links_changed = match members <= WATCH_ALL_UP_TO {
            true => links != links_before,
            false => (links == 0) != (links_before == 0),
        };

        if (members != members_before || have_links_changed) && self.counts_limit.admit() {
            self.counts = (members, links);
            self.log.info("peers", &[("members", members.into()), ("links", links.into())]);
        }
    }

    async fn log_retirement(&mut self, is_retired: bool) {
        if self.is_retired.replace(is_retired) == Some(is_retired) {
            return;
        }
        former_member::mark(self.started.node.data_dir.as_deref(), is_retired).await;
        if is_retired {
            let help = "stop it, and join with a new invitation: `knhk-mesh join INVITATION`";
            self.log.warn("this node was retired", &[("help", help.into())]);
        }
    }

    /// Tells an interactive user which members have connected or disconnected.
    fn report_connections(&mut self, here: BTreeMap<NodeId, String>) {
        let before = std::mem::replace(&mut self.here, here);
        for (_, name) in self.here.iter().filter(|(node, _)| !before.contains_key(node)) {
            self.log.say(&format!("{name} is connected"));
        }
        for (_, name) in before.iter().filter(|(node, _)| !self.here.contains_key(node)) {
            self.log.say(&format!("{name} is no longer connected"));
        }
    }

    fn log_seeds(&mut self, now: &[SeedStatus], offline: &BTreeSet<String>) {
        self.seeds_logged.retain(|seed, _| now.iter().any(|now| now.seed == *seed));
        for SeedStatus { seed, failure } in now {
            let last = self.seeds_logged.get(seed);
            if last.map_or(failure.is_none(), |(before, _)| before == failure)
                || last.is_some_and(|(_, at)| at.elapsed() < SEED_LOG_INTERVAL)
            {
                continue;
            }
            let mut fields = vec![("seed", text(seed))];
            match failure {
                None => self.log.info("seed reached", &fields),
                // The configuration is right, and `member offline` has told the cause.
                Some(why @ (DialError::TimedOut | DialError::Leaving))
                    if offline.contains(seed) =>
                {
                    fields.push(("why", text(why)));
                    self.log.info("seed not reached, trying again", &fields);
                }
                Some(why) => {
                    fields.push(("why", text(why)));
                    fields.extend(help(why).map(|help| ("help", help.into())));
                    let event = match why {
                        DialError::NotFound(_) => "seed not resolved, trying again",
                        _ => "seed not reached, trying again",
                    };
                    self.log.warn(event, &fields);
                }
            }
            self.seeds_logged.insert(seed.clone(), (failure.clone(), Instant::now()));
        }
    }

    fn log_phase(&mut self, now: Phase) {
        let before = std::mem::replace(&mut self.phase, now);
        if before == now {
            return;
        }
        match now {
            Phase::Recovering => {
                let why = "they may have newer records of this node";
                self.log.warn("writes wait for peers", &[("why", why.into())]);
            }
            Phase::Convicted => {
                let help = "start the node with a new key, and run one process for each key";
                self.log
                    .warn("the key is convicted, peers refuse this node", &[("help", help.into())]);
            }
            Phase::Denied if self.is_retired == Some(true) => {}
            Phase::Denied => {
                let help = "to come back, join with a new data folder and a new invitation. An \
                            admin's denial also ends if the operator's key denies that admin";
                self.log.warn("the operator denied this node", &[("help", help.into())]);
            }
            Phase::Ready | Phase::Starting if before == Phase::Denied => {
                self.log.info("the denial of this node was revoked", &[]);
            }
            Phase::KeyInUse => {
                let help = "leave this one stopped. To use both, give one of them an empty data \
                            folder, and let it `knhk-mesh join` as a new member";
                let why = "another process runs with the same key";
                let fields = [("why", why.into()), ("help", help.into())];
                self.log.warn("stopping", &fields);
            }
            Phase::Ready if before == Phase::Recovering => {
                self.log.info("own records recovered, writing again", &[]);
            }
            Phase::Ready | Phase::Starting | Phase::Left => {}
        }
    }

    fn log_others(&mut self, now: Option<String>) {
        if self.others != now
            && let Some(why) = &now
        {
            self.log.warn("the records of others are not safe on disk", &[("why", text(why))]);
        }
        self.others = now;
    }

    fn log_storage(&mut self, now: Health) {
        let before = std::mem::replace(&mut self.storage, now);
        match (&before, &self.storage) {
            (Health::Failed(_), Health::Good) => self.log.info("the disk works again", &[]),
            (Health::Good, Health::Failed(why)) => {
                let why = text(&why.0);
                self.log.warn("the disk failed, writes are refused", &[("why", why)]);
            }
            _ => {}
        }
    }
}

/// What to do when a seed is not reached.
fn help(why: &DialError) -> Option<&'static str> {
    Some(match why {
        DialError::NotAdmitted => {
            "one of the two nodes does not admit the other: invite the other one again"
        }
        DialError::OtherMesh => "compare the output of `knhk-mesh genesis` on both machines",
        DialError::TimedOut => {
            "check that a node runs there and that firewalls allow UDP, or run `knhk-mesh doctor`"
        }
        _ => return None,
    })
}
