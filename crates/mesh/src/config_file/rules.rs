//! Combinations of values that are refused, although each value is allowed by itself.

use std::collections::HashSet;
use std::fmt::Display;

use super::diagnostics::{Diagnostic, Origin};
use super::keys::{self, Key};
use super::sections::NodeConfig;
use super::values::{Admission, NumberRange, Topology, Transport, is_one_host};
use crate::transport::check_exposure;

/// Finds every conflict in `config`, whose defaults are filled in.
pub(super) fn check(config: &NodeConfig) -> Vec<Diagnostic> {
    let mut rules = Rules { config, found: Vec::new() };
    rules.topology();
    rules.encryption();
    rules.admission();
    rules.addresses();
    rules.regions();
    rules.agents();
    rules.region_and_zone();
    for (path, message) in config.backup.conflicts() {
        rules.conflict(&[path], format!("`{path}` {message}"));
    }
    rules.within_sections();
    rules.telemetry();
    rules.found
}

/// Whether `url` is a valid collector address. Only `https://` may omit the port, because a
/// collector hardly listens on port 80.
fn is_collector(url: &str) -> bool {
    let secure = url.strip_prefix("https://");
    let rest = secure.or_else(|| url.strip_prefix("http://"));
    let address =
        rest.map_or(url.trim_end_matches('/'), |rest| rest.split('/').next().unwrap_or(rest));
    let (host, has_port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => (host, port.parse::<u16>().is_ok()),
        _ => (address, secure.is_some()),
    };
    has_port && !host.is_empty() && !host.contains('/') && !url.contains(['@', ' ', '?'])
}

struct Rules<'a> {
    config: &'a NodeConfig,
    found: Vec<Diagnostic>,
}

impl Rules<'_> {
    /// Reports a conflict between `keys` at the first of them that was set.
    fn conflict(&mut self, keys: &[&str], message: impl Display) {
        let mut origins = keys.iter().map(|path| self.config.origin(path));
        let key = keys.iter().find_map(|path| keys::find(path));
        self.found.push(Diagnostic {
            code: "conflict",
            origin: origins.find(|origin| *origin != Origin::Default).unwrap_or(Origin::Default),
            message: message.to_string(),
            help: key.map_or_else(String::new, Key::meaning),
        });
    }

    fn topology(&mut self) {
        let topology = self.config.topology;
        for path in self.config.origins.keys().filter(|path| !path.ends_with(']')) {
            if let Some(key) = keys::find(path).filter(|key| !key.has_meaning_in(topology)) {
                let others = key.only_in().join(" and ");
                self.conflict(&[path], format!("`{path}` belongs to {others}, not to {topology}"));
            }
        }
    }

    fn encryption(&mut self) {
        let network = &self.config.network;
        let security = &self.config.security;
        let quic = network.transport == Transport::Quic;
        let always = if quic { "QUIC always encrypts" } else { "TCP never encrypts" };
        for (path, value) in [("network.tls", network.tls), ("security.mtls", security.mtls)] {
            if value == Some(!quic) {
                let message = format!("`{path}` cannot be {}: {always}", !quic);
                self.conflict(&[path, "network.transport"], message);
            }
        }
        let needs_tls =
            ["security.encryption", "network.cert_rotation_hours", "security.key_rotation_hours"];
        for path in needs_tls.iter().filter(|path| !quic && self.config.is_given(path)) {
            self.conflict(&[path], format!("`{path}` has no effect: {always}"));
        }
        let admission = self.config.mesh.admission;
        if !quic && matches!(admission, Admission::Pass | Admission::Ca) {
            let message = format!("admission by {admission} needs encrypted links: {always}");
            self.conflict(&["mesh.admission"], message);
        }
    }

    /// Checks the keys that each admission mode requires or excludes.
    fn admission(&mut self) {
        let mesh = &self.config.mesh;
        let node = &self.config.node;
        let admission = mesh.admission;
        let certified = admission == Admission::Ca;
        let with_pass = admission == Admission::Pass;
        for (path, is_given, is_needed, is_allowed) in [
            ("mesh.admission_key", mesh.admission_key.is_some(), certified, !with_pass),
            ("mesh.ca_file", mesh.ca_file.is_some(), certified, certified),
            ("node.certificate", node.certificate.is_some(), false, certified),
        ] {
            if is_needed && !is_given {
                let message = format!("admission by {admission} needs `{path}`");
                self.conflict(&[path, "mesh.admission"], message);
            } else if is_given && !is_allowed {
                let message = format!("`{path}` has no effect: `mesh.admission` is {admission}");
                self.conflict(&[path], message);
            }
        }
        let has_secret = self.config.secret_file.is_some();
        let has_invitation = self.config.invitation_file.is_some();
        for (path, is_given, other, excludes) in [
            ("invitation_file", has_invitation, "secret_file", has_secret),
            ("node.identity", node.identity.is_some(), "secret_file", has_secret),
            ("secret_file", has_secret, "mesh.admission: ca", certified),
            ("invitation_file", has_invitation, "mesh.admission: ca", certified),
        ] {
            if is_given && excludes {
                self.conflict(&[path], format!("`{path}` has no effect together with `{other}`"));
            }
        }
    }

    fn addresses(&mut self) {
        let node = &self.config.node;
        let network = &self.config.network;
        for address in node.advertise.iter().filter(|address| !is_one_host(**address)) {
            self.conflict(&["node.advertise"], format!("others cannot dial {address}"));
        }
        let reach = &self.config.reach;
        if reach.tcp_port != 0 && (!reach.tcp || network.transport == Transport::Tcp) {
            let message = "`reach.tcp_port` has no effect without `reach.tcp` and QUIC";
            self.conflict(&["reach.tcp_port"], message);
        }
        let Some(bind) = node.bind else { return };
        let is_plaintext = network.transport == Transport::Tcp;
        // Open admission is checked at start instead, because the data folder may hold a
        // membership.
        if let Err(error) = check_exposure(bind, false, is_plaintext, network.insecure) {
            self.conflict(&["node.bind"], error);
        }
    }

    fn regions(&mut self) {
        let topology = self.config.topology;
        let regions = &self.config.regions;
        let expected = self.config.hierarchy.level1_global.regions;
        let (fits, needs) = match topology {
            Topology::FlatMesh | Topology::SingleRegionMesh => (regions.len() <= 1, "one region"),
            Topology::MultiRegionLeaders => (regions.len() >= 2, "at least two regions"),
            Topology::Hierarchical => (
                regions.is_empty() || regions.len() as u64 == expected,
                "all regions of `hierarchy.level1_global`, or none",
            ),
        };
        if !fits {
            let message = format!("{topology} needs {needs}, and `regions` has {}", regions.len());
            self.conflict(&["topology", "regions"], message);
        }
        let mut names = HashSet::new();
        for (i, region) in regions.iter().enumerate() {
            let paths = [format!("regions[{i}].name"), format!("regions[{i}]")];
            let paths = paths.each_ref().map(String::as_str);
            if region.name.is_empty() {
                self.conflict(&paths, "a region needs a `name`");
            } else if !names.insert(&region.name) {
                self.conflict(&paths, format!("two regions are called `{}`", region.name));
            }
        }
    }

    /// The numbers of agents must agree with each other.
    fn agents(&mut self) {
        let regions = &self.config.regions;
        let known: Vec<NumberRange> = regions.iter().filter_map(|region| region.agents).collect();
        let sum = |of: fn(&NumberRange) -> u64| known.iter().map(of).fold(0, u64::saturating_add);
        let mut all = NumberRange { min: sum(|range| range.min), max: sum(|range| range.max) };
        let mut is_complete = known.len() == regions.len() && !regions.is_empty();
        if self.config.topology == Topology::Hierarchical {
            let hierarchy = &self.config.hierarchy;
            let region = &hierarchy.level2_regional;
            let edge = &hierarchy.level3_edge;
            let below = edge.edge_nodes_per_aggregator * edge.agents_per_edge;
            if below != region.agents_per_aggregator {
                let path = "hierarchy.level2_regional.agents_per_aggregator";
                let message = format!("`level3_edge` puts {below} agents below an aggregator");
                self.conflict(&[path, "hierarchy.level3_edge.agents_per_edge"], message);
            }
            let aggregators = hierarchy.level1_global.regions * region.aggregators_per_region;
            let count = aggregators * region.agents_per_aggregator;
            all = NumberRange { min: count, max: count };
            is_complete = true;
        }
        let Some(expected) = self.config.agent_count else { return };
        if all.max > expected.max || (is_complete && all.max < expected.min) {
            let message = format!("`agent_count` is {expected}, and the regions have {all} agents");
            self.conflict(&["agent_count"], message);
        }
    }

    /// The region and the zone of this node are among those of the file.
    fn region_and_zone(&mut self) {
        let node = &self.config.node;
        let regions = &self.config.regions;
        let own = regions.iter().find(|region| Some(&region.name) == node.region.as_ref());
        let zones = own.map(|region| region.zones.clone()).unwrap_or_default();
        let names = self.config.region_names();
        for (path, name, listed) in
            [("node.region", &node.region, names), ("node.zone", &node.zone, zones)]
        {
            let Some(name) = name.as_ref().filter(|name| !listed.contains(name)) else { continue };
            if !listed.is_empty() {
                let listed = listed.join(", ");
                self.conflict(&[path], format!("`{name}` is not listed in `regions`: {listed}"));
            }
        }
    }

    fn telemetry(&mut self) {
        let keys = &self.config.observability;
        if let Some(endpoint) = &keys.otel_endpoint {
            if !keys.otel_endpoints.is_empty() {
                self.conflict(&["observability.otel_endpoints"], "`otel_endpoint` is set as well");
            } else if keys.otel_collector_per_region && !endpoint.contains("{region}") {
                let message = "`otel_endpoint` names one collector for all regions";
                self.conflict(&["observability.otel_collector_per_region"], message);
            }
        }
        if !keys.collectors().all(|url| is_collector(url)) {
            let plural = if keys.otel_endpoint.is_some() { "" } else { "s" };
            let path = format!("observability.otel_endpoint{plural}");
            let message =
                format!("`{path}` takes host:port or a URL, and no user, password or query");
            self.conflict(&[&path], message);
        }
        if keys.metrics_bind.is_some_and(|address| !address.ip().is_loopback()) {
            let message = "anybody could read the metrics there: use 127.0.0.1";
            self.conflict(&["observability.metrics_bind"], message);
        }
    }

    /// Values that contradict others of their own section.
    fn within_sections(&mut self) {
        let NodeConfig { network, leaders, node, .. } = self.config;
        let min = (leaders.heartbeat_ms * 5).div_ceil(2);
        if leaders.failover_timeout_ms < min {
            let message = format!("a failover takes at least 2.5 heartbeats: {min} ms");
            self.conflict(&["leaders.failover_timeout_ms", "leaders.heartbeat_ms"], message);
        }
        if !network.batching && network.batch_size > 1 {
            self.conflict(&["network.batch_size"], "without `batching` it is 1");
        }
        if network.port_range.is_some_and(|range| range.max > u64::from(u16::MAX)) {
            self.conflict(&["network.port_range"], "the largest port is 65535");
        }
        for (path, file) in [("node.data_dir", &node.data_dir), ("node.identity", &node.identity)] {
            if file.as_ref().is_some_and(|file| file.starts_with("~")) {
                self.conflict(&[path], "`~` is not expanded here: write the full path");
            }
        }
    }
}
