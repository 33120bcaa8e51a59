"""The ``-data`` file, which supplies data in place of Consul, Vault and Nomad."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import msgspec

from pyconsul_client.errors import ProtocolError
from pyconsul_client.queries import Kind, Query
from pyconsul_client.records import (
    AgentService,
    CatalogNode,
    HealthCheck,
    KVPair,
    NodeServices,
    ServiceAddress,
    ServiceEntry,
    Weights,
)
from pyconsul_support.formats.kv_maps import (
    SourceScalar,
    flatten_keys,
    plain,
    source_scalar,
)
from pyconsul_support.formats.yaml_load import YamlError, parse_yaml
from pyconsul_support.system.text_file import read_text
from pyconsul_template.data.file_sections import NomadData, secret_result
from pyconsul_template.data.lookups import BadLookupError
from pyconsul_template.data.nomad_lookups import NomadQuery
from pyconsul_template.data.responses import decode_response, response_names
from pyconsul_template.data.source import QueryResult, StoredResult
from pyconsul_template.data.vault_lookups import VaultQuery
from pyconsul_template.errors import ConfigError

NODE = "node"
"""The default node name for instances, if the file defines no ``nodes``."""
FILE_BYTES_MAX = 1024**3
"""A recording has all of a template's data, so it can far exceed a configuration."""
_NOT_TEXT = re.compile(
    r"/(kv_metadata|responses"
    r"|(nomad/)?services/[^/]*/(port|weights|tagged_addresses|checks))"
)
"""Matches the fields in which a number is a number. Elsewhere it keeps its spelling."""
_JSON_NUMBER = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d+)?")


class _Node(msgspec.Struct, forbid_unknown_fields=True):
    address: str = ""
    id: str = ""
    datacenter: str | None = None
    meta: dict[str, str] | None = {}
    tagged_addresses: dict[str, str] | None = None


class _Instance(msgspec.Struct, forbid_unknown_fields=True):
    id: str = ""
    node: str = ""
    address: str = ""
    port: int = 0
    tags: list[str] | None = []
    meta: dict[str, str] | None = {}
    status: str = ""
    weights: Weights | None = None
    tagged_addresses: dict[str, ServiceAddress] | None = None
    checks: list[HealthCheck] | None = None


class _KeyMetadata(msgspec.Struct, forbid_unknown_fields=True):
    flags: int = 0
    session: str = ""
    create_index: int = 1
    modify_index: int = 1
    lock_index: int = 0


class _ExportedKey(msgspec.Struct):
    key: str
    flags: int = 0
    value: bytes | None = None


class _DataFile(msgspec.Struct, forbid_unknown_fields=True):
    kv_metadata: dict[str, _KeyMetadata] = {}
    responses: dict[str, Any] = {}
    services: dict[str, list[_Instance]] = {}
    nodes: dict[str, _Node | None] = {}
    datacenters: tuple[str, ...] = ("dc1",)
    secrets: dict[str, dict[str, Any]] = {}
    nomad: NomadData = NomadData()


def load_data_file(path: Path) -> FileData:
    """Load a data file; raise ``ConfigError`` if it is invalid."""
    return parse_data(read_text(path, FILE_BYTES_MAX), str(path))


def parse_data(text: str, path: str) -> FileData:
    """Parse the text of the data file ``path``; raises ``ConfigError``."""
    try:
        if text.lstrip().startswith(("{", "[")):
            data = json.loads(text, parse_int=_number(int), parse_float=_number(float))
        else:
            data = parse_yaml(text, source_scalar)
    except (YamlError, ValueError, RecursionError) as error:
        raise ConfigError(f"{path}: {error}") from error
    kv: object = None
    if isinstance(data, list):
        kv, data = cast("object", data), {}
    elif isinstance(data, dict):
        kv = cast("dict[str, object]", data).pop("kv", None)
    try:
        given = msgspec.convert(_spelled(cast("object", data), ""), _DataFile)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{path}: {error}") from error
    if kv is None or isinstance(kv, dict):
        return FileData(given, dict(flatten_keys(cast("object", kv or {}))))
    try:
        exported = msgspec.convert(plain(kv), list[_ExportedKey])
    except msgspec.ValidationError as error:
        expected = "expected keys with values, or the output of kv export"
        raise ConfigError(f"{path}: kv: {expected}: {error}") from error
    for pair in exported:
        given.kv_metadata.setdefault(pair.key, _KeyMetadata(flags=pair.flags))
    return FileData(given, {pair.key: pair.value or b"" for pair in exported})


def _spelled(value: object, where: str) -> object:
    """Replace the scalars at the field ``where`` and below it with their text."""
    if _NOT_TEXT.fullmatch(where):
        return plain(value)
    if isinstance(value, dict):
        items = cast("dict[str, object]", value).items()
        return {k: _spelled(v, f"{where}/{k.replace('/', '')}") for k, v in items}
    if isinstance(value, list):
        return [_spelled(item, where) for item in cast("list[object]", value)]
    is_json = where.startswith("/secrets/")
    if isinstance(value, bool) and not is_json:
        return str(value).lower()
    if not isinstance(value, SourceScalar):
        return value
    if is_json and _JSON_NUMBER.fullmatch(value.text):
        return msgspec.Raw(value.text.encode())
    return value.value if is_json and isinstance(value.value, bool) else value.text


def _number(read: Callable[[str], object]) -> Callable[[str], SourceScalar]:
    return lambda word: SourceScalar(word, read(word))


class FileData:
    """Serves queries from a data file, with the same data for every datacenter."""

    def __init__(self, given: _DataFile, kv: dict[str, bytes]) -> None:
        """Build an in-memory catalog and KV store from the parsed ``-data`` file
        ``given``.

        ``kv`` maps each full KV key to its value.
        """
        self._secrets = {path.strip("/"): data for path, data in given.secrets.items()}
        self._nomad = given.nomad
        self._responses = given.responses
        self._datacenters = given.datacenters
        self._pairs = {
            key: KVPair(
                key=key,
                value=value or None,
                **msgspec.structs.asdict(given.kv_metadata.get(key, _KeyMetadata())),
            )
            for key, value in sorted(kv.items())
        }
        self._own = next(iter(given.nodes), NODE)
        found = (item for group in given.services.values() for item in group)
        named = dict.fromkeys(item.node or self._own for item in found)
        nodes = {**named, **given.nodes}
        self._nodes = {name: self._node(name, node) for name, node in nodes.items()}
        self._services = {
            name: list(self._entries(name, group))
            for name, group in given.services.items()
        }

    def _node(self, name: str, given: _Node | None) -> CatalogNode:
        given = given or _Node()
        return CatalogNode(
            id=given.id,
            node=name,
            address=given.address or "127.0.0.1",
            datacenter=next(iter(self._datacenters), "")
            if given.datacenter is None
            else given.datacenter,
            tagged_addresses=given.tagged_addresses,
            meta=given.meta,
        )

    def _entries(self, name: str, group: list[_Instance]) -> Iterator[ServiceEntry]:
        # As in a cluster, the default ID is the name, and is unique only on its node.
        nodes = {given.node or self._own for given in group if given.id == name}
        for number, given in enumerate(group, 1):
            node = given.node or self._own
            default = f"{name}-{number}" if node in nodes else name
            nodes.add(node)
            yield self._entry(name, given.id or default, given)

    def _entry(self, name: str, service_id: str, given: _Instance) -> ServiceEntry:
        node = self._nodes[given.node or self._own]
        service = AgentService(
            id=service_id,
            service=name,
            address=given.address,
            port=given.port,
            tags=given.tags,
            meta=given.meta,
            weights=given.weights,
            tagged_addresses=given.tagged_addresses,
        )
        if given.checks is not None:
            entry = ServiceEntry(node=node, service=service, checks=given.checks)
            if given.status in ("", entry.status):  # An edited status takes precedence.
                return entry
        check = HealthCheck(
            node=node.node,
            check_id=f"service:{service.id}",
            name=f"Service '{name}' check",
            status=given.status or "passing",
            service_id=service.id,
            service_name=name,
            service_tags=given.tags,
        )
        return ServiceEntry(node=node, service=service, checks=[check])

    def get(self, query: Query) -> QueryResult:
        """Return the result of a query."""
        return StoredResult(self._resolve(query), ready=True, index=1)

    def keep(self, queries: set[Query]) -> None:
        """Do nothing, because static data has no running queries to stop."""

    def has_response(self, query: Query) -> bool:
        """Return whether the ``responses`` section has the result of a query."""
        return any(name in self._responses for name in response_names(query))

    def _resolve(self, query: Query) -> Any:
        for name in filter(self._responses.__contains__, response_names(query)):
            try:
                return decode_response(query, self._responses[name])
            except (ProtocolError, msgspec.MsgspecError) as error:
                raise BadLookupError(f"-data: responses: {name}: {error}") from error
        if isinstance(query, VaultQuery):
            return secret_result(self._secrets, query.request)
        if isinstance(query, NomadQuery):
            return self._nomad.result(query)
        name = query.path.removeprefix("/v1/").partition("/")[2]
        match query.kind:
            case Kind.KV_PAIR:
                return self._pairs.get(name)
            case Kind.KV_PAIRS:
                below = (p for key, p in self._pairs.items() if key.startswith(name))
                return list(below) or None
            case Kind.SERVICE:
                return list(self._instances(name.partition("/")[2], dict(query.params)))
            case Kind.SERVICES:
                tags = {
                    name: {tag for item in group for tag in item.service.tags or ()}
                    for name, group in self._services.items()
                }
                return {name: sorted(tag_set) for name, tag_set in tags.items()}
            case Kind.NODES:
                return list(self._nodes.values())
            case Kind.NODE:
                return self._one_node(name.partition("/")[2])
            case Kind.DATACENTERS:
                return list(self._datacenters)
            case Kind.CHECKS:
                by, _, wanted = name.partition("/")
                return [
                    check
                    for entries in self._services.values()
                    for entry in entries
                    for check in entry.checks or ()
                    if wanted == (check.status if by == "state" else check.service_name)
                    or (by, wanted) == ("state", "any")
                ]
            case _:
                if query.path == "/v1/agent/self":
                    return {"Config": {"NodeName": self._own}}
                return None

    def _instances(
        self, name: str, query_params: dict[str, str]
    ) -> Iterator[ServiceEntry]:
        if "filter" in query_params:
            raise BadLookupError(
                "service: filter needs an agent and does not work with -data, "
                "unless -record has saved its result"
            )
        for item in self._services.get(name, ()):
            has_tag = "tag" not in query_params or query_params["tag"] in (
                item.service.tags or ()
            )
            if has_tag and ("passing" not in query_params or item.status == "passing"):
                yield item

    def _one_node(self, name: str) -> NodeServices | None:
        if name not in self._nodes:
            return None
        services = {
            item.service.id: item.service
            for group in self._services.values()
            for item in group
            if item.node.node == name
        }
        return NodeServices(node=self._nodes[name], services=services)
