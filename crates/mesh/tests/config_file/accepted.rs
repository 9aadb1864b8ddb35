//! The four files in deploy/, and the output for valid configurations.

use std::time::Duration;

use knhk_mesh::config::{Detect, Mode};
use knhk_mesh::config_file::{Reload, Transport};

use super::{TOPOLOGIES, parse, right, shipped};

#[test]
fn the_four_shipped_files_are_accepted() {
    for name in TOPOLOGIES {
        let config = right(&shipped(name));
        assert_eq!(config.topology.to_string(), name);
    }
}

#[test]
fn the_values_of_the_files_reach_the_settings() {
    let flat = right(&shipped("flat_mesh"));
    let config = flat.core_config();
    assert_eq!((flat.network.transport, flat.bind_candidates().count()), (Transport::Tcp, 101));
    assert_eq!((config.fanout, config.convergence_threshold), (5, 0.95));
    assert_eq!((config.region.as_str(), config.detect), ("local", Detect::Auto));

    let single = right(&shipped("single_region_mesh"));
    let binds: Vec<_> = single.bind_candidates().map(|address| address.port()).collect();
    assert_eq!((binds, single.core_config().mode), (vec![9_000], Mode::ReadOnly));
    assert_eq!((single.bootstrap.seeds.len(), single.regions[0].zones.len()), (3, 3));

    let multi = right(&shipped("multi_region_leaders"));
    assert_eq!(multi.rounds(), (20, Duration::from_millis(100)));
    assert!(multi.regions.iter().all(|region| region.leader_count == Some(3)));

    let levels = right(&shipped("hierarchical"));
    assert_eq!(levels.core_config().batch_size, 100);
}

#[test]
fn a_topology_that_cannot_run_yet_names_what_is_missing() {
    for name in ["flat_mesh", "single_region_mesh"] {
        assert_eq!(right(&shipped(name)).check_runnable(), Ok(()));
    }
    for (name, needs) in
        [("multi_region_leaders", "several regions"), ("hierarchical", "several regions")]
    {
        let config = right(&shipped(name));
        let why = config.check_runnable().unwrap_err();
        assert!(why.message.contains(needs) && !why.help.is_empty(), "{why:?}");
    }
    let accelerated = "network:\n  global_accelerator: true\n";
    let why = right(accelerated).check_runnable().unwrap_err();
    assert!(why.message.contains("have to advertise"), "{why:?}");
    let told = format!("{accelerated}node:\n  advertise: [192.0.2.7:9000]\n");
    assert_eq!(right(&told).check_runnable(), Ok(()));
    let key = "a".repeat(52);
    let ca = format!("mesh:\n  admission: ca\n  admission_key: {key}\n  ca_file: /ca.crt\n");
    let nowhere = right(&ca).check_runnable().unwrap_err();
    assert!(nowhere.message.contains("needs the certificate"), "{nowhere:?}");
    let placed = format!("{ca}node:\n  data_dir: /a\n");
    assert_eq!(right(&placed).check_runnable(), Ok(()));
    assert_eq!(right(&placed).notes(), [], "nothing waits");
}

#[test]
fn a_printed_configuration_equals_the_original_when_it_is_read_again() {
    for name in TOPOLOGIES {
        let config = right(&shipped(name));
        for origin in [false, true] {
            let shown = config.to_yaml(origin);
            let again = parse(&shown).unwrap_or_else(|refused| panic!("{refused}\n{shown}"));
            assert_eq!(config.compare(&again), Reload::default(), "{shown}");
        }
    }
    let odd = right("mesh:\n  name: 'a \"b\" \\ # c: d'\nregions:\n  - name: 'null'\n");
    assert_eq!(right(&odd.to_yaml(true)).mesh.name, "a \"b\" \\ # c: d");
    assert_eq!(right(&odd.to_yaml(true)).regions[0].name, "null");
}

#[test]
fn yaml_is_read_as_yaml() {
    let anchors = "gossip: {inter_region: &rounds {fanout: 5}, intra_region: *rounds}\n";
    let regions = "topology: multi_region_leaders\nregions: [{name: a}, {name: 1.10}]\n";
    let config = right(&format!("{regions}{anchors}"));
    assert_eq!((config.rounds().0, config.regions[1].name.as_str()), (5, "1.10"));
    right("{\"topology\": \"flat_mesh\", \"gossip\": {\"fanout\": 5}}");
    for nothing in ["", "# nothing\n", "gossip:\nregions:\nbootstrap:\n  seeds:\n"] {
        assert_eq!(right(nothing).rounds().0, 3);
    }
}

#[test]
fn words_may_have_any_letter_case_and_numbers_may_be_quoted() {
    let values = |text: &str, variables: &[(&str, &str)]| {
        let variables =
            variables.iter().map(|(name, text)| (format!("KNHK_MESH_{name}"), (*text).into()));
        let config = knhk_mesh::config_file::parse("a.yaml", text, &[], variables).unwrap();
        Vec::from_iter(config.rows().into_iter().map(|row| (row.path, row.value)))
    };
    let usual = "topology: multi_region_leaders\n\
                 regions: [{name: US, leader_count: 3}, {name: EU}]\n\
                 partition: {mode: read_only}\nreach: {tcp: false}\n";
    let other = "topology: MULTI_Region_leaders\n\
                 regions: [{name: US, leader_count: '3'}, {name: EU}]\n\
                 partition: {mode: 'Read_Only'}\n\
                 reach: {tcp: \"FALSE\"}\n";
    assert_eq!(values(other, &[]), values(usual, &[]));
    assert_eq!(values("gossip: {fanout: \"5\"}", &[]), values("gossip: {fanout: 5}", &[]));
    let of_variables = |mode, tcp| values("", &[("PARTITION__MODE", mode), ("REACH__TCP", tcp)]);
    assert_eq!(of_variables("READ_ONLY", "False"), of_variables("read_only", "false"));
}
