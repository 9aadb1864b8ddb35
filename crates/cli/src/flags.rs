//! The flags and values that several commands share.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use knhk_mesh::identity::Scope;
use knhk_mesh::{InvalidRight, Rights};

/// The help text of `--scope` in `task` and `work`.
pub(crate) const QUEUE_SCOPE: &str = "The queues of the whole mesh, or those of the region";

/// How long an answer may take without --timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// How results are printed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Output {
    /// For people
    Text,
    /// One JSON object
    Json,
}

/// The value of `--scope`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum ScopeFlag {
    /// The whole mesh
    Mesh,
    /// The region of the node
    Region,
}

impl From<ScopeFlag> for Scope {
    fn from(flag: ScopeFlag) -> Self {
        match flag {
            ScopeFlag::Mesh => Scope::Mesh,
            ScopeFlag::Region => Scope::Region,
        }
    }
}

/// Which node, and how long to wait for it.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ConnectionFlags {
    /// Socket of the node [default: $KNHK_MESH_CONTROL_SOCKET, else in the data folder]
    #[arg(long, value_name = "PATH")]
    pub(crate) control_socket: Option<PathBuf>,
    /// Data folder of the node, which contains its socket [default: $KNHK_MESH_DATA_DIR]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Number of the node in `knhk-mesh dev`
    #[arg(long = "node", value_name = "N", default_value_t = 0)]
    pub(crate) number: usize,
    /// Give up after this time, such as 500ms or 2m [default: 5s]
    #[arg(long, value_name = "D", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
}

impl ConnectionFlags {
    /// How long an answer may take.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }
}

/// The rights of an agent.
#[derive(Clone, Debug, Args)]
pub(crate) struct AgentRights {
    /// A right of the agent, such as 'write:notes/*'; can be repeated. The verbs are read, write,
    /// pub, send, claim, report, add, work, manage and call
    #[arg(long, value_name = "VERB:NAME")]
    pub(crate) allow: Vec<String>,
    /// The rights of a role: reader or worker:QUEUE; can be repeated
    #[arg(long = "role", value_name = "ROLE")]
    pub(crate) roles: Vec<String>,
}

/// The rights of new members.
#[derive(Clone, Debug, Args)]
pub(crate) struct MemberRights {
    /// Give only this right, such as 'write:ci/*'; can be repeated. The verbs are write, pub, send,
    /// claim, report, add, work, manage and call [default: all rights]
    #[arg(long, value_name = "VERB:NAME")]
    pub(crate) allow: Vec<String>,
    /// Give only the rights of a role: reader or worker:QUEUE; can be repeated
    #[arg(long = "role", value_name = "ROLE")]
    pub(crate) roles: Vec<String>,
}

impl MemberRights {
    /// The sum of both lists; all rights if they are empty.
    pub(crate) fn parse(&self) -> Result<Rights, InvalidRight> {
        Rights::parse(&self.allow, &self.roles)
    }
}

/// Which scope of which node.
#[derive(Clone, Debug, Args)]
pub(crate) struct InScope {
    /// The keys and topics of the whole mesh, or those of the node's region
    #[arg(long, value_enum, default_value_t = ScopeFlag::Mesh)]
    pub(crate) scope: ScopeFlag,
    #[command(flatten)]
    pub(crate) connection: ConnectionFlags,
}

/// `500ms`, `1.5h`, `1h30m`, `7d`; a bare number is seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let is_bare = text.trim().chars().all(|c| c.is_ascii_digit() || c == '.');
    let time = knhk_mesh::parse_duration(&format!("{text}{}", if is_bare { "s" } else { "" }));
    let time = time.map_err(|error| error.to_string())?;
    let allowed = Duration::from_millis(1)..=Duration::from_secs(30 * 86_400);
    allowed.contains(&time).then_some(time).ok_or_else(|| "from 1ms to 30 days".into())
}

/// A duration in milliseconds, as requests carry it.
pub(crate) fn millis(time: Duration) -> u64 {
    time.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_need_a_number_and_a_known_unit() {
        let ms = |text| duration(text).map(|d| d.as_millis());
        assert_eq!(ms("60s"), Ok(60_000));
        assert_eq!(ms("5"), Ok(5_000));
        assert_eq!(ms("250ms"), Ok(250));
        assert_eq!(ms("2m"), Ok(120_000));
        assert_eq!(ms("1.5"), Ok(1_500));
        assert_eq!(ms("7d"), Ok(604_800_000));
        assert_eq!(ms("1h30m"), ms("1.5h"));
        for bad in ["", "s", "31d", "-1s", "1h30", "0s", "99999999999999999999s", "999999h"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }
}
