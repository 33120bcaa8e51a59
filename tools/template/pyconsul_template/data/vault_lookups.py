"""The template functions that read Vault."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Literal, cast

from msgspec.structs import replace

from pyconsul_client.queries import Query
from pyconsul_template.data.lookups import BadLookupError, Lookups
from pyconsul_template.data.pending import PENDING
from pyconsul_template.data.source import Entry
from pyconsul_template.data.vault_records import (
    VersionedData,
    certificate,
    maps_in,
    python_secret,
    secret_names,
)
from pyconsul_template.errors import SourceError
from pyconsul_toolkit.vault.records import NO_CONTENT, REFRESH, Request, parse_request
from pyconsul_toolkit.vault.revocation import pki_mount

SECRET_CALL = re.compile(
    r"""\b(secret(OrDefault|_or_default)?|pkiCert|pki_cert)(\(|\s+["`$.(])"""
)
"""Matches a call that puts a secret into a template's output."""

Function = Literal["secret", "secrets", "pkiCert"]


class VaultQuery(Query, frozen=True, kw_only=True):
    """The query for one Vault function call in a template.

    It consists of the request to Vault and of options, such as the refresh interval.
    Queries that differ only in their options share one request.
    """

    request: Request
    refresh_s: float | None = None
    is_optional: bool = False
    destination: str = ""
    """For a request that issues a certificate, the template's output file."""
    reuses_file: bool = False
    """Whether a certificate in that file is reused, as for ``pkiCert``."""


class VaultCallError(BadLookupError):
    """A Vault function got invalid arguments; the message contains no secret."""

    is_safe = True


class VaultLookups(Lookups):
    """The template functions that read Vault, such as ``secret`` and ``pkiCert``."""

    _convert_secret = staticmethod(python_secret)

    def begin(self) -> None:
        """Reset the tracked queries for a new render."""
        super().begin()
        self._blocking_secrets: set[Entry] = set()

    def secret(
        self, path: str, /, *words: str, optional: bool = False, **arguments: Any
    ) -> Any:
        """Implement the ``secret`` template function, which reads or writes a Vault
        path.

        With only a path, the function reads the secret. With additional ``name=value``
        arguments, it writes them to the path and returns Vault's response. A missing
        secret blocks rendering until the secret exists. If ``optional`` is true, the
        result is ``None`` instead.
        """
        entry = self._vault_entry("secret", path, words, arguments, optional=optional)
        if entry is None:
            return PENDING
        if entry.view.data is None or entry.view.data is NO_CONTENT:
            return None
        record = entry.converted(self._convert_secret)
        if id(record.data) not in self._secret_maps:
            # Other templates and earlier renders share the record.
            for fields in maps_in(record.data):
                fields.was_missed = False
                self._secret_maps[id(fields)] = fields
        return record

    def secret_exists(self, path: str) -> Any:
        """Return whether a secret exists; only status 404 counts as missing."""
        secret = self.secret(path, optional=True)
        return secret if secret is PENDING else secret is not None

    def secret_or_default(self, path: str, *rest: Any) -> Any:
        """Return a Vault secret or one of its fields, with a default for a missing
        value.

        The arguments after ``path`` are either ``DEFAULT`` or ``FIELD DEFAULT``.
        """
        if len(rest) not in (1, 2):
            raise VaultCallError("secretOrDefault: expected PATH [FIELD] DEFAULT")
        secret = self.secret(path, optional=True)
        if secret is None:
            return rest[-1]
        if secret is PENDING or len(rest) == 1:
            return secret
        fields = (
            secret.data["data"] if type(secret.data) is VersionedData else secret.data
        )
        return fields.get(*rest)

    def secrets(self, path: str) -> Any:
        """List the Vault secrets under a path, sorted. Directory names end in ``/``."""
        if path is not PENDING and not str(path).strip(" /"):
            return []
        entry = self._vault_entry("secrets", path, (), {})
        return PENDING if entry is None else entry.converted(secret_names)

    def pki_cert(self, path: str, /, *words: str, **arguments: Any) -> Any:
        """Implement ``pkiCert``, which gets a certificate from Vault's PKI engine.

        If the template's output file already holds a certificate that satisfies the
        request, that certificate is reused and Vault issues no new one.
        """
        entry = self._vault_entry("pkiCert", path, words or ("",), arguments)
        if entry is None:
            return PENDING
        issued = entry.converted(certificate)
        if not issued.cert:
            raise SourceError("pkiCert: Vault's response contains no certificate")
        return issued

    def _vault_entry(
        self,
        function: Function,
        path: str,
        words: Sequence[str],
        arguments: Mapping[str, Any],
        *,
        optional: bool = False,
    ) -> Entry | None:
        """Start or reuse the query for a call to a Vault template function.

        ``function`` is the function's name, and ``path`` is the Vault path. ``words``
        and ``arguments`` are the call's other positional and keyword arguments. Returns
        the object that tracks the query and its result, or ``None`` if the render must
        wait for the secret or for other data. If ``optional`` is true, the render does
        not wait for a nonexistent secret.
        """
        self.reads_secrets = True
        if any(value is PENDING for value in (path, *words, *arguments.values())):
            return None
        # While other data is pending, the arguments can be incomplete or the branch
        # can be the wrong one, and a request could create an unwanted credential.
        blocking = len(self._waiting) + len(self._missing)
        try:
            query = self._query(function, path, words, arguments, optional)
        except ValueError as error:
            raise VaultCallError(f"{function}: {error}") from None
        tolerated = (
            0 if query.request.operation == "write" else len(self._blocking_secrets)
        )
        if blocking > tolerated and self._source.find(query) is None:
            return None
        entry = self._source.entry(query)
        if self._is_ready(entry):
            if isinstance(entry.view.data, Exception):
                raise SourceError(str(entry.view.data))
            if optional or entry.view.data is not None:
                return entry
            self._absent(entry)
        self._blocking_secrets.add(entry)
        return None

    def _query(
        self,
        function: Function,
        path: str,
        words: Sequence[str],
        arguments: Mapping[str, Any],
        optional: bool,
    ) -> VaultQuery:
        named = {name: _text(value) for name, value in arguments.items()}
        target = str(path)
        if refresh := named.pop(REFRESH, ""):
            target += f"{'&' if '?' in target else '?'}{REFRESH}={refresh}"
        body = [*map(str, words), *map("=".join, named.items())]
        request, refresh_s = parse_request(
            target, body or None, is_list=function == "secrets"
        )
        is_certificate, is_issued = function == "pkiCert", bool(pki_mount(request))
        if is_certificate and "/sign/" in request.path:
            request = replace(request, local_key="csr" not in dict(request.arguments))
        return VaultQuery(
            f"vault:{function} {request}",
            blocking=False,
            request=request,
            refresh_s=refresh_s,
            is_optional=optional,
            destination=self.destination if is_certificate or is_issued else "",
            reuses_file=is_certificate,
        )


def _text(value: object) -> str:
    """Convert a keyword argument to the string that is sent to Vault.

    Booleans become ``true`` or ``false``, and lists are joined with commas.
    """
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list | tuple):
        return ",".join(map(str, cast("Sequence[object]", value)))
    return str(value)
