//! Core has seven layers; a module uses only layers below its own. On the three lowest layers a few
//! modules also stand on each other, and the table says which.

use super::tree::Tree;
use super::{Violation, found, holds};

struct Module {
    name: &'static str,
    layer: u8,
    /// Modules of the same layer that it may use.
    beside: &'static [&'static str],
}

const fn module(name: &'static str, layer: u8) -> Module {
    Module { name, layer, beside: &[] }
}

const MODULES: [Module; 27] = [
    module("error", 1),
    module("time", 1),
    module("rng", 1),
    Module { name: "codec", layer: 1, beside: &["error"] },
    module("hash", 1),
    Module { name: "digest", layer: 1, beside: &["rng", "codec", "error", "hash"] },
    module("identity", 2),
    Module { name: "config", layer: 2, beside: &["identity"] },
    Module { name: "telemetry", layer: 2, beside: &["identity"] },
    Module { name: "admission", layer: 3, beside: &[] },
    module("frame", 3),
    module("peer_registry", 3),
    module("crdt", 4),
    module("topics", 4),
    module("mail", 4),
    module("topology", 4),
    module("partition", 4),
    module("summary", 4),
    module("links", 5),
    module("messages", 5),
    module("security", 5),
    module("gossip", 6),
    module("membership", 6),
    module("regional", 6),
    module("hierarchy", 6),
    module("node", 7),
    // The root holds constants and the list of modules.
    module("lib", 8),
];

fn known(name: &str) -> Option<&'static Module> {
    MODULES.iter().find(|module| module.name == name)
}

impl Module {
    fn may_use(&self, other: &Module) -> bool {
        self.name == other.name || other.layer < self.layer || self.beside.contains(&other.name)
    }
}

/// `crates/core/src/gossip/eager.rs` is `["gossip", "eager"]`.
fn module_of(path: &str) -> Vec<&str> {
    let inside = path.strip_prefix("crates/core/src/").unwrap_or(path);
    let stem = inside.strip_suffix(".rs").unwrap_or(inside);
    stem.strip_suffix("/mod").unwrap_or(stem).split('/').collect()
}

/// The module that a path written in `module` leads to, if it leads to one.
fn target(module: &[&str], segments: &[String]) -> Option<&'static Module> {
    let (first, rest) = segments.split_first()?;
    match first.as_str() {
        "crate" => known(rest.first()?),
        "super" => {
            let ups = 1 + rest.iter().take_while(|segment| *segment == "super").count();
            // From inside an inline module the climb ends lower; then the name is no module.
            (ups == module.len()).then(|| known(rest.get(ups - 1)?)).flatten()
        }
        _ => None,
    }
}

fn modules_use_lower_layers(tree: &Tree) -> Vec<Violation> {
    let mut out = Vec::new();
    for file in tree.shipped("crates/core/src/") {
        let path_of_file = module_of(&file.path);
        let Some(module) = known(path_of_file[0]) else {
            let say = format!("`{}` has no layer; give it one in layers.rs", path_of_file[0]);
            out.push(Violation::new(&file.path, 1, say));
            continue;
        };
        for path in file.paths() {
            let Some(other) = target(&path_of_file, &path.segments) else { continue };
            if !module.may_use(other) {
                let say = format!(
                    "{} (layer {}) uses {} (layer {}); move what both need below, or pass it in",
                    module.name, module.layer, other.name, other.layer
                );
                out.push(Violation::new(&file.path, path.line, say));
            }
        }
    }
    out
}

#[test]
fn a_room_uses_only_floors_below() {
    holds(modules_use_lower_layers);
    let files = [
        ("crates/core/src/lib.rs", "pub mod codec; pub mod crdt; pub mod gossip; pub mod oops;"),
        ("crates/core/src/codec.rs", "use crate::error::Refused;\nuse crate::time::Time;\n"),
        ("crates/core/src/crdt/mod.rs", "mod slots;\nuse crate::{codec, frame::Header};\n"),
        (
            "crates/core/src/crdt/slots.rs",
            "use super::View;\nuse super::super::gossip::Round;\nfn a() { crate::node::x() }\n\
             use crate::topology::T;\nuse crate::WIRE_VERSION;\nuse crate::crdt::Other;\n\
             #[cfg(test)]\nmod tests { use crate::node::Node; }\n",
        ),
        ("crates/core/src/gossip.rs", "use super::membership::M;\nuse crate::messages::Lane;\n"),
        ("crates/core/src/oops.rs", ""),
    ];
    assert_eq!(
        found(modules_use_lower_layers, &files),
        [
            "crates/core/src/codec.rs:2",
            "crates/core/src/crdt/slots.rs:2",
            "crates/core/src/crdt/slots.rs:3",
            "crates/core/src/crdt/slots.rs:4",
            "crates/core/src/gossip.rs:1",
            "crates/core/src/oops.rs:1"
        ]
    );
}

#[test]
fn the_floors_have_no_way_round() {
    for module in &MODULES {
        for name in module.beside {
            let other = known(name).expect("a module beside is a module");
            assert_eq!(module.layer, other.layer, "{name} is below {} anyway", module.name);
            assert!(!other.may_use(module), "{name} and {} use each other", module.name);
        }
    }
}
