"""Data sources other than Consul, such as Vault.

A query whose path begins with ``SCHEME:`` belongs to that scheme's provider. To add a
source, implement ``Provider``, list it in ``PROVIDERS``, and let a ``Lookups`` mixin
create its queries. Providers outlive reloads and are never de-duplicated.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import Protocol

from pyconsul_client.queries import Query
from pyconsul_template.data.source import QueryResult, ViewsLike
from pyconsul_template.settings.plans import Settings

PROVIDERS = {
    "http": "pyconsul_template.data.http_json:UrlProvider",
    "https": "pyconsul_template.data.http_json:UrlProvider",
    "reachable": "pyconsul_template.data.reachability:ReachabilityProvider",
    "nomad": "pyconsul_template.data.nomad_provider:NomadProvider",
    "vault": "pyconsul_template.data.vault_provider:VaultProvider",
}
"""The class for each scheme. It is imported at its first query, and is called with
the settings and a ``Listener``."""


class Listener(Protocol):
    """Receives the events of a provider's views."""

    def changed(self, query: Query) -> None:
        """Handle the first result of a view, or a new one."""
        ...

    def failed(
        self, query: Query, error: Exception, attempts: int | None = None
    ) -> None:
        """Handle a failed request.

        ``attempts`` consecutive failures before the first render stop the run, and 0
        means no limit. ``None`` applies Consul's retry settings.
        """
        ...


class Provider(ViewsLike, Protocol):
    """The views of one data source."""

    def reload(self, settings: Settings) -> None:
        """Apply reloaded settings."""
        ...

    async def aclose(self) -> None:
        """Stop all views; the process is about to exit."""
        ...


class Providers:
    """Routes each query to its provider, or else to Consul's views."""

    def __init__(self, settings: Settings, listener: Listener) -> None:
        self._settings = settings
        self._listener = listener
        self._consul: ViewsLike | None = None
        self.started: dict[str, Provider] = {}
        """The providers in use, by scheme."""

    def start_run(self, settings: Settings, consul: ViewsLike) -> None:
        """Use the settings and Consul views of the first run, or of a reload."""
        self._consul = consul
        if settings is not self._settings:
            self._settings = settings
            for provider in self.started.values():
                provider.reload(settings)
        if settings.vault.renew_token:
            self._provider("vault")  # The token is renewed even without a secret.

    def get(self, query: Query) -> QueryResult:
        """Return the view of a query, starting it on first use."""
        assert self._consul is not None
        scheme = query.path.partition(":")[0]
        views = self._provider(scheme) if scheme in PROVIDERS else self._consul
        return views.get(query)

    def keep(self, queries: set[Query]) -> None:
        """Stop the views of all queries except ``queries``."""
        assert self._consul is not None
        for scheme, provider in self.started.items():
            prefix = f"{scheme}:"
            own = {query for query in queries if query.path.startswith(prefix)}
            provider.keep(own)
            queries = queries - own
        self._consul.keep(queries)

    async def aclose(self) -> None:
        """Close every provider."""
        for provider in self.started.values():
            await provider.aclose()

    def _provider(self, scheme: str) -> Provider:
        if scheme not in self.started:
            module, _, name = PROVIDERS[scheme].partition(":")
            create: Callable[[Settings, Listener], Provider]
            create = getattr(importlib.import_module(module), name)
            self.started[scheme] = create(self._settings, self._listener)
        return self.started[scheme]
