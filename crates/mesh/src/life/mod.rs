//! What a node hands over when it shuts down (ADR 0160), or leaves the mesh (ADR 0057).
//!
//! ```text
//!   close ──► flush: a link ─► topics, records and mail reach a peer ─► the vote is given up
//!   depart ─► handover: records and mail reach others ─► the vote is given up ─► goodbye
//!                         └─ the receiver is absent ─► forwarder: a lasting member takes the mail
//! ```

mod envelope;
mod flush;
pub(crate) mod forwarder;
mod handover;
mod topics;

pub use flush::LeftBehind;
pub(crate) use flush::{LINK_TIMEOUT, await_link, flush_mail, flush_records, lacks_region_peer};
pub use handover::Handover;
pub(crate) use handover::{await_members, hand_over, holdings, return_unread};
pub(crate) use topics::hand_over_topics;
