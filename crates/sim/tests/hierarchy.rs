//! The totals of a hierarchy stay exact under faults.

use knhk_mesh_core::config::{Config, Detect};
use knhk_mesh_sim::drill::hierarchy::Hierarchy;
use knhk_mesh_sim::shape::Shape;

#[test]
fn totals_are_exact_within_ten_seconds_of_each_fault_and_of_its_end() {
    let regions = ["a", "b", "c"].map(String::from).into();
    let shape = Shape { regions, coordinators: 3, aggregators: 5, edges: 9, agents: 900 };
    let config = Config { detect: Detect::Thrifty, ..Config::default() };
    let mut drill = Hierarchy::new(shape, config, &"50-100ms".parse().unwrap(), 1);
    for agents in [600, 900, 900, 800, 900] {
        let minute = drill.minute();
        assert!(minute.held() && minute.agents == agents, "{minute:?}");
    }
}
