"""Each UI page has the same content with older servers, and admits a failed read."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest
from endpoints_fakes import run
from msgspec.structs import fields, replace
from named_pages import lock, one_thread, open_page, serve_pages, targets  # noqa: F401
from named_site import ID, Site
from rpc_arguments import args_reader

from pyconsul import ui
from pyconsul.calls.watch import await_call
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.types.errors import ConsulError, NoServersError, PermissionDeniedError
from pyconsul.types.gomsgpack import pack, unpack
from pyconsul.ui.missing_reads import PARTS
from pyconsul.ui.rendering import Library

pytestmark = pytest.mark.usefixtures("one_thread")
INCOMPLETE = "This page is incomplete"


class Agent(Site):
    """Sends the pages' calls in their wire format, and can disturb them."""

    def __init__(self):
        super().__init__()
        self.fill("other")
        self.apply(lock("other", "other/lock"))
        serve_pages(self)
        self.app.caller = self
        self.called, self.errors, self.is_older = set(), {}, False

    def call(self, method, args):
        self.called.add(method)
        return asyncio.ensure_future(self._call(method, args))

    async def _call(self, method, args):
        if (error := self.errors.get(method)) is TimeoutError:
            await asyncio.sleep(10)
            raise NoServersError
        if error is not None:
            raise error
        codec = METHODS[method]
        sent = args_reader(codec)(unpack(pack(codec.args_to_plain(args))))
        if self.is_older:
            newer = [field for field in fields(args) if field.name.startswith("only_")]
            sent = replace(sent, **{field.name: field.default for field in newer})
        reply = await await_call(self.cluster.server, method, sent)
        plain = unpack(pack(codec.reply_to_plain(reply, sent)))
        return codec.reply_from_plain(plain, args)

    async def text(self, target, errors=None):
        self.called, self.errors = set(), errors or {}
        response = await open_page(target, self)
        return f"{response.status} {response.body.decode()}"


def with_agent(test):
    async def main():
        agent = Agent()
        try:
            return await test(agent)
        finally:
            agent.cluster.server.stop()

    return run(main)


async def content(agent, target, *, is_older):
    agent.is_older = is_older
    varying = r'serial\D+\d+|name="form" value="[^"]*"|data-index="\w+"|<footer.*'
    return re.sub(varying, "", await agent.text(target), flags=re.DOTALL)


def test_a_page_is_the_same_if_the_servers_ignore_the_optional_fields():
    async def test(agent):
        for target in targets(Library().pages):
            # A page shows times, so repeat the requests if one has changed.
            for _ in range(10):
                before, older, after = [
                    await content(agent, target, is_older=is_older)
                    for is_older in (False, True, False)
                ]
                if before == after:
                    break
            assert older == before, target

    with_agent(test)


@pytest.mark.parametrize("error", [NoServersError(), TimeoutError], ids=repr)
def test_every_page_admits_each_read_that_fails(error):
    admissions = (INCOMPLETE, "(others unknown)", "unavailable", "Unreachable")
    # These reads set the page's clock or wake it, and add nothing to its content.
    unseen = {"cluster": "Health.ServiceNodes"}

    async def test(agent):
        for target in targets(Library().pages):
            before = await agent.text(target)
            if not before.startswith("200"):
                continue
            methods = agent.called - {unseen.get(target)}
            if 'aria-labelledby="timeline"' not in before:
                methods.discard("Internal.Timeline")
            for method in methods:
                text = await agent.text(target, {method: error})
                is_admitted = any(word in text for word in admissions)
                assert is_admitted or not text.startswith("200"), (target, method)

    with_agent(test)


@pytest.mark.parametrize(
    ("target", "method", "untrue"),
    [
        (f"sessions/{ID}", "KVS.List", "holds no locks"),
        ("sessions", "KVS.List", "0 locked keys"),
        ("sessions", "KVS.List", ">none<"),
        ("nodes/mine", "Session.NodeSessions", "has no sessions"),
        ("rollouts", "KVS.ListKeys", "No rollouts are visible"),
        ("rollouts", "KVS.ListKeys", "0 rollouts"),
        ("search?q=mine/key", "KVS.ListKeys", "No name that you have permission"),
        ("services/mine", "Intention.Match", "by default"),
        ("kv/mine/key/edit", "KVS.ListKeys", "<span>0</span>"),
    ],
)
def test_a_failed_part_is_not_described_as_empty(target, method, untrue):
    text = with_agent(lambda agent: agent.text(target, {method: TimeoutError}))
    assert text.startswith("200")
    assert "unknown" in text
    assert untrue not in text


def test_the_locks_are_unknown_if_the_token_cannot_list_keys():
    denied = {"KVS.List": PermissionDeniedError()}
    text = with_agent(lambda agent: agent.text(f"sessions/{ID}", denied))
    assert "unknown, because your token lacks permission" in text
    assert "holds no locks" not in text


def test_one_read_returns_only_the_lock_holders_that_a_page_shows():
    async def test(agent):
        for number in range(15):
            agent.fill(f"host{number}")
            agent.apply(lock(f"host{number}", f"fleet/{number}"))
        sent, call = [], agent.call
        agent.call = lambda *request: sent.append(request) or call(*request)
        # One read for each holder would exceed a low rpc_rate.
        for page, count in (("kv/fleet/", 15), ("kv/fleet/?do=delete", 10)):
            sent.clear()
            text = await agent.text(page)
            [args] = [args for method, args in sent if method.startswith("Session.")]
            assert len(args.only_sessions) == count
        assert "5 other locked keys" in text

    with_agent(test)


def test_a_feature_that_the_servers_lack_stays_hidden():
    lacking = "Internal.Changes", "Internal.Timeline", "Override.List"
    errors = {m: ConsulError(f"rpc: can't find method {m}") for m in lacking}

    async def test(agent):
        for target in "services/mine", "nodes/mine", "kv/mine/", "sessions":
            text = await agent.text(target, errors)
            assert text.startswith("200")
            assert not re.search(f"{INCOMPLETE}|are unknown|>unknown<", text), target

    with_agent(test)


def test_every_optional_read_has_the_name_of_its_part():
    source = "".join(map(Path.read_text, Path(ui.__file__).parent.rglob("*.py")))
    calls = r'(?:read_or|missing\.add)\b[^"]{0,80}"(\w+\.\w+)"'
    assert {*re.findall(calls, source)} == PARTS.keys()
