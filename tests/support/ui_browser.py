"""Fixtures and checks for testing the web UI in Debian's Chromium.

To check a page, add its URL to ``tests/e2e/ui/test_ui_pages.py``. All tests in a file
share one browser and one agent with the demo data.
"""

from __future__ import annotations

import importlib
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from weakref import WeakSet

import pytest
from running_agent import RunningAgent
from scale import is_thorough

# The headless shell needs less CPU time.
CHROMIUM = shutil.which("chromium-headless-shell") or shutil.which("chromium")
needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="chromium is missing")

ALL = {"resultTypes": ["violations"]}
SIGHT = ALL | {"runOnly": ["color-contrast", "scrollable-region-focusable"]}
LOOKS: dict[tuple[str, int], dict[str, Any] | None] = {
    ("light", 1280): ALL,
    ("dark", 1280): None,
    ("light", 1100): None,
    ("light", 390): None,
    ("dark", 390): SIGHT,
}
"""The axe options for each colour scheme and width. A full axe run takes a second and
most findings are the same everywhere, so it runs only once."""
HEADING = """text => new DOMParser().parseFromString(text, "text/html")
    .querySelector("h1").textContent.trim().replace(/\\s+/g, " ")"""
DEMO = Path(__file__).parents[2] / "demo"


def demo_module(name: str) -> Any:
    """Import a module of the demo, whose modules import each other by bare name."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(DEMO)
        return importlib.import_module(name)


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The UI's address, ``http://.../ui/dc1/``, of an agent with the demo's data."""
    agent = RunningAgent(tmp_path_factory.mktemp("shop"), "-dev")
    address = f"http://127.0.0.1:{agent.ports['http']}"
    data = demo_module("ui_data")
    data.fill(data.Api(address))
    yield f"{address}/ui/dc1/"
    agent.stop(signal.SIGTERM)


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    """A browser for all tests of a file."""
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=CHROMIUM, args=["--no-sandbox", "--disable-gpu"]
        )
        yield browser
        browser.close()


_audited: WeakSet[Any] = WeakSet()


def inspect(browser: Any, address: str, cookies: list[Any] | None = None) -> None:
    """Check a page's layout and accessibility, and report all problems together.

    In both colour schemes, wide and narrow, the page must not scroll horizontally, have
    axe violations or log to the console, where CSP violations appear. The first Tab
    must lead to the content, and the heading must be the same without JavaScript.

    The pages share their components, and axe is slow. Without ``--thorough``, it checks
    only the first page of each test file.
    """
    from axe_playwright_python.sync_playwright import Axe

    axe, wrong = Axe(), list[str]()
    is_audited = is_thorough() or browser not in _audited
    _audited.add(browser)
    context = browser.new_context(viewport={"width": 1280, "height": 900})
    context.add_cookies(cookies or [])
    page = context.new_page()
    page.on("console", lambda message: wrong.append(f"console: {message.text}"))
    page.on("pageerror", lambda error: wrong.append(f"script: {error}"))
    if page.goto(address).status >= 400:
        wrong.clear()  # the browser says so on the console
    title = page.locator("h1").inner_text()
    for (scheme, width), closely in LOOKS.items():
        page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
        page.set_viewport_size({"width": width, "height": 900})
        wide = page.evaluate("document.documentElement.scrollWidth")
        if wide > width:
            wrong.append(f"{width} px: {wide} px wide")
        if closely is None or not is_audited:
            continue
        found = axe.run(page, options=closely)
        if found.violations_count:
            wrong.append(f"{scheme}, {width} px: {found.generate_report()}")
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    if page.evaluate("document.activeElement.id") != "main":
        wrong.append("the first Tab does not lead to the content")
    sent = context.request.get(address).text()
    if page.evaluate(HEADING, sent) != " ".join(title.split()):
        wrong.append("without scripts it is another page")
    context.close()
    assert not wrong, "\n".join(wrong)
