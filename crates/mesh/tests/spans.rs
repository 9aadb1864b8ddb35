//! The spans of tasks, and how they join the traces of a program.

use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use knhk_mesh::identity::Scope;
use knhk_mesh::observer::{EndedSpan, Handled, Observer, Shell, Step, Tracer};
use knhk_mesh::tasks::{NewTask, Work, Worker};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{Mesh, TraceContext, WriteError};
use knhk_mesh_core::messages::{Lane, Message};
use knhk_mesh_core::node::Node;
use knhk_mesh_core::telemetry::{Event, Operation};
use knhk_mesh_core::time::Now;
use knhk_mesh_core::topics::Delivery;
use knhk_mesh_testkit::{InTime, over};

/// The context of the span with the number `span` in the trace with the number `trace`.
fn context(trace: u8, span: u8) -> TraceContext {
    TraceContext::sampled(std::array::from_fn(|at| if at < 16 { trace } else { span }))
}

async fn founder() -> Mesh {
    over(&Network::in_memory(1), 1).name("ada").found().join().await.unwrap()
}

/// The step of a span, its parent, and whether it has failed.
type Span = (Step, Option<TraceContext>, bool);

/// Numbers the spans of one trace from 2 on, and keeps those that have ended.
#[derive(Default)]
struct Recorder {
    begun: AtomicU8,
    ended: Mutex<Vec<Span>>,
}

impl Tracer for Recorder {
    fn begin(&self, parent: Option<TraceContext>) -> Option<TraceContext> {
        Some(context(parent?.ids()[0], self.begun.fetch_add(1, Relaxed) + 2))
    }

    fn end(&self, span: &EndedSpan) {
        self.ended.lock().unwrap().push((span.step.clone(), span.parent, span.has_failed));
    }
}

/// An observer that has nothing but a tracer.
struct Tracing(Arc<Recorder>);

impl Observer for Tracing {
    fn event(&mut self, _: Event) {}
    fn begin(&mut self, _: Operation) {}
    fn end(&mut self, _: Operation) {}
    fn sent(&mut self, _: usize, _: Lane, _: &Message) {}
    fn received(&mut self, _: Lane, _: &Message) {}
    fn frame_arrived(&mut self, _: Lane) {}
    fn frame_handled(&mut self, _: &Handled<'_>) {}
    fn written(&mut self, _: Result<(), &WriteError>) {}
    fn delivered(&mut self, _: &Delivery) {}
    fn connected(&mut self, _: Duration) {}
    fn turn(&mut self, _: &mut Node, _: Now, _: &Shell<'_>) {}

    fn trace(&mut self, _: Scope, _: usize) -> Option<[u8; 24]> {
        None
    }

    fn tracer(&self) -> Option<Arc<dyn Tracer>> {
        Some(self.0.clone())
    }
}

#[tokio::test(start_paused = true)]
async fn each_attempt_is_a_span_below_the_one_that_has_added_its_task() {
    let (mesh, recorder) = (founder().await, Arc::new(Recorder::default()));
    let observer = Tracing(Arc::clone(&recorder));
    mesh.observe(|_, _| Box::new(observer)).await.unwrap();

    mesh.in_trace(context(1, 1)).queue("q").add(NewTask::new("").id("a")).await.unwrap();
    let worker = Worker::new([mesh.queue("q")]).until_empty().run(|work: Work| async move {
        if work.task.attempts == 1 { Err("once more".into()) } else { Ok("") }
    });
    assert_eq!(worker.in_time().await.unwrap(), 1);

    let attempt = |number| Step::Attempt("q".into(), "a".into(), number);
    let expected = [
        (Step::TasksAdded("q".into(), 1), Some(context(1, 1)), false),
        (attempt(1), Some(context(1, 2)), true),
        (attempt(2), Some(context(1, 2)), false),
    ];
    assert_eq!(*recorder.ended.lock().unwrap(), expected);
}

#[cfg(feature = "opentelemetry")]
#[tokio::test(start_paused = true)]
async fn a_message_belongs_to_the_active_span_unless_its_handle_has_another_trace() {
    use opentelemetry::context::FutureExt;

    let mesh = founder().await;
    let mut inbox = mesh.inbox();
    let active = context(1, 1);

    for (sender, expected) in [
        (mesh.clone(), active),
        (mesh.in_trace(context(1, 2)), active),
        (mesh.in_trace(context(2, 2)), context(2, 2)),
    ] {
        let sending = sender.send("ada", "hello");
        sending.with_context(knhk_mesh::otel::context(Some(active))).await.unwrap();
        let message = inbox.next().in_time().await.unwrap();
        assert_eq!(mesh.trace_of(message.id), Some(expected));
    }
}

#[cfg(feature = "opentelemetry")]
#[tokio::test(start_paused = true)]
async fn the_function_of_a_worker_runs_in_the_trace_of_its_task() {
    use opentelemetry::trace::TraceContextExt;

    let mesh = founder().await;
    let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse().unwrap();
    let id = mesh.in_trace(parent).queue("q").add(NewTask::new("")).await.unwrap();

    let worker = Worker::new([mesh.queue("q")]).until_empty().run(|_: Work| async {
        let span = opentelemetry::Context::current().span().span_context().clone();
        Ok(format!("{} {} {}", span.trace_id(), span.span_id(), span.is_sampled()))
    });
    worker.in_time().await.unwrap();

    let seen = mesh.queue("q").get(&id).await.unwrap().result;
    assert_eq!(seen, Some("4bf92f3577b34da6a3ce929d0e0e4736 00f067aa0ba902b7 true".into()));
}
