//! Replicated data types. Each author writes only its own slots, and the value of a key is
//! calculated from the records that all authors have for it.
//!
//! ```text
//!  Op --draft--> Draft --> own slot --> frame --> every replica's slots
//!       ^                                               |
//!       | what this replica holds of the key            | LiveRecord, one per author
//!       |                                               v
//!       `---------------------------------------- view: lww, multi, counter, set, max, min
//! ```
//!
//! An author has one record per key (per member, in a set) and replaces it with each write. So the
//! number of slots bounds the memory, concurrent writes never conflict, and a malicious author can
//! only damage its own records. A new record carries forward the state of the one it replaces: the
//! sums of a counter, or the causal context of a register or set member (`seen`). A counter has a
//! share for each start of an author, because a later start may have lost increments.

mod clear;
pub(crate) mod drafting;
pub(crate) mod hlc;
pub mod keep_list;
mod needed;
pub mod op;
pub(crate) mod seen;
pub(crate) mod shares;
pub mod store;
pub mod value;
pub(crate) mod version;
pub(crate) mod view;

pub use hlc::Clock;
pub use op::{Draft, Edit, Key, Op};
pub use store::Store;
pub use value::{ValueKind, key_of};
pub use view::{Entry, LiveRecord, Value};

#[cfg(test)]
mod tests;
