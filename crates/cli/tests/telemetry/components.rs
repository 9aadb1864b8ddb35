//! The example that uses each component of the library.

#[allow(dead_code, reason = "its main is not called here")]
#[path = "../../../telemetry/examples/components.rs"]
mod example;

use knhk_mesh_testkit::InTime;

#[tokio::test]
async fn the_example_uses_each_component_in_three_regions() {
    example::run().in_time().await.unwrap();
}
