//! What a test can do to a machine.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::disk::{Disk, DiskFault, Snapshot, SyncedWrite};
use crate::host::close_files_below;
use crate::kernel::{self, IS_SIMULATED, Kernel, MachineState, NEVER, UPTIME, with_kernel};

/// Unoptimised futures are large.
const STACK_BYTES: usize = 16 << 20;

/// Runs `test` in a simulation, on a thread that belongs to no machine. Afterwards no other
/// simulated thread runs any more. A process can do this once.
pub fn simulate<R: Send + 'static>(
    seed: u64,
    test: impl FnOnce() -> R + Send + 'static,
) -> io::Result<R> {
    // The calling thread may have seeded its hash maps already.
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
        kernel::start(seed);
        let result = test();
        IS_SIMULATED.set(false);
        result
    })?;
    Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
}

/// The virtual time since the start of the simulation.
pub fn now() -> Duration {
    with_kernel(|kernel| kernel.now).unwrap_or_default()
}

/// Lets `time` pass at once for all machines. [`now`] and the timers of the test stay as they are,
/// and so does the monotonic clock of a machine that sleeps.
pub fn skip(time: Duration) {
    in_simulation(|kernel| kernel.skip(time));
}

/// By how much the monotonic clock of the machine with this number is ahead of [`now`].
pub fn monotonic_lead(machine: usize) -> Duration {
    with_kernel(|kernel| Some(kernel.machines.get(machine)?.monotonic_lead))
        .flatten()
        .unwrap_or(UPTIME)
}

#[expect(clippy::expect_used, reason = "it is a mistake of the test")]
fn in_simulation<R>(work: impl FnOnce(&mut Kernel) -> R) -> R {
    with_kernel(work).expect("a machine is used outside its simulation")
}

/// A wall clock, a disk, and the threads of one process. Only other threads may inject its faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Machine(usize);

impl Machine {
    /// Adds a machine whose disk holds all paths that begin with `folder`.
    pub fn new(folder: &Path) -> Machine {
        in_simulation(|kernel| {
            kernel.machines.push(MachineState {
                disk: Disk::new(folder),
                clock_offset_ms: 0,
                paused_until: Duration::ZERO,
                monotonic_lead: UPTIME,
                asleep_since: None,
            });
            Machine(kernel.machines.len() - 1)
        })
    }

    /// The machine of the calling thread.
    pub fn current() -> Option<Machine> {
        with_kernel(|kernel| kernel.running.machine)?.map(Machine)
    }

    /// How many machines were added before it.
    pub const fn number(self) -> usize {
        self.0
    }

    fn with<R>(self, work: impl FnOnce(&mut MachineState) -> R) -> R {
        in_simulation(|kernel| work(&mut kernel.machines[self.0]))
    }

    /// Starts a thread. Those that it starts are on this machine too.
    pub fn spawn(self, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let own = in_simulation(|kernel| kernel.running.machine.replace(self.0));
        let spawned = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(work);
        in_simulation(|kernel| kernel.running.machine = own);
        spawned.map(drop)
    }

    /// Like `kill -9`: no thread runs again, and no destructor. Their memory is not freed.
    /// All files of its disk are closed, so no other thread may have one open.
    #[allow(unsafe_code, reason = "it closes the descriptors of other threads")]
    pub fn kill(self) {
        in_simulation(|kernel| {
            assert_ne!(kernel.running.machine, Some(self.0), "a machine cannot kill itself");
            kernel.waiting.retain(|thread| thread.machine != Some(self.0));
            let machine = &mut kernel.machines[self.0];
            machine.paused_until = Duration::ZERO;
            machine.disk.operations_left = None;
            // The test may create the runtime of the next process, whose timers count from then.
            machine.monotonic_lead = machine.monotonic_lead.max(UPTIME);
            // SAFETY: the threads of this machine were just removed from the scheduler.
            unsafe { close_files_below(&machine.disk.folder) };
        });
    }

    /// Kills it, and drops or tears unsynced writes. Returns how many are torn.
    pub fn cut_power(self) -> io::Result<u64> {
        self.kill();
        in_simulation(|kernel| kernel.machines[self.0].disk.cut_power(kernel.now, &mut kernel.rng))
    }

    /// Stops all its threads for some time, like SIGSTOP.
    pub fn pause(self, time: Duration) {
        let until = now() + time;
        self.with(|machine| machine.paused_until = machine.paused_until.max(until));
    }

    /// Stops all its threads and its monotonic clock, like the suspend of a laptop.
    pub fn sleep(self) {
        let since = now();
        self.with(|machine| {
            machine.asleep_since.get_or_insert(since);
            machine.paused_until = NEVER;
        });
    }

    /// Ends [`Machine::sleep`].
    pub fn wake(self) {
        in_simulation(|kernel| kernel.wake_machine(self.0));
    }

    /// Lets it do so many further writes, syncs and changes of names. At the next one, it halts
    /// until it is killed.
    pub fn halt_after(self, operations: u32) {
        self.with(|machine| machine.disk.operations_left = Some(operations));
    }

    /// Whether [`Machine::halt_after`] has stopped it.
    pub fn is_halted(self) -> bool {
        self.with(|machine| machine.paused_until == NEVER)
    }

    /// Sets by how much its wall clock is ahead.
    pub fn set_clock_offset(self, milliseconds: i64) {
        self.with(|machine| machine.clock_offset_ms = milliseconds);
    }

    /// Sets the longest time of a sync, and returns the former one.
    pub fn set_sync_time(self, time: Duration) -> Duration {
        self.with(|machine| std::mem::replace(&mut machine.disk.sync_time, time))
    }

    /// Makes writes fail, or work again.
    pub fn set_disk_fault(self, fault: Option<DiskFault>) {
        self.with(|machine| machine.disk.fault = fault);
    }

    /// Makes all changes durable. A test calls this before it changes the files itself.
    pub fn sync(self) {
        self.with(|machine| machine.disk.sync_all());
    }

    /// The writes that its threads have synced since the last call.
    pub fn take_synced(self) -> Vec<SyncedWrite> {
        self.with(|machine| std::mem::take(&mut machine.disk.synced))
    }

    /// The time of the oldest change of the bytes or the name of a file that is not synced.
    pub fn unsynced_since(self, path: &Path) -> Option<Duration> {
        self.with(|machine| machine.disk.unsynced_since(path))
    }

    /// The paths of its files, in their order.
    pub fn files(self) -> io::Result<Vec<PathBuf>> {
        self.with(|machine| machine.disk.paths())
    }

    /// Copies its disk at one instant, as the host of a virtual machine does.
    pub fn snapshot(self) -> io::Result<Snapshot> {
        self.with(|machine| machine.disk.snapshot())
    }

    /// Kills it, and puts a snapshot back. The files keep their times of creation.
    pub fn roll_back(self, snapshot: &Snapshot) -> io::Result<()> {
        self.kill();
        self.with(|machine| machine.disk.roll_back(snapshot))
    }

    /// Kills it, and deletes its folder.
    pub fn erase_disk(self) -> io::Result<()> {
        self.kill();
        self.with(|machine| machine.disk.erase())
    }
}
