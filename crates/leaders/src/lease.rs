//! The holder's side of a lease: when it ends, and when it is renewed.

use std::time::Duration;

use knhk_mesh_core::time::WallMs;
use tokio::time::{Instant, sleep, timeout_at};

use crate::clock::WallClock;

/// The pause after a renewal that failed.
const RETRY: Duration = Duration::from_millis(200);
/// How often a holder checks the wall clock, which shows that the machine has slept.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// The end of a lease as its holder has to count it: from before the request, with a margin of 1 %
/// for the drift of clocks, and including the time in which the machine slept.
#[derive(Clone, Debug)]
pub struct Deadline {
    ttl: Duration,
    clock: WallClock,
    began: (Instant, WallMs),
}

impl Deadline {
    /// The end of a lease of `ttl` that is requested after this call.
    #[must_use]
    pub fn after(ttl: Duration, clock: WallClock) -> Self {
        Deadline { ttl, began: (Instant::now(), clock.now()), clock }
    }

    /// The end of the same lease, if a renewal that is requested after this call succeeds.
    pub(crate) fn renewed(&self) -> Self {
        Deadline::after(self.ttl, self.clock.clone())
    }

    /// The whole time of the lease.
    pub(crate) const fn ttl(&self) -> Duration {
        self.ttl
    }

    /// The time that is left.
    #[must_use]
    pub fn left(&self) -> Duration {
        // The monotonic clock stands still during sleep, and the wall clock can be set back.
        let elapsed = self.elapsed_by_wall().max(self.began.0.elapsed());
        (self.ttl - self.ttl / 100).saturating_sub(elapsed)
    }

    /// The time since its beginning that only the wall clock has counted.
    pub(crate) fn slept(&self) -> Duration {
        self.elapsed_by_wall().saturating_sub(self.began.0.elapsed())
    }

    fn elapsed_by_wall(&self) -> Duration {
        let (_, wall) = self.began;
        Duration::from_millis(self.clock.now().0.saturating_sub(wall.0))
    }

    /// Waits until at most `rest` is left.
    pub(crate) async fn until_left(&self, rest: Duration) {
        while self.left() > rest {
            sleep(self.left().saturating_sub(rest).min(LOOK_EVERY)).await;
        }
    }
}

/// The result of one request to renew a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Renewal {
    /// The leader has extended the lease, under the same fence.
    Granted,
    /// No leader has decided, and another request may succeed.
    Failed,
    /// The leader says that the lease is over.
    Refused,
}

/// Why [`keep`] returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// No renewal was granted in time.
    Expired,
    /// A renewal was refused.
    Refused,
}

/// Keeps a lease, and returns when it is lost.
///
/// Every holder follows this rule: renew when a third of the lease is over, and try again 200 ms
/// after a transient failure. The lease is lost when the leader says so, or when it ends by the
/// holder's own [`Deadline`], even if a request is still under way.
///
/// A holder that needs time to stop its work gives that time as `reserve`, and the lease counts as
/// ended that much earlier. `renew` sends one request. Its argument is the deadline that holds if
/// the request is granted, for a holder that shows it to other tasks.
///
/// # Cancel safety
/// `deadline` is always that of the last granted request, so a new call continues where a cancelled
/// one stopped.
pub async fn keep<F: Future<Output = Renewal>>(
    deadline: &mut Deadline,
    reserve: Duration,
    renew: impl FnMut(Deadline) -> F,
) -> Loss {
    keep_on_schedule(deadline, reserve, |due| due, renew).await
}

/// Like [`keep`], but `schedule` may bring the time of each renewal forward.
pub(crate) async fn keep_on_schedule<F: Future<Output = Renewal>>(
    deadline: &mut Deadline,
    reserve: Duration,
    schedule: impl Fn(Instant) -> Instant,
    mut renew: impl FnMut(Deadline) -> F,
) -> Loss {
    loop {
        let renewing = async {
            let rest = deadline.ttl * 2 / 3;
            let due = deadline.began.0 + (deadline.ttl - deadline.ttl / 100 - rest);
            // Unlike the timer, `until_left` notices that the machine has slept.
            let _ = timeout_at(schedule(due), deadline.until_left(rest)).await;
            loop {
                let next = deadline.renewed();
                match renew(next.clone()).await {
                    Renewal::Granted => return Some(next),
                    Renewal::Failed => sleep(RETRY).await,
                    Renewal::Refused => return None,
                }
            }
        };
        let renewed = tokio::select! {
            biased;
            () = deadline.until_left(reserve) => return Loss::Expired,
            renewed = renewing => renewed,
        };
        let Some(next) = renewed else { return Loss::Refused };
        *deadline = next;
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::Renewal::{Failed, Granted, Refused};
    use super::*;

    const TTL: Duration = Duration::from_secs(30);

    /// Keeps a lease against `answers`, each of which takes `delay_ms`; later requests get none.
    /// Returns the loss, its time, and the times of the requests, in milliseconds.
    async fn run(reserve: Duration, delay_ms: u64, answers: &[Renewal]) -> (Loss, u128, Vec<u128>) {
        let (began, mut asked) = (Instant::now(), Vec::new());
        let mut deadline = Deadline::after(TTL, WallClock::manual(WallMs(0)));
        let loss = keep(&mut deadline, reserve, |_| {
            let answer = answers.get(asked.len()).copied();
            asked.push(began.elapsed().as_millis());
            async move {
                sleep(Duration::from_millis(delay_ms)).await;
                if let Some(answer) = answer { answer } else { pending().await }
            }
        })
        .await;
        (loss, began.elapsed().as_millis(), asked)
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_is_renewed_after_a_third_and_soon_after_a_failure() {
        let ran = run(Duration::ZERO, 0, &[Granted, Failed, Failed, Granted, Refused]).await;
        assert_eq!(ran, (Loss::Refused, 29_500, vec![9_700, 19_400, 19_600, 19_800, 29_500]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_counts_from_before_the_request_and_ends_while_one_is_under_way() {
        let ran = run(Duration::ZERO, 5_000, &[Granted]).await;
        assert_eq!(ran, (Loss::Expired, 9_700 + 29_700, vec![9_700, 19_400]));
    }

    #[tokio::test(start_paused = true)]
    async fn the_reserve_is_left_when_failures_do_not_pass() {
        let (loss, at, _) = run(Duration::from_secs(5), 0, &[Failed; 200]).await;
        assert_eq!((loss, at), (Loss::Expired, 24_700));
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_that_ended_while_the_machine_slept_is_not_renewed() {
        let clock = WallClock::manual(WallMs(0));
        let mut deadline = Deadline::after(TTL, clock.clone());
        let began = Instant::now();
        let wake = async {
            sleep(Duration::from_millis(1_100)).await;
            clock.set(WallMs(60_000));
        };
        let (loss, ()) =
            tokio::join!(keep(&mut deadline, Duration::ZERO, |_| async { Refused }), wake);
        assert_eq!((loss, began.elapsed().as_millis()), (Loss::Expired, 1_200));
    }
}
