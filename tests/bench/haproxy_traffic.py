"""Count failed TLS requests while instances, host names and certificates change.

This is part of ``make bench-tools``, and uses the guide's shared balancer. An instance
deregisters, waits until HAProxy has withdrawn it, finishes its requests and stops.
HAProxy does not retry. Clients verify the certificate of each connection, and one
connection is long-lived. The optional argument is the number of changes.
"""

import contextlib
import random
import socket
import socketserver
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "support"))

from haproxy_shared import Sites, has_certificate, has_host, host, shared_balancer
from harness import agent

SITES = 5
REQUESTS_PER_CONNECTION = 5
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


class Traffic:
    def __init__(self, sites, running):
        self.sites, self.running = sites, running
        self.context = sites.ca.client_context()
        self.instances = [[] for _ in range(SITES)]
        self.aliases = [[] for _ in range(SITES)]

    @contextlib.contextmanager
    def connect(self, site):
        with socket.socket(socket.AF_UNIX) as plain:
            plain.settimeout(60)
            plain.connect(str(self.running.work / "front"))
            with (
                self.context.wrap_socket(plain, server_hostname=host(site)) as secure,
                secure.makefile("rwb", buffering=0) as stream,
            ):
                yield stream

    def send_requests(self, seed, done):
        statuses, choose = Counter(), random.Random(seed).randrange
        while not done.is_set():
            try:
                with self.connect(site := choose(SITES)) as stream:
                    for _ in range(REQUESTS_PER_CONNECTION):
                        statuses[request(stream, host(site))] += 1
            except OSError as error:
                statuses[repr(error)] += 1
        return statuses

    def ports(self, site):
        return self.running.ports(f"service_svc{site:05d}")

    def change_instance(self, site):
        if len(self.instances[site]) == 2:
            self.stop(site)
            return
        self.instances[site].append(instance := Instance())
        self.sites.register(site, instance.port, instance.port)
        self.running.until(lambda: instance.port in self.ports(site))

    def stop(self, site):
        instance = self.instances[site].pop(0)

        def is_idle():
            lines = self.running.command("show stat").split("\n")
            rows, address = (r.split(",") for r in lines), f"127.0.0.1:{instance.port}"
            return all(row[4] == "0" for row in rows if address in row)

        self.sites.deregister(site, instance.port)
        self.running.until(lambda: instance.port not in self.ports(site) and is_idle())
        instance.stop()

    def change_host_name(self, site, port):
        name, is_new = f"alias.{host(site)}", not self.aliases[site]
        self.aliases[site] = [name] * is_new
        self.sites.register(site, 0, port, *self.aliases[site])
        self.running.until(lambda: has_host(self.running, name) == is_new)
        with self.connect(site) as stream:
            assert request(stream, name) == (b"204" if is_new else b"503")

    def change_certificate(self, site):
        self.sites.renew(site, pair := self.sites.ca.issue(host(site)))
        self.running.until(lambda: has_certificate(self.running, site, pair))


def request(stream, name, path=b"/", headers=b"\r\n"):
    stream.write(b"GET %s HTTP/1.1\r\nHost: %s\r\n%s" % (path, name.encode(), headers))
    status = stream.readline()[9:12]
    while stream.readline().strip():
        pass
    return status


def measure(changes):
    """Return a sentence with the results."""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(agent(pin=False))
        stack.callback((permanent := Instance()).stop)
        sites = Sites(server)
        sites.seed(SITES, 1, permanent.port, SITES)
        defaults = "retries 0\n  timeout tunnel 1h\n  default-server inter 60s"
        running = stack.enter_context(shared_balancer(server, SITES, defaults=defaults))
        traffic, reloads = Traffic(sites, running), running.reloads()
        tunnel = stack.enter_context(traffic.connect(0))
        assert request(tunnel, host(0), b"/echo", UPGRADE) == b"101"
        pool, done = stack.enter_context(ThreadPoolExecutor(CLIENTS)), threading.Event()
        stack.callback(done.set)
        clients = [pool.submit(traffic.send_requests, n, done) for n in range(CLIENTS)]
        kinds = (
            traffic.change_instance,
            lambda site: traffic.change_host_name(site, permanent.port),
            traffic.change_certificate,
        )
        choices = random.Random(0)
        for _ in range(changes):
            choices.choice(kinds)(choices.randrange(SITES))
        done.set()
        statuses = sum((client.result() for client in clients), Counter())
        for site, instances in enumerate(traffic.instances):
            while instances:
                traffic.stop(site)
        running.until(
            lambda: running.command("show servers state").count(" service_") == SITES
        )
        tunnel.write(b"ping\n")
        state = "stayed open" if tunnel.readline() == b"ping\n" else "was closed"
        return (
            f"In {changes:,} changes with {running.reloads() - reloads} reloads, "
            f"{statuses.total() - statuses[b'204']} of {statuses.total():,} requests "
            f"failed, and the long-lived connection {state}."
        )


if __name__ == "__main__":
    print(measure(int(sys.argv[1]) if sys.argv[1:] else 1000))
