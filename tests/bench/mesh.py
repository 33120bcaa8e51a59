"""What the mesh costs: two proxies with mutual TLS between them, in turns with HAProxy.

make bench-mesh

Wants haproxy and wrk. Both pairs have certificates of the same authority; HAProxy is in
TCP mode and makes a full handshake for each connection, as proxies of the mesh do.
"""

from __future__ import annotations

import contextlib
import json
import ssl
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from socket import create_connection, create_server

from harness import BIN, Agent, agent, free_ports, wait_until, wrk
from run import ROUNDS, say

from pyconsul_client.mesh.identity import configure_context
from pyconsul_support.system.memory_certs import load_certificate

GIB = 1 << 30
PIECE = 1 << 20
LEAVES = 200
HAPROXY = """
global
  ssl-default-bind-options no-tls-tickets
  ssl-default-bind-curves P-256
defaults
  mode tcp
  timeout connect 5s
  timeout client 60s
  timeout server 60s
"""
TO_MESH = """
listen out{place}
  bind 127.0.0.1:{entrance}
  server s 127.0.0.1:{public} ssl verify required ca-file {folder}/roots.pem \
crt {folder}/leaf.pem no-ssl-reuse
"""
FROM_MESH = """
listen in{place}
  bind 127.0.0.1:{public} ssl crt {folder}/leaf.pem ca-file {folder}/roots.pem \
verify required
  server s 127.0.0.1:{service}
"""
SERVICE = """
frontend service
  mode http
  bind 127.0.0.1:{port}
  http-request return status 200 content-type text/plain string "ok"
"""


@contextlib.contextmanager
def program(*command: str) -> Iterator[None]:
    """Run a program while the block runs."""
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.terminate()
        process.wait(10)


@contextlib.contextmanager
def haproxy(folder: Path, name: str, text: str) -> Iterator[None]:
    """Run an HAProxy with a configuration."""
    path = folder / f"{name}.cfg"
    path.write_text(HAPROXY + text)
    with program("haproxy", "-db", "-f", str(path)):
        yield


def until_open(port: int) -> None:
    """Return once somebody listens."""
    connect = partial(create_connection, ("127.0.0.1", port), 5)
    wait_until(connect, f"port {port} is closed", 60, 0.05, ignored=OSError).close()


def stream(entrance: int, sink: int) -> float:
    """Return the MB a second of one stream of a GiB."""
    with create_server(("127.0.0.1", sink)) as server:
        received = threading.Event()

        def receive() -> None:
            connection, _ = server.accept()
            buffer, left = bytearray(PIECE), GIB
            with connection:
                while left > 0 and (size := connection.recv_into(buffer)):
                    left -= size
            assert left <= 0, "the stream ended early"
            received.set()

        thread = threading.Thread(target=receive)
        thread.start()
        piece = bytes(PIECE)
        with create_connection(("127.0.0.1", entrance)) as connection:
            began = time.perf_counter()
            for _ in range(GIB // PIECE):
                connection.sendall(piece)
            assert received.wait(120)
            took = time.perf_counter() - began
        thread.join()
    return GIB / took / 1e6


def floor_of_connections(folder: Path) -> float:
    """Return the full handshakes a second of Python's ``ssl``, both sides in one."""
    client, server = contexts(folder)
    count, began = 300, time.perf_counter()
    for _ in range(count):
        ways = ssl.MemoryBIO(), ssl.MemoryBIO()
        sides = [
            client.wrap_bio(*ways),
            server.wrap_bio(*reversed(ways), server_side=True),
        ]
        while sides:
            for side in list(sides):
                with contextlib.suppress(ssl.SSLWantReadError):
                    side.do_handshake()
                    sides.remove(side)
    return count / (time.perf_counter() - began)


def contexts(folder: Path) -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return what connects and what answers."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.verify_mode = ssl.CERT_REQUIRED
    for context in (client, server):
        configure_context(context)
        context.load_verify_locations(folder / "roots.pem")
        load_certificate(context, (folder / "leaf.pem").read_text(), "")
    return client, server


def median_of(measure: Callable[[int], float], ports: tuple[int, int]) -> list[float]:
    """Return the median for each of two ports, measured in turns."""
    found: list[list[float]] = [[], []]
    for _ in range(ROUNDS):
        for rates, port in zip(found, ports, strict=True):
            rates.append(measure(port))
    return [statistics.median(rates) for rates in found]


def proxies(folder: Path, run: Agent) -> None:
    """Print how the built-in proxy compares."""
    http, sink, *ports = free_ports(10)
    leaf = json.loads(run.http("GET", "/v1/agent/connect/ca/leaf/api"))
    roots = json.loads(run.http("GET", "/v1/connect/ca/roots"))["Roots"]
    (folder / "leaf.pem").write_text(leaf["CertPEM"] + leaf["PrivateKeyPEM"])
    (folder / "roots.pem").write_text("".join(root["RootCert"] for root in roots))
    ours = dict(zip((http, sink), (ports[0:2], ports[2:4]), strict=True))
    theirs = dict(zip((http, sink), (ports[4:6], ports[6:8]), strict=True))
    address = f"-http-addr=127.0.0.1:{run.http_port}"
    connect = (str(BIN / "pyconsul"), "connect", "proxy", address)
    with contextlib.ExitStack() as stack:
        stack.enter_context(haproxy(folder, "service", SERVICE.format(port=http)))
        texts = ["", ""]
        upstreams: list[str] = []
        for service, (entrance, public) in ours.items():
            name = f"api{service}"
            flags = (f"-listen=127.0.0.1:{public}", "-register")
            where = f"-service-addr=127.0.0.1:{service}"
            stack.enter_context(program(*connect, f"-service={name}", where, *flags))
            upstreams.append(f"-upstream={name}:{entrance}")
        for service, (entrance, public) in theirs.items():
            for at, text in enumerate((TO_MESH, FROM_MESH)):
                texts[at] += text.format(
                    place=service, entrance=entrance, public=public,
                    service=service, folder=folder,
                )  # fmt: skip
        stack.enter_context(program(*connect, "-service=web", *upstreams))
        stack.enter_context(haproxy(folder, "out", texts[0]))
        stack.enter_context(haproxy(folder, "in", texts[1]))
        for entrance, public in (*ours.values(), *theirs.values()):
            until_open(entrance)
            until_open(public)
        time.sleep(2)  # the instances are passing, and known
        rate, theirs_rate = median_of(
            lambda port: stream(port, sink), (ours[sink][0], theirs[sink][0])
        )
        share = rate / theirs_rate
        say(f"| stream of 1 GiB | >= 0.4 | {share:.2f} | {rate:,.0f} MB/s |")
        rate, theirs_rate = median_of(
            lambda port: wrk(f"http://127.0.0.1:{port}/", connections=16, script=CLOSE),
            (ours[http][0], theirs[http][0]),
        )
        share = rate / theirs_rate
        say(f"| new connections | >= 0.25 | {share:.2f} | {rate:,.0f}/s |")
    floor = floor_of_connections(folder)
    say(f"| handshakes of Python's ssl alone, on one core | | | {floor:,.0f}/s |")


CLOSE = 'wrk.headers["Connection"] = "close"'


def leaves(run: Agent) -> None:
    """Print how long a new service waits for its certificate."""
    took: list[float] = []
    for number in range(LEAVES):
        began = time.perf_counter()
        run.http("GET", f"/v1/agent/connect/ca/leaf/new{number}")
        took.append(time.perf_counter() - began)
    middle = statistics.median(took) * 1e3
    say(f"| certificate of a new service, median | <= 5 ms | | {middle:.1f} ms |")


def main() -> int:
    """Print a row a measurement."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        # As fast as it can: usually 50 are signed in a second.
        settings = {"connect": {"ca_config": {"csr_max_per_second": 0}}}
        (folder / "mesh.json").write_text(json.dumps(settings))
        run = stack.enter_context(agent(f"-config-file={folder / 'mesh.json'}"))
        say("| mesh | goal | of HAProxy's | |\n|---|---|---|---|")
        leaves(run)
        proxies(folder, run)
    return 0


if __name__ == "__main__":
    sys.exit(main())
