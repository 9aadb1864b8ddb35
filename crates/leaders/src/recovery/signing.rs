//! Who may start a group: the operator's key, an admin (ADR 0091), or a delegate in place of a
//! single voter (ADR 0180).

use std::sync::Arc;

use knhk_mesh_core::admission::Pass;
use knhk_mesh_core::identity::{Keypair, Scope, Signer};

use super::error::FoundError;
use crate::context::Context;
use crate::error::Stopped;
use crate::protocol::delegation::{Chain, MAX_EPOCHS};
use crate::protocol::{GroupId, NodeKey};

/// How many epochs a copy can be ahead of all announcements that a recovering node has heard of.
const MAX_MISSED_EPOCHS: u16 = 2 * MAX_EPOCHS;

/// What signs the id of a new group.
enum GroupSigner {
    /// The mesh has no operator.
    Nobody,
    Operator(Arc<Keypair>),
    Admin {
        key: Arc<Keypair>,
        pass: Pass,
    },
    Delegate {
        key: Arc<Keypair>,
        chain: Chain,
    },
}

/// Fails unless this node is an admin or has the operator's key. A delegate has neither's rights.
pub async fn check_may_found(context: &Context, given: Option<&Keypair>) -> Result<(), FoundError> {
    admin_signer(context, given).await.map(drop)
}

/// Fails if this node cannot sign the next group of `scope`.
pub(super) async fn check_may_recover(
    context: &Arc<Context>,
    scope: Scope,
    given: Option<&Keypair>,
) -> Result<(), FoundError> {
    group_signer(context, scope, given).await.map(drop)
}

/// Fails if a copy from `holder` is of an `epoch` that no recovery can have reached. Its leader or
/// its holder would use up all epochs, and with them the fences.
pub async fn check_epoch_of_copy(
    context: &Context,
    epoch: u16,
    holder: NodeKey,
) -> Result<(), FoundError> {
    match context.announcements.last_epoch() {
        Some(last) if epoch > last.saturating_add(MAX_MISSED_EPOCHS) => {
            Err(FoundError::EpochTooHigh { member: context.name_of(holder).await?, epoch })
        }
        _ => Ok(()),
    }
}

/// Signs with the `given` key, else with the operator's key of this node, else as an admin, else as
/// a delegate.
pub(super) async fn sign_group(
    context: &Arc<Context>,
    group: &mut GroupId,
    given: Option<&Keypair>,
) -> Result<(), FoundError> {
    match group_signer(context, group.scope(), given).await? {
        GroupSigner::Nobody => {}
        GroupSigner::Operator(key) => group.sign(&context.node.mesh, &key),
        GroupSigner::Admin { key, pass } => group.sign_as_admin(&context.node.mesh, &key, &pass),
        GroupSigner::Delegate { key, chain } => chain.sign(&context.node.mesh, &key, group),
    }
    if context.announcements.is_possible(group) { Ok(()) } else { Err(FoundError::NoOperatorKey) }
}

async fn group_signer(
    context: &Arc<Context>,
    scope: Scope,
    given: Option<&Keypair>,
) -> Result<GroupSigner, FoundError> {
    match admin_signer(context, given).await {
        // A wrong key is a mistake, which the user should hear of.
        Err(FoundError::NoOperatorKey) if given.is_none() => {}
        signer => return signer,
    }

    let own = Arc::clone(context);
    let delegate = context.handle.read(move |view| {
        let chain = own.announcements.chain_to_recover(view.node, own.region_of(scope))?;
        Some(GroupSigner::Delegate { key: Arc::clone(&view.trust().keypair), chain })
    });
    delegate.await.ok_or(Stopped)?.ok_or(FoundError::NoOperatorKey)
}

async fn admin_signer(
    context: &Context,
    given: Option<&Keypair>,
) -> Result<GroupSigner, FoundError> {
    let Some(operator) = context.node.genesis.admission_key else {
        return Ok(GroupSigner::Nobody);
    };
    let own = context.handle.read(|view| {
        let is_admin = view.node.is_admin(&view.node.id());
        (view.trust(), is_admin)
    });
    let (trust, is_admin) = own.await.ok_or(Stopped)?;
    let given = given.map(|key| Arc::new(Keypair::from_secret(&key.secret())));
    match (given.or_else(|| trust.operator.clone()), trust.admin_pass()) {
        (Some(key), _) if key.node_id() == operator => Ok(GroupSigner::Operator(key)),
        (None, Some(pass)) if is_admin => {
            Ok(GroupSigner::Admin { key: Arc::clone(&trust.keypair), pass })
        }
        _ => Err(FoundError::NoOperatorKey),
    }
}
