//! Start-up with a pass that has expired by the node's own clock. That clock may be wrong, so the
//! start fails only after a handshake with a member, which shows that the clocks agree.

use std::sync::Arc;

use knhk_mesh_core::identity::{Keypair, Signer};
use tokio::task::JoinSet;

use super::{JoinError, MeshBuilder};
use crate::admission::{AdmissionError, Credentials, Membership, NotAdmitted, OPERATOR_FILE};
use crate::node_task::PeerCache;
use crate::transport::quic::ask::{Asker, Question};
use crate::transport::{BindError, Settings, Target};

/// Returns the `stored` membership, unless its pass has certainly expired.
pub(super) async fn unless_ended(
    stored: Membership,
    options: &MeshBuilder,
    keypair: &Arc<Keypair>,
) -> Result<Membership, JoinError> {
    let has_ended =
        stored.check(&keypair.node_id(), options.clock.now()) == Err(NotAdmitted::Expired);
    // With the operator's key, the node signs itself a pass that never ends.
    let has_key = |folder: &std::path::PathBuf| folder.join(OPERATOR_FILE).exists();
    if !has_ended || options.data_dir.as_ref().is_some_and(has_key) {
        return Ok(stored);
    }
    let peers = PeerCache::open(options.data_dir.clone(), 0, 0).draw().into_iter();
    let mut addresses: Vec<_> = peers.flat_map(|(_, addresses)| addresses).collect();
    for seed in &options.seeds {
        addresses.extend(options.tcp.names.look_up_seed(seed).await.into_iter().flatten());
    }
    let mut settings = Settings {
        credentials: Credentials::Membership(stored.clone()),
        folder: None,
        ..options.transport_settings(keypair, stored.mesh_id())
    };
    settings.bind.set_port(0);
    let asker = Arc::new(Asker::open(&settings, &options.tcp)?);
    let mut asking = JoinSet::new();
    for addr in addresses {
        let asker = Arc::clone(&asker);
        // This request presents the pass, so that the member can report whose pass has expired.
        asking.spawn(
            async move { asker.ask(Target { node: None, addr }, |_| Question::Renew).await },
        );
    }
    while let Some(answer) = asking.join_next().await {
        if matches!(answer, Ok(Ok(_))) {
            return Err(BindError::from(AdmissionError::OwnPass(NotAdmitted::Expired)).into());
        }
    }
    Ok(stored)
}
