"""Keep a run's Vault secrets up to date. Their leases survive settings reloads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import msgspec

from pyconsul_support.runtime import exits
from pyconsul_support.runtime.exits import ToolError
from pyconsul_toolkit.agent_link import wait_for
from pyconsul_toolkit.vault.errors import GaveUpError, MissingSecretError, RejectedError
from pyconsul_toolkit.vault.manager import SecretManager
from pyconsul_toolkit.vault.records import Secret
from pyconsul_toolkit.vault.subscription import Subscription

if TYPE_CHECKING:
    from .config import Config
    from .sources import SourceQuery

    Results = dict[SourceQuery, Secret | None]


class SecretStore:
    """The configured secrets. Create it on the loop, and close its ``manager``."""

    def __init__(
        self, config: Config, cached: Mapping[str, str], *, once: bool, is_dry: bool
    ) -> None:
        """``cached`` holds secrets as JSON, for a start while Vault is unreachable."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when ``results`` might have changed."""
        self.fatal_error = ""
        """Why envconsul must stop its child and exit, if it must."""
        self._config = config
        self._cached = cached
        self._known: Results = {}
        """Each secret's last value, which stays in use if the secret is deleted."""
        self._reported: set[SourceQuery] = set()
        self._outcome: Results | ToolError | None = None
        self._changed = asyncio.Event()
        self.manager = SecretManager(
            config.vault,
            self._updated,
            lambda level, text: getattr(self._config.logger, level)(text),
            once=once,
            is_dry=is_dry,
        )
        self._subscribe(config)

    def reload(self, config: Config) -> None:
        """Switch to reloaded settings, whose secrets might not be available yet."""
        self._config = config
        self.manager.reload(config.vault)
        self._subscribe(config)

    def results(self) -> Results | None:
        """Return every secret's value, or ``None`` if one is still missing."""
        return None if isinstance(self._outcome, ToolError) else self._outcome

    def problem(self) -> str:
        """Return why a secret is unusable, or ``""``. An outage alone is no reason."""
        for source in self._config.secrets:
            subscription = self.manager.subscribe(source.request)
            has_value = source.query in self._known
            error = subscription.rejection if has_value else subscription.error
            is_optional = source.optional and isinstance(error, MissingSecretError)
            if error and not (is_optional or subscription.problem):
                return f"secret {source.request}: {error}"
        return self.manager.status().problem

    async def wait(self, on_delay: Callable[[], None]) -> Results:
        """Wait until every secret has a value, and return the values.

        ``on_delay`` is called repeatedly after the first second. Raises ToolError when
        the retries are exhausted.
        """
        now = asyncio.get_running_loop().time
        delayed_at = now() + 1
        while self._outcome is None:
            if now() >= delayed_at:
                on_delay()
            await wait_for(self._changed, 1)
        if isinstance(self._outcome, ToolError):
            raise self._outcome
        return self._outcome

    def cacheable(self) -> dict[str, str]:
        """Return the Vault secrets to save in the cache file, each as JSON text.

        Secrets that have a lease are omitted.
        """
        return {
            query[0]: bytes(secret.data).decode()
            for query, secret in (self.results() or {}).items()
            if secret is not None and not secret.is_leased
        }

    def _subscribe(self, config: Config) -> None:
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
        config, results = self._config, dict["SourceQuery", "Secret | None"]()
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
        self._outcome = results if is_complete else failure
        self._changed.set()
        # The caller can be in the middle of a reload.
        asyncio.get_running_loop().call_soon(lambda: self.on_change())

    def _failure(self, subscription: Subscription) -> ToolError | None:
        """Return the error of a failed secret request that will not be retried.

        The result is ``None`` if the request has not failed or can still be retried.
        The error makes envconsul exit only if the child has not started yet.
        """
        error = subscription.error
        if error is None or subscription.is_loading:
            return None
        attempts = self._config.vault.retry.max_attempts(once=True)
        if error.retryable and not 0 < attempts <= subscription.failures:
            return None
        is_setting = isinstance(error, RejectedError) and not error.status
        status = exits.BAD_CONFIG if is_setting else exits.FAILED
        return ToolError(status, f"secret {subscription.request}: {error}")

    def _warn_once(self, query: SourceQuery, text: str) -> None:
        if query not in self._reported:
            self._reported.add(query)
            self._config.logger.warn(text)
