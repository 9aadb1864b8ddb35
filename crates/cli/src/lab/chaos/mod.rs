//! `knhk-mesh chaos`: injects faults into a running `knhk-mesh dev`. If several run, the error
//! lists them, and `--pid` selects one.

pub(crate) mod words;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use knhk_mesh_gateway::faults::{InForce, MAX_DELAY_MS, Order, Whom};
use knhk_mesh_gateway::operations::{GetFaults, Heal, MakeFault};

use crate::control;
use crate::control::running::{self, Kind, Running};
use crate::control::socket;
use crate::failure::{Code, Failure, Local};
use crate::flags::duration;
use crate::output::stdout;

/// The arguments of `chaos`.
#[derive(Debug, Args)]
pub(crate) struct Chaos {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Stop nodes abruptly, as kill -9 would
    Kill(Kill),
    /// Drop everything between some nodes and all others
    ///
    /// A new partition replaces the previous one.
    Partition(Partition),
    /// Delay or drop what nodes send and receive
    ///
    /// Without node numbers, this applies to all nodes. A new delay replaces the previous one, and
    /// a delay of 0 ends it.
    Delay(Delay),
    /// Make aggregators report doubled numbers
    Lie(Lie),
    /// End all faults, and restart the killed nodes with their keys
    ///
    /// If `dev` has no --data-dir, restarted nodes take their records back from the others.
    Heal(TargetOnly),
    /// Print the active faults
    Show(TargetOnly),
}

/// Selects the `dev` process.
#[derive(Clone, Debug, Args)]
struct Target {
    /// Process id of the `dev`, if several run
    #[arg(long, conflicts_with_all = ["control_socket", "data_dir"])]
    pid: Option<u32>,
    /// Control socket of the `dev` [default: that of the only one]
    #[arg(long, value_name = "PATH")]
    control_socket: Option<PathBuf>,
    /// Data folder of the `dev`, which contains its socket
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Give up after this time, such as 500ms or 2m
    #[arg(long, value_name = "D", value_parser = duration, default_value = "30s")]
    timeout: Duration,
}

#[derive(Debug, Args)]
struct TargetOnly {
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Args)]
#[group(id = "whom", required = true, multiple = false)]
#[group(args = ["nodes", "count", "share", "region"])]
struct Kill {
    /// Nodes, by their numbers in the table of `dev`, their names, or the first characters of
    /// their ids
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// This many random nodes
    #[arg(long, value_name = "K")]
    count: Option<usize>,
    /// This share of the running nodes at random, such as 0.3
    #[arg(long, value_name = "P", value_parser = share)]
    share: Option<f64>,
    /// All nodes of this region
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Args)]
#[group(id = "side", required = true, multiple = false, args = ["nodes", "minority", "region"])]
struct Partition {
    /// Nodes on one side, by their numbers in the table of `dev`, their names, or the first
    /// characters of their ids
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// This many random nodes on one side
    #[arg(long, value_name = "K")]
    minority: Option<usize>,
    /// All nodes of this region on one side
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Drop only what these nodes send; they still receive
    #[arg(long)]
    one_way: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Args)]
struct Delay {
    /// Delay in milliseconds
    #[arg(value_name = "MS", value_parser = millis)]
    ms: u64,
    /// Nodes, by their numbers in the table of `dev`, their names, or the first characters of
    /// their ids
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Delay each datagram by up to this many milliseconds more
    #[arg(long, value_name = "MS", value_parser = millis, default_value_t = 0)]
    jitter: u64,
    /// Share of the datagrams to drop, such as 0.05
    #[arg(long, value_name = "P", value_parser = share, default_value_t = 0.0)]
    loss: f64,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, Args)]
struct Lie {
    /// How many aggregators of each region lie
    #[arg(value_name = "K")]
    aggregators: usize,
    #[command(flatten)]
    target: Target,
}

fn millis(text: &str) -> Result<u64, String> {
    let with_unit = || knhk_mesh::parse_duration(text).ok()?.as_millis().try_into().ok();
    let ms = text.parse().ok().or_else(with_unit).filter(|ms| *ms <= MAX_DELAY_MS);
    ms.ok_or_else(|| format!("must be whole milliseconds up to {MAX_DELAY_MS}, such as 200"))
}

fn share(text: &str) -> Result<f64, String> {
    let share = text.parse().ok().filter(|share| (0.0..=1.0).contains(share));
    share.ok_or_else(|| "must be from 0 to 1, such as 0.3".into())
}

impl Action {
    fn target(&self) -> &Target {
        match self {
            Action::Kill(kill) => &kill.target,
            Action::Partition(partition) => &partition.target,
            Action::Delay(delay) => &delay.target,
            Action::Lie(lie) => &lie.target,
            Action::Heal(args) | Action::Show(args) => &args.target,
        }
    }

    fn order(&self) -> Order {
        match self {
            Action::Kill(kill) => Order::Kill(match (kill.count, kill.share) {
                (Some(count), _) => Whom::Count(count),
                (_, Some(share)) => Whom::Share(share),
                _ => kill.region.clone().map_or(Whom::Nodes(kill.nodes.clone()), Whom::Region),
            }),
            Action::Partition(partition) => Order::Partition {
                whom: match (partition.minority, &partition.region) {
                    (Some(count), _) => Whom::Count(count),
                    (_, Some(region)) => Whom::Region(region.clone()),
                    _ => Whom::Nodes(partition.nodes.clone()),
                },
                one_way: partition.one_way,
            },
            Action::Delay(delay) => Order::Delay {
                ms: delay.ms,
                jitter_ms: delay.jitter,
                loss: delay.loss,
                nodes: delay.nodes.clone(),
            },
            Action::Lie(lie) => Order::Lie(lie.aggregators),
            Action::Heal(_) => Order::Heal,
            Action::Show(_) => Order::Show,
        }
    }
}

/// Runs the command.
pub(crate) async fn run(chaos: Chaos, json: bool) -> Result<(), Failure> {
    let target = chaos.action.target().clone();
    let order = chaos.action.order();
    let limit = target.timeout;
    let reply = tokio::select! {
        reply = tokio::time::timeout(limit, async {
            let socket = find(&target).await?;
            ask(&socket, order).await
        }) => reply,
        _ = tokio::signal::ctrl_c() => return Err(Failure::interrupted()),
    };
    let in_force = reply.unwrap_or_else(|_| {
        let message = format!("no answer within {} s", limit.as_secs_f32());
        let help =
            "run `knhk-mesh chaos show` to see the faults in force, or use a longer --timeout";
        Err(Failure::new(Local::Timeout, &message, help))
    })?;
    if json {
        // A struct of numbers and names always serialises.
        return stdout::print_line(&serde_json::to_string(&in_force).unwrap_or_default());
    }
    stdout::print_line(&words::text(&in_force))?;
    if in_force.partition.is_some() && !in_force.detects {
        stdout::print_line(&"the nodes do not detect partitions: start dev with --detect fast")?;
    }
    if words::any(&in_force) {
        stdout::print_line(&"to end all faults: knhk-mesh chaos heal")
    } else {
        Ok(())
    }
}

async fn ask(socket: &Path, order: Order) -> Result<InForce, Failure> {
    let mut client = control::connect(socket).await?;
    control::release::check(&mut client, socket, knhk_mesh::RELEASE).await?;
    Ok(match order {
        Order::Show => client.call(GetFaults::new()).await?,
        Order::Heal => client.call(Heal::new()).await?,
        fault => client.call(MakeFault::new(fault)).await?,
    })
}

/// The `dev` that the options name, else the only one that runs.
async fn find(target: &Target) -> Result<PathBuf, Failure> {
    if let Some(pid) = target.pid {
        return Ok(Kind::Dev.socket_of(pid));
    }
    if let Some(named) = socket::named(target.control_socket.as_deref(), target.data_dir.as_deref())
    {
        return Ok(named);
    }
    let mut swarms = running::all()?;
    swarms.retain(|one| one.kind == Kind::Dev);
    match swarms.as_slice() {
        [only] => Ok(only.socket.clone()),
        [] => {
            let help = "start `knhk-mesh dev` in another terminal";
            Err(Failure::new(
                Code::Unreachable,
                &"no `knhk-mesh dev` of this user is running",
                help,
            ))
        }
        several => Err(ambiguous(several).await),
    }
}

async fn ambiguous(several: &[Running]) -> Failure {
    let mut found = Vec::new();
    for one in several {
        // A process that ends in this moment is left out.
        let asked = tokio::time::timeout(Duration::from_secs(1), ask(&one.socket, Order::Show));
        if let Ok(Ok(swarm)) = asked.await {
            found.push(swarm);
        }
    }
    let line = |swarm: &InForce| {
        format!("--pid {} ({} nodes over {})", swarm.pid, swarm.agents, swarm.transport)
    };
    let lines: Vec<String> = found.iter().map(line).collect();
    let message = format!("{} `knhk-mesh dev` are running", several.len());
    let swarms = found.iter().map(|swarm| {
        serde_json::json!({
            "pid": swarm.pid, "agents": swarm.agents, "transport": swarm.transport,
        })
    });
    let details = [("swarms".to_owned(), swarms.collect::<serde_json::Value>())];
    Failure::new(Code::Ambiguous, &message, &format!("select one with {}", lines.join(", ")))
        .with_details(details.into_iter().collect())
}
