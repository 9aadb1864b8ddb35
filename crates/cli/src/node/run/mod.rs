//! Runs one node until a signal ends it: `run` as a service, `up` and `join` for a person.
//!
//! ```text
//!   load ─> check ─> control socket ─> join ─> ready ─┬─ SIGHUP: load, compare, apply
//!                                                     ├─ seeds, members: log
//!                                                     └─ SIGTERM, SIGINT: close; twice: exit
//! ```

mod changes;
pub(crate) mod entry;
mod join_progress;
pub(super) mod joined;
mod notify;
mod options;
mod problems;
pub(crate) mod start;
mod state;
mod warnings;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use knhk_mesh::config_file::{NodeConfig, Note, Origin};
use knhk_mesh::data_folder::{self, Verdict};
use knhk_mesh::identity::NodeId;
use knhk_mesh::storage::Health;
use knhk_mesh::transport::{BindError, DialError};
use knhk_mesh::{LeaveError, LeftBehind, Mesh, Problem};
use knhk_mesh_core::node::Phase;
use knhk_mesh_gateway::Nodes;
use tokio::signal::unix::{Signal, SignalKind};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::control::running::{self, Kind};
use crate::control::{former_member, socket};
use crate::failure::{Failure, exit};
use crate::node::config::{NodeFlags, placement};
use crate::node::fixed_access::{self, FixedAccess};
use crate::node::log::{LibraryEvents, LineLimit, Log, LogFormat, text};
use crate::node::node_yaml;
use crate::node::probes::Probes;
use crate::node::service::marking;
use crate::node::serving::Serving;
use crate::node::telemetry::{Export, TelemetryFlags};
use crate::node::up::Greeter;
use crate::node::up::invitation::{self, Given};
use crate::node::up::warnings::about_reach;
use crate::output;
use crate::process::{StopSignals, block_on_node_runtime, listen, spawn_blocking};
use crate::s3::Schedule;
pub(crate) use entry::Entry;
use join_progress::JoinProgress;
use options::has_own_port;
pub(crate) use options::load;

/// How long the node may send its last data to its peers, before it begins to stop.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// A handover that fails sooner is tried once more, because a link may have returned meanwhile.
const RETRY_HANDOVER_WITHIN: Duration = Duration::from_secs(7);
/// How long the node may take to stop. A voter first hands its votes over to other members.
pub(crate) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the process lingers after its node has left, to deliver the answer to `leave`.
const LEAVE_LINGER: Duration = Duration::from_millis(250);

/// Options of `run`.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Run {
    /// The configuration [default: $KNHK_MESH_CONFIG, else defaults]
    #[arg(short, long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// What `up` is going to write into that file, which is read in its place.
    #[arg(skip)]
    pub(crate) text: Option<String>,
    /// Nodes to connect to first, separated by commas
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) seeds: Option<String>,
    /// Socket for commands [default: $KNHK_MESH_CONTROL_SOCKET, else in the data folder]
    #[arg(long, value_name = "PATH")]
    pub(crate) control_socket: Option<PathBuf>,
    /// Format of the log on standard error [default: $KNHK_MESH_LOG, else that of -o]
    #[arg(long, value_enum, value_name = "FORM")]
    pub(crate) log: Option<LogFormat>,
    /// Warn if the node listens only on loopback; for the image's command
    #[arg(long, hide = true)]
    pub(crate) in_container: bool,
    /// Start no node, and wait for a signal; for the chart's `maintenance`
    #[arg(long, hide = true)]
    pub(crate) idle: bool,
    #[command(flatten)]
    pub(crate) telemetry: TelemetryFlags,
    #[command(flatten)]
    pub(crate) node: NodeFlags,
}

/// Runs `run`.
pub(crate) fn run(run: &Run, json: bool) -> ExitCode {
    let log = Log::new(run.log, json);
    let json = log.as_ref().map_or(json, |log| log.is_json());
    let result = log.and_then(|log| {
        if run.idle {
            return block_on_node_runtime(idle(log));
        }
        let line = invitation::from_environment()?;
        let mut run = run.clone();
        node_yaml::refuse_if_damaged(run.config.as_deref())?;
        let config = load(&run)?;
        let log = Log::new(run.log_format(&config), json)?;
        let entry = choose_entry(line, &mut run, &config)?;
        let folder = config.node.data_dir.or_else(|| run.node.data_dir.clone().map(Into::into));
        block_on_node_runtime(serve(&run, log, &entry, None)).map_err(|why| match &folder {
            Some(folder) => super::disk::explain(why, folder),
            None => why,
        })
    });
    result.unwrap_or_else(|failure| output::failed(&failure, json))
}

/// Keeps a container running that has no other program, so that commands can use its volume.
async fn idle(log: Log) -> Result<ExitCode, Failure> {
    let mut signals = StopSignals::listen()?;
    log.warn("no node runs, because of --idle", &[]);
    Ok(next_signal(&mut signals).await.exit_code())
}

/// How the node is admitted. If it needs a data folder for that and has none, `run` gets one.
fn choose_entry(line: Option<Given>, run: &mut Run, config: &NodeConfig) -> Result<Entry, Failure> {
    let entry = match line {
        Some(given) if config.secret_file.is_none() => Entry::by(given, run, config),
        _ => Entry::of_files(run, config)?.unwrap_or(Entry::Member),
    };
    let needs_folder = start::needs_pass(config) || matches!(entry, Entry::Secret(_));
    if config.node.data_dir.is_none() && needs_folder {
        // `join` without a flag has put the membership there.
        let folder = socket::default_data_dir();
        run.node.data_dir = folder.map(|folder| folder.display().to_string());
    }
    Ok(entry)
}

/// Makes the checks of `run -c file` that come before the start of the node, and changes nothing.
pub(crate) fn check(file: &Path, flags: &NodeFlags) -> Result<(), Failure> {
    let mut run = Run { config: Some(file.into()), node: flags.clone(), ..Run::default() };
    let config = load(&run)?;
    config.check_runnable().map_err(|why| start::not_runnable(&why))?;
    let entry = choose_entry(invitation::from_environment()?, &mut run, &config)?;
    start::check_entry(&load(&run)?, &entry)
}

/// The port that the image exposes does not lead to the local mesh that the defaults start.
fn warn_of_loopback(log: Log, run: &Run, mesh: &Mesh) {
    if run.in_container && mesh.local_addr().ip().is_loopback() {
        let help = "a member listens on all interfaces: start the container with a new volume and \
                    KNHK_MESH_INVITATION to join a mesh, or with the command `up` to found one";
        log.warn("this node listens only inside its container", &[("help", help.into())]);
    }
}

/// Runs a node until a signal ends it.
pub(crate) async fn serve(
    run: &Run,
    log: Log,
    entry: &Entry,
    greeter: Option<Greeter>,
) -> Result<ExitCode, Failure> {
    let mut library_events = LibraryEvents::collect(log);
    let config = load(run)?;
    config.check_runnable().map_err(|why| start::not_runnable(&why))?;
    let socket = socket::Socket::open(run.socket(&config), Kind::Node)?;
    let fixed = FixedAccess::open(&config).await?;
    let mut signals = StopSignals::listen()?;
    // `up` installs no SIGHUP handler, so closing its terminal stops the node, except under
    // `nohup`.
    let reloads = greeter.is_none().then(|| listen(SignalKind::hangup()));
    let mut reloads = reloads.transpose()?;
    let any_port = greeter.is_some() && !has_own_port(&config);
    start::check_entry(&config, entry)?;
    let export = Export::start(&config, log, !log.is_interactive()).await?;
    let probes = Probes::open(&config, export.metrics()).await?;
    let progress = JoinProgress::new(&config, &socket, &export, log);
    let joining =
        start::until_joined(&config, entry, any_port, greeter.is_none().then_some(progress));
    let mesh = tokio::select! {
        mesh = joining => mesh?,
        reason = next_signal(&mut signals) => {
            // Removing it could wait for a stalled disk. The next start replaces it.
            std::mem::forget(socket);
            return Ok(reason.exit_code());
        }
    };
    export.observe(&mesh).await;
    let data_dir = config.node.data_dir.as_deref();
    let served = super::serving::served(Nodes::new(vec![mesh.clone()]), None);
    let serving = Serving::start(socket, served, data_dir, fixed, log).await?;
    mesh.background().include(&serving.background);
    // Before the node is ready: afterwards, a stalled disk must not block the signal handlers.
    former_member::set_handover_failure(config.node.data_dir.as_deref(), None).await;
    match greeter {
        Some(greeter) => {
            greeter.greet(&mesh, &config, serving.page()).await?;
            // The greeting is not in the log, which has to show each start.
            log_ready(log, &mesh, &config, &serving);
        }
        None => {
            let marked = marking::note_run(run, &config);
            log_ready(log, &mesh, &config, &serving);
            about_reach(&mesh).await.iter().for_each(|warning| log.warn(warning, &[]));
            marked.unwrap_or_else(|why| log.warn(&why.to_string(), &[]));
        }
    }
    // Programs expect `ready` as the first event.
    library_events.begin_writing();
    warn_of_variables(log, &config, &export);
    warn_of_files(log, &config, &mesh);
    warn_of_former_keys(log, &config);
    warn_of_loopback(log, run, &mesh);
    probes.node_runs(&mesh);
    notify::notify("READY=1");
    let mut service = Service::new(run, log, mesh, config);
    // A signal ends the process even if the service is waiting.
    let reason = tokio::select! {
        reason = next_signal(&mut signals) => reason,
        reason = service.run(&mut reloads) => reason,
    };
    probes.node_stops();
    notify::notify("STOPPING=1");
    if reason == StopReason::Left {
        // The answer to `leave` is still on its way.
        tokio::time::sleep(LEAVE_LINGER).await;
    } else if log.is_interactive() && !service.mesh.is_ephemeral().await.unwrap_or(false) {
        let flag = running::selecting_flag(serving.path());
        log.say(&format!("stopping; `knhk-mesh up{flag}` starts the node again"));
    }
    log.info("stopping", &[("signal", text(&reason.name()))]);
    let stopped = tokio::select! {
        stopped = service.close(serving) => stopped,
        _ = next_signal(&mut signals) => return Ok(ExitCode::from(exit::INTERRUPTED)),
    };
    export.stop().await;
    log_stopped(log, stopped);
    Ok(reason.exit_code_after(service.has_only_copy))
}

fn log_stopped(log: Log, is_complete: bool) {
    if is_complete {
        log.info("stopped", &[]);
    } else {
        log.warn(
            "stopped before everything was sent and stored",
            &[("waited_s", SHUTDOWN_TIMEOUT.as_secs().into())],
        );
    }
}

fn log_ready(log: Log, mesh: &Mesh, config: &NodeConfig, serving: &Serving) {
    let fields = [
        ("node", text(&mesh.node_id())),
        ("address", text(&mesh.local_addr())),
        ("mesh", text(&config.mesh.name)),
        ("mesh_id", text(&mesh.mesh_id())),
        ("control_socket", text(&serving.path().display())),
        ("http", serving.access.as_ref().map(|access| &*access.address).into()),
    ];
    log.info("ready", &fields);
}

/// Warns of `KNHK_MESH_*` variables that set no key, since they may be mistyped. The exporter warns
/// of `OTEL_*` variables.
fn warn_of_variables(log: Log, config: &NodeConfig, export: &Export) {
    export.begin_log();
    let stray = |note: Note| match (note.path, note.origin) {
        (None, Origin::Environment(name)) => Some(name),
        _ => None,
    };
    let names: Vec<String> = config.notes().into_iter().filter_map(stray).collect();
    if !names.is_empty() {
        log.warn("environment variables match no configuration key", &[("names", names.into())]);
    }
}

fn warn_of_former_keys(log: Log, config: &NodeConfig) {
    for Note { path, message, .. } in config.replaced() {
        log.warn(
            "a configuration key of the prototype",
            &[("key", path.into()), ("help", message.into())],
        );
    }
}

/// Logs the saved zone and the damaged files without which the node has started.
fn warn_of_files(log: Log, config: &NodeConfig, mesh: &Mesh) {
    fixed_access::warn_if_public(log, config);
    if let Some(zone) = placement::dropped_zone(config) {
        let help = "list it in `regions[].zones`, or give a zone with --zone";
        log.warn(
            "this node runs without its zone",
            &[("zone", zone.into()), ("help", help.into())],
        );
    }

    let Some(folder) = &config.node.data_dir else { return };
    let found = data_folder::examine(folder, None, mesh.mesh_id());
    for found in found.iter().filter(|found| found.verdict == Verdict::Mended) {
        log.warn(&found.problem, &[]);
    }
}

/// Why the node stops.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StopReason {
    Terminated,
    Interrupted,
    /// The node stopped by itself.
    Stopped,
    /// Another process uses its key.
    KeyInUse,
    /// It has left the mesh.
    Left,
}

impl StopReason {
    fn name(self) -> &'static str {
        match self {
            StopReason::Terminated => "SIGTERM",
            StopReason::Interrupted => "SIGINT",
            StopReason::Stopped | StopReason::KeyInUse | StopReason::Left => "none",
        }
    }

    /// The exit code after the shutdown, which has failed if the node still `has_only_copy`.
    fn exit_code_after(self, has_only_copy: bool) -> ExitCode {
        if has_only_copy && self == StopReason::Terminated {
            return ExitCode::FAILURE;
        }
        self.exit_code()
    }

    fn exit_code(self) -> ExitCode {
        match self {
            StopReason::Terminated | StopReason::Left => ExitCode::SUCCESS,
            StopReason::Interrupted => ExitCode::from(exit::INTERRUPTED),
            StopReason::Stopped => ExitCode::FAILURE,
            StopReason::KeyInUse => ExitCode::from(exit::KEY_IN_USE),
        }
    }
}

async fn next_signal(signals: &mut StopSignals) -> StopReason {
    let is_sigterm = signals.next().await == SignalKind::terminate();
    if is_sigterm { StopReason::Terminated } else { StopReason::Interrupted }
}

/// The running node, and what was logged about it.
struct Service<'a> {
    run: &'a Run,
    log: Log,
    mesh: Mesh,
    /// The configuration at the start.
    started: NodeConfig,
    /// The configuration after the last reload.
    current: NodeConfig,
    /// The last logged result of each seed, and when it was logged.
    seeds_logged: HashMap<String, (Option<DialError>, Instant)>,
    /// The last logged numbers of members and links.
    counts: (usize, usize),
    counts_limit: LineLimit,
    /// The connected nodes and their names, if a person is told of them.
    here: BTreeMap<NodeId, String>,
    phase: Phase,
    storage: Health,
    /// The last logged problem of the file with other nodes' records.
    others: Option<String>,
    problems: problems::Problems,
    warnings: warnings::Warnings,
    backups: Schedule,
    /// Whether the node was retired; `None` before the first check.
    is_retired: Option<bool>,
    /// Whether the node is ephemeral, and stops with data that no permanent member has confirmed.
    has_only_copy: bool,
}

impl<'a> Service<'a> {
    fn new(run: &'a Run, log: Log, mesh: Mesh, config: NodeConfig) -> Self {
        let started = config.clone();
        let current = config;
        let backups = Schedule::start(&mesh, &started);
        Service {
            run,
            log,
            mesh,
            started,
            current,
            seeds_logged: HashMap::new(),
            counts: (1, 0),
            counts_limit: LineLimit::default(),
            here: BTreeMap::new(),
            phase: Phase::Ready,
            storage: Health::Good,
            others: None,
            problems: problems::Problems::default(),
            warnings: warnings::Warnings::default(),
            backups,
            is_retired: None,
            has_only_copy: false,
        }
    }

    /// Logs changes and reloads the configuration, until the node stops by itself.
    async fn run(&mut self, reloads: &mut Option<Signal>) -> StopReason {
        let (sender, mut states) = mpsc::channel(1);
        let following = state::follow(self.mesh.clone(), self.log.is_interactive(), sender);
        // The task ends when the set is dropped.
        let mut tasks = JoinSet::new();
        tasks.spawn(self.mesh.background().watch("log of changes", following));

        loop {
            tokio::select! {
                Some(()) = async { reloads.as_mut()?.recv().await } => {
                    self.reload();
                    self.reload_certificates().await;
                }
                state = states.recv() => {
                    let Some(state) = state else {
                        let has_left = self.mesh.has_left();
                        return if has_left { StopReason::Left } else { StopReason::Stopped };
                    };
                    self.log_changes(&state).await;
                    if state.has_yielded {
                        return StopReason::KeyInUse;
                    }
                }
            }
        }
    }

    /// Reads the configuration again. An invalid one changes nothing.
    fn reload(&mut self) {
        notify::send_reloading();
        match load(self.run) {
            Err(refused) => {
                self.log.warn(
                    "configuration is invalid, keeping the old one",
                    &[("why", text(&refused))],
                );
            }
            Ok(new) => {
                let now = self.current.compare(&new).now;
                let restart = self.started.compare(&new).restart;
                if now.iter().any(|key| key == "bootstrap.seeds") {
                    // A node that has stopped is noticed at the next check.
                    let _ = self.mesh.set_seeds(new.seeds());
                }
                self.current = new;
                self.log.info(
                    "reloaded",
                    &[("applied", now.into()), ("needs_restart", restart.into())],
                );
            }
        }
        notify::notify("READY=1");
    }

    /// Reads the certificate files again, which may have new contents under the same names.
    async fn reload_certificates(&self) {
        if let Err(refused) = self.mesh.reload_certificates().await
            && !matches!(refused, BindError::Stopped(_))
        {
            self.log.warn(
                "certificates are invalid, keeping the old ones",
                &[("why", refused.to_string().into())],
            );
        }
    }

    /// Makes `down` fail, unless the mesh has excluded the node and so wants nothing from it.
    async fn report_failed_handover(&mut self, why: &str) {
        let problems = self.mesh.recent_health().await.map(|it| it.problems).unwrap_or_default();
        if problems.contains(&Problem::Removed) {
            self.has_only_copy = false;
            return self.log.warn("nothing was handed over, because this node was removed", &[]);
        }
        // A refusal may end, so it does not prove a removal.
        let cause = problems.iter().find_map(|it| match it {
            Problem::Refused(_) => Some(format!("A member refuses it; {}", problems::IF_REFUSED)),
            Problem::InviterDenied => {
                Some("Its inviter was denied; join with a new invitation".into())
            }
            _ => None,
        });
        let why = cause.map_or_else(|| why.into(), |cause| format!("{why}. {cause}"));
        let folder = self.started.node.data_dir.as_deref();
        self.log.warn(&why, &[("help", former_member::handover_remedy(folder).into())]);
        former_member::set_handover_failure(folder, Some(&why)).await;
    }

    /// Stops the node, which remains a member unless it is ephemeral. Returns false if the time
    /// ran out.
    async fn close(&mut self, serving: Serving) -> bool {
        let preparing = async {
            self.backups.stop().await;
            // Removing the socket could wait for a stalled disk, so the node stops meanwhile.
            let removal = spawn_blocking(move || drop(serving));
            let closing = self.mesh.begin_closing().await;
            (removal, closing, self.mesh.is_ephemeral().await == Ok(true))
        };
        let Ok((removal, _closing, is_ephemeral)) = timeout(SHUTDOWN_TIMEOUT, preparing).await
        else {
            return false;
        };

        // The handover has its own timeout, so that a slow line cannot turn the stop into a crash.
        let mut failure = None;
        if is_ephemeral {
            failure = self.depart().await.err();
        } else if timeout(HANDOVER_TIMEOUT, self.mesh.flush_before_close()).await.is_err() {
            self.log.warn("no peer has confirmed the last writes of this node", &[]);
        }

        let stopping = async {
            self.stop_node(failure).await;
            let _ = removal.await;
        };
        timeout(SHUTDOWN_TIMEOUT, stopping).await.is_ok()
    }

    /// Leaves the mesh, or says why the node remains a member.
    async fn depart(&mut self) -> Result<(), String> {
        let began = Instant::now();
        let departing = async {
            let first = self.mesh.depart(false).await;
            if first.is_ok() || began.elapsed() >= RETRY_HANDOVER_WITHIN {
                return first;
            }
            self.mesh.depart(false).await
        };
        let outcome = timeout(HANDOVER_TIMEOUT, departing).await;

        match &outcome {
            Ok(Err(why @ LeaveError::WouldLose(handover))) => {
                self.has_only_copy = !LeftBehind::from(&**handover).is_empty();
                Err(why.to_string())
            }
            Err(_) if !self.mesh.has_left() => {
                self.has_only_copy = true;
                Err(format!(
                    "this node has not left, because its handover took more than {} s",
                    HANDOVER_TIMEOUT.as_secs()
                ))
            }
            _ => Ok(()),
        }
    }

    async fn stop_node(&mut self, handover_failure: Option<String>) {
        // `down` reads the record of a failed handover once the folder is unlocked, so it is
        // written before the node closes.
        if let Some(why) = handover_failure {
            self.report_failed_handover(&why).await;
        }
        self.mesh.close_as_member().await;
        if self.mesh.has_left() {
            former_member::set_handover_failure(self.started.node.data_dir.as_deref(), None).await;
            former_member::mark(self.started.node.data_dir.as_deref(), true).await;
            match self.log.is_interactive() {
                true => self.log.say("this machine has left the mesh"),
                false => self.log.info("left the mesh", &[]),
            }
        }
    }
}
