"""Route template queries to data sources other than Consul, such as Vault.

Such a data source is called a provider. A query whose path begins with a scheme, such
as ``vault:``, goes to that scheme's provider. Providers survive configuration reloads,
and deduplication mode never shares their results.

To add a data source, implement ``Provider``, list it in ``PROVIDERS``, and add template
functions that create its queries to a ``Lookups`` subclass.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Protocol, cast

from pyconsul_client.queries import Query
from pyconsul_template.data.source import QueryResult, ViewsLike
from pyconsul_template.settings.plans import Settings

if TYPE_CHECKING:
    from pyconsul_template.data.from_file import FileData

PROVIDERS = {
    "http": "pyconsul_template.data.http_json:UrlProvider",
    "https": "pyconsul_template.data.http_json:UrlProvider",
    "reachable": "pyconsul_template.data.reachability:ReachabilityProvider",
    "host": "pyconsul_template.functions.host_addresses:HostProvider",
    "nomad": "pyconsul_template.data.nomad_provider:NomadProvider",
    "vault": "pyconsul_template.data.vault_provider:VaultProvider",
}
"""The class for each scheme. It is imported at its first query, and is called with
the settings and a ``Listener``."""
IN_DATA_FILE = ("vault", "nomad")
"""The schemes whose data comes from the ``-data`` file, if there is one."""


class Listener(Protocol):
    """Receives the new results and the errors of a data source's queries."""

    def changed(self, query: Query) -> None:
        """Handle a query's first result, or a change of its result."""
        ...

    def failed(
        self, query: Query, error: Exception, attempts: int | None = None
    ) -> None:
        """Handle a failed request for a query.

        The tool exits if the query fails ``attempts`` times in a row before the first
        render. The value 0 means no limit. With ``None``, the limit comes from the
        ``consul.retry`` settings instead.
        """
        ...

    def has_applied(self, queries: Collection[Query]) -> bool:
        """Return whether the output and the children have these queries' results."""
        ...


class Provider(ViewsLike, Protocol):
    """A data source other than Consul, which keeps its queries' results up to date."""

    def reload(self, settings: Settings) -> None:
        """Apply the new ``settings`` to this data source after a reload."""
        ...

    async def aclose(self) -> None:
        """Stop all queries, because the process is about to exit."""
        ...


class _Vault(Protocol):
    async def fill_sinks(self) -> None: ...


class Providers:
    """Routes each query to the data source for its scheme, or else to Consul."""

    def __init__(self, settings: Settings, listener: Listener) -> None:
        self._settings = settings
        self._listener = listener
        self._consul: ViewsLike | None = None
        self.started: dict[str, Provider] = {}
        """The providers in use, by scheme."""

    def start_run(self, settings: Settings, consul: ViewsLike) -> None:
        """Use the given settings and Consul connection for all further queries.

        This is called at startup and after each configuration reload.
        """
        self._consul = consul
        if settings is not self._settings:
            self._settings = settings
            for provider in self.started.values():
                provider.reload(settings)
        vault = settings.vault
        if (vault.renew_token or vault.sinks) and settings.data is None:
            self._provider("vault")  # The token is renewed even without a secret.

    async def fill_sinks(self) -> None:
        """Wait until the sinks of ``auto_auth`` have a token; raises ``VaultError``."""
        settings = self._settings
        is_preview = settings.dry or settings.explain or settings.data is not None
        if settings.vault.sinks and settings.vault.enabled and not is_preview:
            await cast(_Vault, self._provider("vault")).fill_sinks()

    def get(self, query: Query) -> QueryResult:
        """Return the holder of a query's latest result; start the query if new."""
        assert self._consul is not None
        scheme = query.path.partition(":")[0]
        is_in_file = self._settings.data is not None and (
            scheme in IN_DATA_FILE or cast("FileData", self._consul).has_response(query)
        )
        if scheme in PROVIDERS and not is_in_file:
            return self._provider(scheme).get(query)
        return self._consul.get(query)

    def keep(self, queries: set[Query]) -> None:
        """Stop every query that is not in ``queries``, in all data sources."""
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
