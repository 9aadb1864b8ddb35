//! The feature `opentelemetry`: a trace leads from a program through the mesh and back into it.

use knhk_mesh::tasks::{NewTask, Stop, Worker};
use knhk_mesh::transport::quic::faults::Network;
use knhk_mesh::{TraceContext, otel};
use knhk_mesh_testkit::over;
use opentelemetry::Context;
use opentelemetry::context::FutureExt;
use opentelemetry::trace::TraceContextExt;

fn span(trace: u8, span: u8) -> TraceContext {
    TraceContext::sampled(std::array::from_fn(|index| if index < 16 { trace } else { span }))
}

fn current_ids() -> String {
    let context = Context::current();
    let span = context.span();
    format!("{}-{}", span.span_context().trace_id(), span.span_context().span_id())
}

#[tokio::test(start_paused = true)]
async fn a_task_belongs_to_the_active_span_and_its_function_runs_below_it() {
    let mesh = over(&Network::in_memory(1), 1).found().join().await.unwrap();
    let queue = mesh.queue("q");
    let adding = queue.add(NewTask::new("x").id("traced"));
    adding.with_context(otel::context(Some(span(1, 2)))).await.unwrap();
    queue.add(NewTask::new("x").id("untraced")).await.unwrap();

    let function = |_| async {
        tokio::task::yield_now().await;
        Ok::<_, Stop>(current_ids())
    };
    Worker::new([queue.clone()]).until_empty().run(function).await.unwrap();

    // Without telemetry at the node, the context is passed on unchanged.
    for (id, expected) in [("traced", span(1, 2)), ("untraced", span(0, 0))] {
        let result = queue.get(id).await.unwrap().result.unwrap();
        assert_eq!(queue.read(&result).await.unwrap(), expected.to_string().as_bytes()[3..52]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_chosen_parent_gives_way_only_to_an_active_span_of_its_own_trace() {
    let mesh = over(&Network::in_memory(2), 1).name("ada").join().await.unwrap();
    let mut inbox = mesh.inbox();

    for (active, expected) in [(span(1, 3), span(1, 3)), (span(9, 9), span(1, 2))] {
        let chosen = mesh.in_trace(span(1, 2));
        chosen.send("ada", "hello").with_context(otel::context(Some(active))).await.unwrap();
        assert_eq!(mesh.trace_of(inbox.next().await.unwrap().id), Some(expected));
    }
}
