"""The ``-record`` flag, which saves the data that a render used as a ``-data`` file.

Keys, services and nodes go into the sections that are easy to edit. The file is then
read back, and each query that gets a different result is added to ``responses``.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any, cast

import msgspec

from pyconsul_client.queries import Kind, Query
from pyconsul_client.records import CatalogNode, KVPair, ServiceEntry
from pyconsul_support.system.atomic_files import replace_file
from pyconsul_template.data.extra_lookups import KIND_WITH_KEY
from pyconsul_template.data.from_file import FileData, parse_data
from pyconsul_template.data.lookups import AGENT_SELF, BadLookupError
from pyconsul_template.data.nomad_lookups import NomadQuery
from pyconsul_template.data.responses import encode_response, response_names
from pyconsul_template.data.source import SCHEMES, Entry, is_consul, redact_url, text_of
from pyconsul_template.data.vault_lookups import VaultQuery
from pyconsul_template.errors import RunError

REDACTED = "REDACTED"
_PLAIN_PARAMS = frozenset(("recurse", "passing", "tag"))
"""The parameters of the queries that the editable sections can answer."""


def record(path: Path, entries: Iterable[Entry], *, has_secrets: bool) -> None:
    """Write the results of ``entries`` to a private file; raises ``RunError``."""
    try:
        replace_file(
            path, recording(entries, has_secrets=has_secrets).encode(), mode=0o600
        )
    except OSError as error:
        raise RunError(f"-record: cannot write {path}: {error.strerror}") from error


def recording(entries: Iterable[Entry], *, has_secrets: bool) -> str:
    """Return the text of a ``-data`` file that gives the same results."""
    ready = [
        e for e in entries if e.view.ready and not isinstance(e.view.data, Exception)
    ]
    ready.sort(key=lambda entry: response_names(entry.query))
    sections = _Sections()
    for entry in ready:
        if entry.view.data and _PLAIN_PARAMS.issuperset(dict(entry.query.params)):
            sections.add(entry)
    document = sections.document()
    replay = parse_data(json.dumps(document), "-record")
    for entry in ready:
        if _is_replayed(entry, replay):
            continue
        query = entry.query
        response = encode_response(query, entry.view.data)
        if query == AGENT_SELF and not entry.converters:
            response = {"Config": {"NodeName": response["Config"]["NodeName"]}}
        if not has_secrets:
            response = _without_secrets(query, response)
        # A weak password in the arguments could be guessed from their digest.
        hides_digest = isinstance(query, VaultQuery) and not has_secrets
        name = response_names(query)[-1 if hides_digest else 0]
        document.setdefault("responses", {})[name] = response
    return json.dumps(document, indent=2) + "\n"


class _Sections:
    def __init__(self) -> None:
        self._kv: dict[str, str] = {}
        self._kv_metadata: dict[str, Any] = {}
        self._services: dict[str, dict[tuple[str, str], Any]] = {}
        self._nodes: dict[str, Any] = {}
        self._datacenters: list[str] = []

    def add(self, entry: Entry) -> None:
        kind, data = entry.query.kind, entry.view.data
        if kind in (Kind.KV_PAIR, Kind.KV_PAIRS):
            for pair in data if kind is Kind.KV_PAIRS else [data]:
                self._add_pair(pair, has_metadata=bool(entry.converters - {text_of}))
        elif entry.query.path.startswith("/v1/health/service/"):
            for instance in data:
                self._add_instance(instance)
        elif kind is Kind.NODES:
            for node in data:
                self._add_node(node)
        elif kind is Kind.DATACENTERS:
            self._datacenters = data

    def _add_pair(self, pair: KVPair, *, has_metadata: bool) -> None:
        self._kv[pair.key] = text_of(pair)
        if has_metadata:
            self._kv_metadata[pair.key] = _fields(
                pair, "flags session create_index modify_index lock_index"
            )

    def _add_node(self, node: CatalogNode) -> None:
        self._nodes[node.node] = _fields(
            node, "address id datacenter meta tagged_addresses"
        )

    def _add_instance(self, instance: ServiceEntry) -> None:
        node, service = instance.node, instance.service
        self._add_node(node)
        self._services.setdefault(service.service, {})[node.node, service.id] = {
            "node": node.node,
            **_fields(service, "id address port tags meta weights tagged_addresses"),
            **_fields(instance, "status"),
            "checks": msgspec.to_builtins(instance.checks or []),
        }

    def document(self) -> dict[str, Any]:
        sections = {
            "kv": self._kv,
            "services": {name: [*own.values()] for name, own in self._services.items()},
            "nodes": self._nodes,
            "datacenters": self._datacenters,
            "kv_metadata": self._kv_metadata,
        }
        return {name: section for name, section in sections.items() if section}


def _fields(value: object, names: str) -> dict[str, Any]:
    return {name: msgspec.to_builtins(getattr(value, name)) for name in names.split()}


def _is_replayed(entry: Entry, replay: FileData) -> bool:
    """Return whether templates get the same values from ``replay`` as from a query."""
    if not is_consul(entry.query) or entry.query.kind is Kind.JSON:
        return False
    try:
        data = replay.get(entry.query).data
    except BadLookupError:
        return False
    if data is None or entry.view.data is None:
        return data is entry.view.data
    return all(
        convert(data) == entry.converted(convert) for convert in entry.converters
    )


def _without_secrets(query: Query, response: Any) -> Any:
    """Replace secret values, and keep their names so that templates still render."""
    if query.path.startswith(SCHEMES):
        # Data that needs credentials is treated as secret.
        return response if redact_url(query.path) == query.path else _redacted(response)
    if query.path == f"/v1/config/{KIND_WITH_KEY}":
        return [entry | {"PrivateKey": REDACTED} for entry in response or ()]
    if not isinstance(response, dict):
        return response
    fields = cast("dict[str, Any]", response)
    if isinstance(query, VaultQuery) and query.request.operation != "list":
        if isinstance(fields["data"], str):
            fields["data"] = json.loads(fields["data"])
        return _redacted(fields)
    secret = "Items" if isinstance(query, NomadQuery) else "PrivateKeyPEM"
    return {
        k: _redacted(value) if k == secret else value for k, value in fields.items()
    }


def _redacted(value: object) -> object:
    if isinstance(value, dict):
        return {k: _redacted(v) for k, v in cast("dict[str, object]", value).items()}
    if isinstance(value, list):
        return [*map(_redacted, cast("list[object]", value))]
    if isinstance(value, str):
        return value and REDACTED
    return value if isinstance(value, bool | None) else 0
