//! Checks that the claims of a region reach no disk elsewhere when a mesh gets further regions.

use std::fs;
use std::time::Duration;

use crate::cluster::Cluster;
use crate::rules::{REGIONS_KEEP_THEIR_DATA, WORK_GOES_ON, on_host, text};

const NAME: &str = "only-in-the-first-region";

/// Finishes a claim of the founder's region.
pub(crate) async fn prepare(cluster: &Cluster) {
    let attempt = || {
        cluster.node(0).call(|mesh| async move {
            let claim = mesh.region().claim(NAME, Duration::from_secs(10)).await.map_err(text)?;
            claim.done().await.map_err(text)
        })
    };
    WORK_GOES_ON.eventually(attempt).await;
}

pub(crate) fn check(cluster: &Cluster) {
    for node in cluster.all() {
        if node.number.is_multiple_of(cluster.layout.regions) {
            continue;
        }
        for path in on_host(node.machine.files()) {
            if String::from_utf8_lossy(&on_host(fs::read(&path))).contains(NAME) {
                REGIONS_KEEP_THEIR_DATA.broken(format!("{} has a claim of r0", path.display()));
            }
        }
    }
}
