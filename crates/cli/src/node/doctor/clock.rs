//! Compares the clock of this machine with those of the seeds, with `--clock-reference`, with the
//! kernel's, and with the time of the last write in the data folder.
//!
//! A record that is more than [`MAX_CLOCK_SKEW`] ahead of a node's clock waits there, and one that
//! is more than [`MAX_AHEAD`] ahead is refused.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use knhk_mesh::config_file::NodeConfig;
use knhk_mesh_core::frame::header::{MAX_AHEAD, MAX_CLOCK_SKEW};

use super::Check;

const CLOCK: &str = "clock";
const SET_IT: &str = match cfg!(target_os = "macos") {
    true => "let the wrong clock be set automatically: System Settings > General > Date & Time",
    false => "set the wrong clock with chrony or systemd-timesyncd",
};
/// Two readings of one clock differ by less.
const TOLERANCE: Duration = Duration::from_secs(1);
/// 2026-01-01, before which no node existed.
const EARLIEST_MS: i64 = 1_767_225_600_000;

/// The difference between another clock and the local one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Reading {
    whose: String,
    /// How far it is ahead of the local clock.
    ahead_ms: i64,
}

impl Reading {
    /// `shown` is the time of the other clock now, in milliseconds since 1970.
    pub(super) fn now(whose: impl Into<String>, shown: u64) -> Self {
        let shown = i64::try_from(shown).unwrap_or(i64::MAX);
        Reading { whose: whose.into(), ahead_ms: shown.saturating_sub(own_ms()) }
    }

    /// The reading of `--clock-reference`.
    pub(super) fn reference(shown: u64) -> Self {
        Reading::now("--clock-reference", shown)
    }

    /// The reading of a running node, whose clock is `skew_ms` ahead of those of the members.
    pub(super) fn of_members(skew_ms: i64) -> Self {
        Reading { whose: "the clock of the members".into(), ahead_ms: skew_ms.saturating_neg() }
    }

    fn offset(&self) -> Duration {
        Duration::from_millis(self.ahead_ms.unsigned_abs())
    }

    fn text(&self) -> String {
        let direction = if self.ahead_ms < 0 { "behind" } else { "ahead of" };
        format!("{} is {:.1} s {direction} this clock", self.whose, self.offset().as_secs_f64())
    }
}

fn own_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

/// Checks the local clock.
pub(super) fn check(config: &NodeConfig, readings: &[Reading]) -> Check {
    if own_ms() < EARLIEST_MS {
        return Check::fail(CLOCK, "this clock shows a time before 2026", SET_IT);
    }
    if let Some(kernel) = kernel().filter(|kernel| kernel.offset() > TOLERANCE) {
        let help = "a preloaded library may replace the clock of this process: check LD_PRELOAD";
        return Check::fail(CLOCK, kernel.text(), help);
    }
    if let Some(write) = last_write(config).filter(|write| write.ahead_ms > ms(MAX_AHEAD)) {
        return Check::fail(
            CLOCK,
            write.text(),
            "this clock was set back: set it to the right time",
        );
    }
    judge(readings)
}

fn ms(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

fn judge(readings: &[Reading]) -> Check {
    let Some(worst) = readings.iter().max_by_key(|reading| reading.offset()) else {
        let help = "run this again while another member or a seed runs, or give --clock-reference";
        return Check::warn(CLOCK, "there is no other clock to compare this one with", help);
    };
    if worst.offset() > MAX_AHEAD {
        let detail =
            format!("{}: one of the two nodes refuses the records of the other", worst.text());
        Check::fail(CLOCK, detail, SET_IT)
    } else if worst.offset() > MAX_CLOCK_SKEW {
        Check::warn(
            CLOCK,
            format!("{}: records of one of the two nodes arrive late", worst.text()),
            SET_IT,
        )
    } else {
        let max_ms = worst.offset().as_millis();
        let clocks = if readings.len() == 1 { "clock" } else { "clocks" };
        Check::ok(CLOCK, format!("within {max_ms} ms of {} other {clocks}", readings.len()))
    }
}

/// The kernel's clock, read without the C library, because a preloaded library can replace that.
#[cfg(target_os = "linux")]
fn kernel() -> Option<Reading> {
    use rustix::time::{ClockId, clock_gettime};
    let time = clock_gettime(ClockId::Realtime);
    let shown = u64::try_from(time.tv_sec * 1_000 + time.tv_nsec / 1_000_000).ok()?;
    Some(Reading::now("the kernel's clock", shown))
}

#[cfg(not(target_os = "linux"))]
fn kernel() -> Option<Reading> {
    None
}

/// The time of the last write in the data folder.
fn last_write(config: &NodeConfig) -> Option<Reading> {
    let folder = config.node.data_dir.as_ref()?;
    let files = std::fs::read_dir(folder).ok()?.flatten();
    let newest = files.filter_map(|file| file.metadata().ok()?.modified().ok()).max()?;
    let shown = newest.duration_since(UNIX_EPOCH).ok()?.as_millis();
    Some(Reading::now("the last write of the data folder", u64::try_from(shown).ok()?))
}

#[cfg(test)]
mod tests {
    use super::super::State;
    use super::*;

    fn judged(ahead_ms: &[i64]) -> Check {
        let reading = |&ahead_ms: &i64| Reading { whose: "seed a:1".into(), ahead_ms };
        judge(&ahead_ms.iter().map(reading).collect::<Vec<_>>())
    }

    #[test]
    fn the_greatest_difference_decides() {
        assert_eq!(judged(&[]).state, State::Warn);
        assert_eq!(judged(&[3, -20]).state, State::Ok);
        assert_eq!(judged(&[3, -800]).state, State::Warn);
        for far in [[10_000, 1], [1, -10_000]] {
            let check = judged(&far);
            assert!(check.state == State::Fail && check.detail.contains("10.0 s"), "{check:?}");
        }
        assert!(judged(&[-10_000]).detail.contains("behind"));
    }

    #[test]
    fn a_reading_is_compared_with_the_clock_of_this_process() {
        let later = u64::try_from(own_ms()).unwrap() + 3_600_000;
        assert!(Reading::now("x", later).ahead_ms > 3_500_000);
        assert!(Reading::now("x", u64::MAX).offset() > MAX_AHEAD);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_kernel_and_the_c_library_agree() {
        assert!(kernel().unwrap().offset() <= TOLERANCE);
    }
}
