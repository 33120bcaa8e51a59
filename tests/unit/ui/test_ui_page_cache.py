"""The cache of UI pages on an agent that reads from a server."""

import asyncio
from types import SimpleNamespace

import jumping_time

from pyconsul.types.messages import DCSpecificRequest, Reply
from pyconsul.ui.page_cache import CachedPage, PageCache, PageSource
from pyconsul.ui.rendering import Rendered


class Server:
    """Blocks each query until the test completes it."""

    def __init__(self):
        self.queries, self.text = {}, "first"

    def call(self, method, _):
        self.queries[method] = asyncio.get_running_loop().create_future()
        return self.queries[method]

    async def render(self, *_):
        replies = [(name, DCSpecificRequest(), Reply((), 1)) for name in "ab"]
        visit = SimpleNamespace(replies=replies, max_age_s=None)
        return visit, Rendered(200, self.text, b"", b"", False)


def test_a_change_between_two_polls_is_not_lost():
    async def main():
        server = Server()
        page = CachedPage("key", PageSource(server, None, "", server.render))
        PageCache().add(page, ())
        assert (await page.next()).index == "first"
        await asyncio.sleep(0.1)
        server.text = "second"
        server.queries["a"].set_result(Reply((), 2))
        await asyncio.sleep(0.1)
        assert (await asyncio.wait_for(page.next(), 1)).index == "second"
        page.fire()

    jumping_time.run(main)
