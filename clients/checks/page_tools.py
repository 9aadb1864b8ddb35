"""What the tests of the web page share."""

import json
import os
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import httpx
from conftest import PATIENCE, ROOT
from playwright.sync_api import expect

DESKTOP = {"width": 1400, "height": 900}
PHONE = {"width": 390, "height": 800}

expect.set_options(timeout=PATIENCE * 1000)


def http(machine, *options):
    access = machine.json("page", *options)
    headers = {"Authorization": f"Bearer {access['token']}"}
    url = f"http://{access['address']}/v1/"
    return httpx.Client(base_url=url, headers=headers, trust_env=False, timeout=PATIENCE)


def add(node, queue, tasks):
    for at in range(0, len(tasks), 250):
        node.post(f"queues/{queue}", json={"tasks": tasks[at : at + 250]}).raise_for_status()


def take(node, queue):
    nonce = int.from_bytes(os.urandom(6), "big")
    taking = {"nonce": nonce, "ttl_ms": 600_000}
    return node.post(f"attempts/{queue}", json=taking).raise_for_status().json()["task"]


def end(node, queue, task, **act):
    act |= {"action": "fail" if "error" in act else "finish", "fence": task["fence"]}
    node.post(f"tasks/{queue}/{task['id']}", json=act).raise_for_status()


def work_off(node, queue, outcome):
    """Does all ready tasks. `outcome` gives a task's result or error. Many requests share a commit,
    and httpx would need more processor time than the node."""
    headers = {"Authorization": node.headers["Authorization"], "Content-Type": "application/json"}

    def work(_):
        connection = HTTPConnection(node.base_url.host, node.base_url.port, timeout=PATIENCE)

        def post(path, body):
            connection.request("POST", f"/v1/{path}", json.dumps(body).encode(), headers)
            response = connection.getresponse()
            answer = response.read()
            assert response.status < 300, answer
            return answer

        while True:
            taking = {"nonce": int.from_bytes(os.urandom(6), "big"), "ttl_ms": 600_000}
            if not (task := json.loads(post(f"attempts/{queue}", taking))["task"]):
                return connection.close()
            act = outcome(task)
            act |= {"action": "fail" if "error" in act else "finish", "fence": task["fence"]}
            post(f"tasks/{queue}/{task['id']}", act)
            if task["number"] % 10_000 == 0:
                print(f"{task['number']} tasks are finished", flush=True)

    with ThreadPoolExecutor(48) as pool:
        list(pool.map(work, range(48)))


def node_pid(machine):
    """The socket of a node tells its process id."""
    with socket.socket(socket.AF_UNIX) as control:
        control.connect(str(machine.data_dir / "control.sock"))
        return struct.unpack("3i", control.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]


def press(page, name, within="main"):
    page.locator(within).get_by_role("button", name=name, exact=True).click()


def shows(page, selector, text, seconds=PATIENCE):
    expect(page.locator(selector)).to_contain_text(text, timeout=seconds * 1000)


def go(page, path):
    page.evaluate("(path) => (location.hash = path)", path)


def check_looks(page, axe, name):
    """Saves screenshots in target/page."""
    page.evaluate(axe)
    for size, scheme in (PHONE, "light"), (DESKTOP, "dark"):
        page.set_viewport_size(size)
        page.emulate_media(color_scheme=scheme)
        page.screenshot(path=ROOT / f"target/page/{name}-{scheme}.png", full_page=True)
        violations = page.evaluate("axe.run().then((result) => result.violations)")
        assert [(it["id"], it["nodes"][0]["html"]) for it in violations] == []
        assert page.evaluate("document.documentElement.scrollWidth") <= size["width"]
