"""When to renew or replace a secret or token, and which path to request. No I/O.

Times are seconds on a monotonic clock. Every timer has jitter, so that hosts that
started together do not reach Vault together.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from random import Random
from typing import Any

from .records import Request, Secret

RENEW_AFTER = (0.55, 0.65)
"""Part of a lease after which it is renewed; the rest is the tolerated outage."""
REPLACE_BEFORE = (0.28, 0.35)
"""Part of a lease that is left when a lease at its maximum TTL is replaced."""
CAPPED_BELOW = 0.9
"""A renewal that is shorter than this part of the TTL has hit the maximum TTL."""
LAST_CHANCE = 0.15
"""Part of a lease that is left when renewals that Vault rejects are given up."""
THRESHOLD_JITTER = 0.05
DELAY_MIN_S = 0.25
"""Shortest timer, so that no response can cause a busy loop."""
TOKEN_CHANGE_SPREAD_S = 2.0
"""Period over which leased secrets are replaced after the token has changed."""


@dataclass(slots=True)
class Schedule:
    """The timers of one secret or token; ``math.inf`` means never."""

    ttl: float = math.inf
    """The duration of a full lease."""
    expires_at: float = math.inf
    renew_at: float = math.inf
    replace_at: float = math.inf

    @classmethod
    def renewable(cls, ttl: float, left: float, now: float, random: Random) -> Schedule:
        """Return the schedule of a renewable lease that has ``left`` seconds to go."""
        expires_at = now + left
        renew_at = expires_at - ttl * (1 - random.uniform(*RENEW_AFTER))
        # While renewals fail, the secret is kept until the lease really ends.
        return cls(ttl, expires_at, max(renew_at, now + DELAY_MIN_S), expires_at)

    @property
    def next_at(self) -> float:
        """The time of the next request."""
        return min(self.renew_at, self.replace_at)

    def renewed(self, duration: float, now: float, random: Random) -> None:
        """Record a renewal for ``duration`` seconds."""
        self.expires_at = self.replace_at = now + duration
        if duration < self.ttl * CAPPED_BELOW:
            self.stop_renewing(random)
            return
        self.ttl = max(self.ttl, duration)
        self.renew_at = now + max(duration * random.uniform(*RENEW_AFTER), DELAY_MIN_S)

    def stop_renewing(self, random: Random) -> None:
        """Plan the replacement well before the end of a lease that cannot grow."""
        self.renew_at = math.inf
        self.replace_at = self.expires_at - self.ttl * random.uniform(*REPLACE_BEFORE)

    def renewal_failed(self, delay: float, now: float, *, is_rejected: bool) -> None:
        """Plan a retry in at most ``delay`` seconds, and sooner near the lease's end.

        ``is_rejected`` means that Vault is up but does not renew this lease.
        """
        left = self.expires_at - now
        if is_rejected and left < self.ttl * LAST_CHANCE:
            self.replace_at = now
        self.renew_at = now + max(min(delay, left / 4), DELAY_MIN_S)


@dataclass(frozen=True, slots=True)
class Policy:
    """The settings that determine a secret's schedule."""

    threshold: float
    """Part of its lifetime after which a secret that is not renewable is replaced."""
    interval_s: float
    """The longest time between two reads of a secret without a lease."""
    repeats_writes: bool = False
    """Whether the interval also applies to a write."""


def plan(
    request: Request,
    secret: Secret,
    policy: Policy,
    *,
    received_at: float,
    unix_time: float,
    random: Random,
) -> Schedule:
    """Return the schedule of a response; ``unix_time`` is ``received_at`` as a date."""
    lease = secret.auth or secret
    if secret.is_leased and lease.renewable and lease.lease_duration > 0:
        ttl = lease.lease_duration
        return Schedule.renewable(ttl, ttl, received_at, random)
    jitter = random.uniform(-THRESHOLD_JITTER, THRESHOLD_JITTER)
    threshold = min(max(policy.threshold + jitter, THRESHOLD_JITTER), 0.99)
    fields = {} if secret.is_leased else secret.fields()
    lifetime = _lifetime(request, secret, fields, unix_time)
    delay = lifetime * threshold
    if request.operation == "read" and _is_static_role(fields):
        # Vault rotates a few seconds late, and reports a TTL of 0 until then.
        delay = max(_number(fields["ttl"]), 0) + random.uniform(1, 1.25)
    elif request.operation == "read" and not secret.is_leased:
        lifetime = math.inf  # The TTL of KV version 1 is only a hint.
    if is_polled(request, secret, policy):
        delay = min(delay, policy.interval_s * random.uniform(0.85, 0.95))
    replace_at = received_at + max(delay, DELAY_MIN_S)
    return Schedule(lifetime, received_at + lifetime, math.inf, replace_at)


def is_polled(request: Request, secret: Secret, policy: Policy) -> bool:
    """Return whether the refresh interval applies to a response."""
    is_repeated = request.operation != "write" or policy.repeats_writes
    return is_repeated and not secret.is_leased


def _lifetime(
    request: Request, secret: Secret, fields: dict[str, Any], unix_time: float
) -> float:
    """Return for how many seconds a response is valid; the first rule wins."""
    candidates: list[float] = []
    if "certificate" in fields:
        candidates.append(_number(fields.get("expiration")) - unix_time)
    if "secret_id" in fields:
        candidates.append(_number(fields.get("secret_id_ttl")))
    if request.operation == "write" and "signed_key" in fields:
        from .certificates import ssh_expiration

        candidates.append(ssh_expiration(str(fields["signed_key"])) - unix_time)
    candidates.append((secret.auth or secret).lease_duration)
    return next((seconds for seconds in candidates if seconds > 0), math.inf)


def _is_static_role(fields: dict[str, Any]) -> bool:
    rotates = "rotation_period" in fields or "rotation_schedule" in fields
    return rotates and type(fields.get("ttl")) in (int, float)


def _number(value: object) -> float:
    return value if isinstance(value, int | float) and abs(value) < 1e18 else 0.0


def kv2_path(request: Request, mount: str) -> str:
    """Return the API path of a request below a KV version 2 mount such as ``kv/``."""
    rest = f"{request.path}/".removeprefix(mount)
    if request.operation == "list":
        prefix = "" if rest.startswith("metadata/") else "metadata/"
    else:
        prefix = "" if rest.startswith(("data/", "metadata/", "subkeys/")) else "data/"
    return f"{mount}{prefix}{rest}".removesuffix("/")
