//! Holds a lease in the background: a claim, a set of paths, or an attempt at a task. The rule for
//! renewals is that of [`lease::keep`].

use std::time::Duration;

use knhk_mesh::clock::WallClock;
use knhk_mesh::lease::{self, Deadline, Loss, Renewal};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::retry::Retry;
use crate::process::{BoxFuture, boxed};

/// What a holder does if no renewal is granted in time.
#[derive(Clone, Copy)]
pub(crate) enum OnExpiry {
    /// The lease is lost, `reserve` before its deadline, which leaves time to stop the work.
    Lose { reserve: Duration },
    /// Renewals for another `ttl` go on until the leader refuses one. It may still count the lease
    /// as held, for example if it slept as well.
    KeepTrying { ttl: Duration },
}

/// Sends one request to renew a lease.
pub(crate) type Renew = Box<dyn Fn() -> BoxFuture<'static, Renewal> + Send + Sync>;

struct State {
    /// The deadline of the last granted request.
    deadline: Deadline,
    is_lost: bool,
}

/// A lease that is renewed until it is lost, or this is dropped. Dropping does not release it.
pub(crate) struct Held {
    state: watch::Sender<State>,
    renewals: JoinSet<()>,
}

impl Held {
    /// Starts to renew a lease that was granted until `deadline`.
    pub(crate) fn new(deadline: Deadline, on_expiry: OnExpiry, renew: Renew) -> Self {
        let state = watch::Sender::new(State { deadline, is_lost: false });
        let mut renewals = JoinSet::new();
        renewals.spawn(boxed(renew_until_lost(state.clone(), on_expiry, renew)));
        Held { state, renewals }
    }

    /// Whether the lease is lost for good, and no longer renewed.
    pub(crate) fn is_lost(&self) -> bool {
        self.state.borrow().is_lost
    }

    /// Whether the deadline has passed. With [`OnExpiry::KeepTrying`], a renewal can undo that.
    pub(crate) fn is_expired(&self) -> bool {
        self.state.borrow().deadline.left().is_zero()
    }

    /// Waits until the lease is lost.
    pub(crate) async fn lost(&self) {
        // This cannot fail, because `self` has a sender.
        let _ = self.state.subscribe().wait_for(|state| state.is_lost).await;
    }

    /// Notes that the leader has refused a renewal that the caller has sent itself.
    pub(crate) fn lose(&self) {
        self.state.send_modify(|state| state.is_lost = true);
    }

    /// Stops the renewals. The lease counts as lost, and expires at its deadline.
    pub(crate) fn abandon(&mut self) {
        self.renewals.abort_all();
        self.lose();
    }
}

async fn renew_until_lost(state: watch::Sender<State>, on_expiry: OnExpiry, renew: Renew) {
    let (state, renew) = (&state, &renew);
    let renew_until = |next: Deadline| async move {
        let renewal = renew().await;
        if renewal == Renewal::Granted {
            state.send_modify(|state| state.deadline = next);
        }
        renewal
    };
    let reserve = match on_expiry {
        OnExpiry::Lose { reserve } => reserve,
        OnExpiry::KeepTrying { .. } => Duration::ZERO,
    };
    let (mut deadline, mut retry) = (state.borrow().deadline.clone(), Retry::forever());
    while lease::keep(&mut deadline, reserve, renew_until).await == Loss::Expired {
        let OnExpiry::KeepTrying { ttl } = on_expiry else { break };
        let next = Deadline::after(ttl, WallClock::system());
        match renew_until(next.clone()).await {
            Renewal::Granted => deadline = next,
            Renewal::Failed => retry.wait().await,
            Renewal::Refused => break,
        }
    }
    state.send_modify(|state| state.is_lost = true);
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    const TTL: Duration = Duration::from_secs(300);

    /// A lease whose leader gives the answer that the returned sender holds.
    fn hold(on_expiry: OnExpiry) -> (Held, watch::Sender<Renewal>) {
        let (leader, answer) = watch::channel(Renewal::Failed);
        let renew: Renew = Box::new(move || boxed(std::future::ready(*answer.borrow())));
        (Held::new(Deadline::after(TTL, WallClock::system()), on_expiry, renew), leader)
    }

    #[tokio::test(start_paused = true)]
    async fn a_claim_is_lost_before_its_deadline_if_no_leader_answers() {
        let began = Instant::now();
        let (held, _leader) = hold(OnExpiry::Lose { reserve: Duration::from_secs(50) });
        held.lost().await;
        assert_eq!((began.elapsed().as_secs(), held.is_expired()), (297 - 50, false));
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_outlasts_its_deadline_and_ends_when_the_leader_refuses() {
        let (held, leader) = hold(OnExpiry::KeepTrying { ttl: TTL });
        sleep(2 * TTL).await;
        assert!(held.is_expired() && !held.is_lost());
        leader.send_replace(Renewal::Granted);
        sleep(2 * TTL).await;
        assert!(!held.is_expired() && !held.is_lost());
        leader.send_replace(Renewal::Refused);
        held.lost().await;
        assert!(!held.is_expired());
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_lease_is_not_renewed() {
        let (mut held, leader) = hold(OnExpiry::KeepTrying { ttl: TTL });
        leader.send_replace(Renewal::Granted);
        held.abandon();
        sleep(TTL).await;
        assert!(held.is_expired() && held.is_lost());
    }
}
