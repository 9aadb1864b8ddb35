//! The `reach` section: how nodes reach each other across networks.
//!
//! This module also parses `node.advertise`. Its public field is a `Vec<SocketAddr>`, and programs
//! construct that struct literally, so it cannot change. [`NodeConfig`] keeps host names and
//! addresses without a port in a private field instead.

use std::net::SocketAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use smart_default::SmartDefault;

use super::read;
use super::sections::NodeConfig;
use crate::host::{Host, NotAHost};
use crate::transport::RELAY_BUDGET;

/// The JSON schema `format` of a [`Host`].
pub(super) const HOST: &str = "host or host:port";

/// `reach`.
#[derive(Clone, Debug, SmartDefault, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Reach {
    /// Further hosts at which this node looks for its mesh, when it joins and while it misses
    /// members.
    #[schemars(with = "Vec<String>", length(max = 8))]
    #[schemars(extend("items" = { "type": "string", "format": HOST }))]
    pub via: Vec<Host>,
    /// Whether links use TCP where UDP does not get through. The node then also listens on the TCP
    /// port with the number of its UDP port; in an open mesh or on loopback, only if this is set.
    #[default = true]
    pub tcp: bool,
    /// A further TCP port on which the node listens, such as 443; 0 for none.
    pub tcp_port: u16,
    /// Whether this node carries the packets of members that do not reach each other.
    #[default = true]
    pub relay: bool,
    /// How many bytes a second this node relays for each member.
    #[default(RELAY_BUDGET)]
    #[schemars(range(min = 32_768, max = 4_294_967_296_u64))]
    pub relay_budget: u64,
    /// Whether the links of this node may pass through other members.
    #[default = true]
    pub use_relays: bool,
}

/// An item of `node.advertise`. Addresses that cannot be dialled are refused later, in `rules`.
#[derive(Deserialize)]
#[serde(try_from = "String")]
enum Item {
    Address(SocketAddr),
    Other(Host),
}

impl TryFrom<String> for Item {
    type Error = NotAHost;

    fn try_from(text: String) -> Result<Self, NotAHost> {
        text.parse().map(Item::Address).or_else(|_| text.parse().map(Item::Other))
    }
}

/// Reads `node.advertise`, and returns the addresses that have a port.
pub(super) fn addresses<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<SocketAddr>, D::Error> {
    let address = |item| if let Item::Address(address) = item { Some(address) } else { None };
    Ok(Vec::<Item>::deserialize(from)?.into_iter().filter_map(address).collect())
}

/// Deserializes only `node.advertise` from a configuration.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct OtherHosts {
    node: Advertising,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Advertising {
    advertise: Vec<Item>,
}

impl OtherHosts {
    /// The hosts in a file that [`addresses`] skips.
    #[inline]
    pub(super) fn in_text(text: &str) -> Vec<Host> {
        read::parse::<OtherHosts>(text).unwrap_or_default().hosts()
    }

    /// The hosts in a JSON configuration that [`addresses`] skips.
    pub(super) fn in_values(values: &Value) -> Vec<Host> {
        OtherHosts::deserialize(values).unwrap_or_default().hosts()
    }

    fn hosts(self) -> Vec<Host> {
        let host = |item| if let Item::Other(host) = item { Some(host) } else { None };
        self.node.advertise.into_iter().filter_map(host).collect()
    }
}

impl NodeConfig {
    /// All hosts of `node.advertise`. The field of that name has only the IP addresses with a port.
    #[must_use]
    pub(crate) fn advertised(&self) -> Vec<Host> {
        let addresses = self.node.advertise.iter().copied().map(Host::from);
        addresses.chain(self.other_hosts.iter().cloned()).collect()
    }

    /// Empties `node.advertise`.
    pub fn advertise_nothing(&mut self) {
        self.node.advertise.clear();
        self.other_hosts.clear();
    }

    /// The values of all keys.
    #[must_use]
    pub fn values(&self) -> Value {
        let mut values = serde_json::to_value(self).unwrap_or_default();
        if let Some(Value::Array(list)) = values.pointer_mut("/node/advertise") {
            list.extend(self.other_hosts.iter().map(|host| host.to_string().into()));
        }
        values
    }
}
