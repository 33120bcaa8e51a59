"""The choice of a proxy from the environment."""

import asyncio
import os

import httpx
import pytest
from object_stores import Recorder
from outbound_requests import auto_join, check, login

from pyconsul_support import outbound
from pyconsul_support.outbound import http_client, is_exempt
from pyconsul_toolkit.vault import connection
from pyconsul_toolkit.vault_settings import VaultSettings
from pyconsul_toolkit.watches.change_filter import Invocation
from pyconsul_toolkit.watches.http_handler import RequestHandler
from pyconsul_toolkit.watches.plans import HttpHandler


@pytest.mark.parametrize(
    ("no_proxy", "exempt", "proxied"),
    [
        ("x, 10.0.0.0/8", "https://10.96.0.1:6443", "https://11.0.0.1"),
        ("10.1.2.3/16", "http://10.1.0.1", "http://10.1.example"),
        ("fd00::/8", "http://[fd12::1]:80", "http://[fe80::1]"),
        ("::1", "http://[::1]", "http://[::2]"),
        ("10.0.0.1:443", "https://10.0.0.1", "http://10.0.0.1"),
        ("Example.com", "http://a.example.com", "http://anexample.com"),
        ("example.com", "http://example.com", "http://example.org"),
        (".svc", "http://a.svc", "http://svc"),
        ("*.svc", "http://a.svc", "http://svc"),
        ("https://a", "https://a", "http://a"),
        (",[,a:b,10.0.0.0/99,c", "http://c", "http://a"),
    ],
)
def test_no_proxy_entries(no_proxy, exempt, proxied):
    assert is_exempt(exempt, no_proxy)
    assert not is_exempt(proxied, no_proxy)


async def plain(url):
    async with http_client(timeout=60) as client:
        await client.get(url)


async def watch_handler(url):
    handler = RequestHandler(HttpHandler(path=url, tls_skip_verify=True))
    result = await handler.call(Invocation(index=1, text="{}"))
    await handler.aclose()
    assert not result.reason


async def vault(url):
    async with connection._open(VaultSettings({"address": url[:-2]}), 1) as client:
        await client.get("/a")


@pytest.mark.parametrize("send", [plain, auto_join, watch_handler, vault, check, login])
def test_only_addresses_outside_the_ranges_use_the_proxy(send, monkeypatch):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    with Recorder(200) as server, Recorder(200) as proxy:
        monkeypatch.setenv("HTTP_PROXY", proxy.address)
        asyncio.run(send(f"{server.url}/a"))  # Loopback never uses the proxy.
        monkeypatch.setattr(outbound, "_is_loopback", lambda _: False)
        for ranges in ("fd00::/8,127.0.0.0/8", "127.1.0.0/16"):
            monkeypatch.setenv("NO_PROXY", ranges)
            asyncio.run(send(f"{server.url}/a"))
    assert (server.requests, proxy.requests) == (["/a"] * 2, [f"{server.url}/a"])


@pytest.fixture
def remote(monkeypatch):
    """A server that is not exempt from proxies, in an environment without any."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    monkeypatch.setattr(outbound, "_is_loopback", lambda _: False)
    monkeypatch.setattr(outbound, "_working_proxies", set())
    with Recorder(200) as server:
        yield server


@pytest.mark.parametrize("send", [auto_join, watch_handler, vault, login])
@pytest.mark.parametrize("scheme", ["socks4", "socks5", "http"])
def test_an_unusable_all_proxy_is_skipped(remote, monkeypatch, send, scheme):
    monkeypatch.setenv("all_proxy", f"{scheme}://127.0.0.1:1")
    asyncio.run(send(f"{remote.url}/a"))
    assert remote.requests == ["/a"]


@pytest.mark.parametrize("scheme", ["socks4", "http"])
def test_an_unusable_http_proxy_is_an_error(remote, monkeypatch, scheme):
    monkeypatch.setenv("HTTP_PROXY", f"{scheme}://127.0.0.1:1")
    with pytest.raises(httpx.TransportError):
        asyncio.run(vault(f"{remote.url}/a"))
    assert not remote.requests


def test_a_working_all_proxy_is_used_and_its_outage_is_an_error(remote, monkeypatch):
    with Recorder(200) as proxy:
        monkeypatch.setenv("ALL_PROXY", proxy.url)
        asyncio.run(vault(f"{remote.url}/a"))
    with pytest.raises(httpx.ConnectError):
        asyncio.run(vault(f"{remote.url}/a"))
    assert (remote.requests, proxy.requests) == ([], [f"{remote.url}/a"])
