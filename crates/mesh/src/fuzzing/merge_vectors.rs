//! The samples for `vectors.rs` of events, merges and the comparison of logs.

use std::time::Duration;

use knhk_mesh_leaders::protocol::copies::{LogComparison, LogEnd, LogReport};
use knhk_mesh_leaders::protocol::merge::{Events, Merge, MergeItem, MergeOutcome, MergeTerms};
use knhk_mesh_leaders::protocol::tasks::{TaskOp, TaskOutcome, TaskQuery, TaskRequest, TaskSpec};
use knhk_mesh_leaders::protocol::{Action, Answer, Batch, Command, Outcome, Query, Request};
use knhk_mesh_node::protocol::encode;
use knhk_mesh_table::Table;
use openraft::StoredMembership;

use super::vectors::{Samples, announcement, batch, group, holder, log_id, members, name};

const TTL: Duration = Duration::from_secs(30);

fn request(text: &str, op: TaskOp) -> Command {
    Command::TaskRequest(TaskRequest { name: name(text), holder: holder(), op })
}

/// It has a task, a done claim and a reopened one.
fn table() -> Table {
    let id = "a".into();
    let after = Vec::new();
    let spec = TaskSpec {
        options: Default::default(),
        id,
        body: "b".into(),
        after,
        max_attempts: 1,
        limit: TTL,
        trace: None,
    };
    let mut commands = vec![Command::Begin { random: 800 }, request("q", TaskOp::Add(vec![spec]))];
    for text in ["c", "d"] {
        let claim = |action| Command::Claim { name: name(text), holder: holder(), action };
        commands.extend([Action::Take(TTL), Action::Done].map(claim));
    }
    commands.push(request("d", TaskOp::Reopen));
    let mut table = Table::default();
    table.is_open = true;
    table.apply(&Batch { after: 0, elapsed: TTL, commands: commands.into() });
    table
}

pub(super) fn all() -> [(&'static str, Samples); 4] {
    let table = table();
    let events = Events { created: 1, reset: 2, last: 3 };
    let task = table.tasks_of("eu").next().unwrap().tasks.remove(0).into();
    let items = vec![
        MergeItem::Head(4),
        MergeItem::Task { task, events, seen: 5 },
        MergeItem::Cleared { id: "a".into(), last: 6, was_done: true },
        MergeItem::Done { lease: table.leases_of("eu").remove(0).into(), events },
        MergeItem::Reopened { name: "c".into(), done: 7, reopened: 8 },
        MergeItem::Decided(MergeOutcome::Known),
    ];
    let terms = MergeTerms { last_fence: 9, adds_unfinished: true, shared_until_ms: 10 };
    let merge = request("q", TaskOp::MergeCopy(Merge { items, terms }.into()));
    let removed = Merge { items: table.removed_items(), terms };
    let removed = request("q", TaskOp::MergeCopy(removed.into()));
    let query = |query| {
        encode(&Request::Leader {
            region: "eu".into(),
            query: Query::ReadQueue { name: name("q"), query },
        })
    };
    let end = LogEnd { last: Some(log_id(9)), head: 300 };
    let requests = vec![
        ("task_events", query(TaskQuery::TaskEvents { after: 2 })),
        ("done_events", query(TaskQuery::DoneEvents { names: vec!["c".into()] })),
        ("compare_log", encode(&Request::CompareLog { group: group(), end })),
        ("discard_log", encode(&Request::DiscardLog { group: group(), voter: 8 })),
        ("has_contents", encode(&Request::HasContents { voter: 8, applied: 9 })),
    ];
    let members = Some(StoredMembership::new(Some(log_id(4)), members()));
    let id = Some(8);
    let started_alone = Some(log_id(4));
    let log = Some(LogReport {
        id,
        end,
        term: 3,
        contains_other: true,
        members,
        started_alone,
        leads: true,
    });
    let comparison = LogComparison { log, announced: Some(announcement()) };
    let outcomes = {
        use MergeOutcome::{Known, Merged, Rejected, Unmerged};
        Outcome::Task(TaskOutcome::Merged(vec![Known, Merged, Unmerged, Rejected]))
    };
    let rows = table.task_query(&name("q"), &TaskQuery::TaskEvents { after: 0 }, Duration::ZERO);
    let answers = vec![
        ("events", encode(&Answer::TaskReply(rows))),
        ("merged", encode(&Answer::Outcome(outcomes))),
        ("log_comparison", encode(&Answer::LogComparison(comparison.into()))),
    ];
    let entries = vec![
        ("merge_removed", encode(&batch(vec![removed]))),
        ("merge_copy", encode(&batch(vec![merge]))),
        ("events", encode(&batch(table.successor_commands(None, 1, 900).collect()))),
    ];
    let tables = vec![("events", table.freeze().encode())];
    [("request", requests), ("answer", answers), ("entry", entries), ("table", tables)]
}
