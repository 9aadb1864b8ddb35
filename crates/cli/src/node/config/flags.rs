//! The flags that describe this node, which `run`, `doctor` and `config show` share.

use clap::Args;
use clap::builder::BoolishValueParser;
use knhk_mesh::config_file::FlagValue;

/// Each overrides its `KNHK_MESH_*` variable and its key in the file.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "This node")]
pub(crate) struct NodeFlags {
    /// Name of this node [default: the name of the host]
    #[arg(long, value_name = "NAME")]
    pub(crate) name: Option<String>,
    /// Region of this node
    #[arg(long, value_name = "NAME")]
    pub(crate) region: Option<String>,
    /// Zone of this node inside its region
    #[arg(long, value_name = "NAME")]
    zone: Option<String>,
    /// Level of this node: edge, aggregator or coordinator
    #[arg(long, value_name = "LEVEL")]
    level: Option<String>,
    /// A seed node at the level above
    #[arg(long, value_name = "HOST:PORT")]
    parent: Option<String>,
    /// Address to listen on [default for a member: all interfaces with IPv4 and IPv6, and port
    /// 9000; `up` and `join` take the first free port from there]
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) bind: Option<String>,
    /// Names or addresses at which others reach this node; up to four, separated by commas
    #[arg(long, value_name = "HOST[:PORT]")]
    advertise: Option<String>,
    /// Where to look for the mesh besides the addresses in the invitation; separated by commas
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(crate) via: Option<String>,
    /// A further TCP port for members without UDP, such as 443; 0 turns it off
    #[arg(long, value_name = "PORT")]
    tcp_port: Option<String>,
    /// File of this node's key
    #[arg(long, value_name = "FILE")]
    identity: Option<String>,
    /// Folder of this node's key and records, one for each node [default for a member:
    /// ~/.local/share/knhk-mesh]
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<String>,
    /// This node is always online, so prefer it as a voter; --always-on=false undoes that
    #[arg(long, value_name = "BOOL", value_parser = BoolishValueParser::new())]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    always_on: Option<bool>,
    /// Port on 127.0.0.1 at which programs reach this node [default: 0, a free one at each start]
    #[arg(long, value_name = "PORT")]
    http_port: Option<String>,
    /// File with the token for that port; made if it is missing [default: a new token at each
    /// start]
    #[arg(long, value_name = "FILE")]
    http_token_file: Option<String>,
    /// File with an invitation, with which this node joins unless it is a member
    #[arg(long, value_name = "FILE")]
    pub(crate) invitation_file: Option<String>,
    /// File of `fleet found` or `fleet add` with the key and the pass of this node
    #[arg(long, value_name = "FILE")]
    secret_file: Option<String>,
    /// Serve /livez, /readyz, /startupz and /metrics to everybody who reaches this address, such as
    /// 0.0.0.0:9464
    #[arg(long, value_name = "IP:PORT")]
    probes: Option<String>,
}

impl NodeFlags {
    /// The flags that were given.
    pub(crate) fn values(&self) -> Vec<FlagValue> {
        let all = [
            ("node.name", "--name", &self.name),
            ("node.region", "--region", &self.region),
            ("node.zone", "--zone", &self.zone),
            ("node.level", "--level", &self.level),
            ("node.parent", "--parent", &self.parent),
            ("node.bind", "--bind", &self.bind),
            ("node.advertise", "--advertise", &self.advertise),
            ("reach.via", "--via", &self.via),
            ("reach.tcp_port", "--tcp-port", &self.tcp_port),
            ("node.identity", "--identity", &self.identity),
            ("node.data_dir", "--data-dir", &self.data_dir),
            ("always_on", "--always-on", &self.always_on.map(|is_on| is_on.to_string())),
            ("http.port", "--http-port", &self.http_port),
            ("http.token_file", "--http-token-file", &self.http_token_file),
            ("invitation_file", "--invitation-file", &self.invitation_file),
            ("secret_file", "--secret-file", &self.secret_file),
            ("probes", "--probes", &self.probes),
        ];
        let given = all.into_iter().filter_map(|(key, flag, text)| {
            text.as_ref().map(|text| FlagValue::new(key, flag, text))
        });
        given.collect()
    }
}
