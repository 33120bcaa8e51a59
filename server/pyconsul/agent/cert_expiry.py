"""Tells in time that a certificate of the agent, or its authority, ends.

In the log, as metrics, in ``pyconsul info`` and to systemd. No check of the node says
it: a node with a warning is left out where only passing instances are asked for.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Callable

from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.tls_files import tls_files
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import LISTENERS

log = logging.getLogger("agent")
DAY_S = 86400
SOON_S = 30 * DAY_S
_ENDED = "a certificate has ended"


class CertExpiryMonitor:
    """Collects ``agent.tls.cert.expiry``; warns once a day of what ends soon."""

    def __init__(
        self,
        config: Callable[[], AgentConfig],
        clock: Callable[[], float] = time.time,
        made: Callable[[], float] = float,
    ) -> None:
        """``made`` returns when the certificate ends that servers gave; 0: none."""
        self._config = config
        self._clock = clock
        self._made = made
        self._read: dict[str, tuple[int, float]] = {}
        """When each file was changed last, and when what is in it ends."""
        self._said: dict[str, float] = {}

    def __call__(self, metrics: Metrics) -> None:
        """Set the gauge: the seconds that are left to the first that ends."""
        now = self._clock()
        found = self._left()
        for path, left in found.items():
            if left < SOON_S and now - self._said.get(path, 0.0) >= DAY_S:
                self._said[path] = now
                log.warning(
                    "certificate ends soon: file=%s days=%d", path, left // DAY_S
                )
        if found:
            metrics.gauge("agent.tls.cert.expiry", int(min(found.values())))
        if made := self._made():  # it holds for days, and is renewed by itself
            metrics.gauge("agent.tls.auto_cert.expiry", int(made - now))

    def stats(self) -> dict[str, str]:
        """Return the days that each file is still good for."""
        return {path: str(int(left // DAY_S)) for path, left in self._left().items()}

    def soon(self) -> str:
        """Say in a few words what ends soon; nothing if nothing does."""
        days = min((left // DAY_S for left in self._left().values()), default=SOON_S)
        if days * DAY_S >= SOON_S:
            return ""
        return (
            "a certificate has ended"
            if days < 0
            else f"a certificate ends in {days:.0f} days"
        )

    def _left(self) -> dict[str, float]:
        """Return the seconds that each file is still good for."""
        now = self._clock()
        found: dict[str, float] = {}
        for path in sorted(self._paths()):
            with contextlib.suppress(OSError, ValueError):  # a reload says it
                found[path] = self._end(path) - now
        return found

    def _paths(self) -> set[str]:
        config = self._config()
        used = [tls_files(config, listener) for listener in LISTENERS]
        return {path for one in used for path in (one.cert_file, one.ca_file) if path}

    def _end(self, path: str) -> float:
        changed = os.stat(path).st_mtime_ns
        known = self._read.get(path)
        if known is None or known[0] != changed:
            # Agents without certificates start sooner for it.
            from cryptography import x509

            with open(path, "rb") as file:
                chain = x509.load_pem_x509_certificates(file.read())
            end = min(one.not_valid_after_utc.timestamp() for one in chain)
            known = self._read[path] = changed, end
        return known[1]
