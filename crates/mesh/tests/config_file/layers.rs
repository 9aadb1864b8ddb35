//! Flags before environment before file before defaults, and what a reload does.

use knhk_mesh::config_file::{self, FlagValue, Origin, Reload};

use super::{parse, right};

const FILE: &str = "gossip:\n  fanout: 4\n  interval_ms: 200\nnode:\n  region: local\n";

fn variables(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
}

#[test]
fn the_highest_layer_wins_and_says_so() {
    let environment = variables(&[
        ("KNHK_MESH_GOSSIP__FANOUT", "6"),
        ("KNHK_MESH_BIND", "127.0.0.1:1"),
        ("PATH", "x"),
    ]);
    let flags = [FlagValue::new("node.bind", "--bind", "127.0.0.1:2")];
    let config = config_file::parse("mesh.yaml", FILE, &flags, environment).unwrap();
    let told = |path: &str| {
        let rows = config.rows();
        let row = rows.iter().find(|row| row.path == path).unwrap();
        format!("{} from {}", row.value, row.origin)
    };
    assert_eq!(told("node.bind"), "\"127.0.0.1:2\" from flag --bind");
    assert_eq!(told("gossip.fanout"), "6 from environment KNHK_MESH_GOSSIP__FANOUT");
    assert_eq!(told("gossip.interval_ms"), "200 from file:3:16");
    assert_eq!(told("gossip.convergence_threshold"), "0.99 from default");
    assert_eq!(config.core_config().fanout, 6);
    assert!(config.to_yaml(true).contains("# environment KNHK_MESH_GOSSIP__FANOUT"));
}

#[test]
fn every_key_has_a_variable_and_each_variable_its_key() {
    for key in config_file::keys::all() {
        let Some(name) = key.variable() else { continue };
        let refused = config_file::load(None, &[], variables(&[(&name, "\u{1}")]));
        // Text may be anything; everything else says which variable is wrong.
        let Err(refused) = refused else { continue };
        assert_eq!(refused.list[0].origin, Origin::Environment(name), "{refused}");
        assert!(refused.list[0].message.contains(&key.path), "{refused}");
    }
}

#[test]
fn lists_are_separated_by_commas() {
    let seeds = variables(&[("KNHK_MESH_BOOTSTRAP__SEEDS", "localhost:1, b:2,")]);
    let config = config_file::load(None, &[], seeds).unwrap();
    let seeds = &config.bootstrap.seeds;
    let seeds: Vec<String> = seeds.iter().map(ToString::to_string).collect();
    assert_eq!(seeds, ["localhost:1", "b:2"]);
}

#[test]
fn a_wrong_variable_or_flag_is_reported_by_its_name() {
    let flags = [FlagValue::new("node.bind", "--bind", "here")];
    let environment =
        variables(&[("KNHK_MESH_GOSSIP__FANOUTS", "3"), ("KNHK_MESH_NETWORK__PORT", "x")]);
    let refused = config_file::parse("mesh.yaml", "gossip:\n  fanout: 0\n", &flags, environment);
    let told = refused.unwrap_err().to_string();
    for part in [
        "mesh.yaml:2:11",
        "environment KNHK_MESH_GOSSIP__FANOUTS",
        "did you mean `KNHK_MESH_GOSSIP__FANOUT`?",
        "environment KNHK_MESH_NETWORK__PORT",
        "flag --bind",
    ] {
        assert!(told.contains(part), "{part}\n{told}");
    }
}

#[test]
fn a_variable_of_a_container_platform_is_a_note() {
    let service = variables(&[("KNHK_MESH_PORT", "tcp://10.0.0.1:9000")]);
    let config = config_file::load(None, &[], service).unwrap();
    assert!(config.notes().iter().any(|note| note.message.contains("KNHK_MESH_PORT")));
    let ours = variables(&[("KNHK_MESH_CONTROL_SOCKET", "/run/x"), ("KNHK_MESH_CONFIG", "x")]);
    assert_eq!(config_file::load(None, &[], ours).unwrap().notes(), []);
}

#[test]
fn an_overridden_value_must_be_valid_too() {
    let environment = variables(&[("KNHK_MESH_GOSSIP__FANOUT", "6")]);
    assert!(config_file::parse("f", "gossip:\n  fanout: 0\n", &[], environment).is_err());
}

#[test]
fn a_reload_lists_what_changes_now_and_what_needs_a_restart() {
    let old = right(FILE);
    assert_eq!(old.compare(&right(&format!("# the same\n{FILE}"))), Reload::default());
    let new = parse("agent_count: 50\ngossip:\n  fanout: 4\nbootstrap:\n  seeds: [a:1]\n").unwrap();
    let change = old.compare(&new);
    assert_eq!(change.now, ["bootstrap.seeds"]);
    assert_eq!(change.restart, ["gossip.interval_ms", "agent_count"]);
}

#[test]
fn a_time_may_have_a_unit_of_its_own() {
    let text = "gossip: {interval_ms: 1.5s, fanout: 4}\nnetwork:\n  cert_rotation_hours: '7d'\n";
    let minute = variables(&[("KNHK_MESH_OBSERVABILITY__METRICS_INTERVAL_SEC", "1min")]);
    let config = config_file::parse("mesh.yaml", text, &[], minute).unwrap();
    assert_eq!((config.gossip.interval_ms, config.gossip.fanout), (1_500, 4));
    assert_eq!(config.network.cert_rotation_hours, Some(168));
    assert_eq!(config.observability.metrics_interval_sec, 60);
    // One is too long, and the other is no whole number of hours.
    for wrong in ["gossip: {interval_ms: 2min}", "network: {cert_rotation_hours: 90m}"] {
        let refused = config_file::parse("mesh.yaml", wrong, &[], []).unwrap_err().to_string();
        assert!(refused.contains("takes a whole number") && refused.contains(wrong), "{refused}");
    }
}

#[test]
fn a_file_overrides_the_one_that_it_extends_and_problems_name_their_file() {
    let folder = tempfile::tempdir().unwrap();
    let load = |base: &str, own: &str| {
        std::fs::write(folder.path().join("base.yaml"), base).unwrap();
        std::fs::write(folder.path().join("own.yaml"), format!("extends: base.yaml\n{own}"))
            .unwrap();
        config_file::load(Some(&folder.path().join("own.yaml")), &[], [])
    };
    let base = "gossip: {fanout: 4, interval_ms: 50}\nnode: {name: given}\nalways_on: true\n";
    let own = "gossip:\n  fanout: 5\nalways_on: false\nnode:\n  name: host # automatic\n";
    let config = load(base, own).unwrap();
    assert_eq!((config.gossip.fanout, config.gossip.interval_ms, config.always_on), (5, 50, false));
    assert_eq!(config.core_config().name, "given");
    assert!(config.file_of("gossip.fanout").unwrap().ends_with("own.yaml"));
    assert!(config.file_of("gossip.interval_ms").unwrap().ends_with("base.yaml"));
    assert_eq!(load("", own).unwrap().core_config().name, "host");
    for (base, own, place) in [
        ("gossip: {fanout: 0}", "", "base.yaml:1:"),
        ("", "gossip: {fanout: 0}", "own.yaml:2:"),
        ("topology: flat_mesh", "node: {level: edge}", "own.yaml:2:"),
        ("extends: absent.yaml", "", "base.yaml:1:"),
        ("extends: own.yaml", "", "a cycle"),
    ] {
        let refused = load(base, own).unwrap_err().to_string();
        assert!(refused.contains(place), "{refused}");
    }
}
