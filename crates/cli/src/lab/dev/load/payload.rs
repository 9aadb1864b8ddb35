//! The values, messages and tasks of the load. Each begins with the id of its operation.

use knhk_mesh_core::rng::Rng;

/// The rest is random, because compression would hide the cost of equal bytes.
pub(super) fn with_id(id: u64, length: usize) -> Vec<u8> {
    let mut rng = Rng::new(id);
    let words = [id].into_iter().chain(std::iter::repeat_with(|| rng.next_u64()));
    words.flat_map(u64::to_le_bytes).take(length).collect()
}

pub(super) fn id_in(payload: &[u8]) -> Option<u64> {
    payload.first_chunk().copied().map(u64::from_le_bytes)
}
