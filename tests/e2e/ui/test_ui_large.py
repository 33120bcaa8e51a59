"""The web UI over 5,000 services and 100,000 keys, in a real browser."""

from __future__ import annotations

import io
import signal
from collections.abc import Iterator
from typing import Any
from urllib.request import Request, urlopen

import pytest
from running_agent import RunningAgent
from ui_browser import browser, inspect, needs_chromium

from pyconsul.state.snapshot_archive import SnapshotMeta, write_archive_file
from pyconsul.types.gomsgpack import pack

__all__ = ["browser"]

pytestmark = needs_chromium

SERVICES, KEYS, INDEX = 5_000, 100_000, 9


def archive() -> bytes:
    """Return a snapshot: restoring one is the fastest way to write so much."""
    dates = {"CreateIndex": INDEX, "ModifyIndex": INDEX}
    state = io.BytesIO()
    state.write(pack({"LastIndex": INDEX}))
    for n in range(SERVICES):
        node = {"Node": f"node-{n % 500:03}", "Address": "10.0.0.1", **dates}
        name = f"service-{n:04}"
        check = {"CheckID": name, "ServiceID": name, "ServiceName": name, **dates}
        check["Status"] = "critical" if n % 1000 == 7 else "passing"
        service = {"ID": name, "Service": name, "Port": 80, **dates}
        state.write(b"\x00" + pack({**node, "Service": service, "Check": check}))
    for n in range(KEYS):
        key = {"Key": f"app/{n // 1000:02}/{n:06}", "Value": b"%d" % n, "Flags": 0}
        state.write(b"\x02" + pack({**key, **dates}))
    state.seek(0)
    packed = io.BytesIO()
    write_archive_file(SnapshotMeta(index=INDEX, term=1), state, packed)
    return packed.getvalue()


@pytest.fixture(scope="module")
def full(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The UI's address of an agent with all that."""
    agent = RunningAgent(tmp_path_factory.mktemp("full"), "-dev")
    address = f"http://127.0.0.1:{agent.ports['http']}"
    urlopen(Request(f"{address}/v1/snapshot", archive(), method="PUT")).close()
    yield f"{address}/ui/dc1/"
    agent.stop(signal.SIGTERM)


def test_very_many_services_and_keys(browser: Any, full: str) -> None:
    inspect(browser, f"{full}services")
    page = browser.new_page()
    page.goto(f"{full}services")
    assert page.title().startswith("5 critical")
    assert page.locator("tr[id^=s-]").count() == 200
    page.locator("#q").fill("service-4999")
    page.keyboard.press("Enter")
    page.get_by_role("link", name="service-4999").wait_for()
    assert page.locator("tr[id^=s-]").count() == 1
    page.goto(f"{full}kv")
    page.locator(".lead", has_text="100,000 keys").wait_for()
    page.locator("#q").fill("099999")
    page.keyboard.press("Enter")
    page.get_by_role("link", name="app/99/099999").wait_for()
    page.close()
