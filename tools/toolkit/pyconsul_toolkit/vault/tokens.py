"""The tool's own Vault token: login, unwrapping, renewal and replacement."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

from .connection import Connection
from .context import Context, wait_until
from .core import Schedule
from .credentials import Credential, digest, login_digest, read_credential, run_command
from .errors import (
    DeniedError,
    InvalidTokenError,
    MissingSecretError,
    NotReadyError,
    UnavailableError,
    VaultError,
)
from .records import NO_CONTENT, Auth
from .responses import not_from_vault
from .state import SavedToken
from .wrapped_secret_id import unwrap_secret_id

FILE_POLL_S = 2.0
"""Seconds between checks of the token file for new content."""

_UNKNOWN_ROLE = re.compile(r'role ".*" could not be found|invalid role name')
"""How the JWT and Kubernetes methods report a role that does not exist yet (observed).

Other rejected logins are final. AppRole reports a missing role like a wrong secret ID,
and repeating that can lock the role out.
"""

_issued: dict[tuple[str, str], SavedToken] = {}
"""The process's latest login for each Vault address and namespace.

A tool with ``consul { vault_path }`` has two clients, and a wrapping token or secret ID
might work only once.
"""
_holders: dict[TokenKeeper, tuple[str, str]] = {}
"""The Vault address and the token of each client that has not released its token."""


@dataclass(slots=True, repr=False)
class Token:
    """The tool's Vault token; ``value`` is empty if a Vault proxy adds the token."""

    value: str
    credential: Credential
    schedule: Schedule = field(default_factory=Schedule)
    is_inspected: bool = False
    """Whether ``schedule`` is based on a response from Vault."""
    is_invalid: bool = False
    """Whether Vault has reported that the token is unknown or expired."""
    is_refused: bool = False
    """Whether even ``lookup-self`` was denied, and no request has succeeded since."""
    is_revoked: bool = False
    """Whether that denial said ``invalid token``, so that its leases have ended."""
    num_uses: int = 0
    """The requests that it was last known to have left, or 0 without a limit."""
    can_look_up: bool = False
    """Whether its policies are known to allow ``lookup-self``."""
    needs_lookup: bool = False
    """Whether a reload has asked to check that the token is still valid."""
    shortened_to: float = 0.0
    """The TTL of the last renewal, if that was shorter than the TTL before it."""
    is_capped: bool = False
    """Whether it is known to be approaching its maximum TTL."""

    @property
    def fingerprint(self) -> str:
        """A hash of the token.

        It is stored with each leased secret to identify the token that fetched the
        secret.
        """
        return digest(self.value)

    @property
    def has_ended(self) -> bool:
        """Whether it is revoked, or is refused and no login can tell the cause."""
        has_lost_lookup = self.is_refused and self.can_look_up
        return self.is_revoked or (has_lost_lookup and not self.credential.logs_in)

    def accepted(self) -> None:
        """Record that a request with the token has succeeded."""
        self.is_refused = self.is_revoked = False


class TokenKeeper:
    """Obtains the tool's Vault token, and renews or replaces it before it expires."""

    def __init__(
        self,
        context: Context,
        on_change: Callable[[Token], None],
        on_revoked: Callable[[Token], None],
    ) -> None:
        """``on_change`` gets each new token, and ``on_revoked`` each one that ends."""
        self._context = context
        self._on_change, self._on_revoked = on_change, on_revoked
        self.token: Token | None = None
        self.saved: SavedToken | None = None
        """The token that a login or an unwrapping returned, to store in the state
        file.
        """
        self._lock = asyncio.Lock()
        self._wake = asyncio.Event()
        self._is_stale = True
        self._owns_leases = False
        self._backoff = context.backoff()
        self._failure: VaultError | None = None
        self._retry_at = 0.0
        self._denial_lock = asyncio.Lock()
        self._denials = context.backoff()
        self._next_check_at = 0.0
        self._candidate: Token | None = None
        """A new token that replaces the current one if Vault accepts it."""
        self._login_digest = ""
        """A hash of the secret of the last login, if a new one starts a login."""

    @property
    def is_lost(self) -> bool:
        """Whether Vault refuses the token, and no login or file can replace it."""
        token = self.token
        if token is None or self._context.settings.vault_agent_token_file:
            return False
        return token.is_refused and not token.credential.logs_in

    @property
    def problem(self) -> str:
        """Why the token is invalid and has no replacement, or ``""``."""
        token = self.token
        if token is None or not token.is_revoked:
            return ""
        if token.credential.logs_in:
            failure = self._failure
            return f"the Vault token is invalid: {failure}" if failure else ""
        return str(invalid_token(token))

    def revoked(self, token: Token) -> None:
        """Record that Vault has responded with ``invalid token``."""
        if not token.value or token.is_revoked:
            return  # A Vault proxy replaces its own token.
        token.is_invalid = token.is_refused = token.is_revoked = True
        self._wake.set()
        self._on_revoked(token)

    def reload(self) -> None:
        """Read the configured credential again, and check the token."""
        self._is_stale, self._next_check_at, self._candidate = True, 0.0, None
        self._backoff, self._denials = self._context.backoff(), self._context.backoff()
        if self.token is not None:
            self.token.needs_lookup = True
        self.retry_now()

    def retry_now(self) -> None:
        """End the wait after a failed login or renewal."""
        self._retry_at = 0.0
        self._wake.set()

    async def after_denial(self, token: Token, error: DeniedError) -> Token:
        """Return a token with which to repeat a denied request, or raise its error.

        OpenBao and older Vault versions answer a dead token like a missing capability,
        and a token without the ``default`` policy cannot even look itself up. In doubt,
        the result is a candidate that takes effect only through ``confirm``.
        """
        if isinstance(error, InvalidTokenError):
            self.revoked(token)
        elif error.status != 403 or not token.value:
            raise error
        else:
            await self._check(token)
            if token is self.token and not token.has_ended:
                if self._candidate is None:
                    raise error
                return self._candidate
        token.is_invalid = token.is_refused = True
        if (fresh := await self.current()) is token:
            raise invalid_token(token) from None
        return fresh

    async def _check(self, token: Token) -> None:
        """Look up a denied token, at most once in each backoff period."""
        async with self._denial_lock:
            if token is not self.token or time.monotonic() < self._next_check_at:
                return
            self._next_check_at = time.monotonic() + self._denials.next_delay()
            self._candidate = None
            with contextlib.suppress(VaultError):  # The caller reports the denial.
                await self._has_ended(token)

    async def _has_ended(self, token: Token, *, may_log_in: bool = True) -> bool:
        """Look up a token, and return whether only another credential can help.

        A mere denial can also come from a changed policy. The token and its leases are
        therefore replaced only if Vault accepts the token of a new login.
        """
        is_in_doubt = await self._is_refused(token) and not token.is_revoked
        if is_in_doubt and token.credential.logs_in and may_log_in:
            self._candidate = candidate = await self._log_in(token.credential)
            if not await self._is_refused(candidate):
                self.confirm(candidate)
        return token.has_ended

    async def _is_refused(self, token: Token) -> bool:
        try:
            await self._context.connection.request(
                "GET", "auth/token/lookup-self", token=token.value, is_urgent=True
            )
        except InvalidTokenError:
            self.revoked(token)
        except DeniedError as error:
            token.is_refused = error.status == 403
        else:
            token.accepted()
            token.can_look_up = True
        return token.is_refused

    def confirm(self, token: Token) -> None:
        """Switch to a candidate from ``after_denial``, because Vault accepted it."""
        if token is self._candidate:
            self._adopt(token)

    def _adopt(self, token: Token) -> None:
        self.token, self._candidate = token, None
        _holders[self] = self._context.settings.address, token.fingerprint
        if token.credential.logs_in or token.credential.is_wrapped:
            self.saved = SavedToken(token.credential.identity, token.value)
            settings = self._context.settings
            _issued[settings.address, settings.namespace] = self.saved
        self._wake.set()
        self._on_change(token)

    def release(self) -> bool:
        """Give up the token, and return whether no other client still needs it."""
        return _holders.pop(self, None) not in _holders.values()

    def track_expiry(self) -> None:
        """Track the Vault token's expiry time even if the token is not being renewed.

        The leases that were obtained with the token expire together with it.
        """
        if not self._owns_leases:
            self._owns_leases = True
            self._wake.set()

    async def current(self) -> Token:
        """Return the token to use, logging in if necessary; raises ``VaultError``."""
        token = self.token
        if token is None or self._is_dead(token):
            return await self._refresh()
        if self._is_stale:
            # If the new credential is unusable, ``run`` reports that, and the old
            # token keeps the leases alive.
            with contextlib.suppress(VaultError):
                return await self._refresh()
        return token

    def _is_dead(self, token: Token) -> bool:
        has_expired = token.schedule.expires_at <= time.monotonic()
        return token.is_invalid or (has_expired and token.credential.logs_in)

    async def _refresh(self, outdated: Token | None = None) -> Token:
        """Reread the credential, obtain a Vault token if needed, and return the token.

        ``outdated`` is a token that must be replaced, if there is one. Concurrent
        callers share one login. After a failed login, all callers get the same error
        until the retry delay has elapsed.
        """
        async with self._lock:
            if self._failure is not None and time.monotonic() < self._retry_at:
                raise self._failure.with_traceback(None)
            try:
                token = await self._obtain(outdated)
            except VaultError as error:
                self._failure = error
                self._retry_at = time.monotonic() + self._backoff.next_delay()
                raise
            self._failure, self._is_stale = None, False
            self._backoff.reset()
            if token is not self.token:
                self._adopt(token)
            return token

    async def _obtain(self, outdated: Token | None) -> Token:
        settings, old = self._context.settings, self.token
        try:
            credential = read_credential(settings, for_login=False)
        except UnavailableError:
            if old is None or old is outdated or self._is_dead(old):
                raise
            return old  # The file is being replaced, or was removed after use.
        if old is not None and old.credential.identity == credential.identity:
            if credential.logs_in:
                if old is not outdated and not self._is_dead(old):
                    return old
            elif old.credential.is_wrapped or not credential.is_wrapped:
                old.is_invalid = False  # There is no other token to try.
                return old
        if not (credential.logs_in or credential.is_wrapped):
            return Token(credential.token, credential)
        for saved in (self.saved, _issued.get((settings.address, settings.namespace))):
            if old is None and saved and saved.identity == credential.identity:
                return Token(saved.token, credential)
        token = await self._log_in(credential)
        if old is not None and old.is_invalid and old.value == token.value:
            raise invalid_token(old)  # The command has printed a cached token.
        return token

    async def _log_in(self, credential: Credential) -> Token:
        context = self._context
        settings, used = context.settings, ""
        if settings.reauthenticates and credential.login_path:
            used = await asyncio.to_thread(login_digest, settings)
        source = read_credential(settings, for_login=True)
        fields = dict(source.login_fields)
        if source.command:
            source = await run_command(context.settings, source)
            if not source.is_wrapped:
                context.log("info", f"obtained a Vault token ({source.setting})")
                return Token(source.token, credential)
        elif source.setting == "vault.cert":
            # A new connection reads the certificate again, which might be renewed.
            old, context.connection = context.connection, Connection(context.settings)
            await old.aclose()
        elif source.setting == "vault.aws" and settings.aws:
            from .aws import login_fields

            fields |= await asyncio.to_thread(login_fields, settings.aws)
        elif source.setting == "vault.approle" and settings.approle:
            path = settings.approle.secret_id_response_wrapping_path
            if path and "secret_id" in fields:
                fields["secret_id"] = await unwrap_secret_id(
                    context.connection, fields["secret_id"], path
                )
        auth = await self._exchange(source, fields)
        self._login_digest = used
        token = Token(auth.client_token, credential, num_uses=auth.num_uses)
        token.can_look_up = "default" in (auth.policies or ())
        self._plan(token, auth.lease_duration, auth.lease_duration, auth.renewable)
        return token

    async def _exchange(self, credential: Credential, fields: dict[str, str]) -> Auth:
        """Log in or unwrap a wrapping token, and return the token that Vault issues."""
        action = "log in to Vault" if credential.login_path else "unwrap the token"
        prefix = f"cannot {action} ({credential.setting})"
        try:
            response = await self._context.connection.request(
                "PUT",
                credential.login_path or "sys/wrapping/unwrap",
                token=credential.token,
                body=fields,
                private={
                    name: fields[name] for name in fields.keys() - {"role", "name"}
                },
                is_urgent=True,
            )
        except MissingSecretError:
            raise DeniedError(f"{prefix}: the auth method is not mounted") from None
        except VaultError as error:
            if not error.status:
                raise
            if error.status == 400 and _UNKNOWN_ROLE.search(str(error)):
                raise NotReadyError(f"{prefix}: {error}", 400) from None
            kind = UnavailableError if error.retryable else DeniedError
            raise kind(f"{prefix}: {error}") from None
        if response.auth is None or not response.auth.client_token:
            raise DeniedError(f"{prefix}: the response contains no token")
        self._context.log("info", f"obtained a Vault token ({credential.setting})")
        return response.auth

    def _renews(self) -> bool:
        settings = self._context.settings
        if settings.renew_token is None:
            return not settings.vault_agent_token_file
        return settings.renew_token

    def _plan(self, token: Token, ttl: float, left: float, renewable: bool) -> None:
        token.is_inspected = True
        if left <= 0:
            token.schedule = Schedule()
            return
        random = self._context.random
        token.schedule = Schedule.renewable(ttl, left, time.monotonic(), random)
        if not (renewable and self._renews()):
            token.schedule.stop_renewing(random)

    async def run(self) -> None:
        """Keep the token valid until cancelled."""
        backoff, reported = self._context.backoff(), ""
        while True:
            self._wake.clear()
            try:
                next_at = await self._maintain()
                backoff.reset()
                reported = ""
            except VaultError as error:
                now, token = time.monotonic(), self.token
                delay = backoff.next_delay()
                if token is not None and now < token.schedule.expires_at:
                    # Retry several times before the token expires.
                    delay = min(delay, max((token.schedule.expires_at - now) / 4, 0.25))
                    self._retry_at = min(self._retry_at, now + delay)
                if str(error) != reported:
                    self._context.log("warn", reported := str(error))
                next_at = now + delay
            if self._context.settings.vault_agent_token_file:
                await self._poll_file(next_at)
            else:
                await wait_until(next_at, self._wake)

    async def follow_credential(self) -> None:
        """Log in again whenever the secret of the login changes, until cancelled."""
        reported = ""
        while True:
            aws = self._context.settings.aws
            await asyncio.sleep(aws.credential_poll_interval if aws else FILE_POLL_S)
            settings, token, latest = self._context.settings, self.token, ""
            if not (settings.reauthenticates and token and token.credential.login_path):
                continue
            try:
                latest = await asyncio.to_thread(login_digest, settings)
                # A token from the state file has no known secret.
                if latest != (self._login_digest or latest):
                    await self._refresh(outdated=token)
                self._login_digest, reported = self._login_digest or latest, ""
            except VaultError as error:
                if not error.retryable:
                    # Repeating a rejected secret ID can lock the role out.
                    self._login_digest = latest or self._login_digest
                if latest and str(error) != reported:
                    self._context.log("warn", reported := str(error))

    async def _poll_file(self, until: float) -> None:
        """Wait until the token file has new content, or until the time ``until``.

        ``until`` is a monotonic time. The wait also ends if the token keeper is woken
        up.
        """
        while (now := time.monotonic()) < until and not self._wake.is_set():
            await wait_until(min(until, now + FILE_POLL_S), self._wake)
            try:
                credential = read_credential(self._context.settings, for_login=False)
            except VaultError:
                continue
            if not self.token or self.token.credential.identity != credential.identity:
                self._is_stale = True
                return

    async def _maintain(self) -> float:
        """Look up, renew or replace the Vault token if its schedule calls for it.

        Return the time at which to check the token again.
        """
        token = await (self._refresh() if self._is_stale else self.current())
        logs_in = token.credential.logs_in
        if not token.value or not (self._renews() or self._owns_leases or logs_in):
            return math.inf
        now = time.monotonic()
        if not token.is_inspected:
            await self._call(token, "lookup")
            token.needs_lookup = False
        elif token.needs_lookup:
            has_ended = await self._has_ended(token, may_log_in=token.can_look_up)
            token.needs_lookup = False
            if has_ended:
                token.is_invalid = True
                raise invalid_token(token)
        elif now >= token.schedule.replace_at and logs_in:
            token = await self._refresh(outdated=token)
        elif now >= token.schedule.renew_at:
            await self._call(token, "renew")
        elif now >= token.schedule.replace_at:
            # Another program might be renewing the token.
            await self._call(token, "lookup")
            schedule = token.schedule
            schedule.renew_at = math.inf
            schedule.replace_at = max(schedule.replace_at, now + 1)
        return token.schedule.next_at

    async def _call(self, token: Token, action: Literal["lookup", "renew"]) -> None:
        context = self._context
        try:
            response = await context.connection.request(
                "PUT" if action == "renew" else "GET",
                f"auth/token/{action}-self",
                token=token.value,
                body={"increment": 0} if action == "renew" else None,
                is_urgent=True,
            )
        except InvalidTokenError:
            self.revoked(token)
            token.is_invalid = True
            raise invalid_token(token) from None
        except VaultError as error:
            if error.retryable or not error.status:
                raise
            if token.can_look_up and await self._has_ended(token):
                token.is_invalid = True
                raise invalid_token(token) from None
            if token is not self.token:
                return
            # The policy or the token type does not allow it; reads can still work.
            context.log("warn", f"cannot {action} the Vault token: {error}")
            token.is_inspected = True
            if action == "renew":
                token.schedule.renewal_denied(time.monotonic(), context.random)
            else:
                token.schedule = Schedule()
            return
        if response is NO_CONTENT:
            raise not_from_vault("auth/token/renew-self", 204)
        token.accepted()
        if action == "lookup":
            fields = response.fields()
            token.can_look_up, token.num_uses = True, fields.get("num_uses", 0)
            left = fields.get("ttl")
            left = left if isinstance(left, int) else 0
            if fields.get("expire_time"):
                left = max(left, 1)  # A TTL of 0 otherwise means no expiry.
            self._plan(token, left, left, bool(fields.get("renewable")))
            return
        duration = (response.auth or response).lease_duration
        token.schedule.renewed(duration, time.monotonic(), context.random)
        context.log("debug", f"renewed the Vault token for {duration}s")
        if not token.credential.logs_in and duration > 0:
            self._keep_renewing(token, duration)

    def _keep_renewing(self, token: Token, duration: float) -> None:
        """Renew a token that cannot be replaced even if Vault grants a shorter TTL."""
        schedule = token.schedule
        if duration < token.shortened_to and not token.is_capped:
            token.is_capped = True
            self._context.log(
                "warn",
                f"the Vault token reaches its maximum TTL in {duration}s, and its "
                f"leases end with it; replace it ({token.credential.setting})",
            )
        token.shortened_to = 0.0
        if schedule.renew_at < math.inf:
            return
        now = time.monotonic()
        if token.is_capped:
            random = self._context.random
            token.schedule = Schedule.renewable(duration, duration, now, random)
        else:
            token.shortened_to = duration
            schedule.shortened(duration, now)


def invalid_token(token: Token) -> InvalidTokenError:
    """Return the error for a token that Vault does not know."""
    return InvalidTokenError(
        f"the Vault token is invalid or has expired; check {token.credential.setting}",
        403,
    )
