//! What a seed chooses before its run. Each kind of work and of fault is left out of many runs, so
//! that common ones do not hide rare ones.

use std::time::Duration;

use knhk_mesh::{OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION};

use crate::random::{FOR_STEPS, FOR_VOTERS, below, chance, one_of, percentile, set_seed};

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
    /// Whether the first two nodes are always on, so that they vote with one of the others.
    pub has_two_always_on: bool,
    /// Whether node 2 is no admin, so that it recovers only as a single voter or its learner.
    pub has_ordinary_member: bool,
    /// Whether a minority refuses writes.
    pub is_read_only: bool,
    /// How many times smaller caches, logs and the limit of open requests are.
    pub size_divisor: usize,
    /// For how long finished tasks and hidden values are kept, in place of seven days.
    pub retention: Option<Duration>,
    /// How many slots of each pool a node uses for values.
    pub slots_per_pool: u32,
    /// The protocol version with which the nodes begin.
    pub protocol: u8,
    /// How many other authors one record lists.
    pub listed_authors: usize,
}

impl Layout {
    /// So many nodes in one zone, with default settings.
    pub const fn of(nodes: usize) -> Layout {
        Layout {
            nodes,
            regions: 1,
            zones: 1,
            has_one_voter: false,
            has_two_always_on: false,
            has_ordinary_member: false,
            is_read_only: false,
            size_divisor: 1,
            retention: None,
            slots_per_pool: u32::MAX,
            protocol: PROTOCOL_VERSION,
            listed_authors: 32,
        }
    }

    /// Whether the node with this number says that it is always on.
    pub(crate) const fn is_always_on(&self, node: usize) -> bool {
        (self.has_one_voter && node == 0) || (self.has_two_always_on && node < 2)
    }

    /// Whether the node with this number has the default invitation.
    pub(crate) const fn is_ordinary(&self, node: usize) -> bool {
        self.has_ordinary_member && node == 2
    }

    /// Whether a node whose disk went back may replace records that it has forgotten, because it
    /// has no unused slot.
    pub(crate) const fn may_displace_records(&self) -> bool {
        self.slots_per_pool < u32::MAX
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
    /// Calls about tasks whose answers are known beforehand, also refusals.
    TaskCalls,
    Files,
    Rights,
    /// Updates of one value under a lock.
    Updates,
    /// Names and totals of agents, and watches of values that expire.
    Swarm,
    /// Trees of subtasks.
    Subtasks,
    /// Tasks that share keys.
    Keys,
    /// Writes that are followed by a lock, a message, a question or a task.
    Handovers,
    /// Writes with a precondition.
    Conditions,
    /// Conversations whose turns have steps and waits.
    Steps,
    /// Calls about steps, signals and keys whose answers are known beforehand.
    StepCalls,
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
}

/// What a run has besides its faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Faults,
    Disasters,
    /// A zone or a region is lost.
    Outage,
    /// Only the nodes of the first region work, in its scope.
    Region,
    /// The nodes only restart one by one, which must fail no claim.
    RollingRestart,
    /// Topics get bursts, under faults that must cost none of their messages.
    TopicBursts,
    ClaimBursts,
    /// A member with few rights is frozen, unfrozen and denied.
    Rights,
    /// Members are offline for minutes to weeks, while others delete what they have written.
    Absences,
    /// The permanent machines of a fleet are replaced by empty ones, one at a time.
    Replacement,
}

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) kind: Kind,
    pub(crate) disasters: Vec<Disaster>,
    pub(crate) layout: Layout,
    pub(crate) work: Vec<Work>,
    pub(crate) faults: Vec<Fault>,
    /// How many faults can be in force at once.
    pub(crate) concurrent_faults: usize,
    /// Of the faults, unless the kind decides about their end.
    pub(crate) duration: Duration,
}

/// A kind of plan to which a search can be limited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Focus {
    /// Only faults after which nothing may be lost
    Faults,
    /// Any disaster
    Disaster,
    /// Two disasters in a row
    TwoDisasters,
    /// A disk goes back to a snapshot
    Rollback,
    /// One disk or all are restored from backups
    Restore,
    /// A machine is lost and retired
    LostMachine,
    /// A bit flips in a file
    Damage,
    /// The voters are recovered although they still run
    Recovery,
    /// A zone or a region is lost
    Outage,
    /// Work in the scope of a region
    Region,
    /// The nodes restart one by one
    RollingRestart,
    /// Bursts of messages on a topic
    TopicBurst,
    /// Bursts of claims
    Burst,
    /// Rights, freezes and denials
    Rights,
    /// Members are offline for minutes to weeks
    Absence,
    /// All permanent machines are replaced by empty ones
    Replacement,
    /// Two always-on nodes vote with a third
    TwoAlwaysOn,
    /// Short retention times
    Expiry,
    /// A change of the protocol version
    Upgrade,
    /// Values, sets and counters
    Values,
    /// Messages on a topic
    Topics,
    /// Direct messages
    Messages,
    /// Claims
    Claims,
    /// Queues with workers
    Tasks,
    /// Calls about tasks whose answers are known, also refusals
    TaskCalls,
    /// Files
    Files,
    /// Updates of one value under a lock
    Updates,
    /// Names and totals of agents, and watches of values that expire
    Swarm,
    /// Trees of subtasks
    Subtasks,
    /// Tasks that share keys
    Keys,
    /// Writes that are followed by a lock, a message, a question or a task
    Handovers,
    /// Writes with a precondition
    Conditions,
    /// Conversations whose turns have steps and waits
    Steps,
    /// Calls about steps, signals and keys whose answers are known
    StepCalls,
}

impl Focus {
    /// Whether `seed` draws such a plan. It uses the generator of the process, so only one thread
    /// at a time may call it, and none in a simulation.
    pub fn includes(self, seed: u64) -> bool {
        set_seed(seed);
        let Plan { kind, disasters, layout, work, .. } = Plan::draw();
        match self {
            Focus::Faults => kind == Kind::Faults,
            Focus::Disaster => kind == Kind::Disasters,
            Focus::TwoDisasters => disasters.len() == 2,
            Focus::Rollback => disasters.contains(&Disaster::Rollback),
            Focus::Restore => {
                disasters.contains(&Disaster::LostDisk) || disasters.contains(&Disaster::LostMesh)
            }
            Focus::LostMachine => disasters.contains(&Disaster::LostMachine),
            Focus::Damage => disasters.contains(&Disaster::FlippedBit),
            Focus::Recovery => disasters.contains(&Disaster::NeedlessRecovery),
            Focus::Outage => kind == Kind::Outage,
            Focus::Region => kind == Kind::Region,
            Focus::RollingRestart => kind == Kind::RollingRestart,
            Focus::TopicBurst => kind == Kind::TopicBursts,
            Focus::Burst => kind == Kind::ClaimBursts,
            Focus::Rights => kind == Kind::Rights,
            Focus::Absence => kind == Kind::Absences,
            Focus::Replacement => kind == Kind::Replacement,
            Focus::Values => work.contains(&Work::Values),
            Focus::Topics => work.contains(&Work::Topics),
            Focus::Messages => work.contains(&Work::Messages),
            Focus::Claims => work.contains(&Work::Claims),
            Focus::Tasks => work.contains(&Work::Tasks),
            Focus::TaskCalls => work.contains(&Work::TaskCalls),
            Focus::Files => work.contains(&Work::Files),
            Focus::Updates => work.contains(&Work::Updates),
            Focus::Subtasks => work.contains(&Work::Subtasks),
            Focus::Keys => work.contains(&Work::Keys),
            Focus::Handovers => work.contains(&Work::Handovers),
            Focus::Conditions => work.contains(&Work::Conditions),
            Focus::Steps => work.contains(&Work::Steps),
            Focus::StepCalls => work.contains(&Work::StepCalls),
            Focus::Swarm => work.contains(&Work::Swarm),
            Focus::TwoAlwaysOn => layout.has_two_always_on,
            Focus::Expiry => layout.retention.is_some(),
            Focus::Upgrade => layout.protocol < PROTOCOL_VERSION,
        }
    }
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

impl Layout {
    fn draw(min_nodes: usize) -> Layout {
        // Most faults need few nodes, and a run costs more with each.
        let nodes =
            if chance(0.02) { 6 + below(4) } else { one_of(&[1, 2, 2, 2, 3, 3, 3, 3, 3, 4, 5]) };
        let nodes = nodes.max(min_nodes);
        Layout {
            regions: one_of(&[1, 1, 1, 1, 2, 3]).min(nodes),
            zones: 1 + below(3),
            has_one_voter: chance(0.25),
            is_read_only: chance(0.1),
            size_divisor: one_of(&[1, 16, 64, 64, 128]),
            ..Layout::of(nodes)
        }
    }

    /// Perhaps shortens the retention, takes slots away, or begins as the last release.
    fn add_age(&mut self) {
        if chance(0.25) {
            self.retention = Some(Duration::from_secs(one_of(&[4, 10])));
            self.slots_per_pool = one_of(&[4, 12, u32::MAX]);
        }
        if self.nodes > 1 && chance(0.15) {
            self.protocol = OLDEST_PROTOCOL_VERSION;
        }
    }
}

impl Plan {
    pub(crate) fn draw() -> Plan {
        use Fault::*;
        use Work::*;

        // The kinds are not drawn, so that no short search lacks one by chance.
        let (kind, min_nodes) = match percentile() {
            0..45 => (Kind::Disasters, 2),
            45..51 => (Kind::Outage, 3),
            51..56 => (Kind::Region, 2),
            56..60 => (Kind::RollingRestart, 3),
            60..64 => (Kind::TopicBursts, 2),
            64..68 => (Kind::ClaimBursts, 3),
            68..76 => (Kind::Rights, 2),
            76..84 => (Kind::Absences, 2),
            84..87 => (Kind::Replacement, 3),
            _ => (Kind::Faults, 1),
        };
        let mut plan = Plan {
            kind,
            disasters: Vec::new(),
            layout: Layout::draw(min_nodes),
            work: some_of(&[Values, Topics, Messages, Claims, Tasks, TaskCalls, Files], 0.36),
            faults: some_of(&FAULTS, one_of(&[0.15, 0.3, 0.6])),
            concurrent_faults: 1 + below(3),
            duration: Duration::from_secs(if kind == Kind::Faults && chance(0.15) {
                60
            } else {
                18
            }),
        };

        match kind {
            Kind::Faults => {
                plan.layout.add_age();
                plan.add_swarm();
                plan.add_handovers();
            }
            Kind::Disasters => plan.add_disasters(),
            Kind::Outage => plan.add_outage(),
            Kind::Region => {
                plan.layout.regions = plan.layout.regions.max(2);
                plan.add_handovers();
            }
            Kind::RollingRestart => {
                plan.layout.nodes = plan.layout.nodes.min(5);
                plan.layout.has_one_voter = false;
                plan.work = vec![Claims];
                plan.faults = vec![Restart];
                plan.concurrent_faults = 1;
            }
            Kind::TopicBursts => {
                plan.work = vec![Topics, Messages];
                plan.faults = vec![NarrowLine, NarrowLine, Delay, Join, Leave];
            }
            Kind::ClaimBursts => {
                plan.layout.size_divisor = 16;
                plan.work = vec![Claims];
            }
            Kind::Rights => plan.add_rights(),
            Kind::Absences => plan.add_absences(),
            Kind::Replacement => plan.add_replacement(),
        }

        plan.add_steps();
        plan.add_always_on();
        plan.add_ordinary_member();

        // The holders of files need slots too, which nothing reserves.
        if plan.work.contains(&Files) {
            plan.layout.slots_per_pool = u32::MAX;
        }
        plan
    }

    /// Whether the node with this number works in the scope of the run.
    pub(crate) fn is_in_scope(&self, node: usize) -> bool {
        self.kind != Kind::Region || node.is_multiple_of(self.layout.regions)
    }

    fn add_work(&mut self, work: Work) {
        if !self.work.contains(&work) {
            self.work.push(work);
        }
    }

    /// Adds the work of a swarm. It meets no disaster, which may cost the claims that it relies on.
    fn add_swarm(&mut self) {
        for work in [Work::Updates, Work::Swarm] {
            if chance(0.5) {
                self.add_work(work);
            }
        }

        // A root has to be kept until the end of the run.
        if self.layout.retention.is_none() && chance(0.5) {
            self.add_work(Work::Subtasks);
            if chance(0.5) {
                self.add_work(Work::Keys);
            }
        }
    }

    /// Adds the work that relies on positions. Those need protocol version 8, and the work needs
    /// many slots. It meets no disaster, which may cost the writes.
    fn add_handovers(&mut self) {
        if self.layout.protocol < PROTOCOL_VERSION || self.layout.may_displace_records() {
            return;
        }

        self.work.extend(some_of(&[Work::Handovers, Work::Conditions], 0.7));
        // Only a node that is behind can be overtaken.
        if chance(0.7) {
            self.faults.push(one_of(&[Fault::Partition, Fault::NarrowLine, Fault::Loss]));
        }
    }

    /// Adds the work with steps, which need protocol version 8.
    fn add_steps(&mut self) {
        let share_of_calls = match self.kind {
            _ if self.layout.protocol < PROTOCOL_VERSION => return,
            Kind::Faults | Kind::Region => 0.5,
            Kind::Disasters => 0.25,
            _ => return,
        };
        if FOR_STEPS.chance(share_of_calls) {
            self.add_work(Work::StepCalls);
        }

        // A disaster may make a turn run twice, and all turns have to be kept until the end.
        let keeps_turns = self.kind != Kind::Disasters && self.layout.retention.is_none();
        if keeps_turns && FOR_STEPS.chance(0.5) {
            self.add_work(Work::Steps);
        }
    }

    /// Perhaps lets two nodes be always on. An outage then takes one of them, or the third voter.
    fn add_always_on(&mut self) {
        let share = match self.kind {
            _ if self.layout.has_one_voter || self.layout.nodes < 3 => return,
            Kind::Outage => 0.5,
            Kind::Faults | Kind::Disasters | Kind::Region | Kind::RollingRestart => 0.2,
            _ => return,
        };
        self.layout.has_two_always_on = FOR_VOTERS.chance(share);

        if self.layout.has_two_always_on && self.kind == Kind::Outage {
            self.add_work(Work::Tasks);
        }
    }

    /// Perhaps lets a learner be no admin. An admin has to be left when the founder is lost.
    fn add_ordinary_member(&mut self) {
        let layout = &mut self.layout;
        let has_delegates = layout.has_one_voter && layout.protocol == PROTOCOL_VERSION;
        if self.kind == Kind::Disasters && has_delegates && layout.nodes >= 3 {
            layout.has_ordinary_member = FOR_VOTERS.chance(0.7);
        }
    }

    fn add_disasters(&mut self) {
        use Disaster::*;

        let (first, is_alone) = match percentile() {
            0..3 => (FlippedBit, true),
            3..7 => (FlippedBit, false),
            7..9 => (LostMesh, true),
            9..12 => (LostMesh, false),
            12..16 => (LostMachine, false),
            16..24 => (LostDisk, false),
            24..32 => (NeedlessRecovery, false),
            _ => (Rollback, false),
        };
        self.disasters.push(first);
        if first == LostDisk && chance(0.7) {
            // One member can then be stale, while another has the last writes.
            self.layout.nodes = self.layout.nodes.max(3);
        }
        if first == NeedlessRecovery && chance(0.4) {
            // The old group then goes on while one of its copies is stale.
            self.layout.has_one_voter = true;
            self.layout.nodes = self.layout.nodes.max(3);
        }
        if is_alone {
            // With a small cache, most tasks are in the file that is damaged.
            self.layout = Layout { size_divisor: 128, ..Layout::of(1) };
            self.add_work(Work::Tasks);
        } else if chance(0.17) {
            self.disasters.push(one_of(&[
                FlippedBit,
                LostMesh,
                LostMachine,
                LostDisk,
                NeedlessRecovery,
                Rollback,
            ]));
        }

        for disaster in self.disasters.clone() {
            // Only values show whether a node displaces its own records. Most of what the other
            // repairs have to keep belongs to tasks.
            if matches!(disaster, Rollback | LostDisk) {
                self.add_work(Work::Values);
            } else if chance(0.5) {
                self.add_work(Work::Tasks);
            }
        }
        // The task that reports a loss would expire too.
        if !(is_alone && first == FlippedBit) {
            self.layout.add_age();
        }
    }

    fn add_rights(&mut self) {
        self.layout.is_read_only = false;
        self.work = vec![Work::Rights];
        // A thief sets its clock back only in a run with this fault.
        if chance(0.5) {
            self.faults.push(Fault::ClockStep);
        }
    }

    /// The clocks skip days, so the times of real nodes apply. The run does its own work.
    fn add_absences(&mut self) {
        self.layout = Layout {
            regions: one_of(&[1, 1, 2]),
            has_one_voter: true,
            protocol: one_of(&[OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION, PROTOCOL_VERSION]),
            listed_authors: one_of(&[1, 1, 2, 32]),
            ..Layout::of(one_of(&[2, 3, 3, 3, 4]))
        };
        self.work.clear();
        self.faults.clear();
    }

    /// The run does its own work.
    fn add_replacement(&mut self) {
        self.layout = Layout {
            zones: self.layout.zones,
            size_divisor: self.layout.size_divisor,
            ..Layout::of(one_of(&[3, 3, 3, 4, 5]))
        };
        self.work.clear();
        self.faults.clear();
    }

    /// Makes three failure domains, of which one will be lost.
    fn add_outage(&mut self) {
        if self.layout.nodes <= 5 {
            self.layout.nodes = one_of(&[3, 5, 5]);
        }
        self.layout.has_one_voter = false;
        self.layout.is_read_only = chance(0.5);
        self.layout.regions = one_of(&[1, 3]);
        if self.layout.regions == 1 {
            self.layout.zones = 3;
        }
        self.work = vec![Work::Files];
    }
}
