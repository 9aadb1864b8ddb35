//! The builder of a node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::config::{Config, Detect, OutOfRange};
use knhk_mesh_core::identity::{Keypair, MeshId};
use knhk_mesh_core::peer_registry::PeerInfo;
use knhk_mesh_node::node_task::seeds;

use super::JoinError;
use super::legacy::Former;
use crate::admission::{
    Credentials, Invitation, Membership, NodeSecret, StandingInvitation, UserKey,
};
#[cfg(doc)]
use crate::api::Mesh;
use crate::clock::WallClock;
use crate::host::Host;
use crate::queues::LeaderSettings;
use crate::storage::blob_store::FILE_QUOTA;
use crate::transport::{
    self, Names, Profile, Proxy, RelaySettings, Settings, TcpSettings, TransportKind,
    check_exposure,
};

/// The node reads at most this many times `rate_limit_per_peer` messages a second from a peer.
/// Further ones wait unread.
const READ_AHEAD: u32 = 4;

/// The key of a node.
#[derive(Debug, Default)]
pub enum Identity {
    /// The key in the file `node.key` of the data folder, which is created if it does not exist.
    /// Without a data folder, a new key.
    #[default]
    Auto,
    /// The key in this file, which has to exist. If [`key_file`](crate::key_file) created it and no
    /// node has used it, it counts as [`Identity::New`], otherwise as [`Identity::Existing`].
    File(PathBuf),
    /// A new key, of which there are no records yet.
    New(Keypair),
    /// A key that may have been used before. If its data folder is lost, the node gets its own
    /// records from its peers before it writes.
    Existing(Keypair),
}

/// The settings of a node. [`Mesh::builder`] returns a builder, and [`MeshBuilder::join`] starts
/// the node.
///
/// Without any setting, a node listens on a free port of loopback, admits only the nodes of its own
/// user, and keeps its key and its records in memory. Those nodes share the secret in
/// `~/.local/state/knhk-mesh-user/user.key`, which the first one creates. Without a home folder,
/// only the nodes of one process share one. On a network, a node has to be a member of a mesh:
///
/// ```no_run
/// # async fn start() -> Result<(), Box<dyn std::error::Error>> {
/// use knhk_mesh::Mesh;
/// let invitation = std::env::var("KNHK_MESH_INVITATION")?.parse()?;
/// let mesh = Mesh::builder()
///     .data_dir("/var/lib/mesh")
///     .bind(([0, 0, 0, 0], 9000))
///     .invitation(invitation)
///     .join()
///     .await?;
/// mesh.close().await;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "a builder does nothing before `join`"]
pub struct MeshBuilder {
    pub(crate) config: Config,
    pub(crate) leaders: LeaderSettings,
    pub(crate) transport: TransportKind,
    pub(crate) bind: SocketAddr,
    /// The addresses to try in turn if `bind` is in use.
    pub(crate) fallback_binds: Vec<SocketAddr>,
    pub(crate) seeds: Vec<String>,
    /// The advertised hosts besides the addresses in `config`.
    pub(crate) advertised: Vec<Host>,
    pub(crate) via: Vec<Host>,
    pub(crate) tcp: TcpSettings,
    /// The addresses of the invitation.
    pub(crate) hints: Vec<Host>,
    pub(crate) data_dir: Option<PathBuf>,
    pub(crate) file_quota: u64,
    pub(crate) identity: Identity,
    pub(crate) credentials: Credentials,
    /// `None` unless the program or its configuration has chosen.
    pub(crate) open_admission: Option<bool>,
    pub(crate) user_key: Option<UserKey>,
    /// Whether the node starts only as a member.
    pub(crate) members_only: bool,
    /// How many members of each region the peer cache holds at least.
    pub(crate) seeds_per_region: usize,
    pub(crate) found: bool,
    pub(crate) always_on: bool,
    pub(crate) small_room: bool,
    pub(crate) relays: RelaySettings,
    pub(crate) invitation: Option<Invitation>,
    pub(crate) standing: Option<StandingInvitation>,
    pub(crate) secret: Option<NodeSecret>,
    pub(crate) zero_rtt: bool,
    pub(crate) insecure: bool,
    pub(crate) compression: bool,
    pub(crate) rotate_every: Duration,
    pub(crate) aes_256_only: bool,
    pub(crate) profile: Profile,
    pub(crate) clock: WallClock,
    pub(crate) random_seed: Option<u64>,
    pub(crate) former: Former,
}

impl MeshBuilder {
    pub(crate) fn new() -> Self {
        MeshBuilder {
            config: Config { detect: Detect::Auto, ..Config::default() },
            leaders: LeaderSettings::default(),
            transport: TransportKind::default(),
            bind: SocketAddr::from(([127, 0, 0, 1], 0)),
            fallback_binds: Vec::new(),
            seeds: Vec::new(),
            advertised: Vec::new(),
            via: Vec::new(),
            tcp: TcpSettings {
                is_on: true,
                listens: false,
                port: None,
                proxy: None,
                names: Names::default(),
            },
            hints: Vec::new(),
            data_dir: None,
            file_quota: FILE_QUOTA,
            identity: Identity::default(),
            credentials: Credentials::default(),
            open_admission: None,
            user_key: None,
            members_only: false,
            seeds_per_region: 0,
            found: false,
            always_on: false,
            small_room: false,
            relays: RelaySettings::default(),
            invitation: None,
            standing: None,
            secret: None,
            zero_rtt: true,
            insecure: false,
            compression: true,
            rotate_every: transport::ROTATE_EVERY,
            aes_256_only: false,
            profile: Profile::default(),
            clock: WallClock::system(),
            random_seed: None,
            former: Former::default(),
        }
    }

    /// Adds a seed (`host:port`), which the node dials until it answers. The node starts even if no
    /// seed can be reached.
    #[expect(clippy::needless_pass_by_value, reason = "a caller has an address or a literal")]
    pub fn seed(mut self, seed: impl ToString) -> Self {
        self.seeds.push(seed.to_string());
        self
    }

    /// Adds several seeds.
    pub fn seeds(mut self, seeds: impl IntoIterator<Item = impl ToString>) -> Self {
        self.seeds.extend(seeds.into_iter().map(|seed| seed.to_string()));
        self
    }

    /// Sets the folder for the key, the membership and the node's own records, which is created if
    /// it does not exist. Only one node at a time can use it. If it holds a membership, that
    /// determines the mesh, and the node starts again without an invitation or a seed.
    pub fn data_dir(mut self, folder: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(folder.into());
        self
    }

    /// Sets the address to listen on; port 0 selects a free port. Beyond loopback, the node has to
    /// be a member: see [`MeshBuilder::found`] and [`MeshBuilder::invitation`].
    pub fn bind(mut self, address: impl Into<SocketAddr>) -> Self {
        self.bind = address.into();
        self.fallback_binds.clear();
        self
    }

    /// Adds an address at which other nodes dial this one, at most four. Without any, these are the
    /// address that the node listens on or those of the machine, which the node follows when they
    /// change.
    pub fn advertise(mut self, address: impl Into<SocketAddr>) -> Self {
        self.config.addresses.push(address.into());
        self
    }

    /// Does the same as [`MeshBuilder::advertise`] for a name, or for an address without a port.
    /// The default port is the one on which the node listens. A name is looked up at the start and
    /// every 30 seconds, and is a part of [`Mesh::invitation_line`].
    pub fn advertise_host(mut self, host: Host) -> Self {
        self.advertised.push(host);
        self
    }

    /// Adds hosts at which the node looks for its mesh: when it joins, besides the addresses of the
    /// invitation, and later while it misses members. The default port is that of the invitation,
    /// or else 9000.
    pub fn via(mut self, hosts: impl IntoIterator<Item = Host>) -> Self {
        self.via.extend(hosts);
        self
    }

    /// Sets the name of the node, with which people find it: see [`Mesh::find_node`]. It has up to
    /// 64 letters, digits, `-`, `_` and `.` (default: "node").
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.config.name = name.into();
        self
    }

    /// Sets whether the node is meant to run all the time, like a server and unlike a laptop
    /// (default: false). Such members are preferred as voters. Only the founder or an admin takes
    /// the votes of a working majority in this way.
    pub const fn always_on(mut self, always_on: bool) -> Self {
        self.always_on = always_on;
        self
    }

    /// Limits each member to 16,384 values of up to 1 KiB and 256 larger ones, so that a hostile
    /// one costs this node 36 MiB in each scope and not 380 MiB. All members need the same setting.
    pub const fn small_room(mut self, is_small: bool) -> Self {
        self.small_room = is_small;
        self
    }

    /// Sets the region of the node: see [`Mesh::region`].
    pub fn region(mut self, region: impl Into<String>) -> Self {
        self.config.region = region.into();
        self
    }

    /// Founds a mesh, unless the data folder holds a membership. The operator's key is created in
    /// the file `operator.key` of the data folder. Keep a copy of it: only this key and the admins
    /// that it appoints can add inviters and exclude nodes.
    pub fn found(mut self) -> Self {
        self.found = true;
        self
    }

    /// Joins the mesh of `invitation`, unless the data folder holds a membership of it.
    /// [`MeshBuilder::join`] then returns when the node is a member and has the records of the
    /// mesh. It also waits for those of its region that peers have announced by then. After five
    /// seconds it returns in any case, and the rest arrives in the background.
    ///
    /// A node that is a member already looks for the others at the addresses of the invitation,
    /// and becomes an admin if the invitation says so. If the inviter does not answer at once, the
    /// node also waits to be dialled: see [`Mesh::dial_invited`].
    pub fn invitation(mut self, invitation: Invitation) -> Self {
        self.invitation = Some(invitation);
        self
    }
}

/// # Advanced settings
impl MeshBuilder {
    /// Changes settings of the protocol, and keeps all others. All nodes of a mesh need the same
    /// [`Config::genesis`].
    ///
    /// ```
    /// use knhk_mesh::Mesh;
    /// use knhk_mesh::config::Mode;
    ///
    /// let builder = Mesh::builder().name("ada").configure(|config| {
    ///     config.fanout = 5;
    ///     config.zone = "eu-west-1a".into();
    ///     config.mode = Mode::ReadOnly;
    /// });
    /// ```
    pub fn configure(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.config);
        self
    }

    /// Sets the timeouts of the voters, and their number in the node's region.
    #[cfg(feature = "queues")]
    pub fn leaders(mut self, settings: LeaderSettings) -> Self {
        self.leaders = settings;
        self
    }

    /// Sets the key of the node.
    pub fn identity(mut self, identity: Identity) -> Self {
        self.identity = identity;
        self
    }

    /// Sets what proves that the node is admitted, in place of the membership in its data folder.
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.credentials = credentials;
        self
    }

    /// Sets whether a node without a membership admits the nodes of every user of the machine, who
    /// can then read and change all data. Both ends of such a link need this.
    ///
    /// By default it does so only beyond loopback, which needs [`MeshBuilder::insecure`], and while
    /// its mesh is being upgraded from release 0.1.6. With `false`, it never does.
    pub const fn open_admission(mut self, is_open: bool) -> Self {
        self.open_admission = Some(is_open);
        self
    }

    /// Sets the key of the node's user in place of the one in the home folder, for tests.
    #[doc(hidden)]
    pub fn user_key(mut self, key: UserKey) -> Self {
        self.user_key = Some(key);
        self
    }

    /// Sets the transport of the links.
    pub fn transport(mut self, transport: TransportKind) -> Self {
        self.transport = transport;
        self
    }

    /// Allows open admission and plaintext beyond loopback.
    pub fn insecure(mut self, insecure: bool) -> Self {
        self.insecure = insecure;
        self
    }

    /// Sets whether the node carries the packets of members that do not reach each other (default:
    /// yes). It cannot read them. With [`Profile::Lean`], a node neither relays nor uses relays.
    pub const fn relay(mut self, relay: bool) -> Self {
        self.relays.serves = relay;
        self
    }

    /// Sets how many bytes files may take in the data folder (default: [`FILE_QUOTA`]). Copies for
    /// other members take at most nine tenths of them.
    pub const fn file_quota(mut self, bytes: u64) -> Self {
        self.file_quota = bytes;
        self
    }

    /// Sets how many bytes a second the node relays for each member, at least 32 KiB (default:
    /// [`transport::RELAY_BUDGET`]).
    pub const fn relay_budget(mut self, bytes: u64) -> Self {
        self.relays.bytes_per_second = bytes;
        self
    }

    /// Sets whether the links of this node may pass through other members (default: yes).
    pub const fn use_relays(mut self, use_relays: bool) -> Self {
        self.relays.uses_relays = use_relays;
        self
    }

    /// Sets whether links use TCP where UDP does not get through. By default the node only dials,
    /// because its program may need the port. With `true`, it also listens on the TCP port with the
    /// number of its UDP port, and starts even if that is taken: see [`Mesh::tcp`]. With
    /// [`Profile::Lean`], a node has no TCP.
    pub const fn tcp(mut self, is_on: bool) -> Self {
        self.tcp.is_on = is_on;
        self.tcp.listens = is_on;
        self
    }

    /// Sets a further TCP port, on which the node listens and which it announces, such as 443 for
    /// members behind a strict firewall. 0 means none.
    pub fn tcp_port(mut self, port: u16) -> Self {
        self.tcp.port = Some(port).filter(|port| *port != 0);
        self
    }

    /// Sets the proxy for TCP (default: none). [`Proxy::from_environment`] reads `HTTPS_PROXY`.
    pub fn proxy(mut self, proxy: Option<Proxy>) -> Self {
        self.tcp.proxy = proxy;
        self
    }

    /// Sets whether known peers get a digest as early data (0-RTT; default: yes).
    pub fn zero_rtt(mut self, zero_rtt: bool) -> Self {
        self.zero_rtt = zero_rtt;
        self
    }

    /// Sets whether batches are compressed if that makes them smaller (default: yes).
    pub fn compression(mut self, compression: bool) -> Self {
        self.compression = compression;
        self
    }

    /// Sets the age at which the TLS key is renewed, +-10 % (default: 24 hours). The key stays
    /// valid for twice as long.
    pub fn rotate_every(mut self, age: Duration) -> Self {
        self.rotate_every = age;
        self
    }

    /// Sets whether TLS is restricted to AES-256-GCM. The first packets of QUIC always use AES-128
    /// (RFC 9001, section 5.2).
    pub fn aes_256_only(mut self, only: bool) -> Self {
        self.aes_256_only = only;
        self
    }

    /// Sets how much memory a connection uses at rest: [`Profile::Lean`] is for many nodes in one
    /// process.
    pub fn profile(mut self, profile: Profile) -> Self {
        self.profile = profile;
        self
    }

    /// Sets the wall clock of the node, for tests.
    pub fn clock(mut self, clock: WallClock) -> Self {
        self.clock = clock;
        self
    }

    /// Fixes the random choices of the node, for tests.
    pub fn random_seed(mut self, seed: u64) -> Self {
        self.random_seed = Some(seed);
        self
    }

    /// Checks the settings before anything is created or bound.
    pub(crate) fn check(&self) -> Result<(), JoinError> {
        self.config.check()?;
        self.leaders.check()?;
        let advertised = self.config.addresses.len() + self.advertised.len();
        if advertised > PeerInfo::MAX_ADDRESSES {
            let (key, value) = ("node.advertise (addresses)", advertised.to_string());
            return Err(OutOfRange { key, value, allowed: "0-4" }.into());
        }
        if self.relays.bytes_per_second < transport::MIN_RELAY_BUDGET {
            let value = self.relays.bytes_per_second.to_string();
            return Err(
                OutOfRange { key: "reach.relay_budget", value, allowed: "32768 or more" }.into()
            );
        }
        self.seeds.iter().try_for_each(|seed| seeds::check(seed))?;
        if matches!(self.transport, TransportKind::Memory(_)) {
            return Ok(());
        }
        let clear = matches!(self.transport, TransportKind::Tcp);
        check_exposure(self.bind, !self.is_member()?, clear, self.insecure)?;
        Ok(())
    }

    /// Whether the node is a member of a mesh with passes or certificates, or becomes one.
    fn is_member(&self) -> Result<bool, JoinError> {
        let enters = self.invitation.is_some() || self.standing.is_some() || self.secret.is_some();
        if self.found || enters || self.members_only || self.former.restricts() {
            return Ok(true);
        }
        let kept = self.data_dir.as_ref().map(Membership::read).transpose()?.flatten();
        Ok(kept.is_some() || !matches!(self.credentials, Credentials::None))
    }

    /// The settings of the transport of this node in `mesh`.
    pub(crate) fn transport_settings(&self, keypair: &Arc<Keypair>, mesh: MeshId) -> Settings {
        Settings {
            credentials: self.credentials.clone(),
            admission_key: self.config.genesis.admission_key,
            folder: self.data_dir.clone(),
            clock: self.clock.clone(),
            zero_rtt: self.zero_rtt && self.profile == Profile::Normal,
            bind: self.bind,
            // `check` has found out whether the node may listen there, and the transport does not
            // know that a list of members or tokens restrict it.
            insecure: self.insecure || self.former.restricts(),
            compression: self.compression,
            rotate_every: self.rotate_every,
            aes_256_only: self.aes_256_only,
            read_rate: Some(self.config.rate_limit_per_peer.saturating_mul(READ_AHEAD)),
            max_links: self.config.most_links(),
            network: match &self.transport {
                TransportKind::QuicOver(network) => Some(network.clone()),
                _ => None,
            },
            ..Settings::new(Arc::clone(keypair), mesh, self.profile)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(builder: &MeshBuilder) -> String {
        builder.check().err().map(|e| e.to_string()).unwrap_or_default()
    }

    #[test]
    fn settings_that_would_admit_everybody_are_refused_with_a_remedy() {
        let outside = || MeshBuilder::new().bind(([0, 0, 0, 0], 9000));
        assert!(refused(&outside()).contains("knhk-mesh join"));
        assert_eq!(refused(&outside().insecure(true)), "");
        assert_eq!(refused(&outside().found()), "");
        assert!(refused(&outside().found().transport(TransportKind::Tcp)).contains("use quic"));
        assert_eq!(refused(&MeshBuilder::new().bind(([127, 9, 9, 9], 9000))), "");
    }

    #[test]
    fn a_setting_out_of_range_is_named() {
        let without_fanout = MeshBuilder::new().configure(|config| config.fanout = 0);
        assert!(refused(&without_fanout).contains("gossip.fanout"));
        for seed in ["10.0.0.5", ":9000", "host:http", ""] {
            assert!(refused(&MeshBuilder::new().seed(seed)).contains("host:port"), "{seed}");
        }
        assert_eq!(refused(&MeshBuilder::new().seed("[::1]:9000").seed("seed.example:1")), "");
    }
}
