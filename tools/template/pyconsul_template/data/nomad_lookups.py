"""The template functions that read Nomad's services and variables."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any

from pyconsul_client.queries import Query
from pyconsul_template.data.lookups import BadLookupError, Lookups
from pyconsul_template.data.nomad_records import (
    Items,
    service_instances,
    service_names,
    variable_list,
)
from pyconsul_template.data.pending import PENDING
from pyconsul_template.data.source import Entry
from pyconsul_template.errors import SourceError

NOMAD_CALL = re.compile(r"\bnomad(Service|Var|_service|_var)")
"""Matches a call of any Nomad function."""
VARIABLE_CALL = re.compile(r"\b(nomadVar|nomad_var)\b")
"""Matches a call that puts a variable's items into a template's output."""

_REGION = r"(?P<region>[\w.\-]+)"
_PATH = r"(?P<name>[\w~/\-]*)"
_SYNTAX = {
    "nomadServices": ("@REGION", rf"(?:@{_REGION})?"),
    "nomadService": (
        "[TAG.]NAME[@REGION]",
        rf"(?:(?P<tag>[^@]+)\.)?(?P<name>[\w\-]+)(?:@{_REGION})?",
    ),
    "nomadVar": (
        "PATH[@NAMESPACE[.REGION]]",
        rf"/*(?=[\w~\-]){_PATH}(?:@(?P<namespace>[\w\-]+)(?:\.{_REGION})?)?",
    ),
    "nomadVarList": (
        "[PREFIX][@NAMESPACE[.REGION]]",
        rf"/*{_PATH}(?:@(?P<namespace>[\w\-]+|\*)(?:\.{_REGION})?)?",
    ),
}
"""Maps each Nomad function to its argument's syntax, as help text and as a regex."""


class NomadQuery(Query, frozen=True, kw_only=True):
    """The query for one Nomad function call in a template.

    ``path`` is a description for messages, and ``endpoint`` is the URL path in Nomad's
    API.
    """

    endpoint: str


class NomadCallError(BadLookupError):
    """A Nomad template function was called with invalid arguments.

    The message does not include the arguments, because they might be secret.
    """

    is_safe = True


class NomadLookups(Lookups):
    """The template functions that read Nomad, such as ``nomadService``."""

    _convert_items: Callable[[Any], Items] = Items

    def nomad_services(self, region: str = "") -> Any:
        """Return the names and tags of Nomad's services."""
        parts = _parse("nomadServices", region)
        entry = self._nomad_entry("nomadServices", "/v1/services", parts)
        return PENDING if entry is None else entry.converted(service_names)

    def nomad_service(self, *arguments: Any) -> Any:
        """Return the instances of a Nomad service.

        The arguments are either ``NAME`` or ``COUNT KEY NAME``. In the second form,
        Nomad selects ``COUNT`` instances by hashing ``KEY``.
        """
        if len(arguments) not in (1, 3):
            raise NomadCallError("nomadService: expected NAME, or COUNT KEY NAME")
        choose = _choice(*arguments[:2]) if len(arguments) == 3 else ""
        if not arguments[-1]:
            return []
        parts = _parse("nomadService", arguments[-1])
        endpoint = f"/v1/service/{parts['name']}"
        entry = self._nomad_entry("nomadService", endpoint, parts, choose=choose)
        if entry is None:
            return PENDING
        records, tag = entry.converted(service_instances), parts["tag"]
        return [record for record in records if tag in record.tags] if tag else records

    def nomad_var(self, path: str) -> Any:
        """Return a Nomad variable's items; a missing variable blocks rendering."""
        self.reads_secrets = True
        if not path:
            return None
        entry = self._variable_entry(path)
        if entry is None:
            return PENDING
        if entry.view.data is None:
            return self._absent(entry)
        return entry.converted(self._convert_items)

    def nomad_var_exists(self, path: str) -> Any:
        """Return whether a variable exists."""
        if not path:
            return False
        entry = self._variable_entry(path)
        return PENDING if entry is None else entry.view.data is not None

    def nomad_var_list(self, prefix: str = "", *, safe: bool = False) -> Any:
        """Return the metadata of the Nomad variables whose paths begin with ``prefix``.

        If ``safe`` is true, the template is not written until at least one such
        variable exists.
        """
        parts = _parse("nomadVarList", prefix)
        entry = self._nomad_entry(
            "nomadVarList", "/v1/vars", parts, prefix=parts["name"]
        )
        if entry is None:
            return PENDING
        records = entry.converted(variable_list)
        return self._absent(entry) if safe and not records else records

    def nomad_var_list_safe(self, prefix: str = "") -> Any:
        """Return the metadata of the Nomad variables whose paths begin with ``prefix``.

        The template is not written until at least one variable matches.
        """
        return self.nomad_var_list(prefix, safe=True)

    def _variable_entry(self, path: str) -> Entry | None:
        parts = _parse("nomadVar", path)
        endpoint = "/".join(["/v1/var", *filter(None, parts["name"].split("/"))])
        return self._nomad_entry("nomadVar", endpoint, parts)

    def _nomad_entry(
        self, function: str, endpoint: str, parts: Mapping[str, str], **params: str
    ) -> Entry | None:
        """Start or reuse the query for a call to a Nomad template function.

        ``function`` is the function's name, ``endpoint`` is the URL path in Nomad's
        API, and ``parts`` holds the name, namespace and region from the call's
        argument. Returns the object that tracks the query and its result, or ``None``
        if no result has arrived yet.
        """
        scope = {key: parts[key] for key in ("namespace", "region") if parts.get(key)}
        words = [function, parts.get("name"), *(f"({k} {v})" for k, v in scope.items())]
        query = NomadQuery(
            f"nomad:{' '.join(filter(None, words))}",
            tuple((key, value) for key, value in (scope | params).items() if value),
            blocking=False,  # It takes none of the connections to Consul.
            endpoint=endpoint,
        )
        entry = self._source.entry(query)
        if not self._is_ready(entry):
            return None
        if isinstance(entry.view.data, Exception):
            raise SourceError(str(entry.view.data))
        return entry


def _parse(function: str, argument: object) -> dict[str, str]:
    form, pattern = _SYNTAX[function]
    match = isinstance(argument, str) and re.fullmatch(pattern, argument, re.ASCII)
    if not match:
        raise NomadCallError(f"{function}: expected an argument of the form {form}")
    return match.groupdict("")


def _choice(count: object, key: object) -> str:
    """Return ``COUNT|KEY``, the value for the ``choose`` parameter of Nomad's API.

    The parameter makes Nomad select ``count`` instances of the service by hashing
    ``key``.
    """
    if not re.fullmatch(r"[1-9][0-9]{0,8}", str(count)):
        raise NomadCallError("nomadService: COUNT must be a positive integer")
    if not (isinstance(key, str) and key) or "|" in key:
        raise NomadCallError('nomadService: KEY must be a non-empty string without "|"')
    return f"{count}|{key}"
