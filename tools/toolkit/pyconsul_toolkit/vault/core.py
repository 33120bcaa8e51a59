"""Sans-IO logic that decides when to renew or replace a Vault secret or token.

It also builds the API paths of KV version 2 secrets. Times are seconds on a monotonic
clock. Every timer has jitter, so that hosts that started together do not send their
requests to Vault at the same time.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from random import Random
from typing import Any

from msgspec.structs import replace

from .records import Request, Secret

RENEW_AFTER = (0.55, 0.65)
"""When to renew a lease, as a range of fractions of its TTL that have elapsed.

The fraction is chosen at random from this range. The rest of the TTL is how long a
Vault outage can last without losing the lease.
"""
REPLACE_BEFORE = (0.28, 0.35)
"""When to replace a lease, as a range of fractions of its TTL that remain.

The fraction is chosen at random from this range. This applies to a lease that has
reached its maximum TTL.
"""
RETRY_DENIED_BEFORE = (0.23, 0.3)
"""When to repeat a denied renewal, as a range of fractions of the TTL that remain."""
CAPPED_BELOW = 0.9
"""The fraction of a lease's TTL below which a renewal indicates the maximum TTL.

If Vault grants less time than this, the lease is assumed to have reached its maximum
TTL.
"""
LAST_CHANCE = 0.15
"""The remaining fraction of a lease's TTL below which a rejected renewal is final.

The secret is then replaced instead of retrying the renewal.
"""
PROBE_S = 10.0
"""The longest delay between a shortened token renewal and the next renewal."""
THRESHOLD_JITTER = 0.05
DELAY_MIN_S = 0.25
"""The minimum seconds between scheduled requests, which prevents a busy loop."""
TOKEN_CHANGE_SPREAD_S = 2.0
"""Seconds over which the replacement of leased secrets is spread after a token
change.
"""


@dataclass(slots=True)
class Schedule:
    """The times at which a Vault secret or token expires, is renewed and is replaced.

    ``math.inf`` means never.
    """

    ttl: float = math.inf
    """The full duration of the lease, in seconds."""
    expires_at: float = math.inf
    renew_at: float = math.inf
    replace_at: float = math.inf

    @classmethod
    def renewable(cls, ttl: float, left: float, now: float, random: Random) -> Schedule:
        """Return the renewal schedule of a lease that expires in ``left`` seconds.

        ``ttl`` is the lease's full duration in seconds, and ``random`` supplies the
        jitter of the renewal time.
        """
        expires_at = now + left
        renew_at = expires_at - ttl * (1 - random.uniform(*RENEW_AFTER))
        # While renewals fail, the secret is kept until the lease really ends.
        return cls(ttl, expires_at, max(renew_at, now + DELAY_MIN_S), expires_at)

    @property
    def next_at(self) -> float:
        """The time of the next renewal or replacement, whichever comes first."""
        return min(self.renew_at, self.replace_at)

    def renewed(self, duration: float, now: float, random: Random) -> None:
        """Update the schedule after a lease renewal for ``duration`` seconds."""
        self.expires_at = self.replace_at = now + duration
        if duration < self.ttl * CAPPED_BELOW:
            self.stop_renewing(random)
            return
        self.ttl = max(self.ttl, duration)
        self.renew_at = now + max(duration * random.uniform(*RENEW_AFTER), DELAY_MIN_S)

    def shortened(self, duration: float, now: float) -> None:
        """Keep renewing after a renewal for less than the TTL, and do so early.

        Only the next renewal tells a maximum TTL from a lower period.
        """
        self.ttl, self.replace_at = duration, self.expires_at
        self.renew_at = now + max(min(duration * RENEW_AFTER[0], PROBE_S), DELAY_MIN_S)

    def stop_renewing(self, random: Random) -> None:
        """Stop renewing the lease, and schedule its replacement well before expiry."""
        self.renew_at = math.inf
        self.replace_at = self.expires_at - self.ttl * random.uniform(*REPLACE_BEFORE)

    def renewal_denied(self, now: float, random: Random) -> None:
        """Try once more before the replacement, because a policy can be corrected."""
        if self.expires_at - now > self.ttl * RETRY_DENIED_BEFORE[1]:
            left = self.ttl * random.uniform(*RETRY_DENIED_BEFORE)
            self.renew_at = self.expires_at - left
        else:
            self.renew_at, self.replace_at = math.inf, now

    def renewal_failed(self, delay: float, now: float, *, is_rejected: bool) -> None:
        """Schedule the retry of a failed Vault lease renewal in at most ``delay``
        seconds.

        The delay shrinks as the lease nears its expiry. ``is_rejected`` means that
        Vault is reachable but refused the renewal. In that case, a lease that is close
        to its expiry is scheduled for immediate replacement.
        """
        left = self.expires_at - now
        if is_rejected and left < self.ttl * LAST_CHANCE:
            self.replace_at = now
        self.renew_at = now + max(min(delay, left / 4), DELAY_MIN_S)


@dataclass(frozen=True, slots=True)
class Policy:
    """The settings that determine when a Vault secret is read again or replaced."""

    threshold: float
    """The fraction of its lifetime after which a non-renewable secret is replaced."""
    interval_s: float
    """The longest time between two reads of a secret without a lease."""
    repeats_writes: bool = False
    """Whether a write request is also repeated every ``interval_s`` seconds."""


def plan(
    request: Request,
    secret: Secret,
    policy: Policy,
    *,
    received_at: float,
    unix_time: float,
    random: Random,
) -> Schedule:
    """Return when to renew or replace the secret that Vault has just returned.

    ``received_at`` is the monotonic time of the response, and ``unix_time`` is the same
    moment as a Unix time.
    """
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
    """Return whether a secret is kept up to date by repeating its request periodically.

    This applies only to secrets without a lease. A write request is repeated only if
    ``policy.repeats_writes`` is set.
    """
    is_repeated = request.operation != "write" or policy.repeats_writes
    return is_repeated and not secret.is_leased


def _lifetime(
    request: Request, secret: Secret, fields: dict[str, Any], unix_time: float
) -> float:
    """Return the number of seconds for which a secret is valid, or infinity.

    The lifetime comes from the first available source in this order: an X.509
    certificate's expiry, an AppRole secret ID's TTL, an SSH certificate's expiry, and
    the lease duration.
    """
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


def is_unchanged(old: Secret, new: Secret) -> bool:
    """Return whether two responses differ at most in a ``ttl`` that counts down.

    Static database and LDAP roles and token lookups have such a field (observed).
    """
    if old.same_value(new):
        return True
    # KV version 1 has a lease duration, and a "ttl" in it is the user's data.
    if new.lease_duration or not old.same_value(replace(new, data=old.data)):
        return False
    before, after = old.fields(), new.fields()
    counts_down = _is_static_role(after) or {"expire_time", "ttl"} <= after.keys()
    return counts_down and before | {"ttl": after["ttl"]} == after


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
