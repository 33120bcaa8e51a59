"""Writes keys through each agent, and remembers which writes were acknowledged."""

import base64
import contextlib
import threading
import time

import httpx
from polling import until

_PAUSE_S = 0.02


class WriteLoad:
    """``agents`` maps names to URLs, and ``options`` go to ``httpx.Client``."""

    def __init__(self, agents, **options):
        self.clients = {
            name: httpx.Client(base_url=f"{url}/v1", trust_env=False, **options)
            for name, url in agents.items()
        }
        self.acknowledged = {name: [] for name in agents}
        self.failures = 0
        self._is_over = threading.Event()
        self._threads = [threading.Thread(target=self._write, args=[n]) for n in agents]
        for thread in self._threads:
            thread.start()

    def close(self):
        self._is_over.set()
        for thread in self._threads:
            thread.join()
        for client in self.clients.values():
            client.close()

    def wait_for_writes(self, count):
        """Wait until each agent has acknowledged that many more writes."""
        for name, keys in self.acknowledged.items():
            goal = len(keys) + count
            until(lambda keys=keys, goal=goal: len(keys) >= goal, f"{name} writes", 180)

    def check(self):
        """Each agent must have every acknowledged write. Return their number."""
        keys = {key for keys in self.acknowledged.values() for key in [*keys]}
        self.wait_for_writes(20)
        for name in self.clients:
            until(lambda name=name: keys <= self._stored(name), f"{name} has all keys")
        return len(keys)

    def _stored(self, name):
        # A stale read returns this server's own copy.
        entries = self.clients[name].get("kv/load/?recurse&stale").json()
        values = {one["Key"]: base64.b64decode(one["Value"]) for one in entries}
        return {key for key, value in values.items() if value == key.encode()}

    def _write(self, name):
        while not self._is_over.wait(_PAUSE_S):
            key, is_written = f"load/{name}/{time.monotonic_ns()}", False
            with contextlib.suppress(httpx.TransportError):
                response = self.clients[name].put(f"kv/{key}", content=key)
                is_written = (response.status_code, response.text.strip()) == (
                    200,
                    "true",
                )
            if is_written:
                self.acknowledged[name].append(key)
            else:
                self.failures += 1
                self._is_over.wait(0.2)
