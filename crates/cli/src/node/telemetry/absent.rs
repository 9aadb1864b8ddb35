//! Stubs for a build without the feature `telemetry`.

use knhk_mesh::Mesh;
use knhk_mesh::config_file::NodeConfig;
use knhk_mesh::transport::quic::faults::Network;

use crate::failure::Failure;
use crate::node::log::Log;

const ABSENT: &str = "this program was built without the feature `telemetry`";

#[derive(Default)]
pub(crate) struct Export(());

impl Export {
    pub(crate) async fn start(config: &NodeConfig, log: Log, _: bool) -> Result<Self, Failure> {
        if super::is_wanted(config) {
            log.warn("nothing is exported", &[("why", ABSENT.into())]);
        }
        Ok(Export::default())
    }

    pub(crate) fn begin_log(&self) {}

    pub(crate) fn metrics(&self) -> Option<super::Metrics> {
        None
    }

    pub(crate) fn report_joining(&self, _: &str, _: bool) {}

    pub(crate) async fn observe(&self, _: &Mesh) {}

    pub(crate) async fn stop(&self) {}
}

pub(crate) fn warnings(_: &NodeConfig) -> Vec<(String, String)> {
    Vec::new()
}

pub(crate) async fn exercise(
    _: &[Mesh],
    _: &Mesh,
    _: &Network,
    _: impl Fn(&str),
) -> Result<(), &'static str> {
    Err(ABSENT)
}
