//! The nodes of a run. Each has a supervisor that starts it again, as systemd would.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh::admission::{AdmissionError, Grant, Invitation, NodeSecret};
use knhk_mesh::config::{Config, Detect, Mode};
use knhk_mesh::identity::{Keypair, NodeId};
use knhk_mesh::storage::StoreError;
use knhk_mesh::storage::backup::{self, Trust};
use knhk_mesh::{Identity, JoinError, Mesh, MeshBuilder, Rights, key_file};
use knhk_mesh_base::simulation;
use knhk_mesh_core::node::Tuning;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::losses::Losses;
use crate::network::Lines;
use crate::node::{Node, address_of};
use crate::plan::Layout;
use crate::random::{chance, next_number, one_of};
use crate::rules::{NODES_CONVERGE, NODES_RESTART, WORK_GOES_ON, on_host, text};
use crate::timeline::note;

/// The copy of the operator's key that is kept in a safe place, if a member is no admin.
pub(crate) static OPERATOR_KEY: OnceLock<Keypair> = OnceLock::new();

type OnStart = Box<dyn Fn(&'static Node, &Mesh) + Send + Sync>;

/// A mesh on simulated machines. All its permanent members are admins, except for a guest and the
/// ordinary member of its layout.
pub struct Cluster {
    /// The network between them.
    pub lines: Lines,
    pub(crate) layout: Layout,
    pub(crate) losses: Losses,
    /// Runs in each process whose node has started.
    pub(crate) on_start: OnceLock<OnStart>,
    nodes: Mutex<Vec<&'static Node>>,
}

impl Cluster {
    /// Founds a mesh, and lets the other nodes of `layout` join.
    pub async fn start(layout: Layout) -> &'static Cluster {
        let cluster = Cluster::new(layout);
        cluster.grow().await;
        cluster
    }

    /// It has no node yet.
    pub fn new(layout: Layout) -> &'static Cluster {
        simulation::start(layout.size_divisor);
        if let Some(time) = layout.retention {
            knhk_mesh_table::simulate_retention(time);
        }
        Box::leak(Box::new(Cluster {
            lines: Lines::new(layout.regions),
            layout,
            losses: Losses::default(),
            on_start: OnceLock::new(),
            nodes: Mutex::default(),
        }))
    }

    /// Adds the nodes of the layout that are missing.
    pub(crate) async fn grow(&'static self) {
        while self.all().len() < self.layout.nodes {
            self.add(false).until_running().await;
        }
    }

    /// The failure domain of a member that is not gone.
    pub(crate) fn domain_of(&self, id: &NodeId) -> Option<usize> {
        let node = self.members().into_iter().find(|node| node.id.get() == Some(id))?;
        Some(self.layout.domain_of(node.number))
    }

    /// The node with this number.
    pub fn node(&self, number: usize) -> &'static Node {
        self.nodes.lock()[number]
    }

    /// All nodes, also those that are gone.
    pub(crate) fn all(&self) -> Vec<&'static Node> {
        self.nodes.lock().clone()
    }

    /// The nodes that are not gone, except for a guest.
    pub fn members(&self) -> Vec<&'static Node> {
        self.all().into_iter().filter(|node| !node.is_gone() && !node.is_guest).collect()
    }

    /// The members that are not ephemeral, also those that are down.
    pub(crate) fn permanent(&self) -> Vec<&'static Node> {
        self.members().into_iter().filter(|node| !node.is_ephemeral).collect()
    }

    pub(crate) fn ended_processes(&self) -> u64 {
        self.all().iter().map(|node| node.ended_processes.load(Relaxed)).sum()
    }

    /// The permanent members that are up.
    pub(crate) fn running(&self) -> Vec<&'static Node> {
        self.members().into_iter().filter(|it| it.is_running() && !it.is_ephemeral).collect()
    }

    /// The leader of the mesh, according to the first node that runs.
    pub async fn leader(&self) -> Option<&'static Node> {
        let asked = *self.running().first()?;
        let group = asked.call(|mesh| async move { mesh.leaders().first().cloned().ok_or("none") });
        let leader = group.await.ok()?.leader;
        self.members().into_iter().find(|node| node.id.get() == Some(&leader))
    }

    /// A permanent member that runs, and mostly the leader.
    pub(crate) async fn leader_or_any(&self) -> &'static Node {
        match self.leader().await {
            Some(leader) if chance(0.7) => leader,
            _ => one_of(&self.running()),
        }
    }

    /// Adds a machine, which joins as soon as it can.
    pub fn add(&'static self, is_ephemeral: bool) -> &'static Node {
        let node = Node::new(self.all().len(), is_ephemeral);
        note!("{node} is a new {} member", if is_ephemeral { "ephemeral" } else { "permanent" });
        node.is_outdated.store(node.number < self.layout.nodes, Relaxed);
        self.add_node(node)
    }

    /// Adds a member that may use only the names that begin with `guest`.
    pub(crate) fn add_guest(&'static self) -> &'static Node {
        let mut node = Node::new(self.all().len(), false);
        note!("{node} is a guest");
        node.is_guest = true;
        self.add_node(node)
    }

    /// Adds an ephemeral member, with the key of a `former` one or a new key.
    pub fn add_runner(
        &'static self,
        inviter: &'static Node,
        former: Option<&Node>,
    ) -> &'static Node {
        let mut node = Node::new(self.all().len(), true);
        let key_of = former.and_then(|former| former.key_of).unwrap_or(node.number);
        note!("{node} is a runner with the key of n{key_of}, and {inviter} invites it");
        node.key_of = Some(key_of);
        node.inviter = Some(inviter);
        node.is_outdated.store(inviter.is_outdated.load(Relaxed), Relaxed);
        self.add_node(node)
    }

    /// Adds a permanent machine of a fleet. Its seeds are all other machines.
    pub fn add_with_secret(&'static self, secret: NodeSecret) -> &'static Node {
        let mut node = Node::new(self.all().len(), false);
        note!("{node} is a new member with a secret");
        node.secret = Some(secret);
        self.add_node(node)
    }

    fn add_node(&'static self, node: Node) -> &'static Node {
        let node: &Node = Box::leak(Box::new(node));
        self.nodes.lock().push(node);
        tokio::spawn(self.supervise(node));
        node
    }

    async fn supervise(&'static self, node: &'static Node) {
        loop {
            let mut invitation = None;
            if node.number > 0 && node.id.get().is_none() && node.secret.is_none() {
                invitation = Some(self.invite(node).await);
            }
            node.kept_down.closed().await;
            if node.is_gone() {
                return;
            }

            node.start_process();
            match node.run(self.serve(node, self.builder(node, invitation))).await {
                None => sleep(Duration::from_millis(10)).await,
                Some(error) => {
                    note!("{node} does not start: {error}");
                    node.end_process();
                    follow_advice(node, &error);
                    sleep(Duration::from_secs(1)).await;
                }
            }
        }
    }

    /// The main function of a process. It returns only if the node does not start.
    async fn serve(&self, node: &'static Node, builder: MeshBuilder) -> JoinError {
        simulation::set_tuning(self.tuning(node));
        let mesh = match builder.join().await {
            Ok(mesh) => mesh,
            Err(error) => return error,
        };
        note!("has started as {}", mesh.node_id().short());
        if *node.id.get_or_init(|| mesh.node_id()) != mesh.node_id() {
            NODES_RESTART.broken(format!("{node} has another key"));
        }
        *node.mesh.lock() = Some(mesh.clone());
        if let Some(on_start) = self.on_start.get() {
            on_start(node, &mesh);
        }
        std::future::pending().await
    }

    async fn invite(&self, node: &'static Node) -> Invitation {
        let is_ordinary = self.layout.is_ordinary(node.number);
        if is_ordinary {
            let key = key_file::load(&self.node(0).folder.join("operator.key"));
            let key = on_host(key.map_err(std::io::Error::other));
            OPERATOR_KEY.get_or_init(|| key);
        }

        loop {
            for inviter in node.inviter.map_or_else(|| self.running(), |it| vec![it]) {
                let invited = inviter.call(|mesh| async move {
                    let grant = Grant { uses: Some(1), ..Grant::default() };
                    if node.is_guest {
                        let rights = ["write:guest*", "claim:guest*", "add:guest*", "work:guest*"]
                            .map(String::from);
                        let rights = Rights::parse(&rights, &[]).map_err(text)?;
                        mesh.invite_limited(grant, rights).await.map_err(text)
                    } else if node.is_ephemeral {
                        mesh.invite_ephemeral(grant).await.map_err(text)
                    } else if is_ordinary {
                        mesh.invite(grant).await.map_err(text)
                    } else {
                        mesh.invite_admin(grant).await.map_err(text)
                    }
                });
                match invited.await {
                    Ok(invitation) => return invitation,
                    Err(why) => note!("no invitation: {why}"),
                }
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    fn tuning(&self, node: &Node) -> Tuning {
        let Layout { slots_per_pool, listed_authors, .. } = self.layout;
        let mut tuning = Tuning { slots_per_pool, listed_authors, ..Tuning::default() };
        if node.is_outdated.load(Relaxed) {
            tuning.protocol = self.layout.protocol;
        }
        if let Some(time) = self.layout.retention {
            tuning.retention = time;
            tuning.gc_interval = time / 2;
        }
        tuning
    }

    fn builder(&self, node: &Node, invitation: Option<Invitation>) -> MeshBuilder {
        let Layout { regions, zones, is_read_only, .. } = self.layout;
        let config = Config {
            name: node.to_string(),
            region: format!("r{}", node.number % regions),
            zone: format!("z{}", node.number / regions % zones),
            mode: if is_read_only { Mode::ReadOnly } else { Mode::Available },
            detect: Detect::Auto,
            ..Config::default()
        };
        let builder = Mesh::builder()
            .configure(|all| *all = config)
            .always_on(self.layout.is_always_on(node.number))
            .identity(identity_of(node))
            .data_dir(&node.folder)
            .bind(address_of(node.number))
            .tcp(false)
            .transport(self.lines.transport_of(node.number));
        if let Some(secret) = &node.secret {
            let numbers = 0..self.all().len().max(self.layout.nodes);
            let others = numbers.filter(|number| *number != node.number);
            return builder.secret(secret.clone()).seeds(others.map(address_of));
        }
        match invitation {
            Some(invitation) => builder.invitation(invitation),
            None if node.id.get().is_none() => builder.found(),
            None => builder,
        }
    }

    /// Waits until all members run, and hold the same records of the mesh.
    pub async fn until_converged(&self) {
        for node in self.members() {
            node.until_running().await;
        }
        NODES_CONVERGE.eventually(|| check_equal_roots(self.members())).await;
    }

    /// Waits until the leader confirms that all copies of the log are current.
    pub async fn until_copied(&self) {
        let check = || async {
            let leader = self.leader().await.ok_or("there is no leader")?;
            let copies = leader.call(|mesh| async move { mesh.copies().await }).await?;
            let wanted = self.running().len().min(3);
            match copies.first() {
                Some(it) if it.behind.is_empty() && it.current.len() >= wanted => Ok(()),
                other => Err(format!("the log has too few copies: {other:?}")),
            }
        };
        WORK_GOES_ON.eventually(check).await;
    }
}

/// Checks that `nodes` hold the same records of the mesh.
pub async fn check_equal_roots(nodes: Vec<&'static Node>) -> Result<(), String> {
    check_equal_roots_in(nodes, Mesh::clone).await
}

/// The same for the scope of the handle that `in_scope` returns.
pub(crate) async fn check_equal_roots_in(
    nodes: Vec<&'static Node>,
    in_scope: fn(&Mesh) -> Mesh,
) -> Result<(), String> {
    let mut roots = Vec::new();
    for node in nodes {
        let root = node.call(move |mesh| async move { in_scope(&mesh).digest().await }).await?;
        roots.push((node.number, root));
    }

    if roots.iter().all(|(_, root)| *root == roots[0].1) {
        Ok(())
    } else {
        Err(format!("the roots differ: {roots:?}"))
    }
}

fn identity_of(node: &Node) -> Identity {
    let Some(owner) = node.key_of else { return Identity::Auto };
    let key = Keypair::from_secret(&[owner as u8; 32]);
    if owner == node.number { Identity::New(key) } else { Identity::Existing(key) }
}

/// Does what the error of a start tells the operator to do.
fn follow_advice(node: &Node, error: &JoinError) {
    match error {
        JoinError::Admission(AdmissionError::Left) => node.is_gone.store(true, Relaxed),
        JoinError::Store(StoreError::Damaged { path, .. }) => {
            if !node.is_damaged.load(Relaxed) {
                NODES_RESTART.broken(error);
            }
            node.machine.sync();
            let moved = format!("moved-{}", next_number());
            let database = path.with_extension("redb");
            note!("the operator moves {} away", database.display());
            on_host(fs::rename(database, &moved));
            if path.ends_with("state.wal")
                && let Err(why) = restore_own_store(node, Path::new(&moved))
            {
                NODES_RESTART.broken(why);
            }
        }
        _ => {}
    }
}

fn restore_own_store(node: &Node, moved: &Path) -> Result<(), String> {
    let contents = backup::inspect(moved).map_err(text)?.ok_or("it has an old format")?;
    backup::restore(moved, &node.folder, contents.node, contents.mesh, Trust::AskPeers)
        .map_err(text)?;
    Ok(())
}
