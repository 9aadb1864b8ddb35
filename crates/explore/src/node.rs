//! One machine, and the process that runs on it. Each process has a tokio runtime of its own.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use knhk_mesh::Mesh;
use knhk_mesh::admission::NodeSecret;
use knhk_mesh::identity::NodeId;
use knhk_mesh_machine::{Machine, now};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::random::{below, chance, one_of};
use crate::report::TORN_WRITES;
use crate::rules::{NODES_RESTART, on_host};
use crate::timeline::note;

/// A member of the mesh, or a machine that is about to join it.
pub struct Node {
    /// Its position in the cluster.
    pub number: usize,
    /// Its clock and its disk.
    pub machine: Machine,
    /// Its data folder.
    pub folder: PathBuf,
    /// Whether it joins as an ephemeral member.
    pub is_ephemeral: bool,
    /// The number of the machine whose key it has, if the search provides the key.
    pub(crate) key_of: Option<usize>,
    /// The member that invites it; any that runs, if there is none.
    pub(crate) inviter: Option<&'static Node>,
    /// What it starts from, if it belongs to a fleet.
    pub(crate) secret: Option<NodeSecret>,
    /// Whether it has only the rights of a guest.
    pub(crate) is_guest: bool,
    /// Whether its next process has the old protocol version of the layout.
    pub is_outdated: AtomicBool,
    /// How many of its processes have ended after their start.
    pub(crate) ended_processes: AtomicU64,
    /// Set after its first start.
    pub id: OnceLock<NodeId>,
    /// It has left or is lost, and never starts again.
    pub(crate) is_gone: AtomicBool,
    pub(crate) is_stopping: AtomicBool,
    pub(crate) has_tried_to_leave: AtomicBool,
    /// A bit was flipped, so it may find a damaged file.
    pub is_damaged: AtomicBool,
    pub(crate) mesh: Mutex<Option<Mesh>>,
    /// Each receiver keeps the node down.
    pub(crate) kept_down: watch::Sender<()>,
    runtime: watch::Sender<Option<Handle>>,
}

pub(crate) fn address_of(number: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 2_000 + number as u16))
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.number)
    }
}

impl Node {
    pub(crate) fn new(number: usize, is_ephemeral: bool) -> Node {
        // A relative path is the same in every run, also where an error names it.
        let folder = PathBuf::from(format!("n{number}"));
        Node {
            number,
            machine: Machine::new(&folder),
            folder,
            is_ephemeral,
            key_of: None,
            inviter: None,
            secret: None,
            is_guest: false,
            is_outdated: AtomicBool::new(false),
            ended_processes: AtomicU64::new(0),
            id: OnceLock::new(),
            is_gone: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            has_tried_to_leave: AtomicBool::new(false),
            is_damaged: AtomicBool::new(false),
            mesh: Mutex::default(),
            kept_down: watch::Sender::new(()),
            runtime: watch::Sender::new(None),
        }
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.is_gone.load(Relaxed)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.mesh.lock().is_some()
    }

    /// Whether it has a Raft log of the mesh.
    pub(crate) fn has_log(&self) -> bool {
        self.folder.join("leaders.redb").exists()
    }

    /// Replaces its process by one that has nothing to do yet.
    pub(crate) fn start_process(&self) {
        self.end_process();
        let runtime = on_host(Builder::new_current_thread().enable_time().build());
        self.runtime.send_replace(Some(runtime.handle().clone()));
        on_host(self.machine.spawn(move || runtime.block_on(std::future::pending())));
    }

    pub(crate) fn end_process(&self) {
        self.machine.kill();
        self.ended_processes.fetch_add(self.is_running().into(), Relaxed);
        // Its destructor would run here, and could wait for a lock of the dead process.
        std::mem::forget(self.mesh.lock().take());
        self.is_stopping.store(false, Relaxed);
        self.runtime.send_replace(None);
    }

    /// Runs `work` in its process; `None` if there is none, or if that ends first.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let mut runtime = self.runtime.subscribe();
        let work: std::pin::Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(work);
        let task = runtime.borrow().as_ref()?.spawn(work);
        tokio::select! {
            biased;
            _ = runtime.changed() => None,
            result = task => result.ok(),
        }
    }

    /// Calls the library in its process. It is an error if the node is down, or ends meanwhile.
    pub async fn call<T, E, F>(&self, work: impl FnOnce(Mesh) -> F) -> Result<T, String>
    where
        T: Send + 'static,
        E: fmt::Display,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let mesh = self.mesh.lock().clone().ok_or(format!("{self} is down"))?;
        let work = work(mesh);
        match self.run(async { work.await.map_err(|error| error.to_string()) }).await {
            Some(result) => result.map_err(|error| format!("at {self}: {error}")),
            None => Err(format!("{self} has ended")),
        }
    }

    /// Waits until it has started.
    pub async fn until_running(&self) {
        let check = || async {
            if self.is_running() || self.is_gone() {
                Ok(())
            } else {
                Err(format!("{self} does not start"))
            }
        };
        NODES_RESTART.eventually(check).await;
    }

    /// A node that ends starts again by itself, except while this guard exists.
    #[must_use]
    pub fn keep_down(&self) -> watch::Receiver<()> {
        self.kept_down.subscribe()
    }

    /// For `time`, its process needs `cost` for each message that it receives, and again for each
    /// KiB of new records.
    pub async fn receive_slowly(&self, cost: Duration, time: Duration) {
        note!("{self} needs {cost:?} for each message, for {time:.3?}");
        self.run(async move { knhk_mesh_base::simulation::slow_down(cost, time) }).await;
    }

    /// Like `kill -9`.
    pub fn kill(&self) {
        note!("{self} is killed");
        self.end_process();
    }

    /// Kills it, also in its sleep, and never starts it again.
    pub fn kill_for_good(&self) {
        self.is_gone.store(true, Relaxed);
        self.machine.wake();
        self.kill();
    }

    /// Kills it, and drops or tears what it has not synced.
    pub fn cut_power(&self) {
        self.end_process();
        let torn = on_host(self.machine.cut_power());
        TORN_WRITES.fetch_add(torn, Relaxed);
        note!("{self} loses power, which tears {torn} writes");
    }

    /// Lets it run until it halts at one of its next disk operations, or for a second.
    pub(crate) async fn until_mid_write(&self) {
        self.machine.halt_after(below(one_of(&[4, 30, 200])) as u32);
        let deadline = now() + Duration::from_secs(1);
        while !self.machine.is_halted() && now() < deadline {
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Ends what it is about to do, by a kill or a power cut.
    pub(crate) async fn interrupt(&self) {
        self.until_mid_write().await;
        if chance(0.5) { self.kill() } else { self.cut_power() }
    }

    /// Shuts it down cleanly. An ephemeral node leaves by that.
    pub async fn stop(&self) {
        if !self.is_running() || self.is_stopping.swap(true, Relaxed) {
            return;
        }
        note!("{self} shuts down");
        self.has_tried_to_leave.fetch_or(self.is_ephemeral, Relaxed);
        let closed = self.call(|mesh| async move {
            mesh.close().await;
            Ok::<_, String>(mesh.has_left())
        });
        if let Ok(has_left) = closed.await {
            note!("{self} has {}", if has_left { "left" } else { "stopped" });
            self.is_gone.fetch_or(has_left, Relaxed);
            self.end_process();
        }
    }
}
