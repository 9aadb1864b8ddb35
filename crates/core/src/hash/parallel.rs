//! The only use of blake3's unstable interface: hashing several inputs with vector instructions.

use blake3::IncrementCounter;
use blake3::platform::Platform;

use super::Hash;

/// The flags of an input that is a single chunk (BLAKE3 specification, 2.2).
const KEYED: u8 = 1 << 4;
const START: u8 = 1;
const END_ROOT: u8 = (1 << 1) | (1 << 3);

/// Writes the keyed hash of each input to `out`.
pub(super) fn hash<const N: usize>(key: &Hash, inputs: &[&[u8; N]], out: &mut [Hash]) {
    hash_on(Platform::detect(), key, inputs, out);
}

fn hash_on<const N: usize>(platform: Platform, key: &Hash, inputs: &[&[u8; N]], out: &mut [Hash]) {
    let mut words = [0; 8];
    for (word, bytes) in words.iter_mut().zip(key.as_chunks::<4>().0) {
        *word = u32::from_le_bytes(*bytes);
    }

    let out = out.as_flattened_mut();
    platform.hash_many(inputs, &words, 0, IncrementCounter::No, KEYED, START, END_ROOT, out);
}

#[cfg(test)]
mod tests {
    use super::super::{LANES, domain, one_by_one};
    use super::*;

    const KEY: Hash = domain("a test");

    /// The instruction sets of this processor.
    fn platforms() -> Vec<Platform> {
        #[cfg(target_arch = "x86_64")]
        let vectors = [Platform::sse2(), Platform::sse41(), Platform::avx2(), Platform::avx512()];
        #[cfg(target_arch = "aarch64")]
        let vectors = [Platform::neon()];
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        let vectors = [None];
        vectors.into_iter().flatten().chain([Platform::portable()]).collect()
    }

    #[test]
    fn all_instruction_sets_give_the_same_hashes() {
        let inputs: Vec<[u8; 320]> = (0..LANES).map(|i| [i as u8; 320]).collect();
        let refs: Vec<&[u8; 320]> = inputs.iter().collect();
        for platform in platforms() {
            for count in [1, 3, 4, 8, 15, 16] {
                let mut out = vec![[0; 32]; count];
                hash_on(platform, &KEY, &refs[..count], &mut out);
                let mut expected = vec![[1; 32]; count];
                one_by_one(&KEY, &refs[..count], &mut expected);
                assert_eq!(out, expected, "{platform:?}, {count}");
            }
        }
    }
}
