"""The users, who work throughout the day and never repeat a failed call."""

import collections
import csv
import itertools
import socket
import time
from dataclasses import dataclass

from operations import network
from operations.host import FRONT, REMOTE_DATACENTER
from operations.remote import WATCHED_KEY

TTL_S = 10

Failure = collections.namedtuple("Failure", "user labels start end text")


@dataclass
class Tenure:
    """A period in which a program has acted as the holder of a lock or lease."""

    host: str
    start: float
    end: float


class Users:
    def __init__(self, day):
        self.day, self.started = day, day.now()
        self.failures, self.acknowledged = [], []
        self.tenures = {"lock": [], "lease": []}
        self.successes = {}
        """When each user of the API last began a call that succeeded."""
        self._numbers = itertools.count()

    def start(self):
        day = self.day
        day.api("kv/day/quiet", "PUT", "unchanged")
        for _ in range(2):
            day.every(0.3, self.request)
        day.every(0.7, self.look_up)
        if day.remote:
            day.every(0.5, self.block_remotely)
        for host in [client.name for client in day.clients[:3]]:
            day.every(0.01, self.write, host)
            day.every(1, self.hold_lock, host)
            day.every(1, self.hold_lease, host)
            day.every(1, self.block, host)

    def _fail(self, user, labels, start, text):
        self.failures.append(Failure(user, labels, start, self.day.now(), str(text)))
        self.day.log(f"  {user} failed: {text}")

    def _call(self, user, host, path, method="GET", body=None, *, waits=False):
        """Return the result and its index, or None twice after a failure."""
        start, token = self.day.now(), self.day.tokens["user"]
        try:
            reply = network.api(host, token, path, method, body, 900 if waits else 40)
        except network.ERRORS as error:
            labels = [f"agent {host}", "cluster", *["connections"] * waits]
            labels += ["link"] * ("dc=" in path)
            # An earlier crash does not explain the end of a query that survived it.
            start = self.day.now() if waits else start
            self._fail(f"{user} on {host}", labels, start, error)
            time.sleep(0.5)
            return None, None
        if user == "write":
            self.successes[host] = start
        return reply[0], reply[1] or "0"

    def request(self):
        start = self.day.now()
        try:
            status, text, _ = network.fetch(self.day.front.address, "/")
        except network.ERRORS as error:
            status, text = "no response", error
        if status == 500:
            _, release, mode, *_ = text.split()
            labels = ["application", release, mode]
            self._fail("request", labels, start, f"500 from {release} {mode}")
        elif status != 200:
            labels = ["application", "outage"]
            self._fail("request", labels, start, status)
        elif "remote" in text:
            self._fail(
                "request", ["application", "outage"], start, "only a backup serves"
            )

    def look_up(self):
        start = self.day.now()
        try:
            if not network.resolve(FRONT, "web.service.consul"):
                self._fail("DNS query", ["outage"], start, "no instance")
        except OSError as error:
            self._fail("DNS query", [f"agent {FRONT}", "cluster"], start, error)

    def write(self, host):
        key = f"day/writes/{next(self._numbers)}"
        if self._call("write", host, f"kv/{key}", "PUT", "x")[0]:
            self.acknowledged.append(key)
        self.day.rush.wait(1.5)

    def block(self, host):
        path = "kv/day/quiet?consistent"
        if index := self._call("read", host, path)[1]:
            path += f"&wait=10m&index={index}"
            self._call("blocking query", host, path, waits=True)

    def block_remotely(self):
        path = f"kv/{WATCHED_KEY}?dc={REMOTE_DATACENTER}"
        index = self._call("remote read", FRONT, path)[1]
        while index:
            query = f"{path}&wait=1s&index={index}"
            index = self._call("remote blocking query", FRONT, query, waits=True)[1]

    def hold_lock(self, host):
        """Act like the lock of Consul's Go library, which any failed read ends."""

        def is_still_held(session):
            path = "kv/day/lock?consistent"
            entries, index = self._call("lock", host, path)
            if entries and entries[0].get("Session") == session:
                path += f"&wait=3s&index={index}"
                entries, index = self._call("lock", host, path, waits=True)
            return index and bool(entries and entries[0].get("Session") == session)

        self._hold("lock", host, {}, is_still_held)

    def hold_lease(self, host):
        """Act like Patroni, which stays the primary until its TTL has passed."""
        settings = {"Checks": [], "LockDelay": "1ms", "Behavior": "delete"}
        self._hold("lease", host, settings, lambda _: time.sleep(2) or True)

    def _hold(self, kind, host, settings, is_still_held):
        day, tenure = self.day, None

        def put(path, body=None):
            return self._call(kind, host, path, "PUT", body)

        created, _ = put("session/create", {"TTL": f"{TTL_S}s", **settings})
        if not created:
            return
        session, is_held = created["ID"], True
        while is_held and not day.is_over.is_set():
            start = day.now()
            renewed, has_reply = put(f"session/renew/{session}")
            if has_reply and not renewed:
                is_held = False
            elif not tenure:
                if renewed and put(f"kv/day/{kind}?acquire={session}")[0]:
                    tenure = Tenure(host, day.now(), start + TTL_S)
                    self.tenures[kind].append(tenure)
                    day.log(f"  {host} has the {kind}")
                else:
                    time.sleep(2 if kind == "lease" else 4)
            elif day.now() > tenure.end:
                break
            else:
                tenure.end = start + TTL_S if renewed else tenure.end
                is_held = is_still_held(session)
        if tenure:
            tenure.end = min(tenure.end, day.now())
            if is_held is False and kind == "lock":
                labels = [f"agent {host}", "cluster", "connections"]
                self._fail(f"lock on {host}", labels, start, "its session has ended")
            put(f"kv/day/{kind}?release={session}")
        put(f"session/destroy/{session}")


# Each reader returns the hosts to which it would send requests for a service.


def dns(day, service):
    return day.names(network.resolve(FRONT, f"{service}.service.consul"))


def health_api(day, service):
    path = f"health/service/{service}?passing"
    entries, _ = network.api(FRONT, day.tokens["user"], path)
    return {entry["Node"]["Node"] for entry in entries}


def haproxy_weights(day, *, backups=False):
    with socket.socket(socket.AF_UNIX) as admin:
        admin.connect(str(day.haproxy_directory / "admin"))
        admin.sendall(b"show stat\n")
        with admin.makefile() as stream:
            rows = [row for row in csv.DictReader(stream) if row["addr"]]
    return {
        day.names({row["addr"].partition(":")[0]}).pop(): int(row["weight"])
        for row in rows
        if row["status"].startswith("UP")
        and int(row["weight"])
        and int(row["bck"]) == backups
    }


def haproxy(day, _service):
    return set(haproxy_weights(day))


def agent_probe(day, service):
    """Probe each host's agent, as a cloud's load balancer does."""

    def passes(host):
        path = f"/v1/agent/health/service/id/{service}?drains"
        try:
            with network.on(host.name):
                reply = network.fetch("127.0.0.1:8500", path, token=day.tokens["user"])
        except network.ERRORS:
            return False
        return reply[0] == 200

    return {h.name for h in day.clients if "cut off" not in h.absences and passes(h)}


def check_tags(day, name):
    """Find the instances by the tags of their checks, as Fabio does."""
    tag, service = name.split(".")
    checks, _ = network.api(FRONT, day.tokens["user"], "health/state/passing")
    return {
        check["Node"]
        for check in checks
        if check["ServiceName"] == service and tag in (check["ServiceTags"] or ())
    }


READERS = {
    "web": (dns, health_api, haproxy, agent_probe),
    "live.web": (dns, check_tags),
    "db": (dns, health_api),
}
