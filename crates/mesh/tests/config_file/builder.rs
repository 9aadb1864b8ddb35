//! Nodes that a program starts from a configuration.

#[allow(dead_code, reason = "its main is not called here")]
#[path = "../../examples/configurations.rs"]
mod configurations;

use std::net::UdpSocket;
use std::path::Path;

use knhk_mesh::{BindError, JoinError};
use knhk_mesh_testkit::InTime;
use knhk_mesh_testkit::refusals::{capture_warnings, logged_once, take_lines};

use super::{TOPOLOGIES, right};

#[tokio::test]
async fn each_shipped_configuration_runs_in_a_program() {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy");
    for name in TOPOLOGIES {
        configurations::run(&deploy.join(format!("{name}.yaml"))).in_time().await.unwrap();
    }
}

#[tokio::test]
async fn a_node_takes_the_next_free_port_of_its_range() {
    let taken = UdpSocket::bind("127.0.0.1:0").unwrap();
    let first = taken.local_addr().unwrap().port();
    let last = first.saturating_add(100);
    let config = right(&format!("network: {{port_range: {first}-{last}}}"));

    let (ada, bob) =
        tokio::join!(config.builder().unwrap().join(), config.builder().unwrap().join());
    let ports = [ada, bob].map(|node| node.unwrap().local_addr().port());
    assert!(ports[0] != ports[1] && ports.iter().all(|port| (first + 1..=last).contains(port)));

    // An address that the program has set is the only one.
    let fixed = config.builder().unwrap().bind(taken.local_addr().unwrap());
    let exhausted = right(&format!("network: {{port_range: {first}-{first}}}")).builder().unwrap();
    for builder in [fixed, exhausted] {
        assert!(matches!(builder.join().await, Err(JoinError::Bind(BindError::Socket { .. }))));
    }
}

#[test]
fn a_warning_names_each_section_that_the_library_ignores() {
    capture_warnings();
    let _ = right("gossip: {fanout: 5}\nalways_on: true").builder().unwrap();
    assert_eq!(take_lines(), [""; 0]);

    for (section, value) in [
        ("observability", "{otel_endpoint: 'localhost:4317', trace_sample_rate: 0.5}"),
        ("http", "{port: 8080}"),
        ("backup", "{keep: 3}"),
        ("probes", "'127.0.0.1:9464'"),
        ("log", "json"),
        ("control_socket", "control.sock"),
        ("invitation_file", "invitation"),
        ("secret_file", "secret"),
    ] {
        let config = right(&format!("{section}: {value}"));
        let _ = config.builder().unwrap();
        let _ = config.builder_without_warnings().unwrap();
        logged_once(&[&format!("ignores `{section}`")]);
    }
}
