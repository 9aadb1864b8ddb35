"""The page shows the right values, and says what it leaves out."""

import os
import signal

import pytest
from knhk_mesh import NeedsInput, sync
from page_tools import add, check_looks, end, go, http, node_pid, press, shows, take, work_off
from playwright.sync_api import expect
from test_python import eventually

FILLER = "lorem ipsum " * 1700
FAMILY = "👨‍👩‍👧"


def open_at(page, machine, path):
    page.goto(machine.json("page")["url"])
    go(page, path)


def act(node, queue, task, action, **fields):
    body = {"action": action, "fence": task["fence"], **fields}
    node.post(f"tasks/{queue}/{task['id']}", json=body).raise_for_status()


def column(page, table, title):
    return page.locator(f"{table} td[data-title='{title}']")


def fact(page, name):
    return page.locator(f"dt:text-is('{name}') + dd")


def finds(page, text, ids):
    page.fill("#search", text)
    expect(column(page, "#tasks", "Task")).to_have_text(ids)


def add_tree(machine):
    """`root` waits for a subtask that has asked, and `next` for the key of `root`."""
    with sync.connect(data_dir=machine.data_dir) as mesh:
        for id in ["root", "next"]:
            mesh.add_task("q", "plan", id=id, key="ada")
        with mesh.take("q") as task:
            task.subtasks("tools", ["refund"])
        with mesh.take("tools"):
            raise NeedsInput("Refund order 9?")


def test_a_search_reads_long_texts_keys_questions_and_replies(ada, page):
    node = http(ada)
    add(node, "q", [{"id": id} for id in ["result", "asks", "replied"]])
    end(node, "q", take(node, "q"), result=f"{FILLER} walrus")
    act(node, "q", take(node, "q"), "needs_input", question="Which ocelot?")
    act(node, "q", take(node, "q"), "needs_input", question="Which one?")
    node.post("replies/q/replied", json={"text": "the narwhal"}).raise_for_status()
    add(node, "q", [{"id": "body", "body": f"START zeppelin {FILLER} Überall"}])
    add(node, "q", [{"id": "keyed", "key": "tenant-7"}])

    open_at(page, ada, "/queues/q")
    finds(page, "zeppelin", ["body"])
    finds(page, "WALRUS", ["result"])
    finds(page, "überall", ["body"])
    finds(page, "tenant-7", ["keyed"])
    finds(page, "ocelot", ["asks"])
    finds(page, "narwhal", ["replied"])
    page.fill("#search", "nowhere")
    shows(page, "#tasks", "No task matches.")


def test_a_search_has_pages_without_gaps(ada, page):
    ids = [f"t{n}" for n in range(120)]
    add(http(ada), "q", [{"id": id, "key": f"k{n % 4}"} for n, id in enumerate(ids)])
    open_at(page, ada, "/queues/q")
    finds(page, "k3", ids[3:100:4])
    page.get_by_role("link", name="Next page").click()
    expect(column(page, "#tasks", "Task")).to_have_text(ids[103::4])


def test_a_search_says_what_it_has_left_out_and_offers_the_rest(ada, page, axe):
    node = http(ada)
    add(node, "many", [{} for _ in range(1000)] + [{"id": "last", "key": "zeppelin"}])
    stored = node.put("payloads/long", content=b"x" * 2_000_000 + b"zeppelin").raise_for_status()
    add(node, "long", [{"id": "huge", "body_file": stored.json()["file"]}])

    page.goto(ada.json("page")["url"])
    for queue, note, id in ("many", "leaves out keys", "last"), ("long", "first 1.0 MiB", "huge"):
        go(page, f"/queues/{queue}?text=zeppelin")
        shows(page, "#search-note", note)
        shows(page, "#tasks", "No match in what was searched.")
        check_looks(page, axe, "search")
        page.get_by_role("link", name="Search everything").click()
        expect(column(page, "#tasks", "Task")).to_have_text([id])

    page.route("**/v1/files/**", lambda route: route.abort())
    go(page, "/queues/long?text=other")
    shows(page, "#search-note", "1 long text could not be read.")


def test_a_reply_and_a_task_lose_the_line_break_that_enter_adds(ada, page):
    add_tree(ada)
    open_at(page, ada, "/queues/q/root")
    press(page, "Reply")
    page.keyboard.press("Enter")
    press(page, "Send", "dialog")
    shows(page, "#dialog-error", "The reply is empty")
    page.fill("dialog textarea", "yes\n")
    press(page, "Send", "dialog")
    shows(page, "#toast", "goes on")
    node = http(ada)
    assert [reply["text"] for reply in take(node, "tools")["replies"]] == ["yes"]

    for queue, is_list, expected in (
        ("one", False, [("a \nb", False)]),
        ("list", True, [("a", True), ("b", True)]),
    ):
        go(page, "/")
        shows(page, "h1", "Work")
        press(page, "Add tasks")
        page.fill("dialog [name=queue]", queue)
        page.fill("dialog textarea", "a \nb\n")
        page.set_checked("dialog [name=lines]", is_list)
        press(page, "Add", "dialog")
        shows(page, "h1", queue)
        tasks = node.get("tasks", params={"queue": queue}).json()
        assert [(task["body"], task.get("line", False)) for task in tasks] == expected


def test_replies_keep_their_lines_and_their_column(ada, page, axe):
    node = http(ada)
    add(node, "q", [{"id": "t"}])
    for question, text in (FILLER[:4000], "first\nsecond"), ("Sure?", "yes\n"):
        task = take(node, "q")
        act(node, "q", task, "needs_input", question=question)
        node.post("replies/q/t", json={"text": text, "fence": task["fence"]}).raise_for_status()

    open_at(page, ada, "/queues/q/t")
    replies = column(page, "#replies", "Reply")
    expect(replies).to_have_count(2)
    assert replies.all_inner_texts() == ["first\nsecond", "yes↵"]
    assert replies.first.bounding_box()["width"] > 200
    check_looks(page, axe, "replies")


def fail_with(node, queue, errors):
    add(node, queue, [{"id": f"t{n}", "attempts": 1} for n in range(len(errors))])
    for error in errors:
        end(node, queue, take(node, queue), error=error)


def test_failures_with_different_status_codes_are_counted_and_retried_apart(ada, page, axe):
    node = http(ada)
    fail_with(node, "q", ["HTTP 429"] * 8 + ["HTTP 500"] * 3 + ["HTTP 401"])
    open_at(page, ada, "/")
    expect(page.locator(".failure")).to_have_text(["8 ×HTTP 429", "3 ×HTTP 500"])

    page.get_by_role("link", name="HTTP 500").click()
    expect(column(page, "#tasks", "Task")).to_have_text(["t8", "t9", "t10"])
    expect(column(page, "#failures", "Error")).to_have_text(["HTTP 429", "HTTP 500", "HTTP 401"])
    expect(column(page, "#failures", "Tasks")).to_have_text(["8", "3", "1"])
    check_looks(page, axe, "codes")

    press(page, "Retry all", "#failures tr:has-text('HTTP 429')")
    press(page, "Retry", "dialog")
    shows(page, "#toast", "8 tasks retried.")
    states = [task["state"] for task in ada.json("task", "list", "q")]
    assert states == ["waiting"] * 8 + ["failed"] * 4


def test_an_example_does_not_pass_for_the_error_of_its_whole_group(ada, page):
    crash = "TypeError: x is null\n    at f (a.js:1)\n\nNode.js v26.1.0"
    limits = [f"Error code: 429 - request req_{n}" for n in range(3)]
    fail_with(
        http(ada), "q", [*limits, "Error code: 500 - request req_9", *["no row 7"] * 2, crash]
    )
    open_at(page, ada, "/queues/q")
    expect(column(page, "#failures", "Tasks")).to_have_text(["3", "2", "1", "1"])
    expect(column(page, "#failures", "Error").first).to_have_text(f"{limits[0]} and similar")
    expect(column(page, "#tasks", "Result or error").last).to_have_text("TypeError: x is null")


def test_a_group_that_is_too_large_to_divide_shows_its_commonest_code(ada, page):
    node = http(ada)
    codes = [429 if n % 4 else 500 for n in range(1100)]
    add(node, "q", [{"body": f"HTTP {code}", "attempts": 1} for code in codes])
    work_off(node, "q", lambda task: {"error": task["body"]})
    open_at(page, ada, "/")
    shows(page, ".failure", "1,100 ×HTTP 429 and similar: 750 of the first 1,000 have this code")


def change_activity(page, change):
    """Lets `change` edit each activity that the page gets."""

    def answer(route):
        response = route.fetch()
        # A busy machine may delay the voter, and then the page asks again.
        if not response.ok:
            route.fulfill(response=response)
            return

        activity = response.json()
        change(activity)
        route.fulfill(json=activity)

    page.route("**/v1/activity/**", answer)


def let_attempts_take_a_second(page):
    """Gives the attempts of the node the times of one worker that needs a second for each."""

    def retime(activity):
        for age, attempt in enumerate(activity["attempts"], 1):
            attempt |= {"started_ms": activity["now_ms"] - 1000 * age, "duration_ms": 1000}

    change_activity(page, retime)


@pytest.fixture
def job(ada, page):
    """Of 100 tasks, 16 have failed, 4 are done, and one runs."""
    node = http(ada)
    add(node, "q", [{"attempts": 1} for _ in range(100)])
    for n in range(20):
        outcome = {"error": "no"} if n % 5 else {"result": "fine"}
        end(node, "q", take(node, "q"), **outcome)
    take(node, "q")
    let_attempts_take_a_second(page)
    yield node
    page.unroute_all(behavior="ignoreErrors")


def test_the_time_left_counts_failed_tasks_but_not_failures_that_are_retried(ada, page, job):
    open_at(page, ada, "/queues/q")
    # 20 tasks have finished in 21 s, and 80 are left.
    expect(fact(page, "Time left")).to_have_text("1 min 24 s")

    add(job, "q", [{"priority": 1} for _ in range(9)])
    for task in [take(job, "q") for _ in range(9)]:
        end(job, "q", task, error="not yet")
    # 20 have finished in 30 s, and 89 are left.
    expect(fact(page, "Time left")).to_have_text("2 min 10 s")


def test_the_rate_of_a_fast_job_counts_failed_tasks_too(ada, page, job):
    def speed_up(activity):
        # The last interval has just begun.
        activity["now_ms"] -= activity["now_ms"] % activity["interval_ms"]
        activity["done"][-4:], activity["failed"][-4:] = [200, 200, 200, 0], [800, 800, 800, 0]
        for attempt in activity["attempts"]:
            attempt["started_ms"] = activity["now_ms"]

    change_activity(page, speed_up)
    open_at(page, ada, "/queues/q")
    expect(fact(page, "Rate")).to_have_text("100/s")


def test_the_time_left_promises_nothing_that_the_workers_cannot_keep(ada, page, job):
    add(job, "q", [{"priority": 2, "delay_ms": 72_000_000}])
    open_at(page, ada, "/queues/q")
    expect(fact(page, "Time left")).to_have_text("20 h")

    act(job, "q", take(job, "q"), "needs_input", question="May I?")
    expect(fact(page, "Time left")).to_have_text("waits for a reply")
    ada.run("task", "throttle", "q", "--concurrency", "0")
    expect(fact(page, "Time left")).to_have_text("paused")
    go(page, "/")
    shows(page, ".pace", "paused")


def test_a_queue_says_what_its_tasks_wait_for_and_leads_to_their_questions(ada, page, axe):
    add_tree(ada)
    node = http(ada)
    add(node, "q", [{"id": "asks"}, {"id": "later", "delay_ms": 3_600_000}])
    act(node, "q", take(node, "q"), "needs_input", question="Which one?")

    open_at(page, ada, "/")
    page.get_by_role("link", name="1 task and 1 subtask need a reply").click()
    waits = ["its subtasks", "the key of root", "a reply", "its delay"]
    expect(column(page, "#tasks", "State")).to_have_text([f"waiting for {it}" for it in waits])
    shows(page, "#tasks tbody tr:first-child", "a subtask asks: Refund order 9?")
    questions = column(page, "#questions", "Question")
    expect(questions).to_have_text(["Which one?", "Refund order 9?"])
    expect(page.locator("#tasks .error")).to_have_count(0)
    check_looks(page, axe, "waits")

    press(page, "Reply", "#questions tr:has-text('Refund')")
    page.fill("dialog textarea", "yes")
    press(page, "Send", "dialog")
    expect(questions).to_have_text(["Which one?"])


def test_rows_show_the_beginnings_of_long_bodies_and_results(ada, bob, page):
    node = http(ada)
    add(node, "q", [{"body": f"prompt {n} {FILLER}"} for n in range(2)])
    end(node, "q", take(node, "q"), result=f"answer {FILLER}")
    take(node, "q")
    stored = node.put("payloads/q", content=bytes(8192)).raise_for_status()
    add(node, "q", [{"body_file": stored.json()["file"]}])

    # A node that has just joined may refuse this, which the browser would log as an error.
    eventually(lambda: bob.run("task", "workers", check=False).returncode == 0)
    page.goto(bob.json("page", "--read-only")["url"])
    shows(page, "#running", "prompt 1 lorem")
    go(page, "/queues/q")
    bodies = ["prompt 0 lorem", "prompt 1 lorem", "(8.0 KiB that are not text)"]
    expect(column(page, "#tasks", "Body")).to_contain_text(bodies)
    shows(page, "#tasks", "answer lorem")


def test_values_messages_and_files_can_be_read_whole(ada, page, axe):
    history = "x" * 155 + FAMILY + FILLER + "the end"
    names = [f"chat/{'a' * 120}/{n}" for n in range(2)]
    for name in names:
        ada.run("set", name, history)
    ada.run("pub", "chat", history)
    (ada.home / "notes").write_text("line one\nline two")
    ada.run("file", "put", "ada's notes", "notes")

    open_at(page, ada, "/data")
    expect(column(page, "#keys", "Key")).to_have_text(names)
    expect(page.locator("#keys .text").first).to_have_text("x" * 155 + "…")
    check_looks(page, axe, "values")
    press(page, "Show all", "#keys tbody tr:first-child")
    expect(page.locator("dialog pre")).to_have_text(history)
    check_looks(page, axe, "value")
    press(page, "Close", "dialog")

    press(page, "Open", "#files")
    shows(page, "dialog pre", "line two")
    expect(page.locator("dialog code")).to_have_text("knhk-mesh file get 'ada'\\''s notes' PATH")
    check_looks(page, axe, "file")
    press(page, "Close", "dialog")

    go(page, "/messages")
    press(page, "Show all", "#messages")
    expect(page.locator("dialog pre")).to_have_text(history)


def test_the_command_for_a_long_body_saves_it(ada, page):
    node, body = http(ada), ("é" * 100_000).encode()
    stored = node.put("payloads/q", content=b"x" + body).raise_for_status()
    add(node, "q", [{"id": "t", "body_file": stored.json()["file"]}])

    open_at(page, ada, "/queues/q/t")
    shows(page, "#body", "The first 128.0 KiB of 195.3 KiB.")
    assert page.inner_text("#body pre").endswith("éé")
    ada.run(*page.inner_text("#body code").split()[1:])
    assert (ada.home / "PATH").read_bytes() == b"x" + body


def test_all_keys_can_be_reached_and_numbers_keep_their_digits(ada, page):
    names = [f"k 100%+{n:02}" for n in range(52)]
    with sync.connect(data_dir=ada.data_dir) as mesh:
        for name in names:
            mesh.set(name, "v")
    ada.run("incr", "runs", "9007199254740993")

    open_at(page, ada, "/data")
    expect(column(page, "#keys", "Key")).to_have_text(names[:50])
    page.get_by_role("link", name="Next page").click()
    expect(column(page, "#keys", "Key")).to_have_text([*names[50:], "runs"])
    expect(column(page, "#keys", "Value").last).to_have_text("9,007,199,254,740,993")


def test_cancelling_says_what_becomes_of_the_subtasks_and_the_key(ada, page, axe):
    add_tree(ada)
    open_at(page, ada, "/queues/q/root")
    press(page, "Cancel")
    shows(page, "dialog", "Its unfinished subtasks are cancelled too")
    shows(page, "dialog", 'The next task with the key "ada" can start.')
    check_looks(page, axe, "cancel")

    press(page, "Cancel task", "dialog")
    shows(page, "#toast", "root is cancelled")
    eventually(lambda: ada.json("task", "list", "tools")[0]["state"] == "cancelled")
    assert take(http(ada), "q")["id"] == "next"


def test_a_task_is_running_in_every_view_and_a_wait_is_no_error(ada, page, axe):
    add_tree(ada)
    node = http(ada)
    (subtask,) = ada.json("task", "list", "tools")
    node.post(f"replies/tools/{subtask['id']}", json={"text": "yes"}).raise_for_status()
    take(node, "tools")

    open_at(page, ada, "/")
    shows(page, "#queues", "1 running")
    go(page, "/queues/tools")
    shows(page, "#timeline", "attempt 1: running")
    go(page, f"/queues/tools/{subtask['id']}")
    expect(page.locator(".heading .state")).to_have_text("running")
    go(page, "/queues/q/root")
    expect(column(page, "#subtasks", "State")).to_have_text(["waiting", "running"])
    expect(column(page, "#attempts", "End")).to_contain_text("waits for subtasks")
    expect(column(page, "#attempts", "Error")).to_be_empty()
    check_looks(page, axe, "released")


def test_data_counts_as_old_while_the_node_hangs(ada, page):
    add(http(ada), "q", [{}])
    open_at(page, ada, "/")
    shows(page, "#queues", "1 waiting")

    pid = node_pid(ada)
    os.kill(pid, signal.SIGSTOP)
    try:
        # A request that has reached its timeout gives another text.
        shows(page, "#problems", "The node takes long to answer")
        expect(page.locator("#view .stale")).to_be_visible()
    finally:
        os.kill(pid, signal.SIGCONT)
    expect(page.locator("#view .stale")).to_have_count(0)


def test_the_last_contact_is_of_the_same_moment_as_the_state(ada, bob, page):
    node = http(ada)
    eventually(lambda: [it["state"] for it in node.get("status").json()["others"]] == ["here"])
    earlier = node.get("status").json()
    bob.run("down")
    eventually(lambda: node.get("nodes").json()[0]["state"] == "asleep")

    page.route("**/v1/status", lambda route: route.fulfill(json=earlier))
    open_at(page, ada, "/machines/bob")
    expect(fact(page, "Last contact")).to_have_text("now")
    page.unroute("**/v1/status")
    shows(page, ".heading", "offline")
    expect(fact(page, "Last contact")).to_contain_text(" ago")


def test_the_messages_of_an_agent_are_counted_and_shown_on_request(ada, bob, page, axe):
    ada.run("send", "reviewer@bob", "please look")
    as_agent = []
    page.on("request", lambda it: "agent=" in it.url and as_agent.append(it.url))
    open_at(page, bob, "/messages")
    shows(page, "#messages", "reviewer@bob1 unread message")
    assert as_agent == []
    check_looks(page, axe, "unread")

    press(page, "Show")
    shows(page, "#messages", "adareviewer@bobplease look")
    assert "peek=true" in as_agent[0], "otherwise the agent would count as present"
    assert "please look" in bob.run("inbox", "--as", "reviewer").stdout


def test_the_address_of_a_node_of_dev_shows_that_node_while_it_runs(machine, page):
    machine.dev("--agents", "4")
    page.goto(machine.json("page", "--node", "3")["url"])
    shows(page, "#verdict", "4 of 4 nodes converged")
    shows(page, "#viewer", "node-003")
    go(page, "/machines")
    page.reload()
    shows(page, "#machines tr:has-text('this machine')", "node-003")

    machine.run("chaos", "kill", "3")
    shows(page, "#viewer", "node-000")
    machine.run("chaos", "heal")
    shows(page, "#viewer", "node-003")


def test_a_node_that_dev_lacks_has_no_address(machine):
    machine.dev("--agents", "2")
    refused = machine.run("page", "--node", "9", check=False)
    assert (refused.returncode, refused.stdout) == (5, "")


def test_the_last_node_of_dev_is_not_killed(machine):
    machine.dev("--agents", "2")
    # Orders wait until the start is over, which may take longer than a command's timeout.
    eventually(lambda: machine.run("chaos", "show", check=False).returncode == 0)
    machine.run("chaos", "kill", "1")
    refused = http(machine).post("faults", json={"kill": {"count": 1}})
    assert refused.json()["error"]["message"] == "cannot select the only node that runs"
