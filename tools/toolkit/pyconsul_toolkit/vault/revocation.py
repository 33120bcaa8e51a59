"""Sans-IO logic that schedules the checks for revocation, and judges their responses.

Times are seconds on a monotonic clock.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from enum import IntEnum, auto
from random import Random

from .errors import MissingSecretError, RejectedError, UnavailableError, VaultError
from .records import Request, Secret

INTERVAL_MIN_S = 60.0
"""The least time between periodic checks, each of which is in Vault's audit log."""
EARLY_S = 1.0
"""The first delay between the checks that failing probes cause; it then doubles."""
RECOVERY_S = 5.0
"""How long the probes must pass before a failure is new, and ends that backoff."""
DOUBLINGS_MAX = 10

_ISSUES = re.compile(
    r"(?P<mount>.+?)(/root|/issuer/[^/]+)?"
    r"/((issue|sign|sign-verbatim)/[^/]+|sign-verbatim|sign-intermediate)"
)


class Urgency(IntEnum):
    """How soon a tool must apply the credentials that it has fetched."""

    NONE = auto()  # It has applied all of them.
    REQUESTED = auto()  # A reload has replaced credentials that are still valid.
    DUE = auto()  # They are about to end, or are no longer checked.
    ENDED = auto()  # They are revoked or have expired.


def pki_mount(request: Request) -> str:
    """Return the mount if a request's path is one that issues certificates."""
    found = _ISSUES.fullmatch(request.path) if request.operation == "write" else None
    return found["mount"] if found else ""


def certificate_path(request: Request, secret: Secret) -> str:
    """Return the path that shows whether a certificate is revoked, if there is one."""
    fields = secret.fields() if (mount := pki_mount(request)) else {}
    serial = fields.get("serial_number") if "certificate" in fields else None
    return f"{mount}/cert/{serial}" if isinstance(serial, str) else ""


def certificate_time_left(outcome: Secret | VaultError) -> float:
    """Return 0 for a revoked certificate, or infinity; raise if Vault has not said."""
    if type(outcome) is MissingSecretError:
        return math.inf  # With ``no_store``, Vault only knows revoked certificates.
    if isinstance(outcome, VaultError):
        raise outcome
    if type(revoked_at := outcome.fields().get("revocation_time")) is not int:
        raise UnavailableError("the certificate's record has no revocation_time")
    return 0.0 if revoked_at > 0 else math.inf


def lease_time_left(outcome: Secret | VaultError) -> float:
    """Return the seconds left of a lease or token; raise if Vault has not said."""
    if isinstance(outcome, VaultError):
        if isinstance(outcome, RejectedError) and "invalid lease" in str(outcome):
            return 0.0
        raise outcome
    fields = outcome.fields()
    if type(left := fields.get("ttl")) is not int:
        raise UnavailableError("the response to the lookup has no ttl")
    if left > 0:
        return left
    # A revocation that the backend has yet to perform moves the expiry to the past.
    return 0.0 if fields.get("expire_time") else math.inf


@dataclass(slots=True)
class Checks:
    """When one secret is checked. Its replacements continue the schedule."""

    _random: Random
    requested_at: float = math.inf
    """The time of the check for a start or a reload, which is repeated in an outage."""
    unconfirmed_revocations: int = 0
    """How many secrets Vault has reported as revoked since it last confirmed one."""
    _interval_s: float = math.inf
    _periodic_at: float = math.inf
    _early_at: float = math.inf
    _failed_at: float = -math.inf
    _quiet_until: float = -math.inf
    _quiet_s: float = EARLY_S

    @property
    def interval_s(self) -> float:
        """The time between periodic checks."""
        # If the address leads to several clusters, even new leases look invalid.
        doublings = min(max(self.unconfirmed_revocations - 1, 0), DOUBLINGS_MAX)
        return self._interval_s * 2**doublings

    @property
    def next_at(self) -> float:
        """The time of the next check."""
        return min(self.requested_at, self._periodic_at, self._early_at)

    def plan(self, refresh_s: float, now: float) -> None:
        """Follow the refresh interval, from a random start that spreads restarts."""
        self._interval_s = max(refresh_s, INTERVAL_MIN_S)
        if self._periodic_at > now + self.interval_s:
            self._periodic_at = now + self.interval_s * self._random.random()

    def probed(self, now: float, *, is_healthy: bool) -> None:
        """Check early, with exponential backoff while the probes keep failing."""
        if is_healthy:
            if now - self._failed_at >= RECOVERY_S:
                self._quiet_until, self._quiet_s = now, EARLY_S
            return
        self._failed_at = now
        if now >= self._quiet_until and self._quiet_s < self._interval_s:
            self._early_at, self._quiet_until = now, now + self._quiet_s
            self._quiet_s *= 2

    def begin(self, now: float) -> None:
        """Record that a check is being sent."""
        self.requested_at = self._early_at = math.inf
        if now >= self._periodic_at:
            self._periodic_at = now + self.interval_s
