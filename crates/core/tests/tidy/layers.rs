//! The top-level modules of each crate stand in layers, and a module uses only layers below its
//! own. So there is no import cycle. A name that the crate root re-exports counts as the module
//! that it comes from. The root itself is above all layers, and only its constants are for
//! everybody. The same holds inside some large modules, such as `raft` and `group` of the leaders.

use std::collections::BTreeMap;

use super::source::{CodePath, Source};
use super::tree::Tree;
use super::{Violation, found, holds};

/// A crate, or a module with layers of its own.
struct Crate {
    /// Its root file.
    root: &'static str,
    /// The modules of each layer, from the lowest one up.
    layers: &'static [&'static [&'static str]],
    /// A module, and one of the same layer that it may use.
    beside: &'static [(&'static str, &'static str)],
}

const CORE: Crate = Crate {
    root: "crates/core/src/lib.rs",
    layers: &[
        &["error", "time", "rng", "codec", "hash", "digest", "trace"],
        &["identity", "config", "telemetry", "token_bucket", "backoff", "capacity", "phase"],
        &["admission", "frame", "peer_registry", "position"],
        &["crdt", "topology", "topics", "mail", "partition", "summary"],
        &["links", "messages", "security"],
        &[
            "gossip",
            "membership",
            "hierarchy",
            "timekeeping",
            "pacer",
            "disk",
            "delayed",
            "reputation",
        ],
        &["access"],
        &["presence"],
        &["mesh_version", "pubsub", "reached", "records"],
        &["mailbox"],
        &["node"],
    ],
    beside: &[
        ("codec", "error"),
        ("topics", "topology"),
        ("digest", "rng"),
        ("digest", "codec"),
        ("digest", "error"),
        ("digest", "hash"),
        ("config", "identity"),
        ("telemetry", "identity"),
    ],
};

const RECORDS: Crate = Crate {
    root: "crates/core/src/records/mod.rs",
    layers: &[
        &["tuning"],
        &["context"],
        &["slots", "next_frame"],
        &["own"],
        &["gc"],
        &["write"],
        &["repair"],
    ],
    beside: &[],
};

const BASE: Crate = Crate {
    root: "crates/base/src/lib.rs",
    layers: &[
        &["error", "dropped", "refusals", "clock", "host", "future", "obstacle", "permits"],
        &["background", "fs", "protocol"],
        &["simulation"],
    ],
    beside: &[],
};

const NET: Crate =
    Crate { root: "crates/net/src/lib.rs", layers: &[&["admission"], &["transport"]], beside: &[] };

const TABLE: Crate = Crate {
    root: "crates/table/src/lib.rs",
    layers: &[&["protocol", "sorted"], &["blocks", "positions"], &["tasks"], &["table"]],
    beside: &[],
};

const NODE: Crate = Crate {
    root: "crates/node/src/lib.rs",
    layers: &[
        &["protocol"],
        &["events"],
        &["node_task"],
        &["members", "discovery"],
        &["agents", "multiplexer"],
    ],
    beside: &[],
};

const MESH: Crate = Crate {
    root: "crates/mesh/src/lib.rs",
    layers: &[
        &["clock", "key_file"],
        &["health"],
        &["admission", "events", "otel", "transport", "storage"],
        &["invitations", "leaders", "life", "survey"],
        &["blobs", "member_names", "observer", "request_class"],
        &["sync_verdict", "task_storage"],
        &["queues"],
        &["monitor"],
        &["dispatch"],
        &["start"],
        &["api", "fuzzing"],
        &["config_file"],
    ],
    beside: &[("storage", "admission")],
};

const LEADERS: Crate = Crate {
    root: "crates/leaders/src/lib.rs",
    layers: &[
        &["block_file", "lease", "protocol"],
        &["restored"],
        &[
            "settings",
            "members",
            "timeouts",
            "verifier",
            "validation",
            "rights",
            "refusal",
            "folder",
        ],
        &["announcements"],
        &["context"],
        &["client", "raft"],
        &["merge", "server"],
        &["group"],
        &["recovery"],
        &["status", "waiting"],
    ],
    beside: &[],
};

const RAFT: Crate = Crate {
    root: "crates/leaders/src/raft/mod.rs",
    layers: &[
        &["log"],
        &["comparison", "log_copy"],
        &["remote"],
        &["voter"],
        &["learners", "contents", "compaction", "task_log"],
        &["rollback"],
    ],
    beside: &[],
};

const GROUP: Crate = Crate {
    root: "crates/leaders/src/group/mod.rs",
    layers: &[
        &["choice", "contest", "delegating", "exclusion"],
        &["duties", "regions"],
        &["reconfigurer"],
        &["voters"],
        &["finished_work"],
        &["bootstrap", "following", "hand_over", "handlers", "repair"],
    ],
    beside: &[],
};

const SIM: Crate = Crate {
    root: "crates/sim/src/lib.rs",
    layers: &[
        &["units", "report"],
        &["adversary", "latency", "shape"],
        &["network"],
        &["engine"],
        &["world"],
        &["checkers", "crowd"],
        &["spread"],
        &["scenario", "drill"],
        &["chaos", "load"],
    ],
    beside: &[],
};

const TELEMETRY: Crate = Crate {
    root: "crates/telemetry/src/lib.rs",
    layers: &[
        &["registry", "settings"],
        &["table"],
        &["region"],
        &["recorder", "otlp", "prometheus"],
        &["export", "exercise"],
    ],
    beside: &[],
};

const GATEWAY: Crate = Crate {
    root: "crates/gateway/src/lib.rs",
    layers: &[
        &["error", "wire"],
        &["types"],
        &["state"],
        &["operation"],
        &["client"],
        &["proxy"],
        &["operations"],
        &["server"],
    ],
    beside: &[],
};

const CLI: Crate = Crate {
    root: "crates/cli/src/main.rs",
    layers: &[
        &["failure", "allocator"],
        &["flags", "output", "process"],
        &["replace", "supervisor"],
        &["control"],
        &["coding_agent", "git"],
        &["s3", "worker"],
        &["node"],
        &["operator"],
        &["commands", "mcp", "lab"],
        &["usage"],
    ],
    beside: &[],
};

const GIT: Crate = Crate {
    root: "crates/cli/src/git/mod.rs",
    layers: &[
        &["format", "change"],
        &["task"],
        &["command"],
        &["findings", "settings"],
        &["repository"],
        &["bounds", "branches", "private", "remote", "review"],
        &["python"],
        &["base", "checkout", "include"],
        &["dependencies", "trees"],
        &["markers", "redaction", "replay", "secrets"],
        &["worktree"],
        &["kept", "leaks", "left_behind"],
        &["capture"],
    ],
    beside: &[],
};

const WORKER: Crate = Crate {
    root: "crates/cli/src/worker/mod.rs",
    layers: &[
        &["scripts"],
        &["agent", "client", "failures", "logs", "options", "ports", "stderr"],
        &["shared"],
        &["attempt"],
        &["check", "in_worktree", "probe", "unfinished"],
        &["list"],
        &["jobs"],
    ],
    beside: &[],
};

const MACHINE: Crate = Crate {
    root: "crates/machine/src/lib.rs",
    layers: &[&["disk", "host"], &["kernel"], &["c_library", "machine"]],
    beside: &[],
};

const EXPLORE: Crate = Crate {
    root: "crates/explore/src/lib.rs",
    layers: &[
        &["random", "timeline"],
        &["log", "report"],
        &["losses", "plan", "rules"],
        &["network", "node"],
        &["disks"],
        &["cluster", "records", "simulation"],
        &["faults", "raft", "residency", "work"],
        &["operator"],
        &["destruction", "healing", "merges", "upgrade"],
        &["absences", "bursts", "disasters", "outages", "replacement"],
        &["run"],
    ],
    beside: &[],
};

const CRATES: &[Crate] = &[
    CORE, RECORDS, BASE, NET, TABLE, NODE, MESH, LEADERS, RAFT, GROUP, SIM, TELEMETRY, GATEWAY,
    CLI, GIT, WORKER, MACHINE, EXPLORE,
];

impl Crate {
    /// The folder of its sources, with the final `/`.
    fn folder(&self) -> &'static str {
        self.root.trim_end_matches(|c| c != '/')
    }

    /// The modules between the crate root and its root: `["raft"]`, or none.
    fn ancestors(&self) -> Vec<&'static str> {
        self.folder().split_terminator('/').skip_while(|part| *part != "src").skip(1).collect()
    }

    /// The number of the layer of `module`, from 1.
    fn layer(&self, module: &str) -> Option<usize> {
        self.layers.iter().position(|layer| layer.contains(&module)).map(|below| below + 1)
    }

    /// `crates/core/src/gossip/tree.rs` is `["gossip", "tree"]`.
    fn module_of<'a>(&self, file: &'a Source) -> Vec<&'a str> {
        let stem = file.path[self.folder().len()..].trim_end_matches(".rs");
        stem.strip_suffix("/mod").unwrap_or(stem).split('/').collect()
    }

    /// The names that the root imports or defines as constants, each with the module of this crate
    /// that it comes from, if there is one.
    fn names_in(&self, root: &Source) -> BTreeMap<String, Option<String>> {
        let imports = root.paths().into_iter().filter(|path| root.depth_at(path.line) == 0);
        let imports = imports.filter_map(|CodePath { segments, imported_as, .. }| {
            let first = segments.into_iter().find(|first| first != "crate" && first != "self");
            Some((imported_as?, first.filter(|first| self.layer(first).is_some())))
        });
        let constants = root.tokens.windows(2).filter(|pair| pair[0].text == "const");
        let names = imports.chain(constants.map(|pair| (pair[1].text.clone(), None)));
        names.filter(|(name, _)| name != "*" && self.layer(name).is_none()).collect()
    }

    fn violations(&self, tree: &Tree) -> Vec<Violation> {
        let Some(root) = tree.get(self.root) else { return Vec::new() };
        let names = self.names_in(root);
        let ancestors = self.ancestors();
        let mut out = Vec::new();
        for file in tree.shipped(self.folder()).filter(|file| file.path != self.root) {
            let module = self.module_of(file);
            let user = module[0];
            let Some(own) = self.layer(user) else {
                let say = format!("`{user}` has no layer; give it one in tests/tidy/layers.rs");
                out.push(Violation::new(&file.path, 1, say));
                continue;
            };
            for path in file.paths() {
                let depth = module.len() + file.depth_at(path.line);
                let Some(name) = name_in_root(&ancestors, depth, &path.segments) else { continue };
                let Some(used) = names.get(name).map_or(Some(name), Option::as_deref) else {
                    continue;
                };
                let what = match self.layer(used) {
                    _ if used == user || self.beside.contains(&(user, used)) => continue,
                    Some(layer) if layer < own => continue,
                    Some(layer) => format!("{used} (layer {layer})"),
                    None => format!("`{used}` of the root"),
                };
                let say = format!(
                    "{user} (layer {own}) uses {what}; move what both need below, or pass it in"
                );
                out.push(Violation::new(&file.path, path.line, say));
            }
        }
        out
    }
}

/// The name in a root through which a path leads, if it is written `depth` modules below that root.
fn name_in_root<'a>(ancestors: &[&str], depth: usize, segments: &'a [String]) -> Option<&'a str> {
    let segments = Vec::from_iter(segments.iter().map(String::as_str).skip_while(|s| *s == "self"));
    let ups = segments.iter().take_while(|segment| **segment == "super").count();
    let (skipped, rest) = match segments[..] {
        ["crate", ..] => (0, &segments[1..]),
        // A path may also leave the root, and enter it again.
        _ => (ancestors.len().checked_sub(ups.checked_sub(depth)?)?, &segments[ups..]),
    };
    let entered = &ancestors[skipped..];
    let name = *rest.get(entered.len())?;
    if rest[..entered.len()] == *entered { Some(name) } else { None }
}

fn modules_use_lower_layers(tree: &Tree) -> Vec<Violation> {
    CRATES.iter().flat_map(|one| one.violations(tree)).collect()
}

#[test]
fn a_module_uses_only_layers_below() {
    holds(modules_use_lower_layers);
    let files = [
        (
            "crates/core/src/lib.rs",
            "pub mod codec; pub mod crdt; pub mod gossip; pub mod oops;\n\
             pub const WIRE_VERSION: u8 = 1;\npub use bytes::Bytes;\npub struct Everything;\n",
        ),
        ("crates/core/src/codec.rs", "use crate::error::Refused;\nuse crate::time::Time;\n"),
        ("crates/core/src/crdt/mod.rs", "mod slots;\nuse crate::{codec, frame::Header};\n"),
        (
            "crates/core/src/crdt/slots.rs",
            "use super::View;\nuse super::super::gossip::Round;\nfn a() { crate::node::x() }\n\
             use crate::topology::T;\nuse crate::{Bytes, WIRE_VERSION};\nuse crate::crdt::Other;\n\
             #[cfg(test)]\nmod tests { use crate::node::Node; }\n\
             #[cfg(doc)]\nuse crate::node::Node;\nuse crate::Everything;\nuse crate::*;\n",
        ),
        (
            "crates/core/src/gossip.rs",
            "use super::membership::M;\nuse crate::messages::Lane;\n\
             mod inner {\nuse super::node;\nuse super::super::node;\n}\n",
        ),
        ("crates/core/src/oops.rs", ""),
    ];
    assert_eq!(
        found(modules_use_lower_layers, &files),
        [
            "crates/core/src/codec.rs:2",
            "crates/core/src/crdt/slots.rs:2",
            "crates/core/src/crdt/slots.rs:3",
            "crates/core/src/crdt/slots.rs:4",
            "crates/core/src/crdt/slots.rs:11",
            "crates/core/src/crdt/slots.rs:12",
            "crates/core/src/gossip.rs:1",
            "crates/core/src/gossip.rs:5",
            "crates/core/src/oops.rs:1"
        ]
    );
}

#[test]
fn a_planted_cycle_is_found_in_every_crate() {
    for one in CRATES {
        let (low, high) = (one.layers[0][0], one.layers[one.layers.len() - 1][0]);
        let [low_file, high_file] = [low, high].map(|name| format!("{}{name}.rs", one.folder()));
        let root = format!("mod {low}; mod {high};\npub use {high}::{{High, Other as Renamed}};");
        let path = [vec!["crate"], one.ancestors()].concat().join("::");
        let down = format!("use {path}::{low}::Low;");
        let with = |text: &str| {
            let files = [(one.root, &*root), (&*high_file, &*down), (&*low_file, text)];
            found(modules_use_lower_layers, &files)
        };
        assert_eq!(with(""), [""; 0]);
        for up in [
            format!("use {path}::{high}::High;"),
            format!("use super::{high}::High;"),
            format!("use {path}::{{{low}, {high}::{{inner::{{High}}}}}};"),
            format!("fn f() {{ {path}::{high}::g() }}"),
            format!("use {path}::High;"),
            "use super::Renamed;".into(),
        ] {
            assert_eq!(with(&up), [format!("{low_file}:1")], "{up}");
        }
    }
}

#[test]
fn the_tables_allow_no_cycle() {
    let tree = Tree::of_repository();
    for one in CRATES {
        assert!(tree.get(one.root).is_some(), "{} does not exist", one.root);
        let all = one.layers.concat();
        let place = |name| all.iter().position(|other| *other == name).expect("a listed module");
        for (at, name) in all.iter().enumerate() {
            assert_eq!(place(*name), at, "{name} is listed twice");
            let exists = |file: &Source| one.module_of(file)[0] == *name;
            assert!(tree.shipped(one.folder()).any(exists), "{name} is listed, but does not exist");
        }
        for &(user, used) in one.beside {
            assert_eq!(one.layer(user), one.layer(used), "{user} and {used} are in two layers");
            assert!(place(used) < place(user), "list {used} before {user}, which uses it");
        }
    }
}
