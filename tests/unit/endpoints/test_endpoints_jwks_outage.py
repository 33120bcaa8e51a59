"""Logins while an issuer's key server is down, in virtual time."""

import asyncio
import random
from itertools import pairwise

import pytest
from jumping_time import run

from pyconsul.acl.jwts import JwtConfig, UnknownKeyError
from pyconsul.endpoints.authmethod import jwks
from pyconsul.types.errors import ConsulError

CONFIG = JwtConfig(jwks_url="http://127.0.0.1:1/keys")


class KeyServer:
    """Each response takes a second, and its only key is the time of the response."""

    def __init__(self, monkeypatch):
        self.is_up, self.requests, self.last_good = True, [], None
        monkeypatch.setattr(jwks, "_fetch_issuer", self.fetch)

    async def fetch(self, config):
        now = asyncio.get_running_loop().time
        self.requests.append(now())
        await asyncio.sleep(1)
        if not self.is_up:
            raise ConsulError("the key server is down")
        self.last_good = now()
        return jwks.Issuer(keys=[now()])


@pytest.mark.parametrize("seed", range(5))
def test_the_last_good_keys_are_used_for_the_stated_time(monkeypatch, seed):
    async def main():
        rng, server, cache = (
            random.Random(seed),
            KeyServer(monkeypatch),
            jwks.JwksCache(),
        )
        now, outcomes = asyncio.get_running_loop().time, set()
        await cache.find(CONFIG)
        for _ in range(400):
            await asyncio.sleep(rng.choice((0.1, 3, 20, 400, 3 * 3600 + 7)))
            server.is_up ^= rng.random() < 0.1
            try:
                # The shorter age is that of a login with an unknown key.
                issuer = await cache.find(CONFIG, rng.choice((jwks.RETRY_S, 1e9)))
            except ConsulError:
                assert now() - server.last_good >= jwks.STALE_S
                outcomes.add("rejected")
            else:
                assert issuer.keys == [server.last_good]
                age_s = now() - server.last_good
                assert age_s < jwks.STALE_S
                outcomes.add("old" if age_s > jwks.CACHE_TTL_S else "fresh")
        assert outcomes == {"rejected", "old", "fresh"}

    run(main)


def test_retries_back_off_and_delay_no_login(monkeypatch):
    async def main():
        server, cache = KeyServer(monkeypatch), jwks.JwksCache()
        now = asyncio.get_running_loop().time
        good = await cache.find(CONFIG)
        server.is_up = False
        await asyncio.sleep(jwks.CACHE_TTL_S + 1)
        assert await cache.find(CONFIG) is good
        for _ in range(1200):
            started = now()
            assert await cache.find(CONFIG, jwks.RETRY_S) is good
            assert now() - started < 0.5
            await asyncio.sleep(0.25)
        delays = [int(b - a - 0.99) for a, b in pairwise(server.requests[1:])]
        assert delays[:8] == [1, 2, 4, 8, 16, 32, 60, 60]
        with pytest.raises(ConsulError, match="is down"):
            await cache.find(CONFIG, is_probe=True)
        server.is_up = True
        assert await cache.find(CONFIG, is_probe=True) is not good

    run(main)


def test_a_key_that_appears_just_after_a_fetch_is_accepted(monkeypatch):
    def verify(token, keys, *_):
        if keys[0] <= float(token):
            raise UnknownKeyError("no known key")
        return {}

    async def main():
        server, cache = KeyServer(monkeypatch), jwks.JwksCache()
        await cache.find(CONFIG)
        logins = [cache.verify(CONFIG, str(server.last_good)) for _ in range(20)]
        assert await asyncio.gather(*logins) == [{}] * 20
        first, second = server.requests
        assert second - first >= 1 + jwks.RETRY_S

    monkeypatch.setattr(jwks, "verify", verify)
    run(main)
