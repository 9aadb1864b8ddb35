//! The state of a simulation, and its scheduler. Threads are real, but each waits at its own
//! semaphore until the one that runs blocks and chooses it.

use std::cell::Cell;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use knhk_mesh_core::rng::{Rng, mix};

use crate::disk::Disk;
use crate::host::Semaphore;

/// A thread that is woken runs after up to this time, so the seed decides the order of threads.
const MAX_WAKE_DELAY: Duration = Duration::from_micros(20);
/// What the wall clocks show at the start, since 1970.
const WALL_START: Duration = Duration::from_secs(1_800_000_000);
/// What a monotonic clock shows at the start, so that a program can compute earlier instants.
pub(crate) const UPTIME: Duration = Duration::from_secs(1_000_000);
pub(crate) const NEVER: Duration = Duration::MAX;

static KERNEL: Mutex<Option<Kernel>> = Mutex::new(None);

thread_local! {
    /// Whether the calls of this thread are simulated. Those of the kernel itself are not.
    pub(crate) static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
}

pub(crate) struct Kernel {
    pub(crate) now: Duration,
    /// The sum of all skips, which move the clocks of the machines and not `now`.
    skipped: Duration,
    /// For the scheduler and the disks.
    pub(crate) rng: Rng,
    /// For `getrandom`.
    pub(crate) entropy: Rng,
    pub(crate) machines: Vec<MachineState>,
    pub(crate) running: Thread,
    pub(crate) waiting: Vec<Thread>,
    last_id: usize,
    /// A thread that has ended. The next one joins it, so that its clean-up races with nothing.
    pub(crate) ended: Option<libc::pthread_t>,
    /// How often the running thread has read a clock since it last blocked.
    pub(crate) clock_reads: u64,
}

pub(crate) struct MachineState {
    pub(crate) disk: Disk,
    pub(crate) clock_offset_ms: i64,
    pub(crate) paused_until: Duration,
    /// By how much its monotonic clock is ahead of the time of the simulation.
    pub(crate) monotonic_lead: Duration,
    pub(crate) asleep_since: Option<Duration>,
}

#[derive(Clone, Copy)]
pub(crate) struct Thread {
    pub(crate) id: usize,
    pub(crate) machine: Option<usize>,
    pub(crate) turn: &'static Semaphore,
    wake_at: Duration,
    /// The address of a futex, or the id of a thread. It is cleared by a wake, not by a timeout.
    pub(crate) waits_for: Option<usize>,
    /// Whether it waits in parking_lot, and so runs before the thread that wakes it goes on.
    /// parking_lot would otherwise decide by the address of a lock which of the two gets it.
    pub(crate) preempts_waker: bool,
}

/// Makes the calling thread the first of the simulation.
pub(crate) fn start(seed: u64) {
    let turn = Semaphore::leaked();
    let kernel = Kernel {
        now: Duration::ZERO,
        skipped: Duration::ZERO,
        rng: Rng::new(mix(seed) ^ 1),
        entropy: Rng::new(mix(seed) ^ 2),
        machines: Vec::new(),
        running: Thread {
            id: 0,
            machine: None,
            turn,
            wake_at: Duration::ZERO,
            waits_for: None,
            preempts_waker: false,
        },
        waiting: Vec::new(),
        last_id: 0,
        ended: None,
        clock_reads: 0,
    };
    let earlier = KERNEL.lock().unwrap_or_else(PoisonError::into_inner).replace(kernel);
    assert!(earlier.is_none(), "a process can run only one simulation");
    IS_SIMULATED.set(true);
}

/// Runs `work` on the kernel; `None` if the calling thread is not simulated.
pub(crate) fn with_kernel<R>(work: impl FnOnce(&mut Kernel) -> R) -> Option<R> {
    if !IS_SIMULATED.replace(false) {
        return None;
    }
    let result = KERNEL.lock().unwrap_or_else(PoisonError::into_inner).as_mut().map(work);
    IS_SIMULATED.set(true);
    result
}

impl Kernel {
    /// The machine of the running thread.
    pub(crate) fn machine(&mut self) -> Option<&mut MachineState> {
        self.machines.get_mut(self.running.machine?)
    }

    /// What the wall clock of the running thread shows.
    pub(crate) fn wall_clock(&mut self) -> Duration {
        let offset_ms = self.machine().map_or(0, |machine| machine.clock_offset_ms);
        let offset = Duration::from_millis(offset_ms.unsigned_abs());
        let time = WALL_START + self.now + self.skipped;
        if offset_ms < 0 { time - offset } else { time + offset }
    }

    /// What the monotonic clock of the running thread shows.
    pub(crate) fn monotonic_clock(&mut self) -> Duration {
        self.now + self.machine().map_or(UPTIME, |machine| machine.monotonic_lead)
    }

    /// Moves all wall clocks on, and the monotonic clocks and timers of the machines that are
    /// awake.
    pub(crate) fn skip(&mut self, time: Duration) {
        self.skipped += time;
        for machine in &mut self.machines {
            if machine.asleep_since.is_none() {
                machine.monotonic_lead += time;
            }
        }

        for thread in &mut self.waiting {
            let is_awake =
                thread.machine.is_some_and(|it| self.machines[it].asleep_since.is_none());
            if is_awake && thread.wake_at != NEVER {
                thread.wake_at = thread.wake_at.saturating_sub(time).max(self.now);
            }
        }
    }

    /// Ends the sleep of a machine. Its monotonic clock and its timers go on where they stood.
    pub(crate) fn wake_machine(&mut self, number: usize) {
        let machine = &mut self.machines[number];
        let Some(since) = machine.asleep_since.take() else { return };
        let slept = self.now - since;
        machine.monotonic_lead -= slept;
        machine.paused_until = Duration::ZERO;

        for thread in &mut self.waiting {
            if thread.machine == Some(number) {
                thread.wake_at = thread.wake_at.saturating_add(slept);
            }
        }
    }

    /// Adds a thread on the machine of the running one.
    pub(crate) fn add_thread(&mut self) -> Thread {
        self.last_id += 1;
        let thread = Thread {
            id: self.last_id,
            machine: self.running.machine,
            turn: Semaphore::leaked(),
            wake_at: self.now + self.rng.part_of(MAX_WAKE_DELAY),
            waits_for: None,
            preempts_waker: false,
        };
        self.waiting.push(thread);
        thread
    }

    /// Wakes up to `limit` threads that wait for `key`, and returns their number.
    pub(crate) fn wake(&mut self, key: usize, limit: usize) -> usize {
        let mut woken = 0;
        for thread in &mut self.waiting {
            if thread.waits_for == Some(key) && woken < limit {
                thread.waits_for = None;
                thread.wake_at = self.now + self.rng.part_of(MAX_WAKE_DELAY);
                woken += 1;
            }
        }
        woken
    }

    /// Wakes a thread that waits for `key` and preempts its waker. Returns whether there is one.
    pub(crate) fn wake_at_once(&mut self, key: usize) -> bool {
        for thread in &mut self.waiting {
            if thread.waits_for == Some(key) && thread.preempts_waker {
                thread.waits_for = None;
                thread.wake_at = Duration::ZERO;
                return true;
            }
        }
        false
    }

    /// Makes the running thread wait, and returns it.
    pub(crate) fn suspend(&mut self, waits_for: Option<usize>, timeout: Duration) -> Thread {
        let thread =
            Thread { waits_for, wake_at: self.now.saturating_add(timeout), ..self.running };
        self.waiting.push(thread);
        thread
    }

    /// Advances the time to the thread that is due first, and makes it the running one.
    pub(crate) fn schedule(&mut self) -> Thread {
        let mut first = (NEVER, 0);
        for (index, thread) in self.waiting.iter().enumerate() {
            if thread.wake_at < first.0 {
                let paused_until = thread.machine.map(|it| self.machines[it].paused_until);
                first = first.min((thread.wake_at.max(paused_until.unwrap_or_default()), index));
            }
        }
        let (due, index) = first;
        assert!(due != NEVER, "all simulated threads wait for ever");

        self.now = self.now.max(due);
        self.clock_reads = 0;
        self.running = self.waiting.swap_remove(index);
        self.running.preempts_waker = false;
        self.running
    }
}
