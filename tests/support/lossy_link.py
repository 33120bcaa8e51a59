"""A network link with a delay, a bandwidth limit, loss and a firewall, without netem.

Routing rules send the selected IPv4 packets into a TUN device. A relay process delays
or drops them, and writes them back, after which the kernel routes them as usual. Unlike
a TCP proxy, it therefore hides neither keepalives nor loss. The relay exits when its
standard input closes, which removes the devices and their routes. See the kernel's
Documentation/networking/tuntap.rst.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import json
import math
import os
import random
import select
import struct
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

TUN = "/dev/net/tun"
BUFFER_S = 0.1
"""A full link queues packets for this long, or for a round trip if that is longer."""

_TUNSETIFF = 0x400454CA
_IFF_TUN, _IFF_NO_PI = 0x0001, 0x1000
_TCP, _SYN = 6, 0x02
_PROTOCOLS = {_TCP: "tcp", 17: "udp"}
_tables = itertools.count(1000)


class Conditions(NamedTuple):
    """The bandwidth and the loss apply to each direction."""

    round_trip_s: float = 0.0
    bits_per_s: float = math.inf
    loss: float = 0.0
    idle_s: float = math.inf
    """The firewall silently forgets a TCP connection that is idle for this long."""


LINKS = {
    "zones": Conditions(0.004, idle_s=60),
    "regions": Conditions(0.080, 50e6, idle_s=60),
    "overseas": Conditions(0.300, 10e6, loss=0.01, idle_s=60),
}


class Direction(NamedTuple):
    selectors: Sequence[str]
    """Selectors of ``ip rule``. Each needs ``iif``, or a packet would cross again."""
    namespace: str = ""
    """The network namespace that routes the packets, if it is not the caller's."""
    source: str = ""
    """The source address of that namespace's unbound sockets."""


class Schedule:
    """Decides whether and when each packet arrives. It does no I/O."""

    def __init__(self, conditions: Conditions, seed: int, now: float) -> None:
        self.is_cut = False
        self.counts = {"tcp": [0, 0], "udp": [0, 0]}
        self.size_bytes = 0
        self._conditions = conditions
        self._random = random.Random(seed)
        self._started = self._pruned = now
        self._last_seen: dict[bytes, float] = {}
        self._busy_until: dict[int, float] = {}

    def arrival(self, packet: bytes, direction: int, now: float) -> float | None:
        """Return the time at which a packet arrives, or None if it is dropped."""
        if packet[0] >> 4 != 4:
            return None
        round_trip_s, bits_per_s, loss, _ = self._conditions
        start = max(now, self._busy_until.get(direction, now))
        is_dropped = (
            self.is_cut
            or (packet[9] == _TCP and not self._firewall_allows(packet, now))
            or self._random.random() < loss
            or start - now > max(BUFFER_S, round_trip_s)
        )
        if count := self.counts.get(_PROTOCOLS.get(packet[9], "")):
            count[0] += 1
            count[1] += is_dropped
        if is_dropped:
            return None
        self.size_bytes += len(packet)
        sent = self._busy_until[direction] = start + len(packet) * 8 / bits_per_s
        return sent + round_trip_s / 2

    def _firewall_allows(self, packet: bytes, now: float) -> bool:
        oldest = now - self._conditions.idle_s
        if self._pruned < oldest:
            self._last_seen = {c: t for c, t in self._last_seen.items() if t >= oldest}
            self._pruned = now
        at = (packet[0] & 15) * 4
        a = packet[12:16] + packet[at : at + 2]
        b = packet[16:20] + packet[at + 2 : at + 4]
        connection = a + b if a < b else b + a
        # A connection can be older than the link.
        is_known = self._last_seen.get(connection, self._started) >= oldest
        if is_known or packet[at + 13] & _SYN:
            self._last_seen[connection] = now
            return True
        return False


class LossyLink:
    """Applies the conditions to the packets of each direction, until it is closed.

    It changes routing rules, so use it only in a test's own network namespaces.
    """

    def __init__(
        self, conditions: Conditions, directions: Iterable[Direction], seed: int = 0
    ) -> None:
        tables = {next(_tables): direction for direction in directions}
        names = {table: f"l{os.getpid()}-{table}" for table in tables}
        settings = json.dumps([conditions, seed, list(names.values())])
        self._lock = threading.Lock()
        # With its own session, the relay gets its own share of a busy CPU.
        self._process = subprocess.Popen(
            [sys.executable, "-IS", __file__, settings],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        try:
            self._call("status")
            for table, direction in tables.items():
                _route(direction, names[table], table)
        except BaseException:
            self.close()
            raise

    @staticmethod
    def possible() -> bool:
        """Return whether TUN devices can be opened."""
        try:
            os.close(os.open(TUN, os.O_RDWR))
        except OSError:
            return False
        return True

    def cut(self) -> None:
        """Silently drop all packets."""
        self._call("cut")

    def repair(self) -> None:
        self._call("repair")

    def counts(self) -> dict[str, list[int]]:
        """Return [packets seen, packets dropped] of ``tcp`` and of ``udp``."""
        return self._call("status")["counts"]

    def size_bytes(self) -> int:
        """Return the bytes that have crossed in all directions, with IP headers."""
        return self._call("status")["size_bytes"]

    def close(self) -> None:
        self._process.communicate(timeout=20)

    def __enter__(self) -> LossyLink:
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    def _call(self, command: str) -> Any:
        with self._lock:
            print(command, file=self._process.stdin, flush=True)
            reply = self._process.stdout.readline()
        assert reply, "the link's relay has exited"
        return json.loads(reply)


def _route(direction: Direction, device: str, table: int) -> None:
    enter = []
    if namespace := direction.namespace:
        subprocess.run(["ip", "link", "set", device, "netns", namespace], check=True)
        enter = ["ip", "netns", "exec", namespace]
    source = direction.source and f"src {direction.source}"
    # The route selects CUBIC, Linux's usual default, because BBR masks loss.
    commands = [
        f"link set {device} txqueuelen 10000 up",
        f"route add default dev {device} table {table} {source} congctl cubic",
        *(f"rule add pref 100 {one} table {table}" for one in direction.selectors),
    ]
    script = f"""
        cd /proc/sys/net/ipv4/conf
        for name in all {device}; do echo 0 > $name/rp_filter; done
        for name in accept_local forwarding route_localnet; do
            echo 1 > {device}/$name
        done
        ip -batch -"""
    batch = "\n".join(commands).encode()
    subprocess.run([*enter, "sh", "-ec", script], input=batch, check=True)


def _open_tun(name: str) -> int:
    device = os.open(TUN, os.O_RDWR | os.O_NONBLOCK)
    request = struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI)
    fcntl.ioctl(device, _TUNSETIFF, request)
    return device


def _relay(conditions: list[float], seed: int, names: list[str]) -> None:
    schedule = Schedule(Conditions(*conditions), seed, time.monotonic())
    queues = {_open_tun(name): deque() for name in names}
    # epoll rounds up to milliseconds, so a busy link delivers packets in batches.
    poller = select.epoll()
    for source in (0, *queues):
        poller.register(source, select.EPOLLIN)
    while True:
        for source, _ in poller.poll(_deliver(queues), len(queues) + 1):
            if source:
                packet = os.read(source, 2048)
                if arrival := schedule.arrival(packet, source, time.monotonic()):
                    queues[source].append((arrival, packet))
            elif command := sys.stdin.readline().strip():
                if command != "status":
                    schedule.is_cut = command == "cut"
                status = {"counts": schedule.counts, "size_bytes": schedule.size_bytes}
                print(json.dumps(status), flush=True)
            else:
                return


def _deliver(queues: dict[int, deque[tuple[float, bytes]]]) -> float:
    """Write the packets that are due, and return the time until the next one."""
    now, wait_s = time.monotonic(), 3600.0
    for device, queue in queues.items():
        # Half a millisecond compensates for epoll's rounding.
        while queue and queue[0][0] <= now + 0.0005:
            with contextlib.suppress(OSError):
                os.write(device, queue.popleft()[1])
        if queue:
            wait_s = min(wait_s, queue[0][0] - now - 0.0005)
    return wait_s


if __name__ == "__main__":
    _relay(*json.loads(sys.argv[1]))
