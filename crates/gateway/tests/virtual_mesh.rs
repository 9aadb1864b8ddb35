//! Nodes on a network in memory, for tests that wait in virtual time.

use std::time::Duration;

use knhk_mesh::MeshBuilder;
use knhk_mesh::admission::Grant;
use knhk_mesh::clock::WallClock;
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh_testkit::{agree, eventually, over, virtual_clock};

use crate::Node;

/// The longest jump of the paused clock.
const TICK: Duration = Duration::from_millis(20);

/// Keeps a timer near, because a paused clock jumps to the next one while bytes are in a socket.
pub(crate) fn limit_jumps() {
    tokio::spawn(async {
        loop {
            tokio::time::sleep(TICK).await;
        }
    });
}

pub(crate) struct VirtualMesh {
    pub(crate) net: Network,
    clock: WallClock,
    nodes: u64,
}

impl VirtualMesh {
    /// Returns the mesh and its founder `ada`, which is node 0.
    pub(crate) async fn found() -> (Self, Node) {
        limit_jumps();
        let mut mesh = VirtualMesh { net: Network::in_memory(1), clock: virtual_clock(), nodes: 0 };
        let ada = mesh.node("ada").found().join().await.unwrap();
        ada.claims("").await.unwrap();
        (mesh, Node::of(ada))
    }

    pub(crate) fn node(&mut self, name: &str) -> MeshBuilder {
        self.nodes += 1;
        over(&self.net, self.nodes - 1).clock(self.clock.clone()).name(name)
    }
}

/// Lets `node` join with `grant`, as a member that never votes.
pub(crate) async fn join(node: MeshBuilder, inviter: &Node, grant: Grant) -> Node {
    let invitation = inviter.mesh.invite(Grant { may_lead: false, ..grant }).await.unwrap();
    let member = node.invitation(invitation).join().await.unwrap();
    for node in [&inviter.mesh, &member] {
        eventually(|| async { node.versions().await.unwrap().mesh >= 8 }).await;
    }
    agree(&[inviter.mesh.clone(), member.clone()]).await;
    Node::of(member)
}

/// The only voter, `ada`, and the member `bob`.
pub(crate) async fn pair() -> (Node, Node) {
    let (mut mesh, ada) = VirtualMesh::found().await;
    let bob = join(mesh.node("bob"), &ada, Grant::default()).await;
    (ada, bob)
}
