"""Who may connect, as the agent tells it."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from pyconsul_client.mesh.authorizer import IntentionAuthorizer


def test_rules_that_change_while_a_guard_starts_do_not_stop_it():
    decision = asyncio.run(decided_after_a_change())
    assert (decision.allowed, decision.reason) == (
        False,
        "Default behavior configured by ACLs",
    )


async def decided_after_a_change():
    asked = [asyncio.Event(), asyncio.Event()]
    calls = iter(asked)

    async def request(method, path, body):
        event = next(calls)
        event.set()
        if event is asked[0]:
            await asyncio.Event().wait()  # until other rules make it needless
        body = b'{"Authorized":false,"Reason":"Default behavior configured by ACLs"}'
        return SimpleNamespace(status=200, body=body)

    async def first(query):
        return {}

    told = []
    followed = SimpleNamespace(
        first=first,
        data=lambda query: {"web": None},
        follow=lambda query, changed: (told.append(changed), changed()),
    )
    client = SimpleNamespace(transport=SimpleNamespace(request=request))
    guard = IntentionAuthorizer(client, followed, "web")
    async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        tasks.create_task(guard.start())
        await asked[0].wait()
        told[0]()
    return guard.decide("spiffe://x.consul/ns/default/dc/dc1/svc/api")
