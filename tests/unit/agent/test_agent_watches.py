"""Watches of the configuration: how they are read, when they fire."""

from __future__ import annotations

import asyncio
import functools
import json
import threading
from collections.abc import Callable, Coroutine
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from agent_fakes import NoCaller
from polling import until
from system_features import is_gone

from pyconsul.agent.watches.configured import ConfiguredWatches
from pyconsul.agent.watches.plans import read_watches
from pyconsul.http.app import HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.routing import Request, Response, Routes
from pyconsul.types.errors import StartError
from pyconsul_toolkit.watches.change_filter import Invocation
from pyconsul_toolkit.watches.handlers import HandlerResult
from pyconsul_toolkit.watches.http_handler import RequestHandler
from pyconsul_toolkit.watches.plans import HttpHandler, WatchPlan


def in_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run an async test in a loop of its own."""

    @functools.wraps(test)
    def run(**fixtures: Any) -> None:
        asyncio.run(test(**fixtures))

    return run


def always(token: str):
    async def choose(_: WatchPlan) -> str:
        return token

    return choose


def plan(**given: Any) -> WatchPlan:
    (made,) = read_watches([{"args": ["true"], **given}], [])
    return made


@pytest.mark.parametrize(
    ("given", "path", "params"),
    [
        ({"type": "key", "key": "a/b"}, "/v1/kv/a/b", ()),
        ({"type": "keyprefix", "prefix": "a/"}, "/v1/kv/a/", (("recurse", ""),)),
        ({"type": "services"}, "/v1/catalog/services", ()),
        (
            {"type": "nodes", "stale": True, "datacenter": "dc2"},
            "/v1/catalog/nodes",
            (("dc", "dc2"), ("stale", "")),
        ),
        (
            {"type": "service", "service": "w", "tag": "a", "passingonly": True},
            "/v1/health/service/w",
            (("tag", "a"), ("passing", "1")),
        ),
        (
            {"type": "service", "service": "w", "tag": ["a", "b"]},
            "/v1/health/service/w",
            (("tag", "a"), ("tag", "b")),
        ),
        ({"type": "checks"}, "/v1/health/state/any", ()),
        ({"type": "checks", "service": "w"}, "/v1/health/checks/w", ()),
        ({"type": "event", "name": "e"}, "/v1/event/list", (("name", "e"),)),
        ({"type": "connect_roots"}, "/v1/agent/connect/ca/roots", ()),
        (
            {"type": "connect_leaf", "service": "w"},
            "/v1/agent/connect/ca/leaf/w",
            (),
        ),
        ({"type": "agent_service", "service_id": "w"}, "/v1/agent/service/w", ()),
    ],
)
def test_types(given: dict[str, Any], path: str, params: tuple[Any, ...]) -> None:
    made = plan(**given)
    assert (made.path, made.params) == (path, params)
    assert made.argv == ("true",)


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({}, "Must define a watch handler"),
        ({"args": []}, "Must define a watch handler"),
        ({"args": [1]}, "Watch args must be a list of strings"),
        ({"handler": 1}, "Watch handler must be a string"),
        ({"handler": "a", "args": ["a"]}, "Only one watch handler allowed"),
        ({"args": ["a"], "handler_type": "http"}, "Only one watch handler allowed"),
        (
            {"handler_type": "http"},
            "Handler type 'http' requires 'http_handler_config' to be set",
        ),
        (
            {"handler_type": "http", "http_handler_config": {"method": "PUT"}},
            "Requires 'path' to be set",
        ),
        (
            {"args": ["a"], "token": "s3cret"},
            'Failed to parse watch (map[string]interface {}{"args":[]interface {}{"a"}'
            ', "key":"", "token":"hidden", "type":"key"}): '
            "Must specify a single key to watch",
        ),
        (
            {"args": ["a"], "key": "x", "nope": "y"},
            'Failed to parse watch (map[string]interface {}{"args":[]interface {}{"a"}'
            ', "key":"x", "nope":"hidden", "type":"key"}): Invalid parameters: [nope]',
        ),
    ],
)
def test_definitions_that_are_refused(given: dict[str, Any], text: str) -> None:
    with pytest.raises(StartError) as caught:
        read_watches([{"type": "key", "key": "", **given}], [])
    assert str(caught.value) == text


def test_unknown_types_and_foreign_parameters_are_refused() -> None:
    for given, text in (
        ({"type": "bogus"}, "Unsupported watch type: bogus"),
        ({}, "Watch type must be specified"),
        ({"type": "agent_service"}, "Must specify a single service ID to watch"),
        ({"type": "connect_roots", "key": "a"}, "Invalid parameters: [key]"),
    ):
        with pytest.raises(StartError, match="Failed to parse watch") as caught:
            plan(**given)
        assert text in str(caught.value)


def test_a_shell_runs_the_deprecated_handler() -> None:
    said: list[str] = []
    (made,) = read_watches([{"type": "nodes", "handler": "echo a | cat"}], said)
    assert made.argv[-2:] == ("-c", "echo a | cat")
    assert "deprecated" in said[0]


def test_an_http_handler_has_its_settings() -> None:
    (made,) = read_watches(
        [
            {
                "type": "nodes",
                "handler_type": "http",
                "http_handler_config": {
                    "path": "http://h/x",
                    "method": "put",
                    "timeout": "3s",
                    "header": {"A": ["1", "2"]},
                    "tls_skip_verify": True,
                },
            }
        ],
        [],
    )
    assert made.http == HttpHandler(
        path="http://h/x",
        method="PUT",
        timeout=3.0,
        header=(("A", "1"), ("A", "2")),
        tls_skip_verify=True,
    )


# -- running --------------------------------------------------------------------


class Store:
    """A face with two routes, whose answers a test gives one by one."""

    def __init__(self) -> None:
        self.asked: asyncio.Queue[str] = asyncio.Queue()
        self._answers: asyncio.Queue[Response] = asyncio.Queue()
        routes = Routes()
        routes.add("kv/", GET=self._answer)
        routes.add("agent/service/", GET=self._answer)
        self.app = HttpApp(NoCaller(), routes, HttpOptions())

    async def _answer(self, request: Request) -> Response:
        token = request.headers.get(b"x-consul-token", b"").decode()
        self.asked.put_nowait(f"{request.argument} {token} {request.query.encode()}")
        return await self._answers.get()

    def give(self, value: Any, status: int = 200, **headers: Any) -> None:
        """Answer a question, the next one if none waits."""
        lines = "".join(f"X-Consul-{name}: {headers[name]}\r\n" for name in headers)
        body = json.dumps(value).encode()
        self._answers.put_nowait(Response(status, body, headers=lines.encode()))


def _line(path: Path) -> str:
    return path.read_text().strip() if path.exists() else ""


def _runs(pid: str) -> bool:
    return not is_gone(int(pid))


class Seen:
    """What a handler was given; it appends to a file."""

    def __init__(self, folder: Path) -> None:
        self._file = folder / "seen"
        self._file.touch()
        self.args = ["/bin/sh", "-c", f"(echo $CONSUL_INDEX; cat) >> {self._file}"]

    def lines(self) -> list[str]:
        return self._file.read_text().splitlines()


def pair(value: str) -> list[dict[str, Any]]:
    return [{"Key": "a", "Value": value}]


@in_loop
async def test_a_handler_is_called_for_changed_content_only(tmp_path: Path) -> None:
    store, seen = Store(), Seen(tmp_path)
    watches = ConfiguredWatches(store.app, always("agent-token"))
    watches.configure([plan(type="key", key="a", args=seen.args)])
    running = asyncio.ensure_future(watches.run())
    assert await store.asked.get() == "a agent-token "
    store.give(None, 404, Index=3)
    assert await store.asked.get() == "a agent-token index=3&wait=300s"
    # The wait is over; another key changed; then this one.
    store.give(None, 404, Index=3)
    store.give(None, 404, Index=5)
    store.give(pair("MQ=="), Index=9)
    asked = [await store.asked.get() for _ in range(3)]
    assert asked[-1] == "a agent-token index=9&wait=300s"
    await asyncio.to_thread(until, lambda: len(seen.lines()) == 4)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    first, null, second, text = seen.lines()
    assert (first, null, second) == ("3", "null", "9")
    assert json.loads(text)["Value"] == "MQ=="


@in_loop
async def test_a_service_of_the_agent_is_waited_for_by_its_hash(tmp_path: Path) -> None:
    store, seen = Store(), Seen(tmp_path)
    watches = ConfiguredWatches(store.app, always(""))
    watches.configure([plan(type="agent_service", service_id="w", args=seen.args)])
    running = asyncio.ensure_future(watches.run())
    store.give({"ID": "w", "Extra": {}}, ContentHash="h1")
    asked = [await store.asked.get() for _ in range(2)]
    assert asked == ["w  ", "w  hash=h1&wait=300s"]
    await asyncio.to_thread(until, lambda: len(seen.lines()) == 2)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert seen.lines()[1] == '{"ID":"w","Extra":{}}'


@in_loop
async def test_equal_watches_go_on_across_a_reload() -> None:
    store = Store()
    first = plan(type="key", key="a", token="own")
    second = plan(type="key", key="b")
    watches = ConfiguredWatches(store.app, always(""))
    watches.configure([first])
    running = asyncio.ensure_future(watches.run())
    assert await store.asked.get() == "a own "
    # An HTTP request for a reload is handled in a callback, outside any task.
    asyncio.get_running_loop().call_soon(watches.configure, [first, second])
    assert await store.asked.get() == "b  "
    watches.configure([second])
    await asyncio.sleep(0)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert store.asked.empty()


@in_loop
async def test_what_fails_is_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG")
    store = Store()
    watches = ConfiguredWatches(store.app, always(""))
    args = ["/bin/sh", "-c", "seq 2000; exit 3"]
    watches.configure([plan(type="key", key="a", args=args)])
    running = asyncio.ensure_future(watches.run())
    store.give("no", 500)
    store.give(None, 404, Index=3)
    await asyncio.to_thread(until, lambda: "watch handler output" in caplog.text)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert "Watch errored: type=key error=" in caplog.text
    assert 's watch="watches[0] type=key key=a"' in caplog.text
    assert "Failed to run watch handler: watch_handler=seq ..." in caplog.text
    assert "error=exit status 3" in caplog.text
    assert "Captured 4096 of 8893 bytes\n...\n" in caplog.text


@in_loop
async def test_the_end_of_a_watch_ends_its_program(tmp_path: Path) -> None:
    started = tmp_path / "started"
    store = Store()
    args = ["/bin/sh", "-c", f"echo $$ > {started}; sleep 60"]
    watches = ConfiguredWatches(store.app, always(""))
    watches.configure([plan(type="key", key="a", args=args)])
    running = asyncio.ensure_future(watches.run())
    store.give(None, 404, Index=3)
    await asyncio.to_thread(until, lambda: _line(started))
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert not _runs(_line(started))


@in_loop
async def test_requests_carry_json_and_index() -> None:
    got: list[tuple[str, str, dict[str, str], bytes]] = []
    status = [200]

    class Web(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            got.append((self.command, self.path, dict(self.headers), body))
            self.send_response(status[0])
            self.end_headers()
            self.wfile.write(b"busy")

        def log_message(self, format: str, *args: Any) -> None:
            pass

    server = HTTPServer(("127.0.0.1", 0), Web)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    where = f"127.0.0.1:{server.server_port}"
    handler = RequestHandler(
        HttpHandler(
            path=f"http://me:secret@{where}/x?key=k",
            method="PUT",
            header=(("X-Own", "1"),),
        )
    )
    call = Invocation(index=7, text='{"a":1}')
    try:
        assert await handler.call(call) == HandlerResult(output="busy")
        status[0] = 503
        assert (await handler.call(call)).reason == f"http://{where}: status 503: busy"
    finally:
        await handler.aclose()
        await asyncio.to_thread(server.shutdown)
        thread.join()
        server.server_close()
    method, path, headers, body = got[0]
    assert (method, path, body) == ("PUT", "/x?key=k", b'{"a":1}\n')
    assert headers["X-Consul-Index"] == "7"
    assert headers["X-Own"] == "1"
    assert headers["Content-Type"] == "application/json"
    refused = f"http://{where}: dial tcp {where}: connection refused"
    assert (await handler.call(call)).reason == refused
    await handler.aclose()


@in_loop
async def test_a_started_application_survives_and_can_write(tmp_path: Path, caplog):
    caplog.set_level("DEBUG")
    app = "until [ -e go ]; do sleep 0.05; done; seq 50000 && touch alive"
    args = ["sh", "-c", f"cd {tmp_path}; nohup timeout 90 sh -c '{app}' & echo started"]
    store = Store()
    watches = ConfiguredWatches(store.app, always(""))
    watches.configure([plan(type="key", key="a", args=args)])
    running = asyncio.ensure_future(watches.run())
    store.give(None, 404, Index=3)
    await asyncio.to_thread(until, lambda: "watch handler output" in caplog.text)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    (tmp_path / "go").touch()
    await asyncio.to_thread(until, (tmp_path / "alive").exists)
