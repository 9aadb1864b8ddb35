//! What a message counts against the rate limit of a link. Both ends have to count alike.

use core::time::Duration;

use crate::admission::Proof;
use crate::codec::Reader;
use crate::config::Settings;
use crate::frame::{FrameRef, SignedHeader, Tag};
use crate::identity::{Scope, ScopeId};
use crate::mail::{MAIL_DISCOUNT, Mail};
use crate::messages::{Message, Ranges};
use crate::security::{discounted_len, tokens_for};
use crate::topics::Span;

/// A node divides the cost of requests and answers by this.
pub const CALL_DISCOUNT: u32 = 16;
/// This many short requests or answers cost one token, because they have no signature to verify.
pub(crate) const CALLS_PER_TOKEN: u32 = 5;

/// The cost of a request or answer of `len` bytes at a peer with this rate limit.
pub(crate) fn price_of_call(len: usize, rate_limit: u32) -> Duration {
    tokens_for(len * CALLS_PER_TOKEN as usize, rate_limit * CALLS_PER_TOKEN) / CALL_DISCOUNT
}

/// The scopes whose frames carry topic messages.
pub(crate) fn topic_scopes(settings: &Settings) -> [ScopeId; 2] {
    Scope::ALL.map(|scope| settings.scope_id(scope).topics())
}

/// The bytes that a signed message counts against the rate limit, at both ends of a link.
pub(crate) fn work_of(signed: &[u8], topic_scopes: [ScopeId; 2]) -> usize {
    let len = signed.len();
    // Up to 4 KiB, all messages cost the same.
    if len <= 4_096 {
        return len;
    }

    let mut reader = Reader::new(&signed[1..]);
    let Ok(header) = SignedHeader::read(&mut reader) else { return len };
    // Appending to a log takes less time than a merge.
    if topic_scopes.contains(&header.fields.scope) {
        return len / 4;
    }

    let records = match Tag::of(signed) {
        Some(Tag::Proof) => reader.u16().unwrap_or(header.fields.count),
        _ => header.fields.count,
    };
    discounted_len(len, usize::from(records))
}

/// The bytes that a control message counts against the rate limit.
pub(crate) fn approximate_len(message: &Message) -> usize {
    match message {
        Message::Have(_, refs) | Message::Want(_, refs) => refs.len() * size_of::<FrameRef>(),
        Message::Missing(_, spans) => spans.len() * size_of::<Span>(),
        Message::Ranges(ranges) => ranges.ranges.len() * (Ranges::MAX_LEN / Ranges::MAX_RANGES),
        Message::Proofs(proofs) => proofs.iter().map(Proof::wire_len).sum(),
        Message::Mail(batch) => {
            batch.iter().map(Mail::wire_len).sum::<usize>() / MAIL_DISCOUNT as usize
        }
        Message::KeepList(part) => part.hashes_len(),
        Message::Report(report) => report.wire_len(),
        _ => 64,
    }
}
