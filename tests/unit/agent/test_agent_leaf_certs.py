"""Certificates of an agent's services: kept, and renewed in time."""

from __future__ import annotations

import asyncio
from asyncio import Future
from collections.abc import Callable
from random import Random
from typing import Any, cast

import pytest
from jumping_time import run

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.agent.mesh import leaf_certs
from pyconsul.agent.mesh.leaf_certs import LeafCertCache, LeafKey
from pyconsul.types.durations import HOUR, SECOND
from pyconsul.types.errors import (
    AclNotFoundError,
    ConsulError,
    PermissionDeniedError,
    TooManyRequestsError,
)
from pyconsul.types.gotime import Time
from pyconsul.types.mesh import CARoots, CASignRequest, IssuedCert
from pyconsul.types.messages import DCSpecificRequest, Reply
from pyconsul_support.limits import Limit

WEB = LeafKey("web", "dc1", "secret")
TTL = 72 * HOUR


def now() -> int:
    return int(asyncio.get_running_loop().time() * SECOND)


def allow_all(token: str, datacenter: str) -> Authorizer:
    return ALLOW_ALL


class Servers:
    """Sign whatever they are asked to, with the root that is active."""

    def __init__(self) -> None:
        self.root, self.index = "r1", 10
        self.skew = 0
        self.signed: list[CASignRequest] = []
        self.error: ConsulError | None = None
        self.waiting: list[Future[Reply]] = []

    def roots(self) -> Reply:
        found = CARoots(active_root_id=self.root, trust_domain="t.consul")
        return Reply(found, self.index)

    def replace_root(self) -> None:
        self.root, self.index = self.root + "+", self.index + 1
        for waiting in self.waiting:
            if not waiting.done():
                waiting.set_result(self.roots())

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        if self.error is not None:
            raise self.error
        if isinstance(args, DCSpecificRequest):
            if args.min_query_index != self.index:
                return self.roots()
            loop = asyncio.get_running_loop()
            later: Future[Reply] = loop.create_future()
            loop.call_later(
                args.max_query_time / SECOND,
                lambda: later.done() or later.set_result(self.roots()),
            )
            self.waiting.append(later)
            return later
        self.signed.append(args)
        index = 100 + len(self.signed)
        return Reply(
            IssuedCert(
                service=args.csr,
                valid_after=Time(now() + self.skew),
                valid_before=Time(now() + self.skew + TTL),
                modify_index=index,
            )
        )


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing waits for threads, and the wall clock is the loop's."""

    async def at_once[T](function: Callable[..., T], *args: Any) -> T:
        return function(*args)

    monkeypatch.setattr(asyncio, "to_thread", at_once)
    monkeypatch.setattr(leaf_certs, "_make_request", lambda uri, names: ("key", uri))
    monkeypatch.setattr(leaf_certs.time, "time_ns", now)


def test_a_service_keeps_its_certificate() -> None:
    async def main() -> None:
        servers = Servers()
        kept = LeafCertCache(servers, allow_all, Random(1))
        first = await kept.get(WEB)
        assert first.service == "spiffe://t.consul/ns/default/dc/dc1/svc/web"
        assert first.private_key_pem == "key"
        assert servers.signed[0].token == "secret"
        assert await kept.get(WEB) is first
        # Nothing new within the time that the client waits.
        began = now()
        assert await kept.get(WEB, first.modify_index, 5 * SECOND) is first
        assert now() - began == 5 * SECOND
        # Another token may not have the right: it asks for itself.
        assert await kept.get(WEB._replace(token="other")) is not first
        kept.stop()

    run(main)


def test_it_is_renewed_before_it_ends() -> None:
    async def main() -> None:
        kept = LeafCertCache(Servers(), allow_all, Random(1))
        first = await kept.get(WEB)
        second = await kept.get(WEB, first.modify_index, TTL)
        life = (second.valid_after - first.valid_after) / TTL
        assert 0.66 <= life <= 0.9
        kept.stop()

    run(main)


def test_another_root_renews_it_soon() -> None:
    async def main() -> None:
        servers = Servers()
        kept = LeafCertCache(servers, allow_all, Random(1))
        first = await kept.get(WEB)
        await asyncio.sleep(60)
        servers.replace_root()
        changed = now()
        await kept.get(WEB, first.modify_index, TTL)
        assert 0 < now() - changed <= leaf_certs.SPREAD_S * SECOND
        kept.stop()

    run(main)


def test_servers_that_fail_are_asked_again_while_it_is_valid() -> None:
    async def main() -> None:
        servers = Servers()
        kept = LeafCertCache(servers, allow_all, Random(1))
        first = await kept.get(WEB)
        servers.error = ConsulError("no")
        await asyncio.sleep(0.95 * TTL / SECOND)
        assert await kept.get(WEB) is first
        servers.error = None
        later = await kept.get(WEB, first.modify_index, HOUR)
        assert later.valid_after < first.valid_before
        kept.stop()

    run(main)


def test_a_refusal_is_told_and_not_kept() -> None:
    async def main() -> None:
        servers = Servers()
        kept = LeafCertCache(servers, allow_all, Random(1))
        servers.error = PermissionDeniedError()
        with pytest.raises(PermissionDeniedError):
            await kept.get(WEB)
        servers.error = None
        assert (await kept.get(WEB)).private_key_pem == "key"
        kept.stop()

    run(main)


def test_an_unexpected_error_ends_the_wait_too() -> None:
    async def main() -> None:
        kept = LeafCertCache(cast(Any, None), allow_all, Random(1))
        with pytest.raises(AttributeError):
            await kept.get(WEB)
        kept.stop()

    run(main)


def test_a_service_without_a_name_is_asked_for_nowhere() -> None:
    async def main() -> None:
        servers = Servers()
        kept = LeafCertCache(servers, allow_all, Random(1))
        with pytest.raises(ConsulError, match=r"expected format: .*/svc/a/b$"):
            await kept.get(WEB._replace(service="a/b"))
        assert not servers.signed
        kept.stop()

    run(main)


def test_nobody_asks_for_ever() -> None:
    async def main() -> None:
        servers = Servers()
        kept = LeafCertCache(servers, allow_all, Random(1))
        await kept.get(WEB)
        await asyncio.sleep(10 * TTL / SECOND)
        assert len(servers.signed) <= 3
        kept.stop()

    run(main)


@pytest.mark.parametrize("is_deleted", [True, False])
def test_a_cached_key_ends_with_the_permission(is_deleted: bool) -> None:
    ended: list[bool] = []

    def get_authorizer(token: str, datacenter: str) -> Authorizer:
        if ended and is_deleted:
            raise AclNotFoundError
        return Authorizer((), default_allow=not ended)

    async def main() -> None:
        servers = Servers()
        cache = LeafCertCache(servers, get_authorizer, Random(1))
        first = await cache.get(WEB)
        blocked = asyncio.ensure_future(cache.get(WEB, first.modify_index, SECOND))
        await asyncio.sleep(0.5)
        ended.append(True)
        for request in (cache.get(WEB), blocked):
            with pytest.raises(PermissionDeniedError):
                await request
        await asyncio.sleep(leaf_certs.CHECK_S)
        assert (len(cache), len(servers.signed)) == (0, 1)
        cache.stop()

    run(main)


def test_a_full_cache_evicts_the_least_recently_used_idle_certificate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Limit, "known", {})
    monkeypatch.setattr(leaf_certs, "CERTIFICATES_MAX", Limit(2, "test"))
    a, b, c = (WEB._replace(token=token) for token in "abc")

    async def main() -> None:
        cache = LeafCertCache(Servers(), allow_all, Random(1))
        first = await cache.get(a)
        await cache.get(b)
        await cache.get(a)
        await cache.get(c)
        assert await cache.get(a) is first
        assert len(cache) == 2
        blocked = asyncio.gather(cache.get(a, 999, SECOND), cache.get(c, 999, SECOND))
        await asyncio.sleep(0.5)
        with pytest.raises(TooManyRequestsError):
            await cache.get(b)
        await blocked
        cache.stop()

    run(main)


@pytest.mark.parametrize("jump", [96 * HOUR, -HOUR])
def test_a_clock_jump_replaces_the_certificate(
    jump: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        servers = Servers()
        cache = LeafCertCache(servers, allow_all, Random(1))
        monkeypatch.setattr(leaf_certs.time, "time_ns", lambda: now() + servers.skew)
        servers.skew = 10 * HOUR
        first = await cache.get(WEB)
        servers.skew += jump
        second = await cache.get(WEB)
        assert second.valid_after == first.valid_after + jump
        # A blocking query is served without another request.
        blocked = asyncio.ensure_future(cache.get(WEB, second.modify_index))
        await asyncio.sleep(1)
        servers.skew += jump
        third = await asyncio.wait_for(blocked, leaf_certs.CHECK_S)
        assert third.modify_index > second.modify_index
        servers.skew += jump
        servers.error = ConsulError("no servers")
        with pytest.raises(ConsulError, match="no servers"):
            await cache.get(WEB)
        cache.stop()

    run(main)


def test_a_small_clock_skew_is_waited_out_and_a_large_one_is_reported() -> None:
    async def main() -> None:
        servers = Servers()
        cache = LeafCertCache(servers, allow_all, Random(1))
        for servers.skew, state in ((HOUR, "not valid yet"), (-2 * TTL, "expired")):
            with pytest.raises(ConsulError, match=f"{state} by this agent's clock"):
                await cache.get(WEB)
        servers.skew = 90 * SECOND
        assert (await cache.get(WEB)).valid_after <= now()
        cache.stop()

    run(main)


def test_the_cached_certificates_are_bounded_in_bytes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Limit, "known", {})
    monkeypatch.setattr(leaf_certs, "LEAF_CACHE_BYTES", Limit(100_000, "test"))

    async def main() -> None:
        cache = LeafCertCache(Servers(), allow_all, Random(1))
        for token in "abcdefgh":
            assert await cache.get(WEB._replace(token=token * 20_000))
        assert 0 < len(cache) < 5
        cache.stop()

    run(main)


@pytest.mark.parametrize("rotation", ["none", "during the restart", "later"])
def test_a_restart_keeps_the_certificate_and_its_renewal(rotation: str) -> None:
    async def main() -> None:
        servers = Servers()
        old = LeafCertCache(servers, allow_all, Random(1))
        first = await old.get(WEB)
        [state] = old.states()
        old.stop()
        if rotation == "during the restart":
            servers.replace_root()
        new = LeafCertCache(servers, allow_all, Random(2))
        new.restore([state])
        assert await new.get(WEB) == first
        if rotation == "later":
            await asyncio.sleep(5)
            servers.replace_root()
        second = await new.get(WEB, first.modify_index, TTL)
        due = state.due if rotation == "none" else first.valid_after
        assert 0 <= second.valid_after - due <= (leaf_certs.CHECK_S + 1) * SECOND
        assert len(servers.signed) == 2
        new.stop()

    run(main)
