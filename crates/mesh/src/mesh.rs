//! The handle of a node. Writes and reads pass through the bounded queue of the node's task, so a
//! handle never sees half of a merge, and its own acknowledged writes are in what it reads next.
//!
//! ```text
//!   MeshBuilder::join ─> key, store, transport ─> node task
//!   Mesh ──set, get, watch ...──> queue (1,024) ──> node task ──> reply
//! ```

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use knhk_mesh_core::config::{self, Admission};
use knhk_mesh_core::digest::Root;
use knhk_mesh_core::identity::{Keypair, MeshId, NodeId, Scope, Signer};
use knhk_mesh_core::messages::Message;
use knhk_mesh_core::node::{Node, Restored, Standing, Status};
use knhk_mesh_core::rng::mix;
use knhk_mesh_core::time::Now;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use crate::addresses::OwnAddresses;
use crate::admission::{self, AdmissionError, Credentials, Trust};
use crate::agents::Agents;
use crate::builder::{Identity, MeshBuilder};
use crate::clock::Clock;
use crate::error::{JoinError, Stopped};
use crate::health::Monitor;
use crate::key_file::{self, KEY_FILE, Loaded};
use crate::leaders::{self, Leaders, Logs, MAX_REQUESTS};
use crate::legacy::{self, Gate};
use crate::node_task::{
    Command, Dialler, Effects, Farewell, MAX_COMMANDS, NodeTask, PeerCache, Requests, TaskContext,
    Vigil,
};
use crate::seeds::SeedResolver;
use crate::storage::backup::{BackupError, Keys, Summary};
use crate::storage::{Health, OthersFile, OthersThread, Store, StoreError};
use crate::transport::{self, Profile, Settings, Transport};

/// A node of a mesh. Clones are handles of the same node, and every method may be called from any
/// task. [`Mesh::builder`] starts a node.
///
/// The types of values:
///
/// | job | calls | when two nodes write at once |
/// |---|---|---|
/// | one value, the newest wins | `set`, `get`, `delete` | the later clock wins |
/// | no write may be lost | `put`, `siblings` | both stay until somebody writes again |
/// | counting | `incr`, `counter` | the sum of both |
/// | membership | `add`, `remove`, `members` | an add wins over a concurrent remove |
/// | greatest, least | `offer_max`, `max`, `offer_min`, `min` | the greatest, the least |
#[derive(Clone)]
pub struct Mesh {
    pub(crate) inner: Arc<Inner>,
    pub(crate) scope: Scope,
    /// The name of the agent that acts; empty for the node itself.
    pub(crate) agent: Arc<str>,
}

pub(crate) struct Inner {
    pub(crate) commands: mpsc::Sender<Command>,
    node: NodeId,
    mesh: MeshId,
    name: String,
    local_addr: SocketAddr,
    /// The seed of the next random choice that a handle makes.
    pub(crate) draws: AtomicU64,
    pub(crate) seeds: Mutex<SeedResolver>,
    pub(crate) leaders: Arc<Leaders>,
    pub(crate) agents: Arc<Agents>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) has_left: AtomicBool,
    /// The tasks that publish the agents and carry parcels end with the last handle.
    _tasks: JoinSet<Option<()>>,
}

impl Mesh {
    /// Returns a builder. Without any setting, its node listens on loopback and keeps nothing on
    /// disk.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use knhk_mesh::Mesh;
    /// let mesh = Mesh::builder().join().await?;
    /// mesh.set("greeting", "hello").await?;
    /// let greeting = mesh.get("greeting").await?.ok_or("absent")?;
    /// assert_eq!(greeting.value, "hello");
    /// mesh.leave().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn builder() -> MeshBuilder {
        MeshBuilder::new()
    }

    /// Starts a node. `store` opens its store if there is a data folder.
    pub(crate) async fn join_on(
        mut options: MeshBuilder,
        open_store: OpenStore,
    ) -> Result<Mesh, JoinError> {
        options.check()?;
        let drawn = || getrandom::u64().map_err(|e| JoinError::Randomness(e.to_string()));
        let random = options.random_seed.map_or_else(drawn, Ok)?;
        let identity = std::mem::take(&mut options.identity);
        let key = open_key(identity, options.data_dir.clone()).await?;
        let keypair = Arc::new(key.keypair);
        if let Some(folder) = options.data_dir.clone() {
            let (keypair, mesh) = (Arc::clone(&keypair), options.config.genesis.mesh_id());
            blocking(move || crate::data_folder::check(&folder, &keypair, mesh)).await?;
        }
        let new_key = key.made || key.unused.is_some();
        let (options, joined, gate) = legacy::become_member(options, &keypair, new_key).await?;
        let founder = joined.operator.clone().filter(|_| joined.has_founded);
        let start = Start { keypair, new_key, unused_key: key.unused, random, founder, gate };

        let mesh = Mesh::start(options, start, joined.operator, open_store).await?;
        if joined.has_founded {
            match mesh.init_leaders(None).await {
                Ok(()) | Err(leaders::FoundError::Exists) => {}
                Err(why) => return Err(why.into()),
            }
        }
        if joined.is_new {
            let ask = || mesh.with_node(|task| task.node.has_joined(task.now));
            admission::until_member(|| async { ask().await.unwrap_or(true) }).await;
        }
        Ok(mesh)
    }

    /// Opens the files and the socket of a member, and starts its tasks.
    async fn start(
        options: MeshBuilder,
        Start { keypair, new_key, unused_key, random, founder, gate }: Start,
        operator: Option<Arc<Keypair>>,
        open_store: OpenStore,
    ) -> Result<Mesh, JoinError> {
        let (folder, mesh) = (options.data_dir.clone(), options.config.genesis.mesh_id());
        let settings = Settings { operator, ..options.transport_settings(&keypair, mesh) };
        let opened = open_in(folder.clone(), Arc::clone(&keypair), mesh, open_store).await?;
        let Opened { store, others, restored, logs, is_copy } = opened;
        let (event, events) = mpsc::channel(transport::EVENT_CAPACITY);
        let transport = match Transport::behind(gate, options.transport, settings, event) {
            Ok(transport) => transport,
            Err(error) => {
                // The caller may try another address with the same folder, which has to be free.
                release(others, store).await;
                return Err(error.into());
            }
        };
        let local_addr = transport.local_addr();
        let mut config = config::Config { has_disk: folder.is_some(), ..options.config };
        let (node_id, name) = (keypair.node_id(), config.name.clone());
        // A key in a read-only folder always looks new, but the store shows that the node has run.
        let founder = founder.filter(|_| restored.incarnation.is_none());
        let restored = Restored { new_key, ..restored };
        let (clock, trust) = (Clock::start(options.clock.clone()), transport.trust());
        let addresses = OwnAddresses::new(&config.addresses, local_addr, clock.now().wall);
        config.addresses = addresses.all().to_vec();
        config.admission = admission_by(&options.credentials, &trust);
        let (config, now) = (config::Settings::new(config)?, clock.now());
        let new = move || Node::new(config, Box::new(keypair), &restored, mix(random ^ 1), now);
        // Without a folder there is nothing to restore.
        let mut node = if folder.is_some() { blocking(new).await } else { new() };
        if let Err(why) = check_restored(&node, now, folder.as_deref()) {
            release(others, store).await;
            return Err(why);
        }
        founder.iter().for_each(|operator| node.found_mesh(operator));
        node.set_always_on(options.always_on);
        let dialler = Dialler::new(mix(random ^ 2)).expecting(&options.seeds);
        let (commands, received) = mpsc::channel(MAX_COMMANDS);
        let (incoming, asked) = mpsc::channel(MAX_REQUESTS);
        let requests = Requests::new(mix(random ^ now.wall.0), incoming);
        let effects = Effects::new(store, others, dialler, requests, transport.hello_digest());
        let context =
            leaders::Context::new(&node, options.leaders, options.clock, &commands, random);
        let leaders = Leaders::start(context, logs, asked, effects.announced.clone()).await;
        let task = NodeTask {
            vigil: Vigil::begin(&mut node, &clock, is_copy),
            node,
            effects,
            trust,
            peer_cache: PeerCache::open(folder, options.seeds_per_region, mix(random ^ 4)),
            clock,
            addresses: (options.profile == Profile::Normal).then_some(addresses),
            transport,
            events,
            commands: received,
            functions: VecDeque::new(),
            unused_key,
            unwritten: Vec::new(),
        };
        tokio::spawn(task.run());
        Ok(Mesh::new(Inner {
            seeds: Mutex::new(SeedResolver::start(&commands, local_addr, options.seeds)),
            _tasks: tasks_beside(&leaders, &commands),
            has_left: AtomicBool::new(false),
            commands,
            node: node_id,
            mesh,
            name,
            local_addr,
            draws: AtomicU64::new(mix(random ^ 3)),
            agents: Arc::clone(&leaders.agents),
            monitor: Monitor::new(&leaders),
            leaders,
        }))
    }

    fn new(inner: Inner) -> Self {
        let inner = Arc::new(inner);
        Mesh { inner, scope: Scope::Mesh, agent: Arc::default() }
    }

    /// Returns a handle for the agent with this name. Its writes, messages and claims name it, and
    /// [`Mesh::inbox`] has its messages. [`Mesh::attach`] also lets others find it.
    #[must_use]
    pub fn named(&self, agent: &str) -> Mesh {
        Mesh { agent: agent.into(), ..self.clone() }
    }

    /// Returns a handle for the state of the node's region. Its writes reach only the nodes of that
    /// region.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let mesh = knhk_mesh::Mesh::builder().join().await?;
    /// mesh.region().set("cache", "warm").await?;
    /// assert_eq!(mesh.get("cache").await?, None);
    /// assert!(mesh.region().get("cache").await?.is_some());
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn region(&self) -> Mesh {
        Mesh { scope: Scope::Region, ..self.clone() }
    }

    /// This node's public key.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.inner.node
    }

    /// This node's own name. Other nodes may have the same one; [`Mesh::names`] tells them apart.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// The mesh's id: the hash of its genesis.
    #[must_use]
    pub fn mesh_id(&self) -> MeshId {
        self.inner.mesh
    }

    /// The address on which the node listens. Other nodes can use it as a seed.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.inner.local_addr
    }

    /// What this node knows about each other node, sorted by id: reputation, limits, suspicions,
    /// forks and denials.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn standings(&self) -> Result<Vec<Standing>, Stopped> {
        self.with_node(|task| task.node.standings(task.now)).await
    }

    /// The status of the node.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn status(&self) -> Result<Status, Stopped> {
        self.with_node(|task| task.node.status(task.now)).await
    }

    /// The state of the node's disk.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn storage(&self) -> Result<Health, Stopped> {
        self.with_node(|task| task.effects.health()).await
    }

    /// The file with the records of other nodes; `None` if the node has no data folder.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn others_file(&self) -> Result<Option<OthersFile>, Stopped> {
        let status = |others: &OthersThread| others.status();
        self.with_node(move |task| task.effects.others.as_ref().map(status)).await
    }

    /// The root over all records of the handle's scope. Nodes with equal roots hold the same
    /// records.
    ///
    /// # Errors
    /// [`Stopped`].
    pub async fn digest(&self) -> Result<Root, Stopped> {
        let scope = self.scope;
        self.with_node(move |task| task.node.root(scope)).await
    }

    /// Writes the new file `to`, with the records of this node and of all others, its direct
    /// messages and the claims, but without keys: see [`Mesh::back_up_with`]. It contains every
    /// write that was acknowledged before. [`crate::storage::backup::restore`] restores it.
    ///
    /// # Errors
    /// [`BackupError`]; no file is left behind.
    pub async fn back_up(&self, to: impl Into<PathBuf>) -> Result<Summary, BackupError> {
        Ok(self.back_up_with(to, Keys::LeftOut).await?.own)
    }

    /// Ends the node's task. The caller has handed over whatever has to be.
    pub(crate) async fn stop(&self, farewell: Farewell) {
        let (reply, stopped) = oneshot::channel();
        if self.inner.commands.send(Command::Stop { farewell, reply }).await.is_ok() {
            if matches!(farewell, Farewell::Goodbye | Farewell::Purge) {
                self.inner.has_left.store(true, Ordering::Release);
            }
            // If another handle stopped the node first, there is no reply.
            let _ = stopped.await;
        }
        self.inner.commands.closed().await;
        self.inner.leaders.stopped().await;
    }

    /// Makes the node lie, for drills: it sends what `lie` returns in place of each message.
    #[doc(hidden)]
    pub async fn set_lie(&self, lie: Option<fn(&Message) -> Message>) -> Result<(), Stopped> {
        self.with_node(move |task| task.effects.lie = lie).await
    }

    /// Runs `function` in the node task, with access to the node, and returns its result.
    pub(crate) async fn with_node<R: Send + 'static>(
        &self,
        function: impl FnOnce(&mut TaskContext<'_>) -> R + Send + 'static,
    ) -> Result<R, Stopped> {
        with_node(&self.inner.commands, function).await
    }
}

/// Runs `function` in the node task that receives `commands`.
pub(crate) async fn with_node<R: Send + 'static>(
    commands: &mpsc::Sender<Command>,
    function: impl FnOnce(&mut TaskContext<'_>) -> R + Send + 'static,
) -> Result<R, Stopped> {
    let (reply, answer) = oneshot::channel();
    let boxed = Box::new(move |task: &mut TaskContext<'_>| {
        // The caller may have stopped waiting.
        let _ = reply.send(function(task));
    });
    commands.send(Command::Run(boxed)).await.map_err(|_| Stopped)?;
    answer.await.map_err(|_| Stopped)
}

impl std::fmt::Debug for Mesh {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Mesh({:?} at {})", self.inner.node, self.inner.local_addr)
    }
}

/// Opens the store of a node in a folder. Blocks on the disk.
type OpenStore =
    Box<dyn FnOnce(&Path, NodeId, MeshId) -> Result<(Store, Restored), StoreError> + Send>;

/// The files of a node and their content at the start.
struct Opened {
    store: Store,
    others: Option<OthersThread>,
    restored: Restored,
    logs: Logs,
    /// Whether the store was copied since the last start.
    is_copy: bool,
}

/// The key with which a node starts, and the seed of its random choices.
struct Start {
    keypair: Arc<Keypair>,
    new_key: bool,
    unused_key: Option<PathBuf>,
    random: u64,
    /// The operator's key, if the node has just founded the mesh.
    founder: Option<Arc<Keypair>>,
    gate: Gate,
}

struct Key {
    keypair: Keypair,
    /// Whether it was created in this start.
    made: bool,
    /// Its file, if the key has never been used.
    unused: Option<PathBuf>,
}

fn tasks_beside(leaders: &Leaders, commands: &mpsc::Sender<Command>) -> JoinSet<Option<()>> {
    let mut tasks = JoinSet::new();
    tasks.spawn(leaders.agents.clone().publish(commands.downgrade()));
    tasks.spawn(crate::life::courier::run(commands.downgrade()));
    tasks
}

fn admission_by(credentials: &Credentials, trust: &Arc<Trust>) -> Admission {
    match credentials {
        Credentials::None if trust.gate.restricts() => Admission::Proofs(trust.clone()),
        Credentials::None => Admission::Open,
        Credentials::Membership(_) => Admission::Passes,
        Credentials::Certificate { .. } => Admission::Proofs(trust.clone()),
    }
}

/// Refuses the records of a folder that is damaged, and of a node that left for good.
fn check_restored(node: &Node, now: Now, folder: Option<&Path>) -> Result<(), JoinError> {
    if let (1.., Some(folder)) = (node.counters().refused_total(), folder) {
        return Err(StoreError::not_as_signed(folder).into());
    }
    let denial = node.store(Scope::Mesh).denial_of(&node.id());
    let left =
        denial.is_some_and(|denial| denial.is_of_itself()) || node.has_lapsed(now, &node.id());
    if left { Err(AdmissionError::Left.into()) } else { Ok(()) }
}

/// Closes the files and waits until their folder is free.
async fn release(others: Option<OthersThread>, mut store: Store) {
    if let Some(others) = others {
        others.close().await;
    }
    store.close();
    while store.answer().await.is_some() {}
}

/// Reads or creates the key, and the folder if there is none.
async fn open_key(identity: Identity, folder: Option<PathBuf>) -> Result<Key, JoinError> {
    blocking(move || {
        if let Some(folder) = &folder {
            crate::storage::create_folder(folder)
                .map_err(|reason| StoreError::Unusable { path: folder.clone(), reason })?;
            if matches!(identity, Identity::Auto) {
                crate::data_folder::check_key_exists(folder)?;
            }
        }
        read_key(identity, folder.as_deref())
    })
    .await
}

async fn open_in(
    folder: Option<PathBuf>,
    keypair: Arc<Keypair>,
    mesh: MeshId,
    open_store: OpenStore,
) -> Result<Opened, JoinError> {
    let Some(folder) = folder else {
        return Ok(Opened {
            store: Store::Memory,
            others: None,
            restored: Restored::default(),
            logs: Logs::default(),
            is_copy: false,
        });
    };
    let path = folder.clone();
    let opened = blocking(move || {
        let (store, restored) = open_store(&folder, keypair.node_id(), mesh)?;
        // The store is locked, so no other node writes to this file either.
        let (thread, others) = OthersThread::open(&folder, &keypair, mesh)?;
        Ok::<_, JoinError>((store, Some(thread), Restored { others, ..restored }))
    });
    let (store, others, restored) = opened.await?;
    let is_copy = crate::storage::is_copy(&path, &restored);
    Ok(Opened { store, others, restored, is_copy, logs: Logs::open(&path).await? })
}

/// Runs what takes long, like the use of a disk, outside the workers of the runtime.
pub(crate) async fn blocking<T: Send + 'static>(
    function: impl FnOnce() -> T + Send + 'static,
) -> T {
    match tokio::task::spawn_blocking(function).await {
        Ok(result) => result,
        // The runtime shuts down, and is about to drop the caller as well.
        Err(ended) if ended.is_cancelled() => std::future::pending().await,
        Err(ended) => std::panic::resume_unwind(ended.into_panic()),
    }
}

fn read_key(identity: Identity, folder: Option<&Path>) -> Result<Key, JoinError> {
    Ok(match (identity, folder) {
        (Identity::New(keypair), _) => Key { keypair, made: true, unused: None },
        (Identity::Existing(keypair), _) => Key { keypair, made: false, unused: None },
        (Identity::File(path), _) => key_of(Loaded::Loaded(key_file::load(&path)?), path),
        (Identity::Auto, Some(folder)) => {
            let path = folder.join(KEY_FILE);
            key_of(key_file::load_or_create(&path)?, path)
        }
        (Identity::Auto, None) => Key { keypair: key_file::fresh()?, made: true, unused: None },
    })
}

fn key_of(loaded: Loaded, path: PathBuf) -> Key {
    let made = matches!(loaded, Loaded::Created(_));
    let keypair = loaded.into_keypair();
    let unused = Some(path).filter(|path| key_file::is_unused(path, &keypair.node_id()));
    Key { keypair, made, unused }
}
