"""Count failed requests while instances behind HAProxy start and stop gracefully.

This is part of ``make bench-tools``. An instance deregisters, waits until HAProxy has
withdrawn it, finishes its requests and stops. HAProxy does not retry. One permanent
instance has a long-lived connection. The optional argument is the number of changes.
"""

import contextlib
import socket
import socketserver
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from haproxy_updates import RUNTIME, balancer
from harness import agent

TEMPLATE = """\
  default_backend web
backend web
  {{ service("web") | haproxy_servers(options="check inter 60s") }}
"""
CLIENTS = 4
UPGRADE = b"Connection: upgrade\r\nUpgrade: echo\r\n\r\n"


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        with contextlib.suppress(ConnectionError):
            while line := self.rfile.readline():
                if line.startswith(b"GET /echo"):
                    self.wfile.write(b"HTTP/1.1 101 Switching\r\n" + UPGRADE)
                    for line in self.rfile:
                        self.wfile.write(line * (line == b"ping\n"))
                elif line == b"\r\n":
                    time.sleep(0.01)  # Most removals then find a request in flight.
                    self.wfile.write(b"HTTP/1.1 204 OK\r\n\r\n")


class Instance(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.port = self.server_address[1]
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def stop(self):
        self.shutdown()
        self.server_close()


@contextlib.contextmanager
def connect(running):
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(60)
        connection.connect(str(running.work / "front"))
        with connection.makefile("rwb", buffering=0) as stream:
            yield stream


def request(stream, path=b"/", headers=b"\r\n"):
    stream.write(b"GET %s HTTP/1.1\r\nHost: a\r\n%s" % (path, headers))
    status = stream.readline()[9:12]
    while stream.readline().strip():
        pass
    return status


def send_requests(running, done):
    statuses = Counter()
    while not done.is_set():
        with connect(running) as stream:
            status = b"204"
            while status == b"204" and not done.is_set():
                statuses[status := request(stream)] += 1
    return statuses


def start(server, running):
    instance = Instance()
    service = {"ID": f"w{instance.port}", "Service": "web", "Port": instance.port}
    body = {"Node": "n", "Address": "127.0.0.1", "Service": service}
    server.http("PUT", "/v1/catalog/register", body)
    running.until(lambda: instance.port in running.ports("web"))
    return instance


def stop(server, running, instance):
    def is_idle():
        rows = (row.split(",") for row in running.command("show stat").split("\n"))
        return all(r[4] == "0" for r in rows if f"127.0.0.1:{instance.port}" in r)

    body = {"Node": "n", "ServiceID": f"w{instance.port}"}
    server.http("PUT", "/v1/catalog/deregister", body)
    running.until(lambda: instance.port not in running.ports("web") and is_idle())
    instance.stop()


def measure(changes):
    """Return a sentence with the results."""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(agent(pin=False, settle=False))
        running = stack.enter_context(balancer(server, TEMPLATE, RUNTIME))
        stack.callback(start(server, running).stop)
        tunnel = stack.enter_context(connect(running))
        assert request(tunnel, b"/echo", UPGRADE) == b"101"
        pool, done = stack.enter_context(ThreadPoolExecutor(CLIENTS)), threading.Event()
        stack.callback(done.set)
        clients = [pool.submit(send_requests, running, done) for _ in range(CLIENTS)]
        instances = [start(server, running) for _ in range(2)]
        for _ in range(changes // 2):
            instances.append(start(server, running))
            stop(server, running, instances.pop(0))
        done.set()
        statuses = sum((client.result() for client in clients), Counter())
        for instance in instances:
            stop(server, running, instance)
        running.until(lambda: running.command("show servers state").count(" web ") == 1)
        tunnel.write(b"ping\n")
        state = "stayed open" if tunnel.readline() == b"ping\n" else "was closed"
        return (
            f"In {changes:,} changes with {running.reloads()} reloads, "
            f"{statuses.total() - statuses[b'204']} of {statuses.total():,} requests "
            f"failed, and the long-lived connection {state}."
        )


if __name__ == "__main__":
    print(measure(int(sys.argv[1]) if sys.argv[1:] else 1000))
