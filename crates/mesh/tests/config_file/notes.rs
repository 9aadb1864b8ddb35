//! The notes on a valid configuration, and the conflicts of admission and of the TCP port.

use knhk_mesh::config_file::{self, Origin};
use knhk_mesh_testkit::Folder;

use super::{right, wrong};

#[test]
fn admission_and_the_tcp_port_conflict_with_what_they_cannot_work_without() {
    for (text, message) in [
        (
            "network: {transport: TCP}\nmesh: {admission: pass}",
            "admission by pass needs encrypted links: TCP never encrypts",
        ),
        ("mesh: {admission: ca}", "admission by ca needs `mesh.ca_file`"),
        (
            "reach: {tcp: false, tcp_port: 443}",
            "`reach.tcp_port` has no effect without `reach.tcp` and QUIC",
        ),
    ] {
        let refused = wrong(text);
        let is_named = refused.list.iter().any(|it| it.code == "conflict" && it.message == message);
        assert!(is_named, "{refused}");
    }
}

#[test]
fn a_rate_limit_that_leaves_little_beside_heartbeats_gets_a_note() {
    let notes = right("security: {rate_limit_per_peer: 10}").notes();
    let [note] = &notes[..] else { panic!("{notes:?}") };
    assert_eq!(note.path.as_deref(), Some("security.rate_limit_per_peer"));
    assert!(note.message.contains("heartbeats take most of it"), "{note:?}");
}

#[test]
fn a_variable_without_a_key_gets_a_note_and_an_empty_zone_is_no_zone() {
    let variables = [("KNHK_MESH_SERVICE_HOST", "x"), ("KNHK_MESH_ZONE", "")];
    let variables = variables.map(|(name, text)| (name.to_owned(), text.to_owned()));
    let config = config_file::load(None, &[], variables).unwrap();

    assert_eq!(config.node.zone, None);
    let notes = config.notes();
    let [note] = &notes[..] else { panic!("{notes:?}") };
    assert_eq!(note.origin, Origin::Environment("KNHK_MESH_SERVICE_HOST".into()));
    assert!(note.message.ends_with("matches no configuration key"), "{note:?}");
}

#[test]
fn the_listing_with_origins_names_the_file_and_the_line_of_an_inherited_value() {
    let folder = Folder::new();
    folder.write("base.yaml", "gossip:\n  fanout: 4\n");
    folder.write("own.yaml", "extends: base.yaml\n");

    let listing = config_file::load(Some(&folder.path("own.yaml")), &[], []).unwrap().to_yaml(true);
    let line = listing.lines().find(|line| line.contains("fanout: 4")).unwrap();
    assert!(line.ends_with("base.yaml:2"), "{line}");
}
