//! What a node hands over when it leaves the mesh (ADR 0057).
//!
//! ```text
//!   depart ─► handing: records and mail reach others ─► the vote is given up ─► goodbye
//!                         └─ the receiver is absent ─► courier: a lasting member brings the mail
//! ```

pub(crate) mod courier;
mod handing;
mod parcel;

pub use handing::Handover;
pub(crate) use handing::{hand_over, holdings};
