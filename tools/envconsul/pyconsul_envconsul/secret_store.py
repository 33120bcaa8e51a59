"""Run the Vault client in its own thread, so that leases survive settings reloads."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import msgspec

from pyconsul_toolkit import exits
from pyconsul_toolkit.exits import ToolError
from pyconsul_toolkit.vault.errors import GaveUpError, MissingSecretError, RejectedError
from pyconsul_toolkit.vault.manager import SecretManager
from pyconsul_toolkit.vault.records import Request, Secret
from pyconsul_toolkit.vault.subscription import Subscription

if TYPE_CHECKING:
    from .config import Config
    from .sources import SourceQuery

    Results = dict[SourceQuery, Secret | None]


class SecretStore:
    """Keeps a run's Vault secrets up to date; call its methods from the main thread."""

    def __init__(
        self, config: Config, cached: Mapping[str, str], *, once: bool, is_dry: bool
    ) -> None:
        """Start the Vault client's thread and subscribe to the configured secrets.

        ``cached`` holds secrets as JSON, which are used if Vault is unreachable at
        startup.
        """
        self.on_change: Callable[[], None] = lambda: None
        """Called in the client's thread when ``results`` might have changed."""
        self.fatal_error = ""
        """Why envconsul must stop its child and exit, if it must."""
        self._config = self._applied = config
        self._cached = cached
        self._known: Results = {}
        """Each secret's last value, which stays in use if the secret is deleted."""
        self._reported: set[SourceQuery] = set()
        self._state: tuple[Config, Results | ToolError] | None = None
        self._changed = threading.Event()
        self._loop = asyncio.new_event_loop()
        threading.Thread(
            target=self._loop.run_forever, name="vault", daemon=True
        ).start()

        async def start() -> SecretManager:
            return SecretManager(
                config.vault,
                self._updated,
                lambda level, text: getattr(self._applied.logger, level)(text),
                once=once,
                is_dry=is_dry,
            )

        self.manager = asyncio.run_coroutine_threadsafe(start(), self._loop).result()
        self._loop.call_soon_threadsafe(self._subscribe, config)

    def reload(self, config: Config) -> None:
        """Switch to the reloaded settings ``config``.

        ``results()`` returns ``None`` until the secrets of the new settings are
        available.
        """
        self._config = config
        self._loop.call_soon_threadsafe(self._subscribe, config)

    def results(self) -> Results | None:
        """Return every secret's value, or ``None`` if one is still missing."""
        state = self._state
        if state is None or state[0] is not self._config:
            return None
        return None if isinstance(state[1], ToolError) else state[1]

    def wait(self, on_delay: Callable[[], None]) -> Results:
        """Wait until every secret has a value, and return the values.

        ``on_delay`` is called once a second while waiting. Raises ToolError when the
        retries are exhausted.
        """
        while True:
            self._changed.clear()
            state = self._state
            if state is not None and state[0] is self._config:
                if isinstance(state[1], ToolError):
                    raise state[1]
                return state[1]
            if not self._changed.wait(1):
                on_delay()

    def cacheable(self) -> dict[str, str]:
        """Return the Vault secrets to save in the cache file, each as JSON text.

        Secrets that have a lease are omitted.
        """
        return {
            query[0]: bytes(secret.data).decode()
            for query, secret in (self.results() or {}).items()
            if secret is not None and not secret.is_leased
        }

    async def reread(self, request: Request) -> Secret | None:
        """Read a static secret now, from any event loop; raises VaultError."""
        read = self.manager.reread(request)
        future = asyncio.run_coroutine_threadsafe(read, self._loop)
        return await asyncio.wrap_future(future)

    def stop(self) -> None:
        """Shut down the Vault client and stop its thread.

        The client writes its state file and, if it is configured to do so, revokes its
        leases.
        """
        asyncio.run_coroutine_threadsafe(self.manager.aclose(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)

    # The client's thread

    def _subscribe(self, config: Config) -> None:
        if config is not self._applied:
            self._applied = config
            self.manager.reload(config.vault)
        self.manager.keep({source.request for source in config.secrets})
        for source in config.secrets:
            same = (s for s in config.secrets if s.request == source.request)
            interval = min((s.refresh_s for s in same if s.refresh_s), default=None)
            self.manager.subscribe(source.request).set_interval(interval)
        self._publish()

    def _updated(self, subscription: Subscription) -> None:
        if isinstance(subscription.error, GaveUpError):
            self.fatal_error = f"secret {subscription.request}: {subscription.error}"
        self._publish()

    def _publish(self) -> None:
        config, results = self._applied, dict["SourceQuery", "Secret | None"]()
        is_complete, failure = True, None
        for source in config.secrets:
            subscription = self.manager.subscribe(source.request)
            query, secret, error = source.query, subscription.secret, subscription.error
            is_missing = isinstance(error, MissingSecretError)
            if secret is not None or (is_missing and source.optional):
                self._known[query] = secret
                self._reported.discard(query)
            elif is_missing:
                self._warn_once(query, f"secret {source.request}: {error}")
            elif error and error.retryable and query[0] in self._cached:
                self._warn_once(query, f"secret {source.request}: using the cache")
                cached = Secret(data=msgspec.Raw(self._cached[query[0]].encode()))
                self._known.setdefault(query, cached)
            if query in self._known and not subscription.is_loading:
                results[query] = self._known[query]
            else:
                is_complete = False
                failure = failure or self._failure(subscription)
        outcome = results if is_complete else failure
        self._state = None if outcome is None else (config, outcome)
        self._changed.set()
        self.on_change()

    def _failure(self, subscription: Subscription) -> ToolError | None:
        """Return the error of a failed secret request that will not be retried.

        The result is ``None`` if the request has not failed or can still be retried.
        The error makes envconsul exit only if the child has not started yet.
        """
        error = subscription.error
        if error is None or subscription.is_loading:
            return None
        attempts = self._applied.vault.retry.max_attempts(once=True)
        if error.retryable and not 0 < attempts <= subscription.failures:
            return None
        is_setting = isinstance(error, RejectedError) and not error.status
        status = exits.BAD_CONFIG if is_setting else exits.FAILED
        return ToolError(status, f"secret {subscription.request}: {error}")

    def _warn_once(self, query: SourceQuery, text: str) -> None:
        if query not in self._reported:
            self._reported.add(query)
            self._applied.logger.warn(text)
