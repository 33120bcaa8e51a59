"""The cache of UI pages on an agent that reads from a server."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import jumping_time
import pytest
from jinja2 import Environment

from pyconsul.acl.resolver import AllowAllResolver
from pyconsul.types.messages import DCSpecificRequest, Reply
from pyconsul.ui import page_cache, refresh_budget, rendering
from pyconsul.ui.page import PageRequest
from pyconsul.ui.page_cache import CachedPage, PageCache, PageSource
from pyconsul.ui.refresh_budget import RefreshBudget
from pyconsul.ui.rendering import Rendered
from pyconsul_support.limits import Limit


class Server:
    """Blocks each query until the test completes it."""

    def __init__(self):
        self.queries, self.text = {}, "first"

    def call(self, method, _):
        self.queries[method] = asyncio.get_running_loop().create_future()
        return self.queries[method]

    async def render(self, *_):
        replies = [(name, DCSpecificRequest(), Reply((), 1)) for name in "ab"]
        visit = SimpleNamespace(replies=replies, max_age_s=None, waits_s=[])
        return visit, Rendered(200, self.text, b"", b"", False)


def test_a_change_between_two_polls_is_not_lost():
    async def main():
        server = Server()
        budget = RefreshBudget()
        page = CachedPage("key", PageSource(server, None, "", server.render), budget)
        PageCache(budget).add(page, ())
        assert (await page.next()).index == "first"
        await asyncio.sleep(0.1)
        server.text = "second"
        server.queries["a"].set_result(Reply((), 2))
        await asyncio.sleep(0.1)
        assert (await asyncio.wait_for(page.next(), 1)).index == "second"
        page.fire()

    jumping_time.run(main)


@pytest.mark.parametrize("cached", [500, 0])
@pytest.mark.parametrize(
    "costs_s", [[1.3], [0.05] * 12, [1.3, 1.3, 0.3, 0.002]], ids=len
)
def test_all_open_pages_use_a_tenth_of_a_core(monkeypatch, costs_s, cached):
    cpu, renders, seconds = [0.0], Counter(), 600
    monkeypatch.setattr(refresh_budget, "process_time", lambda: cpu[0])
    monkeypatch.setattr(page_cache, "MAX_CACHED_PAGES", Limit(cached, "test_views"))

    async def browse(cache, name, cost_s):
        async def render(*_):
            await asyncio.sleep(0.01)  # The renders of different pages overlap.
            cpu[0] += cost_s
            renders[name] += 1
            visit = SimpleNamespace(replies=[], max_age_s=0.1, waits_s=[])
            return visit, Rendered(200, str(renders[name]), b"", b"", False)

        source = PageSource(None, AllowAllResolver(), "", render)
        index = (await cache.show(name, source)).index
        while True:
            if shown := await cache.wait(name, source, index):
                index = shown.index

    async def main():
        cache = PageCache(RefreshBudget())
        tabs = asyncio.gather(*(browse(cache, *page) for page in enumerate(costs_s)))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(tabs, seconds)

    jumping_time.run(main)
    assert 0.05 * seconds < cpu[0] < 0.1 * seconds
    assert min(renders.values()) > 10
    if min(costs_s) < 0.01:
        assert max(renders.values()) > seconds


def test_compiling_a_template_does_not_delay_the_first_refresh(monkeypatch):
    cpu = [0.0]
    monkeypatch.setattr(refresh_budget, "process_time", lambda: cpu[0])
    monkeypatch.setattr(rendering, "thread_time", lambda: cpu[0])

    def source(_):
        cpu[0] += 0.4
        return "text"

    async def main():
        loader = rendering.TimedLoader(source)
        budget = RefreshBudget(lambda: loader.cpu_s)
        with budget.rendering("key"):
            Environment(loader=loader, autoescape=True).get_template("page.html")
            cpu[0] += 0.008
        assert budget.wait_s("key") == pytest.approx(0.1)

    jumping_time.run(main)


def test_a_client_agent_also_waits_for_the_servers_time_but_not_for_the_rtt():
    async def main():
        budget = RefreshBudget()
        for waits_s, expected_s in (
            ([0.3] * 10, 0),
            ([0.3, 0.3, 0.7], 5),
            ([0, 60], 18.75),
        ):
            visit = PageRequest(None, None, "", "", (), None, waits_s=waits_s)
            budget.add_remote_work("key", visit.servers_time_s)
            assert budget.wait_s("key") == pytest.approx(expected_s)

    jumping_time.run(main)


@pytest.mark.parametrize(("waited_s", "expected_s"), [(0, 5), (0.3, 1.25), (0.5, 0)])
def test_a_busy_host_does_not_count_as_the_servers_time(
    monkeypatch, waited_s, expected_s
):
    monkeypatch.setattr(refresh_budget, "process_time", lambda: 0.0)
    monkeypatch.setattr(page_cache, "cpu_wait_s", iter([7, 7 + waited_s]).__next__)

    async def render(strict, version):
        visit = PageRequest(None, None, "", "", (), None, waits_s=[0.01, 0.41])
        return visit, Rendered(200, "", b"", b"", False)

    async def main():
        budget = RefreshBudget()
        source = PageSource(None, AllowAllResolver(), "", render)
        await PageCache(budget).show("key", source)
        assert budget.wait_s("key") == pytest.approx(expected_s)

    jumping_time.run(main)


def test_a_render_can_end_after_its_event_loop():
    budget = RefreshBudget()
    block = budget.rendering("key")

    async def begin():
        block.__enter__()

    asyncio.run(begin())
    assert not block.__exit__(None, None, None)
