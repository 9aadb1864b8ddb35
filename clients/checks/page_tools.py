"""What the tests of the web page share."""

from conftest import PATIENCE, ROOT
from playwright.sync_api import expect

DESKTOP = {"width": 1400, "height": 900}
PHONE = {"width": 390, "height": 800}

expect.set_options(timeout=PATIENCE * 1000)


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
