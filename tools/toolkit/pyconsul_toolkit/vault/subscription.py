"""Keep one Vault secret up to date by fetching, renewing and replacing it."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from . import core
from .api import NO_KEYS, Api
from .context import Context, wait_until
from .core import Policy, Schedule
from .errors import (
    DeniedError,
    GaveUpError,
    InvalidTokenError,
    MissingMountError,
    MissingSecretError,
    NotReadyError,
    VaultError,
    is_outage,
)
from .records import Request, Secret, is_credential
from .responses import not_from_vault
from .revocation import Checks, Urgency, certificate_path
from .state import SavedSecret

THROTTLED_LOG_S = 60.0
"""Seconds between warnings about a rate limit, which affects many secrets at once."""


class Superseded(NamedTuple):
    """A replaced credential that the tool's output or child still has."""

    received_at: float
    """The Unix time at which Vault issued it."""
    ends_at: float
    """When it expires, or minus infinity if it is revoked."""
    urgent_at: float
    """From when its replacement waits for a rollout's slot only for ``max_delay``."""

    def urgency(self, now: float) -> Urgency:
        """Return how soon its replacement must be applied."""
        if now >= self.ends_at:
            return Urgency.ENDED
        return Urgency.DUE if now >= self.urgent_at else Urgency.REQUESTED


class Subscription:
    """Keeps one Vault secret up to date. During an outage, the last value is kept."""

    def __init__(
        self,
        request: Request,
        context: Context,
        api: Api,
        notify: Callable[[Subscription, SavedSecret | None], None],
    ) -> None:
        """Create a subscription that has no secret yet.

        After each request, ``notify`` is called with the subscription and with the
        secret that was replaced, if any.
        """
        self.request = request
        self.secret: Secret | None = None
        """The latest response; ``None`` before the first one or if the secret is
        missing.
        """
        self.error: VaultError | None = None
        """The error of the last request, or ``None`` if it succeeded."""
        self.rejection: VaultError | None = None
        """Why Vault refuses to return the secret. An outage does not change it."""
        self.is_revoked = False
        """Whether Vault has revoked ``secret``, which stays until it is replaced."""
        self.superseded: Superseded | None = None
        self.doubt = ""
        """Why the last request has not confirmed ``secret``, or ``""``."""
        self.confirmed_at = self.received_at = 0.0
        """The Unix times at which Vault last confirmed ``secret``, and issued it."""
        self.version = 0
        """The number of times that ``secret`` has changed."""
        self.renewals = 0
        self.is_loading = True
        """Whether the first request for the secret is still unfinished.

        This is true again after a configuration reload, until the next request
        finishes.
        """
        self.is_requested = False
        """Whether a reload has asked for a new value, and Vault has not given one."""
        self.interval_s: float | None = None
        """This secret's refresh interval in seconds, or ``None`` to use the configured
        one.
        """
        self.schedule = Schedule(replace_at=0.0)
        self.owner = ""
        """The hash of the Vault token with which the secret was fetched."""
        self._context = context
        self._api = api
        self._notify = notify
        self._orphaned_at = math.inf
        self._retry_at = 0.0
        self._checks = Checks(context.random)
        self._is_checkable = False
        self._backoff = context.backoff()
        self._wake = asyncio.Event()
        self._warnings: list[str] | None = None

    @property
    def failures(self) -> int:
        """How many consecutive requests have failed."""
        return self._backoff.failures

    @property
    def is_polled(self) -> bool:
        """Whether the secret is requested again at each refresh interval."""
        secret = self.secret
        return secret is None or core.is_polled(self.request, secret, self._policy())

    @property
    def next_at(self) -> float:
        """The monotonic time of the next renewal, replacement or read."""
        return min(self.schedule.renew_at, self._fetch_at())

    @property
    def problem(self) -> str:
        """Why the credential in use no longer works, or ``""``."""
        now, earlier = time.monotonic(), self.superseded
        cause = f"; {self.error}" if self.error else ""
        if self.is_revoked:
            return f"it is revoked, and has no replacement yet{cause}"
        if now >= self.schedule.expires_at:
            return f"it has expired, and has no replacement yet{cause}"
        if earlier is not None and now >= earlier.ends_at:
            state = "is revoked" if earlier.ends_at == -math.inf else "has expired"
            return f"it {state}, and its replacement is not in use yet"
        return ""

    def _check_at(self) -> float:
        is_needed = self._is_checkable and not self.is_revoked
        return self._checks.next_at if is_needed else math.inf

    def _plan_checks(self) -> None:
        if self._is_checkable:
            self._checks.plan(self._policy().interval_s, time.monotonic())

    def _fetch_at(self) -> float:
        return max(min(self.schedule.replace_at, self._orphaned_at), self._retry_at)

    def _policy(self) -> Policy:
        settings = self._context.settings
        default = settings.refresh_interval or settings.default_lease_duration
        return Policy(
            settings.lease_renewal_threshold,
            self.interval_s or default,
            repeats_writes=self.interval_s is not None,
        )

    def saved(self) -> SavedSecret | None:
        """Return the secret as a ``SavedSecret`` for later reuse.

        Return ``None`` if the secret is missing or revoked. Also return ``None`` if it
        is refreshed by polling, because such a secret is cheap to read again.
        """
        if self.secret is None or self.is_polled or self.is_revoked:
            return None
        left = self.schedule.expires_at - time.monotonic()
        return SavedSecret(
            request=self.request,
            secret=self.secret,
            received_at=self.received_at,
            expires_at=None if left == math.inf else time.time() + left,
            owner=self.owner,
        )

    def set_interval(self, interval_s: float | None) -> None:
        """Set the seconds between two reads or checks of this secret."""
        if interval_s != self.interval_s:
            self.interval_s = interval_s
            if interval_s and self.is_polled:
                at = time.monotonic() + interval_s
                self.schedule.replace_at = min(self.schedule.replace_at, at)
            self._plan_checks()
            self._wake.set()

    def reload(self, *, has_moved: bool, replaces: bool) -> None:
        """Reschedule this secret's next request to Vault after a configuration reload.

        A pending retry no longer waits for its backoff. A secret that is read by
        polling is fetched again. If ``replaces`` is true, any secret is fetched again.

        A lease or certificate is checked. A lease is also renewed if the last request
        failed or Vault's address ``has_moved``.
        """
        self._retry_at, self._backoff = 0.0, self._context.backoff()
        is_read = self.is_polled and self.request.operation != "write"
        if is_read or replaces or self.is_revoked:
            self.schedule.replace_at, self.is_loading = 0.0, True
            self.is_requested = True
        elif self.schedule.renew_at < math.inf and (has_moved or self.error):
            self.schedule.renew_at = 0.0
        if self._is_checkable:
            self._checks.requested_at, self.is_loading = 0.0, True
        self._plan_checks()
        self._wake.set()

    def retry_now(self) -> None:
        """Repeat a failed request within a second, because an outage has ended."""
        at, checks = time.monotonic() + self._context.random.random(), self._checks
        self._retry_at = min(self._retry_at, at)
        if checks.requested_at < math.inf:
            checks.requested_at = min(checks.requested_at, at)
        elif self.schedule.renew_at < math.inf and not self._retry_at:
            self.schedule.renew_at = min(self.schedule.renew_at, at)
        self._wake.set()

    def probed(self, *, is_healthy: bool) -> None:
        """Check early if the child is unhealthy, because the secret can be revoked."""
        self._checks.probed(time.monotonic(), is_healthy=is_healthy)
        if self._is_checkable and not is_healthy:
            self._wake.set()

    def token_revoked(self, fingerprint: str) -> None:
        """Replace the lease if it was issued to this token, with which it has ended."""
        if self.secret and self.secret.lease_id and self.owner == fingerprint:
            self._condemn()

    def _condemn(self) -> None:
        if not self.is_revoked:
            self._context.log("warn", f"secret {self.request}: revoked; replacing it")
            self.is_revoked, self.doubt = True, ""
            self._checks.unconfirmed_revocations += 1
            self.schedule.renew_at, self.schedule.replace_at = math.inf, 0.0
            self._wake.set()

    def token_changed(self, fingerprint: str) -> None:
        """Schedule a leased secret's replacement after the Vault token has changed.

        Vault revokes a lease when the token that fetched it expires. ``fingerprint`` is
        the hash of the current token. Nothing is scheduled if that token fetched the
        secret.
        """
        self._orphaned_at = math.inf
        if self.secret and self.secret.is_leased and self.owner != fingerprint:
            spread = self._context.random.uniform(0, core.TOKEN_CHANGE_SPREAD_S)
            left = max(self.schedule.expires_at - time.monotonic(), 0)
            spread = min(spread, left / 4, self.schedule.ttl / 10)
            self._orphaned_at = time.monotonic() + spread
        if isinstance(self.error, DeniedError):
            self._retry_at = min(self._retry_at, time.monotonic() + 1)
        self._wake.set()

    async def restore(self, saved: SavedSecret, *, replaces: bool = False) -> None:
        """Reuse a saved secret, unless it is revoked or due for replacement.

        With ``replaces``, it is used only if a request for a new one fails.
        """
        now, unix_time, secret = time.monotonic(), time.time(), saved.secret
        random = self._context.random
        schedule = core.plan(
            self.request,
            secret,
            self._policy(),
            received_at=now - max(unix_time - saved.received_at, 0),
            unix_time=saved.received_at,
            random=random,
        )
        doubt: VaultError | None = None
        if now < schedule.replace_at or schedule.renew_at < math.inf:
            left = (
                math.inf if saved.expires_at is None else saved.expires_at - unix_time
            )
            if secret.is_leased or certificate_path(self.request, secret):
                try:
                    confirmed = await self._api.time_left(self.request, secret)
                    left = left if confirmed == math.inf else confirmed
                except InvalidTokenError:
                    return
                except VaultError as error:
                    doubt = error
            if left <= 0:
                return
            if schedule.renew_at < math.inf and left < math.inf:
                schedule = Schedule.renewable(schedule.ttl, left, now, random)
        if now >= schedule.replace_at:
            return
        self._accept(secret, schedule, saved.received_at, saved.owner)
        if doubt is not None:
            self.confirmed_at = saved.received_at
            self._unconfirmed(doubt, is_requested=True)
        if replaces:
            schedule.replace_at = 0.0
        else:
            self.is_loading = False
            self._notify(self, None)

    async def run(self, *, once: bool) -> None:
        """Keep the secret up to date until cancelled.

        With ``once``, it is fetched only at the start and after a configuration reload.
        """
        while True:
            self._wake.clear()
            now, replaced = time.monotonic(), None
            if once and self.secret is not None and not self.is_loading:
                await self._wake.wait()
                continue
            if now >= self._check_at():
                if not await self._check():
                    continue
            elif now >= self._fetch_at():
                replaced = await self._fetch()
                self.is_loading &= self._check_at() == 0  # A reload has intervened.
            elif now >= self.schedule.renew_at:
                await self._renew()
            else:
                await wait_until(min(self.next_at, self._check_at()), self._wake)
                continue
            self._notify(self, replaced)

    async def pause(self, error: VaultError) -> None:
        """Record an error that prevents this secret from being requested, and back off.

        The ``notify`` callback is called. This method then waits until the backoff
        delay has passed or the subscription is woken, for example by a configuration
        reload.
        """
        delay, self.is_loading = self._failed(error), False
        self.rejection = self.rejection if is_outage(error) else error
        self._wake.clear()
        self._notify(self, None)
        await wait_until(time.monotonic() + delay, self._wake)

    async def _fetch(self) -> SavedSecret | None:
        context = self._context
        # Only Vault's own responses have an ID, and it answers an empty list with 404.
        has_existed = bool(self.secret and self.secret.request_id)
        try:
            secret, token = await self._api.fetch(self.request, has_existed=has_existed)
            if has_existed and not secret.request_id and secret.data != NO_KEYS:
                raise not_from_vault(self.request.path, 200)
            if self.is_revoked and self.secret and self.secret.same_value(secret):
                raise NotReadyError("a cache has returned the revoked secret again")
        except VaultError as error:
            delay = self._failed(error)
            self.rejection = self.rejection if is_outage(error) else error
            left = self.schedule.expires_at - time.monotonic()
            if isinstance(error, MissingSecretError):
                self.is_requested = False
                delay = min(delay, self._policy().interval_s)
                is_deleted = not isinstance(error, MissingMountError)
                if self.secret is not None and (
                    is_deleted if self.is_polled else left <= 0
                ):
                    self.secret, self.schedule = None, Schedule(replace_at=0.0)
                    self.version += 1
                    self._is_checkable = self.is_revoked = False
                    self._checks.requested_at = math.inf
            elif left > 0 and not self.is_revoked:
                delay = min(delay, max(left / 4, core.DELAY_MIN_S))
            self._retry_at = time.monotonic() + delay
            return None
        if secret.warnings != self._warnings:
            self._warnings = secret.warnings
            for warning in secret.warnings or ():
                context.log("warn", f"secret {self.request}: {warning}")
        replaced, unix_time, was_revoked = self.saved(), time.time(), self.is_revoked
        schedule = core.plan(
            self.request,
            secret,
            self._policy(),
            received_at=time.monotonic(),
            unix_time=unix_time,
            random=context.random,
        )
        self._accept(secret, schedule, unix_time, token.fingerprint)
        if was_revoked and self._is_checkable:
            self.is_loading = False
            self._notify(self, None)
            # Two revocations in a row must not be taken for a second cluster.
            with suppress(VaultError):
                if await self._api.time_left(self.request, secret) > 0:
                    self._checks.unconfirmed_revocations = 0
        return replaced

    def _accept(
        self, secret: Secret, schedule: Schedule, received_at: float, owner: str
    ) -> None:
        if self.secret is None or not core.is_unchanged(self.secret, secret):
            if self.secret is not None and is_credential(self.request, self.secret):
                self._supersede()
            self.secret = secret
            self.version += 1
        self.schedule, self.received_at, self.owner = schedule, received_at, owner
        self._orphaned_at = self._checks.requested_at = math.inf
        self._is_checkable = secret.is_leased or bool(
            certificate_path(self.request, secret)
        )
        self.is_revoked, self.is_requested, self.rejection = False, False, None
        self._plan_checks()
        self._succeeded()

    def _supersede(self) -> None:
        now = urgent_at = time.monotonic()
        ends_at = -math.inf if self.is_revoked else self.schedule.expires_at
        if self.is_requested and self._is_checkable and self._orphaned_at == math.inf:
            # A reload has replaced it. It is valid, but it is no longer checked.
            urgent_at += min(self._checks.interval_s, (ends_at - now) / 2)
        old = self.superseded or Superseded(self.received_at, ends_at, urgent_at)
        self.superseded = Superseded(
            old.received_at, min(old.ends_at, ends_at), min(old.urgent_at, urgent_at)
        )

    async def _check(self) -> bool:
        """Ask whether the secret is revoked; return whether the tool must be told."""
        assert self.secret is not None
        now = time.monotonic()
        is_requested = self._checks.requested_at < math.inf
        self._checks.begin(now)
        try:
            is_valid = await self._api.time_left(self.request, self.secret) > 0
        except VaultError as error:
            self._unconfirmed(error, is_requested=is_requested)
        else:
            if not is_valid:
                self._condemn()
                return False
            self._checks.unconfirmed_revocations = 0
            self.doubt, self.confirmed_at = "", time.time()
            if is_requested and not self._retry_at:
                self._succeeded()
        if is_requested:
            self.is_loading &= min(self._check_at(), self._fetch_at()) <= now
        return is_requested

    def _unconfirmed(self, error: VaultError, *, is_requested: bool) -> None:
        context = self._context
        if self.is_revoked:
            return
        self.doubt = str(error)
        if is_requested and is_outage(error):
            at = time.monotonic() + self._failed(error)
            self._checks.requested_at = min(self._checks.requested_at, at)
        elif (
            type(error) is DeniedError and error.status and not context.is_lookup_denied
        ):
            context.is_lookup_denied = True
            context.log(
                "warn",
                f"secret {self.request}: a revocation would not be noticed: {error}; "
                "give the token Vault's default policy",
            )

    async def _renew(self) -> None:
        secret, schedule, random = self.secret, self.schedule, self._context.random
        assert secret is not None
        try:
            duration = await self._api.renew(secret)
        except VaultError as error:
            delay = self._failed(error)
            is_rejected = bool(error.status) and error.status not in (429, 502, 503)
            if self.is_revoked:
                return
            if type(error) is DeniedError and error.status:
                schedule.renewal_denied(time.monotonic(), random)
            elif is_rejected and await self._has_ended(secret):
                self._condemn()
            elif not self.is_revoked:
                now = time.monotonic()
                schedule.renewal_failed(delay, now, is_rejected=is_rejected)
            if time.monotonic() >= schedule.expires_at:
                schedule.renew_at = math.inf
            return
        if self.is_revoked:
            return
        schedule.renewed(duration, time.monotonic(), random)
        self.doubt, self.confirmed_at = "", time.time()
        self.renewals += 1
        self._context.log("debug", f"secret {self.request}: renewed for {duration}s")
        if not self._retry_at:
            self._succeeded()

    async def _has_ended(self, secret: Secret) -> bool:
        try:
            return await self._api.time_left(self.request, secret) <= 0
        except VaultError:
            return False

    def _succeeded(self) -> None:
        if self.error is not None and type(self.error) is not MissingSecretError:
            self._context.log("info", f"secret {self.request}: available again")
        self.error, self._retry_at = None, 0.0
        self.doubt, self.confirmed_at = "", time.time()
        self._backoff.reset()

    def _failed(self, error: VaultError) -> float:
        """Record an error, log it if it is new, and return the backoff delay."""
        is_new = self.error is None or str(self.error) != str(error)
        context, now = self._context, time.monotonic()
        if error.status == 429 and is_new:
            is_new = now >= context.throttled_at + THROTTLED_LOG_S
            context.throttled_at = now if is_new else context.throttled_at
        # Only the tool knows whether a missing secret is optional.
        if is_new and type(error) is not MissingSecretError:
            context.log("warn", f"secret {self.request}: {error}")
        delay, attempts = self._backoff.next_delay(), context.settings.retry.attempts
        is_lost = isinstance(error, DeniedError) and self._api.is_token_lost
        if is_lost and attempts and self.failures >= attempts:
            error = GaveUpError(f"gave up after {self.failures} attempts: {error}")
        self.error, self.doubt = error, str(error)
        return max(delay, error.retry_after_s * context.random.uniform(1, 1.5))
