//! What a seed chooses before its run. Each kind of work and of fault is left out of many runs, so
//! that common ones do not hide rare ones.

use crate::random::{below, chance, one_of};

/// The mesh of a run.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The permanent members at the start.
    pub nodes: usize,
    /// Node `i` is in region `i % regions`.
    pub regions: usize,
    /// The zones of each region.
    pub zones: usize,
    /// Whether only the founder is always on, so that it votes alone and others are learners.
    pub has_one_voter: bool,
    /// Whether a minority refuses writes.
    pub is_read_only: bool,
    /// How many times smaller caches and logs are.
    pub size_divisor: usize,
}

impl Layout {
    /// So many nodes in one zone, with default settings.
    pub const fn of(nodes: usize) -> Layout {
        Layout {
            nodes,
            regions: 1,
            zones: 1,
            has_one_voter: false,
            is_read_only: false,
            size_divisor: 1,
        }
    }

    /// The failure domain of a node: its region, or its zone if there is only one region.
    pub(crate) fn domain_of(&self, node: usize) -> usize {
        if self.regions > 1 { node % self.regions } else { node % self.zones }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Work {
    Values,
    Topics,
    Messages,
    Claims,
    Tasks,
    Files,
}

/// A fault or an act of the operator after which nothing may be lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    Loss,
    Delay,
    NarrowLine,
    Partition,
    Crash,
    PowerCut,
    Blackout,
    Pause,
    FullDisk,
    SlowDisk,
    SlowReceiver,
    ClockStep,
    Restart,
    Join,
    Leave,
    Backup,
}

/// An event that destroys data, or lets copies diverge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Disaster {
    /// A machine is lost, retired and replaced.
    LostMachine,
    /// A disk is lost, and restored from a backup.
    LostDisk,
    /// All disks are lost, and restored.
    LostMesh,
    /// A disk goes back to a snapshot.
    Rollback,
    FlippedBit,
    /// The operator recovers the voters although they are only cut off.
    NeedlessRecovery,
    /// A zone or a region is lost for minutes.
    Outage,
}

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) layout: Layout,
    pub(crate) work: Vec<Work>,
    /// Whether only the nodes of the first region work, in its scope.
    pub(crate) is_regional: bool,
    pub(crate) faults: Vec<Fault>,
    /// How many faults can be in force at once.
    pub(crate) concurrent_faults: usize,
    pub(crate) disaster: Option<Disaster>,
    /// Whether the nodes only restart one by one, which must fail no claim.
    pub(crate) is_rolling_restart: bool,
    /// Whether topics get bursts, under faults that must cost none of their messages.
    pub(crate) has_bursts: bool,
}

/// Each with the probability `share`, and at least one.
fn some_of<T: Copy>(all: &[T], share: f64) -> Vec<T> {
    let mut some = all.to_vec();
    some.retain(|_| chance(share));
    if some.is_empty() {
        some.push(one_of(all));
    }
    some
}

/// The faults of which a plan draws some.
const FAULTS: [Fault; 16] = [
    Fault::Loss,
    Fault::Delay,
    Fault::NarrowLine,
    Fault::Partition,
    Fault::Crash,
    Fault::PowerCut,
    Fault::Blackout,
    Fault::Pause,
    Fault::FullDisk,
    Fault::SlowDisk,
    Fault::SlowReceiver,
    Fault::ClockStep,
    Fault::Restart,
    Fault::Join,
    Fault::Leave,
    Fault::Backup,
];

impl Plan {
    pub(crate) fn draw() -> Plan {
        use Disaster::*;
        use Fault::*;
        use Work::*;

        // Most faults need few nodes, and a run costs more with each.
        let nodes = if chance(0.06) { 6 + below(4) } else { one_of(&[1, 2, 2, 3, 3, 3, 3, 4, 5]) };
        let layout = Layout {
            nodes,
            regions: one_of(&[1, 1, 1, 2, 3]).min(nodes),
            zones: 1 + below(3),
            has_one_voter: chance(0.25),
            is_read_only: chance(0.1),
            size_divisor: one_of(&[1, 16, 64, 64, 128]),
        };
        let mut plan = Plan {
            layout,
            work: some_of(&[Values, Topics, Messages, Claims, Files], 0.45),
            is_regional: false,
            faults: some_of(&FAULTS, one_of(&[0.15, 0.3, 0.6])),
            concurrent_faults: 1 + below(3),
            disaster: None,
            is_rolling_restart: false,
            has_bursts: false,
        };
        if chance(0.65) {
            plan.work.push(Tasks);
        }

        if nodes >= 3 && nodes != 4 && chance(0.15) {
            plan.add_outage();
        } else if nodes > 1 && chance(0.07) {
            plan.has_bursts = true;
            plan.work = vec![Topics, Messages];
            plan.faults = vec![NarrowLine, NarrowLine, Delay, Join, Leave];
        } else if chance(0.5) {
            let mut disasters = vec![LostMesh, FlippedBit];
            if nodes > 1 {
                disasters.extend([LostMachine, LostDisk, Rollback, Rollback]);
                disasters.extend([NeedlessRecovery; 2]);
            }
            plan.disaster = Some(one_of(&disasters));
            // Most of what a repair has to keep belongs to tasks.
            if !plan.work.contains(&Tasks) && chance(0.6) {
                plan.work.push(Tasks);
            }
            // Only values show whether a rolled-back node displaces its own records.
            if !plan.work.contains(&Values) && plan.disaster == Some(Rollback) {
                plan.work.push(Values);
            }
        } else if (3..6).contains(&nodes) && chance(0.12) {
            plan.is_rolling_restart = true;
            plan.layout.has_one_voter = false;
            plan.work = vec![Claims];
            plan.faults = vec![Restart];
            plan.concurrent_faults = 1;
        } else {
            plan.is_regional = chance(0.15);
        }
        plan
    }

    /// Makes three failure domains, of which one will be lost.
    fn add_outage(&mut self) {
        self.disaster = Some(Disaster::Outage);
        self.layout.nodes = self.layout.nodes.max(one_of(&[3, 5]));
        self.layout.has_one_voter = false;
        self.layout.is_read_only = chance(0.5);
        self.layout.regions = one_of(&[1, 3]);
        if self.layout.regions == 1 {
            self.layout.zones = 3;
        }
        if !self.work.contains(&Work::Files) {
            self.work.push(Work::Files);
        }
    }
}
