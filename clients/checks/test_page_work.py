"""Queues, tasks, machines and actions on the page, in headless Chromium."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from knhk_mesh import NeedsInput, sync
from page_tools import (
    PHONE,
    add,
    check_looks,
    end,
    go,
    http,
    node_pid,
    press,
    shows,
    take,
    work_off,
)
from playwright.sync_api import expect
from test_python import eventually

MARKUP = "<img src=x onerror=alert(1)><script>alert(2)</script>"


def test_the_one_failure_among_10000_tasks_is_read_and_retried_in_three_clicks(ada, bob, page, axe):
    # A node that has just joined may refuse this, which the browser would log as an error.
    eventually(lambda: bob.run("task", "workers", check=False).returncode == 0)
    page.goto(bob.json("page")["url"])
    shows(page, "#queues", "knhk-mesh task add")
    page.evaluate("window.wasNotReloaded = true")
    # Only the task that fails gets a process, because 10,000 processes would take minutes.
    node = http(ada)
    tasks = [{"id": f"t{n}", "body": f"row {n}", "attempts": 1} for n in range(10_000)]
    script = "import json; print('read', json.load(open('settings.json')))"
    worker = "work", "import", "--until-empty", "--", sys.executable, "-c", script
    add(node, "import", tasks[:7_654])
    work_off(node, "import", lambda _: {"result": "fine"})
    add(node, "import", tasks[7_654:7_655])
    ada.run(*worker)
    add(node, "import", tasks[7_655:])
    work_off(node, "import", lambda _: {"result": "fine"})
    ada.spawn(*(word for word in worker if word != "--until-empty"))
    shows(page, "#queues", "9,999 done")
    last_line = "FileNotFoundError: [Errno 2] No such file or directory: 'settings.json'"
    shows(page, "#queues", last_line)
    check_looks(page, axe, "work")

    page.get_by_role("link", name="1 failed").click()
    expect(page.locator("#tasks tbody tr")).to_have_count(1)
    shows(page, "#timeline", "ada")
    check_looks(page, axe, "queue")
    page.locator("#tasks").get_by_role("link", name="t7654").click()
    shows(page, "#error", last_line)
    shows(page, "#output", "Traceback")
    check_looks(page, axe, "task")
    (ada.home / "settings.json").write_text("42")
    press(page, "Retry")
    shows(page, ".heading .state", "done")
    shows(page, "#result", "read 42")
    expect(page.locator("#attempts td:first-child")).to_have_text(["Attempt 1", "Attempt 2"])
    shows(page, "#output", "Output of attempt 2")

    page.go_back()
    shows(page, "#tasks", "No task matches")
    page.get_by_role("link", name="all 10,000").click()
    page.locator("#search").press_sequentially("ROW 9999")
    expect(page.locator("#tasks tbody tr td:first-child")).to_have_text(["t9999"])
    assert page.evaluate("window.wasNotReloaded")


def test_a_task_shows_its_tree_and_a_subtask_leads_to_its_parent(ada, page, axe):
    with sync.connect(data_dir=ada.data_dir) as mesh:
        mesh.add_task("q", "plan", id="root")
        with mesh.take("q") as task:
            task.subtasks("research", range(12))

    page.goto(ada.json("page")["url"])
    go(page, "/queues/q/root")
    shows(page, "#about", "its subtasks")
    shows(page, "#subtasks", "12 unfinished")
    shows(page, "#subtasks", "2 further rows not shown")
    check_looks(page, axe, "tree")

    page.locator("#subtasks").get_by_role("link", name="sub.").first.click()
    page.locator("#about").get_by_role("link", name="q/root").click()
    shows(page, "h1", "root")


def test_a_root_shows_the_question_of_its_subtask_and_a_task_its_key(ada, page, axe):
    with sync.connect(data_dir=ada.data_dir) as mesh:
        for id in ["root", "next"]:
            mesh.add_task("q", "plan", id=id, key="<b>ada</b>")
        with mesh.take("q") as task:
            task.subtasks("tools", ["refund"])
        with mesh.take("tools"):
            raise NeedsInput("Refund <i>all</i>?")

    page.goto(ada.json("page")["url"])
    go(page, "/queues/q/next")
    shows(page, "#about", "<b>ada</b>")
    page.locator("#about").get_by_role("link", name="root").click()
    shows(page, "#subtask-questions", "Refund <i>all</i>?")
    check_looks(page, axe, "subtask-questions")


def test_back_and_a_reload_return_to_the_scroll_position(ada, page):
    add(http(ada), "q", [{"id": f"t{n}"} for n in range(25)])
    page.set_viewport_size(PHONE)
    page.goto(ada.json("page")["url"])
    go(page, "/queues/q")
    last = page.get_by_role("link", name="t24")
    shows(page, "#view", "No worker serves this queue")
    expect(page.get_by_text("Loading…")).to_have_count(0)
    last.scroll_into_view_if_needed()
    position = page.evaluate("scrollY")
    assert position > PHONE["height"]
    last.click()
    shows(page, "#about", "Attempts")
    expect(page.locator("h1")).to_be_in_viewport()
    # After a reload, the view has to wait for its data.
    for step in page.go_back, page.reload:
        step()
        expect(last).to_be_in_viewport()
        expect(page.locator("html")).to_have_js_property("scrollTop", position)


def test_all_that_others_write_is_text(ada, bob, page, axe):
    node, escapes = http(bob), "\x1b[31mred\x1b[0m \x1b]8;;x\x07 \u202e"
    git_task = {"knhk_mesh_git_task": 1, "prompt": MARKUP, "base": MARKUP}
    bodies = {"failed": MARKUP, "done": MARKUP, "live": MARKUP}
    bodies["git"] = json.dumps(git_task, separators=(",", ":"))
    add(node, "q", [{"id": id, "body": body, "attempts": 1} for id, body in bodies.items()])
    failed, done, live, git = (take(node, "q") for _ in bodies)
    end(node, "q", failed, error=MARKUP)
    end(node, "q", done, result=MARKUP * 100)
    diff = f"diff --git a/x b/x\n@@ -1 +1 @@\n-old\n+{MARKUP}\n"
    head = {"knhk_mesh_git_result": 1, "message": MARKUP, "commit": [], "diff_bytes": len(diff)}
    end(node, "q", git, result=json.dumps(head, separators=(",", ":")) + f"\n{diff}BUNDLE")
    bob.run("attach", "tester", "--note", f"cannot be woken; {MARKUP}")
    ada.run("send", "tester@bob", "unread")
    bob.run("claim", MARKUP, "--", "true")
    bob.run("set", MARKUP, MARKUP)
    bob.run("pub", "topic", MARKUP)

    page.goto(ada.json("page")["url"])
    for path, places in {
        "/": ["#queues", "#running"],
        "/queues/q": ["#failures", "#tasks"],
        "/queues/q/failed": ["#error", "#body", "#attempts"],
        "/queues/q/done": ["#result"],
        "/data": ["#keys"],
        "/messages": ["#messages"],
        "/agents": ["#agents", "#claims"],
        "/queues/q/git": ["#body", "#result .text", ".diff .added"],
    }.items():
        go(page, path)
        shows(page, "h1", path.split("/")[-1][1:])
        for place in places:
            shows(page, place, MARKUP)
        expect(page.locator("main img, main script")).to_have_count(0)
    assert "BUNDLE" not in page.inner_text("main")
    check_looks(page, axe, "branch")

    go(page, "/agents")
    expect(page.locator("#agents td[data-title='Unread messages']")).to_have_text("1")
    shows(page, "#agents .cut_off", "cannot be woken")
    go(page, "/queues/q/live")
    for offset, data, shown in (0, MARKUP, MARKUP), (len(MARKUP), escapes, "red ␛]8;;x␇ <U+202e>"):
        chunk = {"fence": live["fence"], "stdout": {"offset": offset, "data": data}}
        node.post("logs/q/live", json=chunk).raise_for_status()
        shows(page, "#output", shown)
    shows(page, "#output", MARKUP + "red")


def test_tasks_are_added_by_keyboard_and_what_loses_work_asks_first(ada, page, axe):
    ada.run("claim", "issue-42", "--", "true")
    page.goto(ada.json("page")["url"])
    page.get_by_role("button", name="Add tasks").press("Enter")
    page.keyboard.type("q")
    page.keyboard.press("Tab")
    page.keyboard.type("one\ntwo\nthree")
    check_looks(page, axe, "add")
    for key in "Tab", "Space", "Tab", "Tab", "Enter":
        page.keyboard.press(key)
    expect(page.locator("#tasks tbody tr")).to_have_count(3)
    shows(page, "#view", "No worker serves this queue")

    def states():
        return [task["state"] for task in ada.json("task", "list", "q")]

    press(page, "Cancel", "#tasks tr:has-text('one')")
    shows(page, "dialog", "If a task was added with --after")
    assert states() == ["waiting"] * 3
    press(page, "Cancel task", "dialog")
    shows(page, "#tasks tr:has-text('one')", "cancelled")
    node = http(ada)
    add(node, "r", [{"id": f"t{n}", "attempts": 1} for n in range(3)])
    for error in "no row 1", "no row 2", "no disk":
        end(node, "r", take(node, "r"), error=error)
    go(page, "/queues/r")
    press(page, "Retry all", "#failures tr:has-text('no row')")
    press(page, "Retry", "dialog")
    expect(page.locator("#tasks td .state")).to_have_text(["waiting", "waiting", "failed"])

    go(page, "/agents")
    press(page, "Reopen")
    press(page, "Reopen", "dialog")
    shows(page, "#claims", "No claims")


def test_each_tab_keeps_its_own_rights_and_the_node_enforces_them(ada, bob, page, axe):
    add(http(ada), "q", [{"id": "t"}])
    looks, usual, freezes = page.context.new_page(), page.context.new_page(), page
    for tab, options in (looks, ["--read-only"]), (usual, []), (freezes, ["--allow-freeze"]):
        tab.goto(ada.json("page", *options)["url"])
        shows(tab, "#queues", "0 of 1 task")
    for tab, buttons in (looks, []), (usual, ["Cancel"]):
        go(tab, "/queues/q/t")
        tab.reload()
        shows(tab, ".heading", "waiting")
        expect(tab.locator("main button")).to_have_text(buttons)
    shows(looks, "#viewer", "read-only")

    read_only = http(ada, "--read-only")
    for path, body in {
        "queues/q": {"tasks": [{}]},
        "tasks/q/t": {"action": "cancel"},
        "tasks/q/u": {"action": "retry"},
        "freezes/bob": {"frozen": True},
    }.items():
        assert read_only.post(path, json=body).status_code == 403
    assert read_only.delete("claims/c").status_code == 403
    assert http(ada).post("freezes/bob", json={"frozen": True}).status_code == 403
    with_key = {"frozen": True, "key": str(ada.home / "key")}
    assert http(ada, "--allow-freeze").post("freezes/bob", json=with_key).status_code == 403
    assert http(bob, "--allow-freeze").post("freezes/ada", json={"frozen": True}).status_code == 403

    go(usual, "/machines/bob")
    press(usual, "Freeze")
    shows(usual, "dialog", "knhk-mesh page --allow-freeze")
    go(freezes, "/machines")
    shows(freezes, "#machines", "direct")
    check_looks(freezes, axe, "machines")
    freezes.get_by_role("link", name="bob").click()
    shows(freezes, "#quotas", "outbox")
    press(freezes, "Freeze")
    press(freezes, "Freeze", "dialog")
    shows(freezes, ".heading", "frozen")
    assert ada.json("status")["frozen"] == ["bob"]

    ada.run("down")
    shows(usual, "#problems", "After a restart it has a new address")


def test_a_rejected_result_counts_as_failed(ada, page):
    """No command forges a signature, so the node's verdict is put into its answers."""
    node = http(ada)
    add(node, "q", [{"id": "forged"}, {"id": "good"}])
    for _ in range(2):
        end(node, "q", take(node, "q"), result="fine")

    def reject(route):
        found = route.fetch().json()
        for task in found["tasks"]:
            if task["id"] == "forged":
                task |= {"state": "failed", "rejected": "result", "error": "it is forged"}
        route.fulfill(json=found)

    page.route("**/v1/search/**", reject)
    page.goto(ada.json("page")["url"])
    shows(page, "#queues .counts", "1 done1 failed")
    page.get_by_role("link", name="1 failed").click()
    shows(page, "#tasks", "it is forged")
    page.unroute_all(behavior="ignoreErrors")


def cpu_share(machine, page, seconds=20):
    """The share of a core that the node uses."""
    pid = node_pid(machine)

    def used():
        fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    before = used()
    page.wait_for_timeout(seconds * 1000)
    return (used() - before) / seconds


@pytest.mark.skipif(
    "PAGE_LARGE" not in os.environ,
    reason="needs two idle cores: set PAGE_LARGE=1, and KNHK_MESH_BIN to a release build",
)
def test_100000_tasks_appear_within_1_s_and_cost_under_5_percent_of_a_core(ada, page):
    node, total = http(ada), int(os.environ.get("PAGE_TASKS", "100000"))
    add(node, "q", [{"id": f"t{n}", "body": f"row {n}", "attempts": 1} for n in range(total)])

    def outcome(task):
        return {"result": "fine"} if task["number"] % 20 else {"error": f"no {task['body']}"}

    work_off(node, "q", outcome)
    # A slow job goes on, so that the counts change and the page keeps asking.
    add(node, "q", [{} for _ in range(1000)])
    ada.spawn("work", "q", "--", "sleep", "0.5", stdout=subprocess.DEVNULL)
    url, idle = ada.json("page")["url"], cpu_share(ada, page)
    start = time.monotonic()
    page.goto(url)
    drawn = ["#queues .chart", "#queues .failure", "#running td"]
    for selector in drawn:
        page.locator(selector).first.wait_for(state="attached")
    took, shares = time.monotonic() - start, {}
    for path in "/", "/queues/q", "/queues/q?text=nowhere":
        go(page, path)
        shares[path] = round(100 * (cpu_share(ada, page) - idle), 1)
    print(f"first screen after {took:.2f} s; % of a core above {100 * idle:.1f}: {shares}")
    assert took < 1 and max(shares.values()) < 5

    page.evaluate("Object.defineProperty(document, 'hidden', { value: true })")
    page.wait_for_timeout(1000)
    asked = []
    page.on("request", lambda request: asked.append(request.url))
    page.wait_for_timeout(10_000)
    assert asked == []
