//! The choices of a run, and contents that can be checked by their number.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use knhk_mesh_core::rng::Rng;
use parking_lot::Mutex;

static RNG: Mutex<Rng> = Mutex::new(Rng::new(0));
static SEED: AtomicU64 = AtomicU64::new(0);

/// The choices of the work with steps. They leave the plan that a seed draws otherwise as it is.
pub(crate) static FOR_STEPS: Choices = Choices(Mutex::new(Rng::new(0)));

/// The choice of the always-on members, which has its own stream for the same reason.
pub(crate) static FOR_VOTERS: Choices = Choices(Mutex::new(Rng::new(0)));

/// A stream of random numbers beside the main one.
pub(crate) struct Choices(Mutex<Rng>);

impl Choices {
    pub(crate) fn chance(&self, share: f64) -> bool {
        self.0.lock().chance(share)
    }

    pub(crate) fn below(&self, bound: usize) -> usize {
        self.0.lock().below(bound as u32) as usize
    }

    /// Whole milliseconds, from 1 to `most`.
    pub(crate) fn up_to_ms(&self, most: usize) -> Duration {
        Duration::from_millis(1 + self.below(most) as u64)
    }
}

/// A number below 100. Any 100 seeds in a row have each of them once.
pub(crate) fn percentile() -> u64 {
    SEED.load(Relaxed) % 100 * 37 % 100
}

pub(crate) fn set_seed(seed: u64) {
    SEED.store(seed, Relaxed);
    *RNG.lock() = Rng::new(seed);
    *FOR_STEPS.0.lock() = Rng::new(!seed);
    *FOR_VOTERS.0.lock() = Rng::new(!seed.rotate_left(32));
}

pub(crate) fn chance(share: f64) -> bool {
    RNG.lock().chance(share)
}

pub(crate) fn below(bound: usize) -> usize {
    RNG.lock().below(bound as u32) as usize
}

pub(crate) fn one_of<T: Clone>(all: &[T]) -> T {
    all[below(all.len())].clone()
}

/// Like [`one_of`], for a list that may be empty.
pub(crate) fn any_of<T: Clone>(all: &[T]) -> Option<T> {
    if all.is_empty() { None } else { Some(one_of(all)) }
}

/// Whole milliseconds, from 1 to `most`.
pub(crate) fn up_to_ms(most: usize) -> Duration {
    Duration::from_millis(1 + below(most) as u64)
}

/// A number that is greater than all earlier ones.
pub(crate) fn next_number() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    LAST.fetch_add(1, Relaxed) + 1
}

/// Bytes that begin with `number`, and follow from it. One in eight has up to `longest` bytes, and
/// the others up to a tenth of that.
pub(crate) fn content(number: u64, longest: u32) -> Vec<u8> {
    let mut rng = Rng::new(number);
    let limit = if rng.below(8) == 0 { longest } else { longest / 10 };
    let mut bytes = number.to_le_bytes().to_vec();
    for _ in 0..=rng.below(limit) / 8 {
        bytes.extend_from_slice(&rng.next_u64().to_le_bytes());
    }
    bytes
}

/// The first bytes of [`content`], which occur nowhere else.
pub(crate) fn start_of(number: u64, longest: u32) -> Vec<u8> {
    content(number, longest)[..16].into()
}

/// Reverses [`content`]; `None` if the bytes have changed.
pub(crate) fn number_of(bytes: &[u8], longest: u32) -> Option<u64> {
    let number = u64::from_le_bytes(*bytes.first_chunk()?);
    (content(number, longest) == bytes).then_some(number)
}
