"""The hosts' network namespaces, and small HTTP and DNS clients that work in them."""

import contextlib
import ctypes
import http.client
import json
import socket
import struct
import subprocess

from lossy_link import LINKS, Direction, LossyLink

LOCAL, REMOTE = "10.0.0.0/24", "10.1.0.0/24"
ADMIN = "10.0.0.100"
ERRORS = (OSError, http.client.HTTPException)


def ip(commands):
    subprocess.run(["bash", "-ec", commands], check=True)


def create():
    """Create the switch, and return the link between the zones.

    The caller has its own network and mount namespaces. Each host is in its own zone,
    and sends all packets through the caller's namespace.
    """
    ip(f"""
        mount -t tmpfs none /run
        ip link set lo up
        ip link add switch address 02:00:00:00:00:01 up type bridge
        ip address add {ADMIN}/24 dev switch
        ip route add {REMOTE} dev switch
        echo 1 > /proc/sys/net/ipv4/ip_forward""")
    return LossyLink(LINKS["zones"], [_direction(LOCAL, LOCAL)])


def link_datacenters(name):
    return LossyLink(
        LINKS[name], [_direction(LOCAL, REMOTE), _direction(REMOTE, LOCAL)]
    )


def _direction(source, target):
    return Direction([f"iif switch from {source} to {target}"])


def add_host(name, address):
    ip(f"""
        ip netns add {name}
        ip link add {name} master switch up type veth peer name eth0 netns {name}
        ip -n {name} -batch - <<< 'address add {address}/32 dev eth0
          link set eth0 up
          route add default via {ADMIN} dev eth0 onlink congctl cubic
          link set lo up'""")


def connect(name, is_connected):
    ip(f"ip link set {name} {'master switch' if is_connected else 'nomaster'}")


def _enter(file):
    if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
        raise OSError(ctypes.get_errno(), f"cannot enter {file.name}")


@contextlib.contextmanager
def on(name):
    """Create this thread's sockets on a host."""
    with open("/proc/thread-self/ns/net") as own, open(f"/run/netns/{name}") as other:
        _enter(other)
        try:
            yield
        finally:
            _enter(own)


def fetch(address, path, method="GET", body=None, token="", timeout=40):
    """Return the status, the body and the headers of a response."""
    connection = http.client.HTTPConnection(address, timeout=timeout)
    with contextlib.closing(connection):
        connection.request(method, path, body, {"X-Consul-Token": token})
        response = connection.getresponse()
        return response.status, response.read().decode(), response.headers


def api(host, token, path, method="GET", body=None, timeout=40):
    """Call a host's agent once. Return the result, or None for 404, and its index."""
    with on(host):
        data = body and json.dumps(body).encode()
        status, text, headers = fetch(
            "127.0.0.1:8500", f"/v1/{path}", method, data, token, timeout
        )
    if status not in (200, 404):
        raise OSError(f"{status} {text[:200].strip()}")
    result = json.loads(text) if status == 200 and text else None
    return result, headers["X-Consul-Index"]


def resolve(host, name):
    """Return the addresses of a name. UDP responses would have only three."""
    labels = b"".join(bytes([len(part)]) + part.encode() for part in name.split("."))
    query = struct.pack("!6H", 1, 0, 1, 0, 0, 0) + labels + b"\0\0\1\0\1"
    with on(host), socket.create_connection(("127.0.0.1", 8600), 40) as connection:
        connection.sendall(len(query).to_bytes(2) + query)
        with connection.makefile("rb") as stream:
            reply = stream.read(int.from_bytes(stream.read(2)))
    if not reply or reply[3] & 15 not in (0, 3):
        raise OSError(f"DNS response code {reply[3] & 15 if reply else 'is missing'}")
    addresses, at = set(), len(query)
    for _ in range(int.from_bytes(reply[6:8])):
        while 0 < reply[at] < 0xC0:
            at += reply[at] + 1
        at += (2 if reply[at] else 1) + 14
        addresses.add(socket.inet_ntoa(reply[at - 4 : at]))
    return addresses
