"""The data source that supplies Vault secrets to templates.

For ``pkiCert``, it reuses a suitable certificate from an existing output file.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from pyconsul_client.queries import Query
from pyconsul_support.platform.links.trusted import open_trusted
from pyconsul_template.data.providers import Listener
from pyconsul_template.data.source import StoredResult
from pyconsul_template.data.vault_lookups import VaultQuery
from pyconsul_template.settings.plans import Settings, TemplatePlan
from pyconsul_template.settings.query_rules import renders_once
from pyconsul_toolkit.vault.errors import MissingSecretError, RejectedError
from pyconsul_toolkit.vault.manager import SecretManager
from pyconsul_toolkit.vault.records import Request
from pyconsul_toolkit.vault.state import SavedSecret
from pyconsul_toolkit.vault.subscription import Subscription

log = logging.getLogger("pyconsul_template")

PEM_FILE_BYTES = 4 * 1024 * 1024
"""The maximum number of bytes of a file that are searched for certificates."""
_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warn": logging.WARNING}
_WRITTEN = re.compile(r"""(?:writeToFile|write_to_file)[\s(]+["'`]([^"'`]+)["'`]""")
_USES_CA = re.compile(r"\.(CA|CAChain|ca|ca_chain|issuing_ca)\b")


class VaultProvider:
    """The data source for queries with the ``vault:`` scheme."""

    def __init__(self, settings: Settings, listener: Listener) -> None:
        self._settings = settings
        self._listener = listener
        self._once = renders_once(settings)
        self._results: dict[Request, dict[VaultQuery, StoredResult]] = {}
        self.manager = SecretManager(
            settings.vault,
            self._updated,
            lambda level, text: log.log(_LEVELS[level], "%s", text),
            once=self._once,
            is_dry=settings.dry or settings.explain,
        )
        self.manager.is_in_use = lambda request: listener.has_applied(
            self._results.get(request, {})
        )
        self.manager.is_discarded = self._lacks_file

    def get(self, query: Query) -> StoredResult:
        """Return the holder of a query's latest result; start the query if new."""
        assert isinstance(query, VaultQuery)
        results = self._results.setdefault(query.request, {})
        if query not in results:
            find = None
            if query.reuses_file and query.destination:
                find = partial(_cached_certificate, query, self._settings.templates)
            subscription = self.manager.subscribe(query.request, find)
            results[query] = StoredResult()
            subscription.set_interval(_shortest_interval(results))
            self._update(results[query], query, subscription)
        return results[query]

    def keep(self, queries: set[Query]) -> None:
        """Stop every Vault query that is not in ``queries``."""
        for request, results in list(self._results.items()):
            for query in results.keys() - queries:
                del results[query]
            if results:
                self.manager.subscribe(request).set_interval(
                    _shortest_interval(results)
                )
            else:
                del self._results[request]
        self.manager.keep(self._results)

    def reload(self, settings: Settings) -> None:
        """Apply reloaded settings, keeping the valid leases and certificates."""
        self._settings = settings
        self.manager.reload(settings.vault)
        for request in filter(self._lacks_file, self._results):
            for result in self._results[request].values():
                result.ready = False  # The old key must not be written again.

    def tolerates(self, query: Query) -> bool:
        """Return whether a query's error only leaves its last result unconfirmed."""
        if not isinstance(query, VaultQuery):
            return False
        result = self._results.get(query.request, {}).get(query)
        if result is None or not result.ready or isinstance(result.data, Exception):
            return False
        error = self.manager.subscribe(query.request).rejection
        return not error or (
            query.is_optional and isinstance(error, MissingSecretError)
        )

    def _lacks_file(self, request: Request) -> bool:
        """Return whether the output of a template with a certificate is absent."""
        settings = self._settings
        if settings.dry or settings.explain:
            return False
        files = {query.destination for query in self._results.get(request, {})}
        return any(
            plan.source.destination in files and not os.path.exists(plan.target.path)
            for plan in settings.templates
            if plan.target and plan.source.destination
        )

    async def fill_sinks(self) -> None:
        """Wait until the sinks of ``auto_auth`` have a token; raises ``VaultError``."""
        await self.manager.fill_sinks()

    async def aclose(self) -> None:
        """Close the Vault client."""
        await self.manager.aclose()

    def _updated(self, subscription: Subscription) -> None:
        for query, result in list(self._results.get(subscription.request, {}).items()):
            if self._update(result, query, subscription):
                self._listener.changed(query)
            if result.error is not None:
                attempts = self._settings.vault.retry.max_attempts(once=self._once)
                is_missing = isinstance(result.error, MissingSecretError)
                if result.ready and not (is_missing and self._once):
                    attempts = 0
                self._listener.failed(query, result.error, attempts)

    def _update(
        self, result: StoredResult, query: VaultQuery, subscription: Subscription
    ) -> bool:
        """Make the Vault client's latest secret or error available to templates.

        ``subscription`` is the Vault client's state for ``query``. The data of
        ``result`` becomes the ``Secret``, ``None`` if that is missing, or an error for
        renders. Returns whether that data has changed.
        """
        data, error = subscription.secret, subscription.error
        is_missing = isinstance(error, MissingSecretError)
        result.error = None if is_missing and query.is_optional else error
        is_doubtful = subscription.is_loading or subscription.is_revoked
        if data is not None and is_doubtful and not result.ready:
            return False
        if data is None and not is_missing:
            # ``-explain`` reports status 400 instead of waiting for it to pass.
            if error is None or (
                error.retryable and not (self._settings.explain and error.status == 400)
            ):
                return False
            if not (self._once or isinstance(error, RejectedError)):
                return False  # A policy or a token can still be corrected.
            if str(result.data) == str(error):
                return False
            data = error
        if result.ready and result.data is data:
            return False
        result.store(data)
        return True


def _shortest_interval(queries: Iterable[VaultQuery]) -> float | None:
    return min((query.refresh_s for query in queries if query.refresh_s), default=None)


def _cached_certificate(
    query: VaultQuery, plans: Iterable[TemplatePlan]
) -> SavedSecret | None:
    """Search the templates' output files for a certificate that satisfies ``query``.

    Returns ``None`` if there is none. This does blocking file I/O.
    """
    from pyconsul_toolkit.vault.certificates import PemFiles, find_certificate

    own: list[str] = []
    others: list[str] = []
    needs_ca = False
    for plan in plans:
        source = plan.source
        text = _read(source.path, is_output=False) if source.path else source.contents
        is_own = source.destination == query.destination
        if source.destination and (is_own or query.request.path in text):
            files = [source.destination, *_WRITTEN.findall(text)]
            (own if is_own else others).extend(map(_read, files))
            needs_ca |= _USES_CA.search(text) is not None
    return find_certificate(
        query.request, PemFiles(own), PemFiles(others), needs_ca=needs_ca
    )


def _read(path: str | Path, *, is_output: bool = True) -> str:
    if not os.path.isfile(path):
        return ""  # Opening a pipe or a device could block.
    try:
        with open(path, "rb", opener=open_trusted if is_output else None) as file:
            return file.read(PEM_FILE_BYTES).decode("utf-8", "replace")
    except OSError:
        return ""
