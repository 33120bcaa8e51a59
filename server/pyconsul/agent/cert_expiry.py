"""Advance warning that the certificates of an agent or of the mesh will expire.

Expiry is reported in the log, in metrics, in ``pyconsul info`` and to systemd. It is
not reported as a node health check, because a check in the warning state would exclude
the node from queries for passing instances.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from pyconsul.acl.authorizer import Authorizer
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.agent.metrics.settings import CertificateSettings, telemetry_settings
from pyconsul.agent.tls_files import tls_files
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import LISTENERS
from pyconsul.lib.pem_expiry import Certificate, earliest_expiry
from pyconsul.types.errors import BadRequestError

log = logging.getLogger("agent")
DAY_S = 86400
_LEVELS = {"critical": logging.ERROR, "warning": logging.WARNING, "info": logging.INFO}
_GAUGES = {
    "file": "agent.tls.cert.expiry",
    "auto_encrypt": "agent.tls.auto_cert.expiry",
    "root": "mesh.active-root-ca.expiry",
    "signing": "mesh.active-signing-ca.expiry",
    "service": "leaf-certs.cert_expiry",
}
_TYPES = {"root": "ca", "signing": "ca", "service": "leaf"}
_WARNINGS = {
    "file": "certificate expires soon: file=%s days=%d",
    "root": "the CA root expires soon, rotate it: root=%s days=%d",
}
"""The certificates that an operator must replace. Failed renewals are logged apart."""


def _severity(item: Certificate, now: float, settings: CertificateSettings) -> str:
    if now >= item.renewed_by:
        for severity, days in settings.thresholds.items():
            if item.expires_at - now < days * DAY_S:
                return severity
    return "ok"


class CertExpiryMonitor:
    """Reports certificate expiry in metrics and in a daily log message."""

    def __init__(
        self, config: Callable[[], AgentConfig], clock: Callable[[], float] = time.time
    ) -> None:
        """``config`` returns the current configuration, and ``clock`` the Unix time."""
        self._config = config
        self._clock = clock
        self.sources: list[Callable[[], Iterable[Certificate]]] = []
        """The functions that list the certificates which are not files."""
        self._read: dict[str, tuple[int, float]] = {}
        """The modification time and earliest certificate expiry of each file."""
        self._logged: dict[str, tuple[str, float]] = {}
        """The severity and time of each certificate's last log message."""

    @property
    def _settings(self) -> CertificateSettings:
        return telemetry_settings(self._config().raw, 0).certificate

    def __call__(self, metrics: Metrics) -> None:
        """Set each gauge to its earliest expiry, and log what expires soon."""
        now, settings = self._clock(), self._settings
        if not settings.enabled:
            return
        earliest: dict[str, float] = {}
        logged, self._logged = self._logged, {}
        for item in self._certificates():
            left = item.expires_at - now
            earliest[item.subtype] = min(left, earliest.get(item.subtype, left))
            severity = _severity(item, now, settings)
            if severity in _LEVELS and (text := _WARNINGS.get(item.subtype)):
                last, at = logged.get(item.name, ("", 0.0))
                if last != severity or now - at >= DAY_S:
                    at = now
                    log.log(_LEVELS[severity], text, item.name, int(left // DAY_S))
                self._logged[item.name] = severity, at
        for subtype, left in earliest.items():
            metrics.gauge(_GAUGES[subtype], int(left))

    def report(self, authz: Authorizer) -> dict[str, Any]:
        """Return the response of ``/v1/agent/metrics/certificates``."""
        now, settings = self._clock(), self._settings
        if not settings.enabled:
            raise BadRequestError("telemetry.certificate.enabled is false")
        rows: dict[str, dict[str, Any]] = {}
        for item in sorted(self._certificates(), key=lambda item: item.expires_at):
            key = f"{item.subtype}:{item.name}"  # A service has a leaf for each token.
            is_excluded = settings.exclude_auto_renewable and item.renewed_by
            is_hidden = item.subtype == "service" and not authz.service_read(item.name)
            if not (key in rows or is_excluded or is_hidden):
                left = int(item.expires_at - now)
                rows[key] = {
                    "id": key,
                    "name": item.name,
                    "type": _TYPES.get(item.subtype, "agent"),
                    "subtype": item.subtype,
                    "days_remaining": left // DAY_S,
                    "seconds_remaining": left,
                    "severity": _severity(item, now, settings),
                }
        counts = Counter(row["severity"] for row in rows.values())
        return {
            "certificates": [*rows.values()],
            "summary": {"total": len(rows), **{s: counts[s] for s in (*_LEVELS, "ok")}},
            "thresholds": {f"{s}_days": n for s, n in settings.thresholds.items()},
        }

    def _certificates(self) -> list[Certificate]:
        files = [Certificate("file", *item) for item in self._file_expiries().items()]
        return files + [item for source in self.sources for item in source()]

    def stats(self) -> dict[str, str]:
        """Return the days until expiry for each certificate file."""
        return {
            path: str(int(left // DAY_S)) for path, left in self._seconds_left().items()
        }

    def earliest(self) -> int | None:
        """Return the Unix time of the earliest expiry, or ``None`` without files."""
        left = self._seconds_left()
        return round(self._clock() + min(left.values())) if left else None

    def cannot_sign(self) -> bool:
        """Return whether this leader has a root but no valid signing certificate."""
        ends = {c.subtype: c.expires_at for source in self.sources for c in source()}
        return "root" in ends and ends.get("signing", 0) <= self._clock()

    def expiry_warning(self) -> str:
        """Return a short warning if a certificate expires soon, otherwise ``""``."""
        days = min(self._seconds_left().values(), default=math.inf) / DAY_S
        if days >= self._settings.warning_threshold_days:
            return ""
        return (
            "a certificate has expired"
            if days < 0
            else f"a certificate expires in {int(days)} days"
        )

    def _seconds_left(self) -> dict[str, float]:
        """Return the seconds until expiry for each certificate file."""
        now = self._clock()
        return {path: end - now for path, end in self._file_expiries().items()}

    def _file_expiries(self) -> dict[str, float]:
        expiries: dict[str, float] = {}
        for path in sorted(self._paths()):
            # a reload reports these errors
            with contextlib.suppress(OSError, ValueError):
                expiries[path] = self._expiry(path)
        return expiries

    def _paths(self) -> set[str]:
        config = self._config()
        used = [tls_files(config, listener) for listener in LISTENERS]
        return {path for tls in used for path in (tls.cert_file, tls.ca_file) if path}

    def _expiry(self, path: str) -> float:
        changed = os.stat(path).st_mtime_ns
        known = self._read.get(path)
        if known is None or known[0] != changed:
            with open(path, "rb") as file:
                end = earliest_expiry(file.read())
            known = self._read[path] = changed, end
        return known[1]
