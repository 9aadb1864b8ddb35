//! The commands that need a running node.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::agents::{Agents, Aggregate, Attach, Detach, Report};
use super::leaders::Leaders;
use super::wake::Wake;
use crate::args::{Of, duration};

/// How long an answer may take without --timeout.
const PATIENCE: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub(crate) enum Ask {
    /// Print the value of a key
    ///
    /// A counter is printed as an integer, and a set with one member a line.
    Get(Get),
    /// List the keys that begin with a prefix: value, last author and age
    List(List),
    /// Set a key to a value
    Set(Set),
    /// Delete the value of a key
    Del(Del),
    /// Add to a counter
    Incr(Incr),
    /// Add a member to a set
    Add(Member),
    /// Remove a member from a set
    Remove(Member),
    /// Print each change of the keys that begin with a prefix, until Ctrl-C
    ///
    /// With --timeout, the command ends after that time, with exit code 4.
    Watch(Watch),
    /// Publish a message on a topic
    Pub(Pub),
    /// Print the messages on a topic, until Ctrl-C
    ///
    /// With --timeout, the command ends after that time, with exit code 4.
    Sub(Sub),
    /// Send a message to one node, or to one agent there
    ///
    /// It arrives once, as soon as the node is there, within seven days. `knhk-mesh sent` shows
    /// what became of it.
    Send(Send),
    /// Print the messages that were sent to this node, or with --as to one agent, and remove them
    ///
    /// Let one command at a time read the messages of an agent, because two print the same ones.
    Inbox(Inbox),
    /// List the last messages that this node sent, and what became of them
    Sent(Plain),
    /// List the agents of the whole mesh
    Agents(Agents),
    /// Attach an agent to this node, or update it, so that others find it: `attach coder`
    ///
    /// Prints its address. It stays until `detach`, or until the node stops. Other commands act in
    /// its name with --as.
    Attach(Attach),
    /// Detach an agent from this node; its messages and claims stay
    Detach(Detach),
    /// Set the number that this node or one of its agents contributes to `aggregate`
    ///
    /// It counts until it is replaced or the node stops.
    Report(Report),
    /// Print the total of what all agents report: `aggregate sum active_tasks`
    ///
    /// Coverage is the share of the reporting nodes that is included. Quantiles are estimates.
    Aggregate(Aggregate),
    /// List the claims that are held or done
    #[command(mut_arg("prefix", |arg| arg.help("Prefix of the names [default: all claims]")))]
    #[command(mut_arg("scope", |arg| arg.help("The claims of the mesh, or those of the region")))]
    Claims(List),
    /// Show the nodes that decide about claims, or replace them if they are gone
    Leaders(Leaders),
    /// List the peers that a node knows
    ///
    /// With --explain, also list the failed, denied, barred and convicted ones, and show how the
    /// reputation of each was made.
    Peers(Peers),
    /// Print the state of a node
    Status(Status),
    /// Print the address of the page that shows the mesh
    ///
    /// It contains the token for HTTP, which is a secret, and works until the node stops.
    Page(Plain),
    /// Print a hash of a node's records, which is equal at nodes with equal records
    Digest(State),
    /// Copy what a running node holds into a new file
    ///
    /// The file has the records of all members, the node's mail, and the claims. With --with-keys,
    /// `knhk-mesh restore` needs no other file of the data folder.
    Backup(Backup),
    /// Print the round-trip time to a linked peer
    Ping(Ping),
    /// Print an invitation, with which other machines join: `knhk-mesh join INVITATION`
    ///
    /// It is a secret. This node has to run when it is used.
    Invite(Invite),
    /// List the nodes that are denied or forgotten
    Denied(Plain),
}

/// Which node, and how long to wait for it.
#[derive(Clone, Debug, Args)]
pub(crate) struct Reach {
    /// Socket of the node [default: $KNHK_MESH_CONTROL_SOCKET, else in the data folder]
    #[arg(long, value_name = "PATH")]
    pub(crate) control_socket: Option<PathBuf>,
    /// Data folder of the node, which contains its socket [default: $KNHK_MESH_DATA_DIR]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Number of the node in `knhk-mesh dev`
    #[arg(long = "node", alias = "agent", value_name = "N", default_value_t = 0)]
    pub(crate) number: usize,
    /// Give up after this time, such as 500ms or 2m [default: 5s]
    #[arg(long, value_name = "D", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
}

impl Reach {
    /// How long an answer may take.
    pub(crate) fn patience(&self) -> Duration {
        self.timeout.unwrap_or(PATIENCE)
    }
}

/// Which scope of which node.
#[derive(Clone, Debug, Args)]
pub(crate) struct State {
    /// The keys and topics of the whole mesh, or those of the node's region
    #[arg(long, value_enum, default_value_t = Of::Mesh)]
    pub(crate) scope: Of,
    #[command(flatten)]
    pub(crate) reach: Reach,
}

#[derive(Debug, Args)]
pub(crate) struct Get {
    /// The key
    pub(crate) key: String,
    /// Type of the value [default: the first in this order that exists]
    #[arg(long = "type", value_enum)]
    pub(crate) kind: Option<Type>,
    #[command(flatten)]
    pub(crate) state: State,
}

/// The types of values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Type {
    /// One value; the newest one wins
    Lww,
    /// Sum of increments
    Counter,
    /// Members of a set
    Set,
    /// All values that were written at the same time
    Multi,
    /// Greatest number offered
    Max,
    /// Least number offered
    Min,
}

impl Type {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Type::Lww => "lww",
            Type::Counter => "counter",
            Type::Set => "set",
            Type::Multi => "multi",
            Type::Max => "max",
            Type::Min => "min",
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// Prefix of the keys [default: all keys]
    pub(crate) prefix: Option<String>,
    #[command(flatten)]
    pub(crate) state: State,
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The key
    pub(crate) key: String,
    /// The value; - reads standard input to its end
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: String,
    /// Stop showing the value after this time, such as 30s
    #[arg(long, value_name = "D", value_parser = duration)]
    pub(crate) ttl: Option<Duration>,
    #[command(flatten)]
    pub(crate) state: State,
}

#[derive(Debug, Args)]
pub(crate) struct Del {
    /// The key
    pub(crate) key: String,
    #[command(flatten)]
    pub(crate) state: State,
}

#[derive(Debug, Args)]
pub(crate) struct Incr {
    /// The counter's key
    pub(crate) key: String,
    /// What to add; may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true, value_parser = whole_number)]
    pub(crate) by: i64,
    #[command(flatten)]
    pub(crate) state: State,
}

fn whole_number(text: &str) -> Result<i64, &'static str> {
    text.parse().map_err(|_| "must be a whole number, such as 5 or -2")
}

#[derive(Debug, Args)]
pub(crate) struct Member {
    /// The set's key
    pub(crate) key: String,
    /// The member; - reads standard input to its end
    #[arg(allow_hyphen_values = true)]
    pub(crate) member: String,
    #[command(flatten)]
    pub(crate) state: State,
}

#[derive(Debug, Args)]
#[command(mut_arg("timeout", |arg| arg.help("End after this time, such as 500ms or 2m")))]
pub(crate) struct Watch {
    /// Prefix of the keys [default: all keys]
    pub(crate) prefix: Option<String>,
    /// Begin with the keys that exist
    #[arg(long)]
    pub(crate) existing: bool,
    /// Exit after this many changes
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u64>,
    #[command(flatten)]
    pub(crate) state: State,
}

#[derive(Debug, Args)]
pub(crate) struct Pub {
    /// The topic, such as build/done
    pub(crate) topic: String,
    /// The message; - reads standard input to its end
    #[arg(allow_negative_numbers = true, default_value = "-")]
    pub(crate) text: String,
    #[command(flatten)]
    pub(crate) state: State,
}

#[derive(Debug, Args)]
#[command(mut_arg("timeout", |arg| arg.help("End after this time, such as 500ms or 2m")))]
pub(crate) struct Sub {
    /// The topic; a final * stands for any text: 'build/*'
    pub(crate) topic: String,
    /// Begin with the messages of this time that the node keeps, such as 10m
    #[arg(long, value_name = "D", value_parser = duration)]
    pub(crate) since: Option<Duration>,
    /// Exit after this many messages
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u64>,
    #[command(flatten)]
    pub(crate) state: State,
}

#[derive(Debug, Args)]
pub(crate) struct Send {
    /// Name or id of the node, nearest: or nearest:REGION; or agent@node
    #[arg(value_name = "NAME")]
    pub(crate) address: String,
    /// The message; - reads standard input to its end
    #[arg(allow_negative_numbers = true, default_value = "-")]
    pub(crate) text: String,
    /// The agent that sends it [default: the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    pub(crate) as_agent: Option<String>,
    #[command(flatten)]
    pub(crate) reach: Reach,
}

#[derive(Debug, Args)]
#[command(mut_arg("timeout", |arg| {
    arg.help("Give up after this time, such as 500ms or 2m [default: 5s; while waiting, never]")
}))]
pub(crate) struct Inbox {
    /// Wait until there is a message
    #[arg(long)]
    pub(crate) wait: bool,
    /// The messages to this agent, without @node [default: those to the node itself]
    #[arg(long = "as", value_name = "AGENT")]
    pub(crate) as_agent: Option<String>,
    /// Leave the messages in the inbox, and print only the first 256 KiB
    #[arg(long)]
    pub(crate) keep: bool,
    #[command(flatten)]
    pub(crate) wake: Wake,
    #[command(flatten)]
    pub(crate) reach: Reach,
}

#[derive(Debug, Args)]
pub(crate) struct Plain {
    #[command(flatten)]
    pub(crate) reach: Reach,
}

#[derive(Debug, Args)]
pub(crate) struct Peers {
    /// Show how the reputation of each peer was made
    #[arg(long)]
    pub(crate) explain: bool,
    #[command(flatten)]
    pub(crate) reach: Reach,
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Also show the quotas, when the pass ends, how far the peers are, and which gossip prefers
    #[arg(long)]
    pub(crate) explain: bool,
    /// Exit with code 1 if there is a problem
    #[arg(long)]
    pub(crate) check: bool,
    #[command(flatten)]
    pub(crate) reach: Reach,
}

#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// The new file; an existing one is not overwritten
    pub(crate) file: PathBuf,
    /// Add the node's key, its membership, the operator's key and node.yaml. The file is then a
    /// secret
    #[arg(long)]
    pub(crate) with_keys: bool,
    #[command(flatten)]
    pub(crate) reach: Reach,
}

#[derive(Debug, Args)]
pub(crate) struct Invite {
    /// How many machines can use it [default: any number]
    #[arg(long, value_name = "N")]
    pub(crate) uses: Option<u32>,
    /// How long it can be used, such as 30m or 1h
    #[arg(long, value_name = "D", value_parser = duration, default_value = "24h")]
    pub(crate) within: Duration,
    /// The only region in which the machines become members [default: any]
    #[arg(long, value_name = "NAME")]
    pub(crate) region: Option<String>,
    /// Let the machines invite others, too
    #[arg(long)]
    pub(crate) inviter: bool,
    /// Never let the machines become leaders, which are trusted with claims
    #[arg(long, conflicts_with = "inviter")]
    pub(crate) no_lead: bool,
    /// For short-lived machines: they never count for a quorum, and are gone when they stop
    #[arg(long, conflicts_with = "inviter")]
    pub(crate) ephemeral: bool,
    #[command(flatten)]
    pub(crate) reach: Reach,
}

#[derive(Debug, Args)]
pub(crate) struct Ping {
    /// Name or id of the peer, or the first characters of its id
    pub(crate) node: String,
    #[command(flatten)]
    pub(crate) reach: Reach,
}

impl Ask {
    /// The state that the command is about, if it is about one.
    pub(crate) fn state(&self) -> Option<&State> {
        match self {
            Ask::Get(get) => Some(&get.state),
            Ask::Leaders(leaders) => Some(&leaders.state),
            Ask::List(list) | Ask::Claims(list) => Some(&list.state),
            Ask::Set(set) => Some(&set.state),
            Ask::Del(del) => Some(&del.state),
            Ask::Incr(incr) => Some(&incr.state),
            Ask::Add(member) | Ask::Remove(member) => Some(&member.state),
            Ask::Watch(watch) => Some(&watch.state),
            Ask::Pub(publish) => Some(&publish.state),
            Ask::Sub(subscribe) => Some(&subscribe.state),
            Ask::Digest(state) => Some(state),
            _ => None,
        }
    }

    pub(crate) fn reach(&self) -> &Reach {
        match self {
            Ask::Get(Get { state, .. })
            | Ask::List(List { state, .. })
            | Ask::Claims(List { state, .. })
            | Ask::Leaders(Leaders { state, .. })
            | Ask::Set(Set { state, .. })
            | Ask::Del(Del { state, .. })
            | Ask::Incr(Incr { state, .. })
            | Ask::Add(Member { state, .. })
            | Ask::Remove(Member { state, .. })
            | Ask::Watch(Watch { state, .. })
            | Ask::Pub(Pub { state, .. })
            | Ask::Sub(Sub { state, .. })
            | Ask::Digest(state) => &state.reach,
            Ask::Agents(Agents { reach, .. })
            | Ask::Attach(Attach { reach, .. })
            | Ask::Detach(Detach { reach, .. })
            | Ask::Report(Report { reach, .. })
            | Ask::Aggregate(Aggregate { reach, .. }) => reach,
            Ask::Peers(peers) => &peers.reach,
            Ask::Status(status) => &status.reach,
            Ask::Send(send) => &send.reach,
            Ask::Inbox(inbox) => &inbox.reach,
            Ask::Sent(plain) | Ask::Page(plain) | Ask::Denied(plain) => &plain.reach,
            Ask::Backup(backup) => &backup.reach,
            Ask::Ping(ping) => &ping.reach,
            Ask::Invite(invite) => &invite.reach,
        }
    }
}
