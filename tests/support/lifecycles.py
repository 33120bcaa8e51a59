"""Creates, uses and deletes objects with unique names through an agent's HTTP API.

One cycle has a policy, a token, a service, a session, a locked key, and two blocking
queries. Cycles run in batches on plain sockets, so the generator needs little CPU time.
"""

import json
import socket
import uuid

BATCH = 50
RULES = """
service "{name}" {{ policy = "write" }}
key_prefix "{name}/" {{ policy = "write" }}
session_prefix "" {{ policy = "write" }}
node_prefix "" {{ policy = "read" }}
"""


class Connection:
    """An HTTP/1.1 connection that sends a request without waiting for its response."""

    def __init__(self, address):
        self.socket = socket.create_connection(address, 120)
        self.index = 0
        self._request = ""

    def send(self, token, request, body=None):
        data = "" if body is None else json.dumps(body)
        self._request = request
        self.socket.sendall(
            f"{request} HTTP/1.1\r\nHost: localhost\r\nX-Consul-Token: {token}\r\n"
            f"Content-Length: {len(data)}\r\n\r\n{data}".encode()
        )

    def receive(self, status=200):
        data = b""
        while b"\r\n\r\n" not in data:
            data += self._read()
        head, _, body = data.partition(b"\r\n\r\n")
        while len(body) < _number(head, b"Content-Length: "):
            body += self._read()
        if int(head[9:12]) != status:
            raise OSError(f"{self._request}: {head[9:12]!r} {body[:200]!r}")
        self.index = _number(head, b"X-Consul-Index: ")
        return json.loads(body) if body else None

    def _read(self):
        if data := self.socket.recv(65536):
            return data
        raise OSError(f"{self._request}: the agent closed the connection")


def _number(head, name):
    return int(head.partition(name)[2].partition(b"\r")[0] or 0)


def _cycle(root, main, health, key):
    """Run one cycle, and yield whenever a response is due."""

    def call(token, request, body=None, connection=main):
        connection.send(token, request, body)
        yield
        return connection.receive()

    name = f"job-{uuid.uuid4().hex[:12]}"
    body = {"Name": name, "Rules": RULES.format(name=name)}
    policy = (yield from call(root, "PUT /v1/acl/policy", body))["ID"]
    token = yield from call(root, "PUT /v1/acl/token", {"Policies": [{"ID": policy}]})
    own = token["SecretID"]
    yield from call(own, "PUT /v1/agent/service/register", {"Name": name, "Port": 80})
    body = {"Behavior": "delete", "TTL": "10m"}
    session = (yield from call(own, "PUT /v1/session/create", body))["ID"]
    assert (yield from call(own, f"PUT /v1/kv/{name}/lock?acquire={session}", 1))

    watch = f"GET /v1/health/service/{name}?index="
    health.index = 0
    while not (yield from call(own, f"{watch}{health.index}", None, health)):
        pass
    health.send(own, f"{watch}{health.index}")
    yield from call(own, f"GET /v1/kv/{name}/lock")
    key.send(own, f"GET /v1/kv/{name}/lock?index={main.index}")

    yield from call(own, f"PUT /v1/session/destroy/{session}")
    key.receive(404)
    yield from call(own, f"PUT /v1/agent/service/deregister/{name}")
    while health.receive():
        health.send(own, f"{watch}{health.index}")
    yield from call(root, f"DELETE /v1/acl/token/{token['AccessorID']}")
    yield from call(root, f"DELETE /v1/acl/policy/{policy}")


def run_cycles(address, management_token, count):
    """Run ``count`` cycles through the agent at ``address``; raises ``OSError``."""
    groups = [[Connection(address) for _ in range(3)] for _ in range(min(count, BATCH))]
    try:
        for done in range(0, count, BATCH):
            running = [_cycle(management_token, *one) for one in groups[: count - done]]
            while running:
                running = [cycle for cycle in running if next(cycle, True) is None]
    finally:
        for group in groups:
            for connection in group:
                connection.socket.close()
