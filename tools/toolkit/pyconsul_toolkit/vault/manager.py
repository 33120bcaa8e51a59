"""Manage all Vault secrets of one tool process, across configuration reloads."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import math
import time
from collections.abc import Callable, Collection, Coroutine
from typing import Any

from pyconsul_client.errors import reason_of
from pyconsul_support.limits import Limit
from pyconsul_support.system.encrypted_files import exposure_warning

from ..vault_settings import VaultSettings
from .api import Api
from .connection import Connection
from .context import Context, Log
from .errors import MissingSecretError, UnavailableError, VaultError
from .records import Auth, Request, Secret
from .revocation import Urgency
from .sinks import write_sinks
from .state import SavedSecret, State, StateFile
from .status import LeaseStatus, VaultStatus
from .subscription import Subscription
from .tokens import Token, TokenKeeper

UNUSED_MAX = Limit(10_000, "vault_unused_secrets")
"""Unexpired Vault secrets that a tool no longer uses; the oldest is forgotten."""
SAVE_DELAY_S = 0.1
"""Seconds by which a write of the state file is delayed to batch changes."""
REVOKE_TIMEOUT_S = 10.0
SINK_RETRY_S = 2.0
HEALTH_CHECK_S = (2.0, 3.0)
"""The range of seconds between checks of ``sys/health`` during an outage."""
IN_USE_POLL_S = 0.25

Finder = Callable[[], SavedSecret | None]
"""A function that looks for a secret to reuse, such as a certificate on disk.

It runs in a worker thread.
"""


class SecretManager:
    """Keeps Vault secrets up to date, with one ``Subscription`` per distinct request.

    It requires a running asyncio event loop.
    """

    def __init__(
        self,
        settings: VaultSettings,
        on_update: Callable[[Subscription], None],
        log: Log,
        *,
        once: bool = False,
        is_dry: bool = False,
    ) -> None:
        """Create the secret manager. Vault is not contacted until a secret is needed.

        ``on_update`` is called after each request for a secret. If ``once`` is true,
        nothing is renewed or revoked. If ``is_dry`` is true, no file is written or
        deleted.
        """
        if is_dry:
            settings = copy.copy(settings)
            settings.removes_login_file = False
        self._context = Context(settings, Connection(settings), log)
        self._on_update = on_update
        self._once = once
        self._is_dry = is_dry
        self.is_in_use: Callable[[Request], bool] = lambda _: True
        """Returns whether the tool's output and children have a secret's last value."""
        self.is_discarded: Callable[[Request], bool] = lambda _: False
        """Returns whether the user has deleted a secret's file, to get a new one."""
        self._tokens = TokenKeeper(
            self._context, self._token_changed, self._token_revoked
        )
        self._api = Api(self._context, self._tokens)
        self._subscriptions: dict[Request, tuple[Subscription, asyncio.Task[None]]] = {}
        self._unused: dict[Request, SavedSecret] = {}
        """Secrets without a subscription, which a later subscription can reuse.

        They come from the state file or from subscriptions that were stopped.
        """
        self._replaced: dict[int, SavedSecret] = {}
        """Replaced secrets whose leases have not expired, for ``revoke_on_exit`` to
        revoke.
        """
        self._tasks: set[asyncio.Task[None]] = set()
        self._keeper: asyncio.Task[None] | None = None
        self._health_check: asyncio.Task[None] | None = None
        self._use_check: asyncio.Task[None] | None = None
        self._follower: asyncio.Task[None] | None = None
        self._sink_retry: asyncio.Task[None] | None = None
        self._sink_error = ""
        self._loading = asyncio.Lock()
        self._is_loaded = False
        self._file: StateFile | None = None
        self._is_unsaved = False
        self._saver: asyncio.Task[None] | None = None
        self._keep_token_if_requested()

    def subscribe(self, request: Request, find: Finder | None = None) -> Subscription:
        """Return the ``Subscription`` that keeps the secret for ``request`` up to date.

        If no such subscription exists, one is created and started.
        """
        if request not in self._subscriptions:
            subscription = Subscription(
                request, self._context, self._api, self._updated
            )
            task = self._spawn(self._run(subscription, find))
            self._subscriptions[request] = subscription, task
        return self._subscriptions[request][0]

    async def reread(self, request: Request) -> Secret | None:
        """Read a static secret now, and update its subscription; raises VaultError."""
        try:
            secret, _ = await self._api.fetch(request)
        except MissingSecretError:
            secret = None
        if request in self._subscriptions:
            subscription = self._subscriptions[request][0]
            known = subscription.secret
            if not (secret and known and secret.same_value(known)):
                subscription.schedule.replace_at = 0.0
                subscription.retry_now()
        return secret

    def keep(self, requests: Collection[Request]) -> None:
        """Stop every subscription whose request is not in ``requests``."""
        for request in self._subscriptions.keys() - requests:
            subscription, task = self._subscriptions.pop(request)
            task.cancel()
            saved = subscription.saved()
            if saved is not None and saved.expires_at is not None:
                _remember(self._unused, request, saved)

    def reload(self, settings: VaultSettings) -> None:
        """Apply reloaded settings; keep valid leases, and reread KV secrets."""
        context, old = self._context, self._context.settings
        self._spawn(context.connection.aclose())
        context.settings, context.connection = settings, Connection(settings)
        self._api.forget_mounts()
        self._tokens.reload()
        self._write_sinks()
        files = settings.state_file, settings.state_key_file
        if files != (old.state_file, old.state_key_file):
            self._file, self._is_loaded = None, False
            self._spawn(self._open_new_state_file())
        replaces = settings.namespace != old.namespace or settings.replace_on_reload
        if replaces:
            self._unused.clear()
        for request, (subscription, _) in self._subscriptions.items():
            subscription.reload(
                has_moved=settings.address != old.address,
                replaces=replaces or self.is_discarded(request),
            )
        self._keep_token_if_requested()

    def probed(self, *, is_healthy: bool) -> None:
        """Report a probe of the child; a failure makes the next checks early."""
        for subscription, _ in self._subscriptions.values():
            subscription.probed(is_healthy=is_healthy)

    @property
    def urgency(self) -> Urgency:
        """How soon the tool must apply the credentials that are not in use yet."""
        now = time.monotonic()
        earlier = (each.superseded for each, _ in self._subscriptions.values())
        return max((e.urgency(now) for e in earlier if e), default=Urgency.NONE)

    @property
    def is_reloading(self) -> bool:
        """Whether Vault has yet to give a value for which a reload has asked."""
        return any(each.is_requested for each, _ in self._subscriptions.values())

    async def fill_sinks(self) -> None:
        """Return once the sinks have a token; raise ``VaultError`` if they get none."""
        retry, backoff = self._context.settings.retry, self._context.backoff()
        while True:
            try:
                await self._load()
                token = await self._tokens.current()
                break
            except VaultError as error:
                delay, attempts = backoff.next_delay(), retry.max_attempts(once=True)
                if not error.retryable or 0 < attempts <= backoff.failures:
                    raise
                await asyncio.sleep(delay)
        if self._sink_error or not token.value:
            raise VaultError(self._sink_error or "auto_auth.sink: there is no token")

    def status(self) -> VaultStatus:
        """Return the times, errors and problems of the token and the secrets."""
        offset, token = time.time() - time.monotonic(), self._tokens.token

        def unix(at: float) -> float | None:
            return None if at == math.inf else round(max(at + offset, 0), 3)

        token_end = token.schedule.expires_at if token else math.inf
        secrets: list[LeaseStatus] = []
        for subscription, _ in list(self._subscriptions.values()):
            secret, error = subscription.secret, subscription.error
            end = subscription.schedule.expires_at
            if secret and secret.is_leased:
                end = min(end, token_end)
            in_use, doubt = subscription.superseded or subscription, subscription.doubt
            if secret is None or subscription.is_revoked:
                doubt = ""
            secrets.append(
                LeaseStatus(
                    path=str(subscription.request),
                    expires_at=unix(end),
                    next_refresh_at=unix(max(subscription.next_at, time.monotonic())),
                    renewals=subscription.renewals,
                    error="" if type(error) is MissingSecretError else str(error or ""),
                    issued_at=None if subscription.is_polled else in_use.received_at,
                    problem=subscription.problem,
                    unconfirmed_since=subscription.confirmed_at if doubt else None,
                    unconfirmed_reason=doubt,
                )
            )
        return VaultStatus(
            token=LeaseStatus(
                expires_at=unix(token_end),
                next_refresh_at=unix(token.schedule.next_at) if token else None,
                problem=self._tokens.problem,
            ),
            secrets=sorted(secrets, key=lambda secret: secret.path),
        )

    async def aclose(self) -> None:
        """Stop all subscriptions, revoke leases if configured, and save the state."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        settings = self._context.settings
        if settings.revoke_on_exit and not (self._once or self._is_dry):
            await self._revoke_all()
        if self._saver is not None:
            await self._saver
        await self._context.connection.aclose()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _keep_token_if_requested(self) -> None:
        settings = self._context.settings
        if (settings.renew_token or settings.sinks) and settings.enabled:
            self._keep_token()

    def _keep_token(self) -> None:
        async def run() -> None:
            with contextlib.suppress(VaultError):  # The subscriptions report it.
                await self._load()
            await self._tokens.run()

        if self._keeper is None:
            self._keeper = self._spawn(run())
        if self._follower is None and self._context.settings.reauthenticates:
            self._follower = self._spawn(self._tokens.follow_credential())

    async def _run(self, subscription: Subscription, find: Finder | None) -> None:
        while True:
            try:
                await self._load()
                if subscription.secret is None:
                    await self._restore(subscription, find)
                await subscription.run(once=self._once)
            except VaultError as error:
                await subscription.pause(error)
            except Exception as error:
                # An unexpected response must not end the renewals silently. The
                # exception's text could quote that response.
                text = f"unexpected {type(error).__name__} while handling a response"
                await subscription.pause(VaultError(text))

    async def _restore(self, subscription: Subscription, find: Finder | None) -> None:
        request = subscription.request
        saved = self._unused.get(request)
        replaces = saved is not None and self.is_discarded(request)
        if saved is None and find is not None:
            saved = await asyncio.to_thread(find)
            if saved is not None and self._is_issued(saved.secret):
                return
        if saved is None:
            return
        # If there is no token yet, this raises and the secret stays saved.
        owner = saved.secret.is_leased and (await self._tokens.current()).fingerprint
        if owner in (False, saved.owner):
            await subscription.restore(saved, replaces=replaces)
        self._unused.pop(request, None)

    def _is_issued(self, certificate: Secret) -> bool:
        """Return whether a certificate found on disk already belongs to another Vault
        request.

        This is the case if its serial number occurs in any secret that this manager
        holds.
        """
        serial = str(certificate.fields()["serial_number"]).encode()
        known = [s.secret for s, _ in self._subscriptions.values() if s.secret]
        known += [saved.secret for saved in self._unused.values()]
        return any(serial in bytes(secret.data) for secret in known)

    def _updated(
        self, subscription: Subscription, replaced: SavedSecret | None
    ) -> None:
        secret, token = subscription.secret, self._tokens.token
        if not self._once and token is not None:
            self._keep_token()
        if secret is not None and secret.is_leased:
            self._tokens.track_expiry()
            if token is not None and subscription.error is None:
                # The token can change while a request is in progress.
                subscription.token_changed(token.fingerprint)
        if replaced is not None and replaced.secret.is_leased:
            _remember(self._replaced, id(replaced), replaced)
        if subscription.is_revoked or not (
            subscription.error or subscription.is_polled
        ):
            self._save_soon()
        if subscription.superseded and (not self._use_check or self._use_check.done()):
            self._use_check = self._spawn(self._await_use())
        is_checking = self._health_check is not None and not self._health_check.done()
        if isinstance(subscription.error, UnavailableError) and not is_checking:
            self._health_check = self._spawn(self._retry_after_outage())
        self._on_update(subscription)

    async def _await_use(self) -> None:
        """Forget each replaced credential once the tool has applied its successor."""
        while any(each.superseded for each, _ in self._subscriptions.values()):
            await asyncio.sleep(IN_USE_POLL_S)
            for request, (subscription, _) in self._subscriptions.items():
                if subscription.superseded and self.is_in_use(request):
                    subscription.superseded = None

    async def _retry_after_outage(self) -> None:
        """End every retry delay when ``sys/health`` changes from failing to passing."""
        context, was_down = self._context, False
        while True:
            await asyncio.sleep(context.random.uniform(*HEALTH_CHECK_S))
            errors = (s.error for s, _ in self._subscriptions.values())
            if not any(isinstance(error, UnavailableError) for error in errors):
                return
            query = "standbyok=true&perfstandbyok=true"
            try:
                await context.connection.request(
                    "GET", "sys/health", token="", query=query, is_urgent=True
                )
                break
            except UnavailableError as error:
                context.log("debug", f"Vault is still unavailable: {error}")
                was_down = True
            except VaultError:
                break  # Vault answers, but not on this path, as in a namespace.
        if was_down:
            self._tokens.retry_now()
            for subscription, _ in self._subscriptions.values():
                if isinstance(subscription.error, UnavailableError):
                    subscription.retry_now()

    def _token_changed(self, token: Token) -> None:
        for subscription, _ in self._subscriptions.values():
            subscription.token_changed(token.fingerprint)
        self._save_soon()
        self._write_sinks()

    def _token_revoked(self, token: Token) -> None:
        for subscription, _ in self._subscriptions.values():
            subscription.token_revoked(token.fingerprint)

    def _write_sinks(self) -> None:
        token = self._tokens.token
        if token is None or self._is_dry:
            return
        error = write_sinks(self._context.settings.sinks, token.value)
        if error and error != self._sink_error:
            self._context.log("warn", error)
        self._sink_error = error
        if error and self._sink_retry is None:
            self._sink_retry = self._spawn(self._retry_sinks())

    async def _retry_sinks(self) -> None:
        await asyncio.sleep(SINK_RETRY_S)
        self._sink_retry = None
        self._write_sinks()

    # The state file

    async def _load(self) -> None:
        """Load the state file, unless it is already loaded.

        Raises ``RejectedError`` if its encryption key is unusable.
        """
        settings = self._context.settings
        if self._is_loaded or not settings.state_file:
            return
        async with self._loading:
            if self._is_loaded:
                return
            file = await asyncio.to_thread(StateFile, settings)
            key_file = settings.state_key_file
            if warning := await asyncio.to_thread(exposure_warning, key_file):
                self._context.log("warn", f"vault.state_key_file: {warning}")
            try:
                state = await asyncio.to_thread(file.read)
            except ValueError as error:
                self._context.log(
                    "warn", f"vault.state_file: {file.path} is ignored: {error}"
                )
                state = None
            self._file, self._is_loaded = file, True
            place = settings.address, settings.namespace
            if state is not None and (state.address, state.namespace) == place:
                self._tokens.saved = self._tokens.saved or state.token
                for saved in state.secrets:
                    self._unused.setdefault(saved.request, saved)

    async def _open_new_state_file(self) -> None:
        try:
            await self._load()
        except VaultError as error:
            self._context.log("warn", str(error))
        self._save_soon()

    def _save_soon(self) -> None:
        if self._file is not None and not self._is_dry:
            self._is_unsaved = True
            if self._saver is None or self._saver.done():
                self._saver = asyncio.create_task(self._save())

    async def _save(self) -> None:
        while self._is_unsaved and (file := self._file) is not None:
            await asyncio.sleep(SAVE_DELAY_S)
            self._is_unsaved = False
            settings = self._context.settings
            state = State(
                address=settings.address,
                namespace=settings.namespace,
                token=self._tokens.saved,
                secrets=self._reusable(),
            )
            try:
                await asyncio.to_thread(file.write, state)
            except (OSError, UnicodeError) as error:
                reason = reason_of(error) if isinstance(error, OSError) else "not UTF-8"
                self._context.log("warn", f"vault.state_file: {file.path}: {reason}")

    def _reusable(self) -> list[SavedSecret]:
        now = time.time()
        secrets = {
            request: saved
            for request, saved in self._unused.items()
            if (saved.expires_at or 0) > now
        }
        for request, (subscription, _) in self._subscriptions.items():
            if (saved := subscription.saved()) is not None:
                secrets[request] = saved
        return list(secrets.values())

    async def _revoke_all(self) -> None:
        async def revoke(name: str, secret: Secret) -> None:
            try:
                await self._api.revoke(secret)
            except VaultError as error:
                self._context.log("warn", f"cannot revoke {name}: {error}")

        known = [*self._reusable(), *self._replaced.values()]
        leases = [saved for saved in known if saved.secret.is_leased]
        for saved in leases:
            self._subscriptions.pop(saved.request, None)
            self._unused.pop(saved.request, None)
        try:
            async with asyncio.timeout(REVOKE_TIMEOUT_S):
                token = self._tokens.token
                await asyncio.gather(
                    *(revoke(f"secret {s.request}", s.secret) for s in leases)
                )
                if token is not None and token.credential.login_path:
                    # Revoking a shared token would also end the other client's leases.
                    if self._tokens.release():
                        await revoke("the login token", Secret(auth=Auth(token.value)))
                    self._tokens.saved = None
        except TimeoutError:
            self._context.log("warn", "timed out while revoking the Vault leases")
        self._save_soon()


def _remember(secrets: dict[Any, SavedSecret], key: object, saved: SavedSecret) -> None:
    """Store the secret ``saved`` in the size-limited dict ``secrets`` under ``key``.

    Expired secrets are first removed from the start of the dict. If the dict is full,
    its oldest secret is also removed.
    """
    now = time.time()
    while secrets:
        oldest = next(iter(secrets))
        has_expired = (secrets[oldest].expires_at or math.inf) <= now
        if not (has_expired or UNUSED_MAX.is_full(len(secrets))):
            break
        del secrets[oldest]
    secrets[key] = saved
