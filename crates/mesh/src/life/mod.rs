//! What a node hands over when it leaves the mesh (ADR 0057).
//!
//! ```text
//!   depart ─► handing: records and mail reach others ─► the vote is given up ─► goodbye
//!                         └─ the receiver is absent ─► courier: a lasting member brings the mail
//! ```

mod envelope;
pub(crate) mod forwarder;
mod handover;

pub use handover::Handover;
pub(crate) use handover::{hand_over, holdings};
