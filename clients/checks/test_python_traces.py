"""With the SDK of OpenTelemetry, a trace goes on into functions and readers, and no further.

These nodes have no collector, so they pass on each traceparent as it came.
"""

import asyncio
import subprocess
import sys
from types import SimpleNamespace

import knhk_mesh
import pytest
from conftest import PATIENCE, ROOT
from knhk_mesh import RetryLater, current_task
from test_python_functions import mesh as mesh
from test_python_lists import placed as placed
from test_python_lists import posts as posts
from test_python_lists import untimed as untimed
from test_python_processes import output
from test_python_processes import start as start

FIRST, SECOND = (f"00-{it:032x}-{it:016x}-01" for it in (1, 2))
UNSAMPLED = f"00-{3:032x}-{3:016x}-00"
# An untraced one follows each, so that a parent which stays is noticed.
PARENTS = [FIRST, None, SECOND, FIRST, None, SECOND]


@pytest.fixture
def otel():
    """The import is here, so that the tests of other files also run without OpenTelemetry."""
    from opentelemetry import baggage, context, trace
    from opentelemetry.sdk.trace import TracerProvider

    tracer = TracerProvider(shutdown_on_exit=False).get_tracer("test")

    def parent():
        """The parent that a new span gets."""
        found = tracer.start_span("probe").parent
        return found and traceparent(found)

    span = tracer.start_as_current_span
    yield SimpleNamespace(span=span, parent=parent, trace=trace, baggage=baggage, context=context)
    assert parent() is None


def traceparent(context):
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags & 1:02x}"


def of(span):
    return traceparent(span.get_span_context())


def add(mesh, parents):
    for number, parent in enumerate(parents):
        with knhk_mesh.trace(parent):
            mesh.add_task("q", str(number))


def send(mesh, parents):
    for parent in parents:
        with knhk_mesh.trace(parent):
            mesh.send("ada", "hello")


@pytest.mark.parametrize("lists", [True, False])
def test_each_call_has_the_parent_of_its_own_task(mesh, otel, placed, posts, lists):
    add(mesh, PARENTS)
    seen = []
    mesh.work("q", placed(lambda _: seen.append(otel.parent())), until_empty=True, lists=lists)
    assert seen == PARENTS
    assert bool(posts["lists"]) == lists


def test_a_function_that_returns_a_coroutine_keeps_its_parent(mesh, otel):
    add(mesh, PARENTS)
    seen = []

    async def later():
        seen.append(await asyncio.to_thread(otel.parent))

    mesh.work("q", lambda _: later(), until_empty=True)
    assert seen == PARENTS


def test_calls_at_the_same_time_have_their_own_parents(mesh, otel):
    add(mesh, PARENTS)
    seen, begun, all_begun = {}, [], asyncio.Event()

    async def run(number: int):
        begun.append(number)
        if len(begun) == len(PARENTS):
            all_begun.set()
        await all_begun.wait()
        seen[number] = otel.parent()

    mesh.work("q", run, until_empty=True, concurrency=len(PARENTS))
    assert seen == dict(enumerate(PARENTS))


def test_a_span_around_the_worker_is_the_parent_only_for_untraced_tasks(mesh, otel, placed):
    add(mesh, PARENTS)
    seen = []

    def run(_):
        seen.append((otel.parent(), otel.baggage.get_baggage("tenant")))

    token = otel.context.attach(otel.baggage.set_baggage("tenant", "a"))
    with otel.span("worker") as outer:
        mesh.work("q", placed(run), until_empty=True)
        assert otel.trace.get_current_span() is outer
    otel.context.detach(token)
    assert seen == [(it or of(outer), "a") for it in PARENTS]


def test_a_span_that_a_function_leaves_current_does_not_reach_the_next(mesh, otel, placed):
    add(mesh, PARENTS)
    seen = []

    def run(_):
        seen.append(otel.parent())
        span = otel.trace.NonRecordingSpan(otel.trace.SpanContext(9, 9, is_remote=False))
        otel.context.attach(otel.trace.set_span_in_context(span))

    mesh.work("q", placed(run), until_empty=True)
    assert seen == PARENTS


def test_subtasks_and_later_attempts_stay_in_the_trace(mesh, otel):
    add(mesh, [FIRST])
    starts, spans, leaves = [], [], []

    def root(_):
        starts.append(otel.parent())
        if current_task().checkpoint is None:
            raise RetryLater(0, checkpoint="plan")
        with otel.span("split") as span:
            spans.append(of(span))
            return current_task().subtasks("leaves", ["a", "b"])

    functions = {"q": root, "leaves": lambda _: leaves.append(otel.parent())}
    assert mesh.work(functions, until_empty=True) == 3
    assert starts == [FIRST] * 3
    assert leaves == [spans[0]] * 2


@pytest.mark.parametrize(
    "parents, expected", [([FIRST, FIRST], FIRST), ([FIRST, SECOND], None), ([FIRST, None], None)]
)
def test_a_chunk_continues_a_trace_that_all_its_tasks_share(
    mesh, otel, monkeypatch, parents, expected
):
    for name in ("LINGER", "MAX_LINGER"):
        monkeypatch.setattr(knhk_mesh._chunks, name, PATIENCE)
    add(mesh, parents)
    seen = []

    def run(bodies):
        seen.append(otel.parent())
        return bodies

    mesh.work("q", run, until_empty=True, chunk_size=2)
    assert seen == [expected]


def test_a_block_of_take_has_the_parent_until_it_ends(ada, mesh, otel):
    add(mesh, [FIRST, SECOND])
    with pytest.raises(KeyError), mesh.take("q"):
        assert otel.parent() == FIRST
        raise KeyError
    assert otel.parent() is None

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            async with mesh.take("q") as task:
                assert otel.parent() == task.traceparent is not None
            assert otel.parent() is None

    asyncio.run(main())


def test_a_block_may_end_in_another_context(ada, mesh, otel, caplog):
    add(mesh, [FIRST])

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            block = mesh.take("q")
            await asyncio.create_task(block.__aenter__())
            with otel.span("other") as span:
                await block.__aexit__(None, None, None)
                assert otel.trace.get_current_span() is span

    asyncio.run(main())
    assert [it for it in caplog.records if it.name.startswith("opentelemetry")] == []


def test_an_unsampled_task_records_nothing_and_passes_that_on(mesh, otel):
    add(mesh, [UNSAMPLED])
    with mesh.take("q"), otel.span("call") as span:
        assert not span.is_recording()
        id = mesh.add_task("next", "x")
    sent = mesh.task("next", id).traceparent
    assert sent.startswith(UNSAMPLED[:36]) and sent.endswith("-00")


def test_the_tracestate_of_the_worker_does_not_join_the_trace_of_a_task(mesh, otel):
    add(mesh, [FIRST])
    state = otel.trace.TraceState([("vendor", "worker")])
    own = otel.trace.SpanContext(9, 9, is_remote=False, trace_state=state)
    with otel.trace.use_span(otel.trace.NonRecordingSpan(own)):
        with mesh.take("q"), otel.span("call") as span:
            assert span.parent.is_remote and not span.get_span_context().trace_state


def test_a_reader_has_the_parent_of_each_letter(mesh, otel):
    send(mesh, PARENTS)
    with otel.span("reader") as outer:
        with mesh.inbox() as letters:
            seen = [otel.parent() for _ in zip(PARENTS, letters, strict=False)]
        assert otel.trace.get_current_span() is outer
    assert seen == [it or of(outer) for it in PARENTS]


def test_a_reader_may_ask_for_a_letter_inside_its_own_span(mesh, otel):
    send(mesh, [FIRST, SECOND])
    with mesh.inbox() as letters:
        next(letters)
        with otel.span("wait"):
            next(letters)
            assert otel.parent() == SECOND
        assert otel.parent() == FIRST


def test_an_async_reader_has_the_parent_of_each_letter(ada, mesh, otel):
    send(mesh, [*PARENTS, None, FIRST])

    async def main():
        async with knhk_mesh.connect(data_dir=ada.data_dir) as mesh:
            async with mesh.inbox() as letters:
                for parent in PARENTS:
                    await anext(letters)
                    assert otel.parent() == parent
                await asyncio.ensure_future(anext(letters))
                assert otel.parent() is None
                await anext(letters)
            assert otel.parent() is None

    asyncio.run(main())


def test_two_inboxes_that_are_read_in_turns_leave_no_parent(ada, mesh, otel):
    with knhk_mesh.sync.connect("coder", data_dir=ada.data_dir) as coder:
        send(mesh, [FIRST, FIRST])
        with knhk_mesh.trace(SECOND):
            mesh.send("coder", "hello")
        with mesh.inbox() as ours, coder.inbox() as theirs:
            seen = [next(it) and otel.parent() for it in (ours, theirs, ours)]
    assert seen == [FIRST, SECOND, FIRST]


def test_the_spans_of_an_answer_are_children_of_the_question(ada, otel):
    async def main():
        async with knhk_mesh.connect("expert", data_dir=ada.data_dir) as mesh:
            async with mesh.inbox() as letters:
                with otel.span("ask") as asking:
                    answer = asyncio.create_task(mesh.ask("expert", "why?", PATIENCE))
                await mesh.reply(await anext(letters), otel.parent())
            assert (await answer).message == of(asking)

    asyncio.run(main())


def test_what_a_span_in_a_block_sends_continues_it_within_the_trace_of_the_block(mesh, otel):
    with knhk_mesh.trace(FIRST):
        assert otel.parent() == FIRST
        with otel.span("child") as child:
            mesh.add_task("q", "x", id="child")
            with knhk_mesh.trace(FIRST):
                mesh.add_task("q", "x", id="block")
            with knhk_mesh.trace(of(child)):
                assert otel.trace.get_current_span() is child
        with otel.span("root", otel.context.Context()):
            mesh.add_task("q", "x", id="root")
    assert [it.traceparent for it in mesh.tasks("q")] == [of(child), FIRST, FIRST]


def test_a_supervised_process_has_the_parent_of_each_task(ada, mesh, start):
    module = """
from opentelemetry.sdk.trace import TracerProvider
tracer = TracerProvider().get_tracer("job")

def run(_):
    parent = tracer.start_span("call").parent
    return f"{parent.span_id:016x}" if parent else "none"
"""
    add(mesh, PARENTS)
    output(start(ada, "--until-empty", module=module))
    assert list(mesh.results("q").values()) == [it[36:52] if it else "none" for it in PARENTS]


def test_a_program_without_opentelemetry_does_not_import_it(ada, mesh):
    program = f"""
import sys
import knhk_mesh.sync
with knhk_mesh.sync.connect() as mesh, knhk_mesh.trace({FIRST!r}), mesh.inbox() as letters:
    next(letters)
    assert mesh.work("q", str, until_empty=True) == {len(PARENTS)}
assert "opentelemetry" not in sys.modules
"""
    add(mesh, PARENTS)
    send(mesh, [FIRST])
    env = ada.env | {"PYTHONPATH": str(ROOT / "clients/python/src")}
    subprocess.run([sys.executable, "-B", "-c", program], env=env, cwd=ada.home, check=True)


def test_a_task_does_not_fail_while_another_thread_imports_opentelemetry(mesh, monkeypatch):
    monkeypatch.setitem(sys.modules, "opentelemetry.trace", SimpleNamespace())
    add(mesh, [FIRST])
    with mesh.take("q"):
        id = mesh.add_task("next", "x")
    assert mesh.task("next", id).traceparent == FIRST
