//! What a node hands over when it leaves the mesh (ADR 0057).
//!
//! ```text
//!   depart ─► handover: records and mail reach others ─► the vote is given up ─► goodbye
//!                         └─ the receiver is absent ─► forwarder: a lasting member takes the mail
//! ```

mod envelope;
pub(crate) mod forwarder;
mod handover;
mod topics;

pub use handover::Handover;
pub(crate) use handover::{await_members, hand_over, holdings, return_unread};
pub(crate) use topics::hand_over_topics;
