//! Names a request about Raft, claims or tasks in the log of refusals.

use std::borrow::Cow;

use knhk_mesh_leaders::protocol::{Request, Rpc};
use knhk_mesh_leaders::server::describe_query;

/// What a request is about, for the log. It has no body or result.
pub(super) fn describe(request: &Request) -> Cow<'static, str> {
    let description = match request {
        Request::Leader { query, .. } => return describe_query(query).into(),
        Request::Voter { rpc, .. } => describe_rpc(rpc),
        Request::Join { .. } => "join a group",
        Request::Stop { .. } => "remove a stopping voter",
        Request::Seat { .. } => "read the state of a voter",
        Request::HasLeader { .. } => "ask for a leader",
        Request::KnowsNoGroup => "confirm that no group exists",
        Request::Recover { .. } => "offer a copy for a recovery",
        Request::CopyPart { .. } => "send a copy for a recovery",
        Request::TablePart { .. } => "send a table for a backup",
        Request::CompareLog { .. } => "compare logs",
        Request::DiscardLog { .. } => "discard a diverged log",
        Request::HasContents { .. } => "confirm long bodies and results",
        Request::LiveLog { .. } | Request::WaitForLog { .. } => "read the output of an attempt",
        Request::HeldInRegion(_) => "list what a denial keeps",
    };
    Cow::Borrowed(description)
}

fn describe_rpc(rpc: &Rpc) -> &'static str {
    match rpc {
        Rpc::Heartbeat { .. } => "Raft heartbeat",
        Rpc::PreVote { .. } => "Raft pre-vote",
        Rpc::Vote { .. } => "Raft vote",
        Rpc::Append { .. } => "Raft append",
        Rpc::Snapshot { .. } => "Raft snapshot",
        Rpc::ReachesMajority { .. } => "measure the round trip to a majority",
        Rpc::IsBehind => "ask whether a learner is behind",
        Rpc::Campaign { .. } | Rpc::TakeOver(_) => "Raft leadership transfer",
        Rpc::FoundGroup { .. } | Rpc::FoundWith { .. } | Rpc::FoundWithSettings(_) => {
            "start a group"
        }
    }
}
