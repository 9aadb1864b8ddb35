//! Taking claims, and listing and watching them.

use std::sync::Arc;
use std::time::Duration;

use super::Mesh;
use crate::leaders::{Claim, ClaimChanges};
#[cfg(doc)]
use crate::lease::Deadline;
use crate::protocol::{Action, ClaimError, ClaimInfo, Holder, Name};

/// # Claims
///
/// A claim has one holder at a time. It needs a majority of the [leaders](Mesh::leaders).
impl Mesh {
    /// Takes the claim `name` for `ttl`, which is between one second and one day.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn fix_it(_fence: u64) {}
    /// let mesh = knhk_mesh::Mesh::builder().found().join().await?;
    /// let mut claim = mesh.claim("issue-42", std::time::Duration::from_secs(30)).await?;
    /// tokio::select! {
    ///     () = fix_it(claim.fence()) => claim.done().await?,
    ///     () = claim.keep() => println!("the claim is lost, so the work was stopped"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ClaimError::Taken`] says who has it. After any error, the caller does not hold the claim.
    pub async fn claim(&self, name: &str, ttl: Duration) -> Result<Claim, ClaimError> {
        let context = Arc::clone(&self.inner.leaders.context);
        let holder = self.holder(context.random());
        Claim::take(context, self.name_of_claim(name), holder, ttl).await
    }

    /// Acts on a claim for a holder in another process, which keeps its own [`Deadline`]. The
    /// holder is identified by a random `nonce`, with which it can repeat each action. Returns the
    /// fence if it holds the claim afterwards.
    ///
    /// # Errors
    /// [`ClaimError::Taken`] and [`ClaimError::Lost`] mean that the holder does not have the claim.
    /// After [`ClaimError::Unavailable`] the action may have taken effect, so repeat it with the
    /// same `nonce`.
    pub async fn act_on_claim(
        &self,
        name: &str,
        nonce: u64,
        action: Action,
    ) -> Result<Option<u64>, ClaimError> {
        let context = &self.inner.leaders.context;
        context.act(&self.name_of_claim(name), &self.holder(nonce), action).await
    }

    /// The claims under `prefix` that are held or done, sorted by name.
    ///
    /// # Errors
    /// Fails if no leader with a majority answers in time. [`Mesh::claims_obstacle`] then says why.
    pub async fn claims(&self, prefix: &str) -> Result<Vec<ClaimInfo>, ClaimError> {
        let context = &self.inner.leaders.context;
        let all = context.leases(context.region_of(self.scope), prefix).await?.into_iter();
        Ok(all.filter(|lease| !lease.left.is_zero()).map(ClaimInfo::from).collect())
    }

    /// The changes of the claims under `prefix` from now on. Renewals are not changes.
    ///
    /// # Errors
    /// Fails if no leader with a majority answers in time. [`Mesh::claims_obstacle`] then says why.
    pub async fn watch_claims(&self, prefix: &str) -> Result<ClaimChanges, ClaimError> {
        ClaimChanges::watch(Arc::clone(&self.inner.leaders.context), self.name_of_claim(prefix))
            .await
    }

    fn name_of_claim(&self, text: &str) -> Name {
        Name { region: self.inner.leaders.context.region_of(self.scope).into(), text: text.into() }
    }

    fn holder(&self, nonce: u64) -> Holder {
        Holder { node: self.node_id().0, agent: self.agent.to_string(), nonce }
    }
}
