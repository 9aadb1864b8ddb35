//! Random numbers from a seed. The same seed and the same calls give the same numbers on every
//! machine (SplitMix64, Steele et al., OOPSLA 2014). They are not suitable for keys.

use core::time::Duration;

/// A deterministic random number generator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rng(u64);

impl Rng {
    /// A generator with this seed.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Rng(mix(seed ^ 0x6b6e_686b_2d6d_6573))
    }

    /// Returns the next 64 random bits.
    pub const fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// Returns a uniform number below `bound`.
    ///
    /// # Panics
    /// Panics if `bound` is zero.
    pub fn below(&mut self, bound: u32) -> u32 {
        assert!(bound > 0, "the bound is at least 1");
        // Lemire's multiplication. Its bias of 2^-32 does not matter here.
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u32
    }

    /// Returns a uniform duration below `whole`.
    pub fn part_of(&mut self, whole: Duration) -> Duration {
        let nanos = u64::try_from(whole.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(((u128::from(self.next_u64()) * u128::from(nanos)) >> 64) as u64)
    }

    /// Returns true with the probability `share`.
    pub fn chance(&mut self, share: f64) -> bool {
        ((self.next_u64() >> 11) as f64) < share * (1u64 << 53) as f64
    }

    /// Appends `k` distinct random items of `from` to `into` (Floyd's algorithm, with O(k^2)
    /// comparisons).
    pub fn sample<T: Copy + PartialEq>(&mut self, from: &[T], k: usize, into: &mut Vec<T>) {
        let n = from.len();
        let k = k.min(n);
        let start = into.len();
        for upper in (n - k)..n {
            let draw = from[self.below(upper as u32 + 1) as usize];
            let pick = if into[start..].contains(&draw) { from[upper] } else { draw };
            into.push(pick);
        }
    }
}

/// The finaliser of SplitMix64, a bijection in which each input bit changes half of the output
/// bits.
#[must_use]
pub const fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_seeds_give_equal_numbers() {
        let draw = |seed| {
            let mut rng = Rng::new(seed);
            [rng.next_u64(), rng.next_u64(), rng.next_u64()]
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
    }

    #[test]
    fn a_sample_is_distinct_and_uniform() {
        let items: Vec<u32> = (0..10).collect();
        let mut rng = Rng::new(1);
        let mut hits = [0u32; 10];
        for _ in 0..10_000 {
            let mut picked = Vec::new();
            rng.sample(&items, 3, &mut picked);
            assert_eq!(picked.len(), 3);
            assert!(picked[0] != picked[1] && picked[1] != picked[2] && picked[0] != picked[2]);
            picked.iter().for_each(|&item| hits[item as usize] += 1);
        }
        // 3,000 expected; six standard deviations are 275.
        assert!(hits.iter().all(|&n| (2_725..3_275).contains(&n)), "{hits:?}");
    }

    #[test]
    fn a_sample_is_at_most_all_items() {
        let mut picked = Vec::new();
        Rng::new(3).sample(&[1u8, 2], 9, &mut picked);
        picked.sort_unstable();
        assert_eq!(picked, [1, 2]);
    }

    #[test]
    fn chance_returns_true_with_the_given_probability() {
        let mut rng = Rng::new(2);
        let mut hits = 0;
        for _ in 0..10_000 {
            if rng.chance(0.3) {
                hits += 1;
            }
        }
        assert!((2_700..3_300).contains(&hits), "{hits}");
        assert!(!(0..100).any(|_| rng.chance(0.0)));
        assert!((0..100).all(|_| rng.chance(1.0)));
    }
}
