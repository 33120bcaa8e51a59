"""The demo of the mesh: a request allowed, the intention turned, the request refused.

An agent, a service, a page that asks it, and a proxy beside each; all on free ports of
127.0.0.1, all stopped at the end.
"""

from __future__ import annotations

import contextlib
import http.client
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socket import create_server
from tempfile import TemporaryDirectory

from pyconsul.testing import Agent, run_agent

PATIENCE_S = 30.0
INTENTION = "/v1/connect/intentions/exact?source=shop&destination=stock"


class Stock(BaseHTTPRequestHandler):
    """The service: it knows neither TLS nor who asks."""

    def do_GET(self) -> None:
        """Answer."""
        body = b"17 left"
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Say nothing."""


def say(text: str) -> None:
    """Print a step of the story."""
    print(f"\n==> {text}", flush=True)


def until(what: str, is_reached: Callable[[], bool]) -> float:
    """Wait for a condition; return how long it took."""
    began = time.monotonic()
    while not is_reached():
        if time.monotonic() - began > PATIENCE_S:
            sys.exit(f"demo: not in time: {what}")
        time.sleep(0.02)
    return time.monotonic() - began


def free_port() -> int:
    """Return a port nobody listens at."""
    with create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def ask(port: int) -> str:
    """Return what the service behind a port answers, or why there is no answer."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=5) as answer:
            return answer.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return f"refused ({type(error).__name__})"


@contextlib.contextmanager
def proxy(agent: Agent, log: Path, *flags: str) -> Iterator[None]:
    """Run a proxy while the block runs."""
    command = [sys.executable, "-m", "pyconsul.cli.main", "connect", "proxy"]
    with open(log, "wb") as file:
        words = [*command, f"-http-addr={agent.address}", *flags]
        process = subprocess.Popen(words, stdout=file, stderr=file)
    try:
        yield
    finally:
        process.terminate()
        process.wait(20)


def play(agent: Agent, folder: Path) -> None:
    """Tell the whole story."""
    stock = ThreadingHTTPServer(("127.0.0.1", 0), Stock)
    threading.Thread(target=stock.serve_forever, daemon=True).start()
    inside, entrance, log = free_port(), free_port(), folder / "stock.log"
    here = f"-service-addr=127.0.0.1:{stock.server_port}"
    listens = (f"-listen=127.0.0.1:{inside}", "-register")
    with (
        proxy(agent, log, "-service=stock", here, *listens),
        proxy(
            agent, folder / "shop.log", "-service=shop", f"-upstream=stock:{entrance}"
        ),
    ):
        say("shop asks stock, through two proxies and mutual TLS")
        until("an answer", lambda: "left" in ask(entrance))
        print(f"    stock answers: {ask(entrance)}")
        say("the intention is turned: shop => stock (deny)")
        agent.request("PUT", INTENTION, {"Action": "deny"})
        took = until("the denial", lambda: "refused" in ask(entrance))
        print(f"    stock answers: {ask(entrance)}, {took * 1000:.0f} ms later")
        say("what the proxy of stock says")
        until("the log", lambda: "denied" in log.read_text())
        lines = log.read_text().splitlines()
        print(f"    {next(line for line in lines if 'denied' in line)}")
        say("and back: shop => stock (allow)")
        agent.request("PUT", INTENTION, {"Action": "allow"})
        until("an answer", lambda: "left" in ask(entrance))
        print(f"    stock answers: {ask(entrance)}")
    stock.shutdown()


def main() -> int:
    """Run the demo."""
    began = time.monotonic()
    mesh = {"connect": {"enabled": True}}
    with TemporaryDirectory() as folder, run_agent(settings=mesh) as agent:
        play(agent, Path(folder))
    say(
        f"done in {time.monotonic() - began:.0f} s; see "
        "docs/how-to/mesh/built-in-proxy.md"
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
