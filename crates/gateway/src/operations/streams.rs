//! `/v1/streams`: the output of a task and of its subtasks as server-sent events (ADR 0177).

use std::future::ready;

use futures_util::StreamExt as _;
use knhk_mesh::tasks::{LogEventKind, Stream};

use super::logs::LogEvent;
use super::tasks::{LEADER_ERRORS, queue_and_id, task_schema, with_advice};
use crate::error::Error;
use crate::operation::{Call, Kind, Needs, Streamed, operation};

operation! {
    /// Streams the output of all attempts of a task, until the task is finished. The id of an event
    /// is its cursor. A response without the event `end` was interrupted: ask again.
    FollowLogs {
        route: get("/v1/streams/{*task}").in_scope().resumes(),
        path: { task: String = task_schema() },
        query: {
            /// The cursor after which to go on, at any node. `Last-Event-ID` overrides it.
            after: Option<String>,
            /// Whether the output of its subtasks is wanted too, in the queues that may be read.
            tree: bool,
        },
        answer: Streamed<LogEvent>,
        errors: [Busy; LEADER_ERRORS],
        needs: Needs::Read(|op, may| may.read_task(&op.task)),
        handler: follow_logs,
    }
}

async fn follow_logs(wanted: FollowLogs, call: Call) -> Result<Streamed<LogEvent>, Error> {
    let permit = call.served.stream_permit()?;
    let (queue, id) = queue_and_id(&wanted.task)?;
    let after = call.headers.last_event_id().or(wanted.after.as_deref());
    let follower = call.node.queue(queue).follow_logs(id, after, wanted.tree).await;
    let follower = with_advice(&call, follower).await?;

    // An error ends the follower, and the next request of the client gets it.
    let readable = call.may.readable(Kind::Queue);
    let events = follower.filter_map(move |event| {
        let event = event.ok().filter(|event| readable.has(&event.queue)).and_then(describe);
        ready(event.map(|event| (event.cursor.clone(), event)))
    });
    Ok(Streamed::with_ids(events, permit))
}

fn describe(event: knhk_mesh::tasks::LogEvent) -> Option<LogEvent> {
    let knhk_mesh::tasks::LogEvent { cursor, queue, id, fence, attempt, kind, .. } = event;
    let mut event = LogEvent { cursor, queue, id, fence, attempt, ..LogEvent::default() };
    let name_of = |stream| if stream == Stream::Stdout { "stdout" } else { "stderr" };

    match kind {
        LogEventKind::Output { stream, bytes } => {
            event.kind = "output".into();
            event.stream = Some(name_of(stream).into());
            event.data = Some(bytes[..].into());
        }
        LogEventKind::Gap { stream, bytes } => {
            event.kind = "gap".into();
            event.stream = Some(name_of(stream).into());
            event.skipped = Some(bytes.unwrap_or(0));
        }
        LogEventKind::Attempt { previous, has_waited } => {
            event.kind = "attempt".into();
            event.reason = Some(if has_waited { "waited" } else { previous.name() }.into());
        }
        LogEventKind::End { state } => {
            event.kind = "end".into();
            event.state = Some(state.name().into());
        }
        _ => return None,
    }
    Some(event)
}
