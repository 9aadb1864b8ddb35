//! BLAKE3 hashes of many short inputs at once. A frame has a leaf for each record and nearly as
//! many inner nodes. With vector instructions a processor hashes several inputs at once (16 with
//! AVX-512, 8 with AVX2, 4 with SSE4.1 and NEON), which takes a fraction of the time
//! (docs/adr/0018).
//!
//! ```text
//!   record 0   [block][block][block][block][block]  \
//!   record 1   [block][block][block][block][block]   |  one call: same number of blocks,
//!   ...                                               |  one key, up to 16 lanes
//!   record 15  [block][block][block][block][block]  /
//! ```
//!
//! Vectors need whole blocks, so inputs are padded with zeros, and the caller puts the length in
//! front of variable inputs. The result is the keyed BLAKE3 hash of the padded input.
//!
//! blake3 does not promise to keep the call for vectors, so it needs the feature `parallel-hashes`.
//! Without that, the inputs are hashed one by one, with the same result.

#[cfg(feature = "parallel-hashes")]
mod parallel;

/// A hash of 32 bytes.
pub type Hash = [u8; 32];

/// The length of a BLAKE3 block in bytes.
pub(crate) const BLOCK: usize = 64;
/// The maximum number of inputs that a processor hashes at once.
const LANES: usize = 16;
/// The length of a BLAKE3 chunk in bytes. Longer inputs are hashed one by one.
const CHUNK: usize = 1_024;

/// A key for domain separation: the name of a purpose, padded with zeros. Hashes under different
/// keys never collide.
///
/// # Panics
/// Panics if `name` is longer than 32 bytes.
#[must_use]
pub const fn domain(name: &str) -> Hash {
    let name = name.as_bytes();
    let mut key = [0; 32];
    let (head, _) = key.split_at_mut(name.len());
    head.copy_from_slice(name);
    key
}

/// Appends the hash of each input under `key` to `out`.
pub(crate) fn equally_long<const N: usize>(key: &Hash, inputs: &[[u8; N]], out: &mut Vec<Hash>) {
    const { assert!(N > 0 && N <= CHUNK && N.is_multiple_of(BLOCK), "whole blocks of one chunk") };
    let start = out.len();
    out.resize(start + inputs.len(), [0; 32]);
    for (inputs, out) in inputs.chunks(LANES).zip(out[start..].chunks_mut(LANES)) {
        let refs: [&[u8; N]; LANES] = core::array::from_fn(|i| &inputs[i.min(inputs.len() - 1)]);
        lanes(key, &refs[..inputs.len()], out);
    }
}

/// An input of any length: a prefix, which contains the length, and the rest.
pub type Parts<'a> = ([u8; PREFIX], &'a [u8]);
/// The length of the prefix in bytes.
pub const PREFIX: usize = 12;

fn padded_one(key: &Hash, (head, rest): Parts<'_>) -> Hash {
    let padding = [0; BLOCK];
    let used = (PREFIX + rest.len()) % BLOCK;
    let mut hash = blake3::Hasher::new_keyed(key);
    hash.update(&head).update(rest).update(&padding[..(BLOCK - used) % BLOCK]);
    hash.finalize().into()
}

/// The hash of each input under `key`, after padding it with zeros to whole blocks.
///
/// # Panics
/// Panics if there are more than 65,535 inputs.
#[must_use]
pub fn padded(key: &Hash, inputs: &[Parts<'_>]) -> Vec<Hash> {
    if let [alone] = inputs {
        return vec![padded_one(key, *alone)];
    }
    let blocks = |i: u16| (PREFIX + inputs[usize::from(i)].1.len()).div_ceil(BLOCK);
    let mut hashes = vec![[0; 32]; inputs.len()];
    assert!(inputs.len() <= usize::from(u16::MAX), "indexes have 16 bits");
    // Inputs with the same number of blocks are hashed together.
    let mut order: Vec<u16> = (0..inputs.len() as u16).collect();
    order.sort_by_key(|&i| blocks(i));
    let mut scratch = [[0; CHUNK]; LANES];
    for same in order.chunk_by(|&a, &b| blocks(a) == blocks(b)) {
        for group in same.chunks(LANES) {
            let long = blocks(group[0]) * BLOCK > CHUNK;
            if long || group.len() == 1 {
                group
                    .iter()
                    .map(|&i| usize::from(i))
                    .for_each(|i| hashes[i] = padded_one(key, inputs[i]));
                continue;
            }
            let len = blocks(group[0]) * BLOCK;
            for (lane, &i) in scratch.iter_mut().zip(group) {
                let (head, rest) = inputs[usize::from(i)];
                lane[..PREFIX].copy_from_slice(&head);
                lane[PREFIX..PREFIX + rest.len()].copy_from_slice(rest);
                lane[PREFIX + rest.len()..len].fill(0);
            }
            let mut out = [[0; 32]; LANES];
            of_len(key, &scratch[..group.len()], len, &mut out[..group.len()]);
            group.iter().zip(out).for_each(|(&i, hash)| hashes[usize::from(i)] = hash);
        }
    }
    hashes
}

fn of_len(key: &Hash, inputs: &[[u8; CHUNK]], len: usize, out: &mut [Hash]) {
    fn first<const N: usize>(key: &Hash, inputs: &[[u8; CHUNK]], out: &mut [Hash]) {
        let mut refs = [&[0; N]; LANES];
        for (lane, input) in refs.iter_mut().zip(inputs) {
            match input.first_chunk() {
                Some(input) => *lane = input,
                None => unreachable!("no input is longer than a chunk"),
            }
        }
        lanes(key, &refs[..inputs.len()], out);
    }
    match len / BLOCK {
        1 => first::<64>(key, inputs, out),
        2 => first::<128>(key, inputs, out),
        3 => first::<192>(key, inputs, out),
        4 => first::<256>(key, inputs, out),
        5 => first::<320>(key, inputs, out),
        6 => first::<384>(key, inputs, out),
        7 => first::<448>(key, inputs, out),
        8 => first::<512>(key, inputs, out),
        9 => first::<576>(key, inputs, out),
        10 => first::<640>(key, inputs, out),
        11 => first::<704>(key, inputs, out),
        12 => first::<768>(key, inputs, out),
        13 => first::<832>(key, inputs, out),
        14 => first::<896>(key, inputs, out),
        15 => first::<960>(key, inputs, out),
        16 => first::<1024>(key, inputs, out),
        blocks => unreachable!("a chunk has 1-16 blocks, not {blocks}"),
    }
}

fn lanes<const N: usize>(key: &Hash, inputs: &[&[u8; N]], out: &mut [Hash]) {
    #[cfg(feature = "parallel-hashes")]
    parallel::hash(key, inputs, out);
    #[cfg(not(feature = "parallel-hashes"))]
    one_by_one(key, inputs, out);
}

#[cfg(any(test, not(feature = "parallel-hashes")))]
fn one_by_one<const N: usize>(key: &Hash, inputs: &[&[u8; N]], out: &mut [Hash]) {
    for (input, hash) in inputs.iter().zip(out) {
        *hash = blake3::keyed_hash(key, *input).into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const KEY: Hash = domain("a test");

    #[test]
    fn hashing_many_inputs_equals_keyed_hash() {
        for count in [0, 1, 2, 15, 16, 17, 40] {
            let inputs: Vec<[u8; 128]> = (0..count).map(|i| [i as u8; 128]).collect();
            let mut out = vec![[9; 32]];
            equally_long(&KEY, &inputs, &mut out);
            let expected = inputs.iter().map(|i| blake3::keyed_hash(&KEY, i).into());
            assert_eq!(out[1..], expected.collect::<Vec<Hash>>());
            assert_eq!(out[0], [9; 32]);
        }
    }

    #[test]
    fn a_hash_is_that_of_the_padded_input_at_every_length() {
        let bytes: Vec<u8> = (0..3_000u32).map(|i| (i * 7) as u8).collect();
        for len in (0..1_200).chain([2_000, 3_000]) {
            let head = core::array::from_fn(|i| (len + i) as u8);
            let mut whole = [&head, &bytes[..len]].concat();
            whole.resize(whole.len().next_multiple_of(BLOCK), 0);
            let expected: Hash = blake3::keyed_hash(&KEY, &whole).into();
            assert_eq!(padded_one(&KEY, (head, &bytes[..len])), expected, "{len} bytes");
            // Other inputs are hashed first, so that the buffers are not empty.
            let parts = [([255; PREFIX], &bytes[..1_012]); 16];
            let same = [(head, &bytes[..len]); 3];
            assert_eq!(padded(&KEY, &[&parts[..], &same].concat())[16..], [expected; 3]);
        }
    }

    proptest! {
        #[test]
        fn hashes_are_in_the_order_of_their_inputs(
            lens in proptest::collection::vec(0usize..1_500, 0..60),
        ) {
            let bytes = [7; 1_500];
            let inputs: Vec<Parts<'_>> = (0u8..)
                .zip(&lens)
                .map(|(i, &len)| ([i; PREFIX], &bytes[..len]))
                .collect();
            let expected: Vec<Hash> = inputs.iter().map(|&parts| padded_one(&KEY, parts)).collect();
            prop_assert_eq!(padded(&KEY, &inputs), expected);
        }
    }
}
