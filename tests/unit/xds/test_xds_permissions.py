"""A proxy's queries notice a change of permissions, also between two of them."""

from __future__ import annotations

import asyncio

import pytest
from mesh_histories import NODES, Mesh, intentions, register_proxy, simulate
from msgspec.structs import replace
from rpc_arguments import args_reader

from pyconsul.agent.dataplane.tokens import TokenGroups
from pyconsul.agent.xds.queries import input_query
from pyconsul.calls.watch import Watch, await_call
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.mesh.envoy.inputs import InputKey
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.types.gomsgpack import pack, unpack
from pyconsul.types.messages import ANY_PERMISSIONS

ALL = f'service_prefix "" {{ policy = "read" }} {NODES}'
KEYS = [
    InputKey("chain", "c", detail=("", 0, "")),
    InputKey("instances", "c", detail=("", True)),
    InputKey("entry", "c", detail=(ServiceDefaults,)),
    InputKey("entries", ServiceDefaults.KIND, detail=(ServiceDefaults,)),
    *(InputKey(what, "a") for what in ("intentions", "reachable", "destinations")),
    *(InputKey(what, "a") for what in ("direct", "served", "services", "gateways")),
    InputKey("peers", "a"),
]


class Wire:
    """Encodes requests and replies. An older server drops the unknown field."""

    def __init__(self, server, is_older=False):
        self._server, self._is_older = server, is_older

    def call(self, method, args):
        return asyncio.ensure_future(self._call(METHODS[method], method, args))

    async def _call(self, codec, method, args):
        sent = args_reader(codec)(unpack(pack(codec.args_to_plain(args))))
        if self._is_older:
            sent = replace(sent, known_permissions="")
        reply = await await_call(self._server, method, sent)
        plain = unpack(pack(codec.reply_to_plain(reply, sent)))
        return codec.reply_from_plain(plain, args)


def watch_of(caller, key, token):
    query = input_query(key._replace(token=token), "dc1")
    args = replace(query.args, known_permissions=ANY_PERMISSIONS)
    return Watch(caller, query.method, args)


async def blocks(watch):
    try:
        await asyncio.wait_for(watch.query(), 10)
    except TimeoutError:
        return True
    return False


@pytest.mark.parametrize("is_older", [False, True], ids=["current", "older"])
def test_a_query_over_rpc_returns_once_after_a_change_of_its_own_policy(is_older):
    async def main():
        mesh = await Mesh().start()
        caller = Wire(mesh.server, is_older)
        for number, key in enumerate(KEYS):
            watch = watch_of(caller, key, mesh.tokens["a"])
            await watch.query()
            await mesh.policy("b", f'key "{number}" {{ policy = "read" }}')
            await mesh.token("a", description=str(number))
            assert await blocks(watch), key
            await mesh.policy("a", f'{ALL} key "{number}" {{ policy = "read" }}')
            assert await blocks(watch) == is_older, key
            assert await blocks(watch), key

    simulate(main)


def test_a_group_of_agentless_proxies_does_not_wait_with_a_token_that_has_left():
    async def main():
        mesh = await Mesh().start()
        await mesh.ask(*register_proxy("x", "1", "c"))
        await mesh.ask(*intentions("c", a="allow"))
        rules = 'service "a" { policy = "read" }'
        shared, copy = [await mesh.policy(name, rules) for name in ("shared", "copy")]
        server = mesh.server
        groups = TokenGroups(server, server.resolver, acls=True, advises=False)
        for pod in ("first", "second"):
            alias = groups.join(pod, await mesh.token(pod, policies=[shared]))
        watch, seen = watch_of(groups, InputKey("reachable", "a"), alias), []

        async def follow():
            while True:
                seen.append((await watch.query()).value)

        task = asyncio.create_task(follow())
        await asyncio.sleep(1)
        await mesh.token("first", policies=[copy])
        await asyncio.sleep(1)
        await mesh.policy("shared", ALL)
        await asyncio.sleep(1)
        task.cancel()
        assert (seen[0], seen[-1]) == ([], ["c"])

    simulate(main)
