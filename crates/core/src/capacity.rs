//! How the tables that have a row for each member grow. Doubling would leave up to half unused.

/// The number of elements to reserve before an insertion: a quarter more, if the table is full.
pub(crate) const fn growth(len: usize, capacity: usize) -> usize {
    if len < capacity || len < 8 { 1 } else { len / 4 }
}
