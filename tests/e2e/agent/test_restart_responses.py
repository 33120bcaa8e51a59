"""Every response of a generated host stays the same while it restarts in place."""

import contextlib
import pprint
import re
from pathlib import Path

import polling
import pytest
from generated_host import UNREAD_ROUTES, Host, Readers
from restart_site import Users, finish
from scale import sampled, scaled

from pyconsul.agent.restart.messages import Offer, State

pytestmark = pytest.mark.timeout(600)
REFERENCE = Path(__file__).parents[3] / "docs/reference/http-api/agent.md"
SLOW_SERVERS = """
import asyncio
from pyconsul.net.rpc.pool import RpcPool
call = RpcPool.call
async def delayed(*args, **options):
    await asyncio.sleep(3)
    return await call(*args, **options)
def slow_call(pool, address, method, args, **options):
    slow = "ConfigEntry.ResolveServiceConfig", "Catalog.NodeServices"
    if method in slow or getattr(args, "only_drains", False):
        return asyncio.ensure_future(delayed(pool, address, method, args, **options))
    return call(pool, address, method, args, **options)
RpcPool.call = slow_call
"""
"""Delays the reads for which no request waits long."""
OMIT = """
from pyconsul.agent.restart.channel import Channel
from msgspec.structs import fields, replace
send = Channel.send
def send_without(channel, message, *args):
    for field in fields(message):
        if f"{{type(message).__name__}}.{{field.name}}" == "{part}":
            value = getattr(message, field.name)
            empty = type(value)() if isinstance(value, list | dict) else None
            message = replace(message, **{{field.name: empty}})
    send(channel, message, *args)
if is_bridge:
    Channel.send = send_without
"""
"""Omits a part from the second handover, so that the next restart is complete again."""
EVIDENCE = {
    "State.leaves": "ca/leaf",
    "Offer.certificate": "certificates",
    "State.drains": "?drains",
    "State.proxies": "agent/service/.*sidecar",
    "State.tags": "agent/service",
    "State.watches": "keys",
    "State.events": "event/list",
    "State.http": "one connection",
    "State.dns": "DNS over TCP",
    "State.jobs": "exec job",
    "Offer.members": "agent/members|connection",
    "State.checks": "agent/checks",
    "State.sidecar_ports": "agent/service/.*sidecar",
    "State.tokens": "default",
    "State.member": "keyring",
}
"""What differs without each part. The parts whose loss lasts come last."""
OTHER_TESTS = {
    "test_restart_in_place.py": (
        "Offer.identity Offer.lock Offer.listeners State.restart State.must_reload"
    ),
    "test_restart_certificate.py": "Offer.tokens",
    "test_restart_outage.py": (
        "Offer.leader_caches Offer.stale_caches Offer.join_addresses "
        "Offer.sends_ports Offer.servers State.gossip"
    ),
    "test_serf_handover.py": "State.pool_changes",
}
"""The parts that only matter with changed files or members, an outage or 0.10."""


@contextlib.contextmanager
def running_host(folder, seed):
    host = Host(folder, seed)
    with pytest.MonkeyPatch.context() as patch:
        for name, value in host.environment().items():
            patch.setenv(name, value)
        try:
            host.start()
            yield host
        finally:
            host.cluster.close()
            print(host.client.tail(6000))


def changes_in_a_restart(host):
    """Restart the agent during an exec job, and return what its clients noticed."""
    gate = host.folder / "gate"
    gate.unlink(missing_ok=True)
    script = f"touch {gate}; while [ -e {gate} ]; do sleep 0.1; done; echo finished"
    words = "exec", "-node=c1", "-batch=1", "-wait=10s", script
    job = host.command(*words, on=host.server)
    try:
        polling.until(gate.exists, process=job)
        with Readers(host) as readers, Users(host) as users:
            before = host.activity()
            status, output = host.restart()
            assert status == 0, output
            readers.await_a_round()
            after = host.activity()
    finally:
        gate.unlink(missing_ok=True)
        status, output = finish(job)
    return {
        **readers.differences,
        **dict(users.failures),
        **{
            key: (before[key], after[key]) for key in after if before[key] != after[key]
        },
        **({"exec job": output} if status or "finished" not in output else {}),
    }


@pytest.mark.parametrize("seed", range(scaled(4, 30, quick=2)))
def test_no_response_changes_during_a_restart(tmp_path, seed):
    with running_host(tmp_path, seed) as host, host.running_a_child():
        host.install("1.0.0", SLOW_SERVERS if seed % 2 else "")
        changes = changes_in_a_restart(host)
        assert not changes, pprint.pformat(changes)
        assert "rejects all connections" not in host.client.output()
        read = [path.removeprefix("/v1/agent/") for _, path, _ in host.requests()]
    for route in re.findall(
        r"^## GET /v1/agent/([^{\n]+)", REFERENCE.read_text(), re.M
    ):
        assert route in UNREAD_ROUTES or any(one.startswith(route) for one in read)


@pytest.fixture(scope="module")
def shared_host(tmp_path_factory):
    with running_host(tmp_path_factory.mktemp("host"), 0) as host:
        yield host


@pytest.mark.parametrize("part", sampled(EVIDENCE, 0))
def test_the_readers_notice_a_missing_part(shared_host, part):
    shared_host.install("1.0.0", SLOW_SERVERS + OMIT.format(part=part))
    changes = changes_in_a_restart(shared_host)
    pattern = EVIDENCE[part].replace("?", r"\?")
    assert any(re.search(pattern, str(key)) for key in changes), changes


def test_each_part_of_the_handover_has_a_test():
    parts = {
        f"{message.__name__}.{name}"
        for message in (Offer, State)
        for name in message.__struct_fields__
    }
    assert parts == {*EVIDENCE, *" ".join(OTHER_TESTS.values()).split()}
