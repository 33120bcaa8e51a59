"""An application that writes through the client agent, and never retries."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from typing import NamedTuple

INTERVAL_S = 0.25


class Write(NamedTuple):
    key: str
    began: float
    ended: float
    error: str


class Writer:
    """Starts writes at a fixed rate, so that a slow write hides no failure."""

    def __init__(self, request):
        self._request = request
        self._stopped = threading.Event()
        self._futures = []
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self):
        self._stopped.set()
        self._thread.join()

    def since(self, start):
        """Return the writes that began after a time, once they have ended."""
        writes = [future.result() for future in self._futures.copy()]
        return [write for write in writes if write.began >= start]

    def _run(self):
        numbers = itertools.count()
        with ThreadPoolExecutor(100) as pool:
            while not self._stopped.wait(INTERVAL_S):
                self._futures.append(pool.submit(self._write, f"load/{next(numbers)}"))

    def _write(self, key):
        began = time.monotonic()
        try:
            error = "" if self._request(f"kv/{key}", b"x") else "rejected"
        except (OSError, HTTPException) as problem:
            error = repr(problem)
        return Write(key, began, time.monotonic(), error)
