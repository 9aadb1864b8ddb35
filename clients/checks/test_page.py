"""The page in headless Chromium. Screenshots are saved in target/page."""

import os
import subprocess
import time

import pytest
from conftest import PATIENCE, ROOT
from page_tools import check_looks, go, shows
from playwright.sync_api import expect


def keep_waves(page):
    """Keeps each caption and its number of trails in `waves`, because later updates replace them."""
    page.evaluate(
        """() => {
            window.waves = [];
            const caption = document.getElementById("caption");
            const trails = () => document.querySelectorAll("#wave .trail").length;
            const keep = () => waves.push([caption.textContent, trails()]);
            new MutationObserver(keep).observe(caption, { childList: true, characterData: true, subtree: true });
        }"""
    )


def showed_wave(page, caption, trails):
    find = "waves.find(([caption]) => caption.startsWith(%r))" % caption
    deadline = time.monotonic() + PATIENCE
    while not (wave := page.evaluate(find)):
        assert time.monotonic() < deadline, page.evaluate("waves")
        time.sleep(0.1)
    assert wave[1] == trails


def shows_verdict(page, start, verdict, limit):
    """Polls more often than Playwright does. The limit needs an idle machine, and so TIMED=1."""
    while page.evaluate("document.getElementById('verdict')?.textContent") != verdict:
        assert time.monotonic() - start < PATIENCE, page.inner_text("body")
        time.sleep(0.03)
    took = time.monotonic() - start
    print(f"{verdict} after {took:.2f} s")
    assert took < limit or "TIMED" not in os.environ


def test_ten_nodes_appear_within_3_s_and_a_killed_one_within_2_s(machine, page):
    start = time.monotonic()
    dev = machine.spawn("dev", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    next(line for line in dev.stdout if "To see the mesh" in line)
    page.goto(machine.json("page")["url"])
    shows_verdict(page, start, "10 of 10 nodes converged", 3)
    expect(page.locator(".place")).to_have_count(10)
    assert "token" not in page.url

    start = time.monotonic()
    # The page has shown the view of this node so far.
    machine.run("chaos", "kill", "0")
    shows_verdict(page, start, "9 of 10 nodes converged", 2)
    shows(page, ".place.killed", "node-000")
    shows(page, "#viewer", "node-001")


def test_the_drills_work_by_keyboard(machine, page, axe):
    def press(control, *keys):
        for _ in range(20):
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.id") == control:
                return [page.keyboard.press(key) for key in keys]
        pytest.fail(f"Tab does not reach {control}")

    machine.dev()
    page.goto(machine.json("page")["url"])
    expect(page.locator("#drills")).to_be_visible()
    shows(page, "#verdict", "10 of 10 nodes converged")
    press("selection", "End")
    shows(page, "#detail", "node-009 is linked with node-")
    keep_waves(page)
    press("publish", "Enter")
    showed_wave(page, "A message from node-009 reached 9 nodes", 9)
    press("kill", "Enter")
    shows(page, "#problems", "Killed: node-009.")
    press("selection", "ArrowUp")
    press("partition", "Space")
    shows(page, "#problems", "Cut off: node-008.")
    check_looks(page, axe, "drills")
    press("heal", "Enter")
    shows(page, "#verdict", "10 of 10 nodes converged")
    expect(page.locator("#problems")).to_be_empty()


def test_a_drill_applies_to_the_node_that_was_chosen_just_before(machine, page):
    machine.dev("--agents", "3")
    page.goto(machine.json("page")["url"])
    shows(page, "#verdict", "3 of 3 nodes converged")
    page.select_option("#selection", "node-002")
    shows(page, "#detail", "node-002 is linked with node-")
    # Within one script, the page is not drawn between the choice and the click.
    page.evaluate("""() => {
        const selection = document.getElementById("selection");
        selection.value = "node-001";
        selection.dispatchEvent(new Event("change"));
        document.getElementById("kill").click();
    }""")
    shows(page, "#problems", "Killed: node-001.")


def test_a_node_shows_the_work_of_others_as_text_and_keeps_its_inbox(ada, bob, page, axe):
    markup = "<img src=x onerror=alert(1)>"
    bob.run("attach", "tester", "--state", "working", "--note", markup)
    bob.run("claim", "issue-42", "--", "true")
    bob.run("send", "ada", "for ada")
    page.goto(ada.json("page")["url"])
    go(page, "/network")
    shows(page, "#verdict", "2 of 2 nodes converged")
    keep_waves(page)
    ada.run("pub", "review", markup)
    # Only bob can have told this.
    showed_wave(page, "A message from ada reached 1 node", 1)
    expect(page.locator("#drills")).to_be_hidden()
    check_looks(page, axe, "two")
    go(page, "/agents")
    shows(page, "#agents", f"tester@bobworking0{markup}")
    shows(page, "#claims", "issue-42donebob")
    check_looks(page, axe, "agents")
    go(page, "/messages")
    shows(page, "#messages", markup)
    shows(page, "#messages", "for ada")
    assert "for ada" in ada.run("inbox").stdout

    go(page, "/network")
    bob.run("down")
    shows_verdict(page, time.monotonic(), "1 of 2 nodes converged", 2)
    shows(page, "#problems", "Offline: bob.")


def test_a_page_asks_nothing_without_a_token_or_while_it_is_hidden(ada, page):
    url = ada.json("page")["url"]
    asked = []
    page.on("request", lambda request: "/v1/" in request.url and asked.append(request.url))
    page.goto(url.split("#")[0])
    shows(page, "#problems", "knhk-mesh page")
    assert asked == []
    page.goto(url)
    go(page, "/messages")
    shows(page, "#messages", "No recent messages")
    # Returns the requests that the page makes until it has seen five times that it is hidden.
    hide = """() => new Promise((resolve) => {
        const [asked, fetch] = [[], window.fetch];
        window.fetch = (...request) => (asked.push(request[0]), fetch(...request));
        let looks = 0;
        const get = () => (++looks === 5 && resolve(asked), true);
        Object.defineProperty(document, "hidden", { get });
        setTimeout(() => resolve(["the page does not look"]), %d);
    })"""
    assert page.evaluate(hide % (PATIENCE * 1000)) == []


@pytest.mark.skipif(
    "PAGE_LARGE" not in os.environ,
    reason="needs two idle cores: set PAGE_LARGE=1, and KNHK_MESH_BIN to a release build",
)
def test_560_nodes_are_drawn_as_regions(machine, page, axe):
    machine.dev("-c", str(ROOT / "deploy/hierarchical.yaml"))
    # This is answered when the start is over.
    while machine.run("chaos", "show", check=False).returncode != 0:
        machine.run("page")
    page.goto(machine.json("page")["url"])
    shows(page, "#figures", "Nodes560Agents1,000,000", 180)
    go(page, "/agents")
    shows(page, "#agents .title", "100 of 1,000,000", 30)
    go(page, "/network")
    expect(page.locator(".place")).to_have_count(10)
    page.click("#publish")
    shows(page, "#caption", "A message from", 30)
    check_looks(page, axe, "large")

    page.select_option("#selection", "region-3")
    start = time.monotonic()
    page.click("#partition")
    shows(page, "#problems", "Cut off: 56 nodes in region-3")
    print(f"the partition is shown after {time.monotonic() - start:.2f} s")
    page.screenshot(path=ROOT / "target/page/large-partition.png")
    times = "performance.getEntriesByName(`${origin}/v1/picture`).map((one) => one.duration | 0)"
    print("milliseconds for each picture:", page.evaluate(times))


def test_keys_and_files_are_shown_as_text_and_searched_by_prefix(ada, bob, page, axe):
    (ada.home / "log").write_bytes(bytes(5_000_000))
    ada.run("file", "put", "build/<b>log", "log", "--ttl", "7d")
    ada.run("file", "put", "patch", "log")
    ada.run("set", "build/state", "<img src=x>")
    ada.run("incr", "runs", "1234")
    ada.run("set", "near", "x", "--scope", "region")
    page.goto(ada.json("page")["url"])
    go(page, "/data")
    shows(page, "#keys", "<img src=x>")
    shows(page, "#keys", "1,234")
    shows(page, "#files", "build/<b>log4.8 MiBada, bob")
    check_looks(page, axe, "stored")
    page.fill("#prefix", "build/")
    shows(page, "#keys .title", "1 key")
    shows(page, "#files .title", "1 file")
    page.fill("#prefix", "")
    page.select_option("#scope", "region")
    shows(page, "#keys", "near")
    shows(page, "#files", "No files")
