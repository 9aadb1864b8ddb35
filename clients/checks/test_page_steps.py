"""The page shows steps and waits, and a person can answer a wait there."""

from typing import Any

import httpx
from conftest import Machine
from page_tools import add, check_looks, go, http, press, shows, take
from playwright.sync_api import Page, expect
from test_page_details import act, column, open_at


def add_waiting(node: httpx.Client) -> None:
    """`t` has a step and two open waits."""
    add(node, "q", [{"id": "t"}])
    task = take(node, "q")
    step = {"fence": task["fence"], "name": "look up", "result": "<b>5 euros</b>"}
    node.put("steps/q/t", json=step).raise_for_status()
    waits: list[dict[str, Any]] = [
        {"name": "refund", "question": "Refund 5 euros?", "timeout_ms": 86_400_000},
        {"name": "close", "question": "Close the account?"},
    ]
    for wait in waits:
        node.post("signal-waits/q/t", json={"fence": task["fence"], **wait}).raise_for_status()
    act(node, "q", task, "await_signals")


def test_a_task_shows_its_steps_and_its_waits_take_replies(
    ada: Machine, page: Page, axe: str
) -> None:
    node = http(ada)
    add_waiting(node)
    open_at(page, ada, "/queues/q/t")
    expect(column(page, "#steps", "Result")).to_have_text(["<b>5 euros</b>"])
    expect(column(page, "#waits", "Name")).to_have_text(["refund", "close"])
    expect(column(page, "#waits", "Deadline")).to_contain_text(["in ", "none"])
    check_looks(page, axe, "steps")

    press(page, "Reply", "#waits tr:has-text('Close')")
    page.fill("dialog textarea", "false\n")
    press(page, "Send", "dialog")
    expect(column(page, "#waits", "Name")).to_have_text(["refund"])

    go(page, "/queues/q")
    shows(page, "#questions", "1 wait needs a reply")
    press(page, "Reply", "#questions")
    page.fill("dialog textarea", "yes")
    press(page, "Send", "dialog")
    shows(page, "#toast", "t has the signal refund")

    _, refund, close = node.get("steps/q/t").json()["steps"]
    assert (refund["result"], refund.get("result_type")) == ("yes", None)
    assert (close["result"], close["result_type"]) == ("false", "application/json")
