"""Template functions that read the service mesh, prepared queries, events and more.

Most of them return the agent's JSON response with its original field names.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import msgspec

from pyconsul_client.queries import Query
from pyconsul_client.records import ServiceEntry
from pyconsul_support.formats.durations import parse_seconds
from pyconsul_template.data.lookups import (
    AGENT_SELF,
    BadLookupError,
    is_nameless,
)
from pyconsul_template.data.nomad_lookups import NomadLookups
from pyconsul_template.data.pending import PENDING
from pyconsul_template.data.records import Instance
from pyconsul_template.data.source import as_given, instances, or_empty_list
from pyconsul_template.data.vault_lookups import VaultLookups

KIND_WITH_KEY = "inline-certificate"
"""The kind of config entry that has a private key."""


def _roots(data: Any) -> list[Any]:
    """Return the CA roots with the field names that consul-template uses."""
    roots = cast("list[dict[str, Any]]", data["Roots"] or [] if data else [])
    return [root | {"RootCertPEM": root.get("RootCert", "")} for root in roots]


def _completed(data: Any, key: str, **defaults: Any) -> list[dict[str, Any]]:
    """Fill in missing fields in a list of JSON objects, and return the list sorted.

    ``data`` is the list, or ``None`` for an empty list. ``key`` names the field to
    sort by. The keyword arguments give the default value of each field.
    """
    items: list[dict[str, Any]] = data or []
    return sorted((defaults | item for item in items), key=lambda item: item[key])


def _partitions(data: Any) -> list[dict[str, Any]]:
    return _completed(data or [{"Name": "default"}], "Name", Description="")


def _exported(data: Any) -> list[dict[str, Any]]:
    services = _completed(data, "Service", Partition="", Namespace="", Consumers=None)
    for service in services:
        given: dict[str, Any] = service["Consumers"] or {}
        service["Consumers"] = {k: given.get(k) or [] for k in ("Peers", "Partitions")}
    return services


def _imported(data: Any) -> list[dict[str, Any]]:
    items: Any = data["ImportedServices"] if hasattr(data, "keys") else data
    return _completed(items, "Service", Namespace="", SourcePartition="", SourcePeer="")


def _peerings(data: Any) -> list[dict[str, Any]]:
    return _completed(
        data, "Name", Meta={}, PeerID="", PeerServerName="", PeerServerAddresses=[]
    )


def _first(data: Any) -> Any:
    """Return the first element of a list, or ``None`` if it is empty."""
    return data[0] if data else None


def _query_instances(data: Any) -> list[Instance]:
    """Return the instances in a prepared query's result, in their original order."""
    nodes: Any = data["Nodes"] if data else None
    return instances(msgspec.convert(nodes or [], list[ServiceEntry]))


class AllLookups(VaultLookups, NomadLookups):
    """All the template functions that read data from Consul, Vault, Nomad or a URL."""

    def connect(
        self,
        name: str,
        *filters: str,
        tag: str | None = None,
        dc: str = "",
        near: str = "",
        status: str = "",
        filter: str = "",
        peer: str = "",
    ) -> Any:
        """Return the mesh-capable instances of a service."""
        if is_nameless(name):
            return []
        status = status or ",".join(filters)
        if peer:
            name = f"{name}?peer={peer}"
        use = self._service_use(name, tag, dc, near, status, filter, by_mesh=True)
        data = self._read(use.entry, use.convert)
        if data is PENDING:
            return data
        return [instance for instance in data if instance.status in use.statuses]

    def ca_roots(self) -> Any:
        """Return the mesh's root certificates."""
        return self._fetch(Query("/v1/agent/connect/ca/roots"), _roots)

    def ca_leaf(self, service: str) -> Any:
        """Return a service's leaf certificate (``CertPEM`` and ``PrivateKeyPEM``)."""
        self.reads_secrets = True
        if not service:
            return None
        return self._fetch(Query(f"/v1/agent/connect/ca/leaf/{service}"), or_empty_list)

    def peerings(self, *_where: str) -> Any:
        """Return the cluster peerings."""
        return self._fetch(Query("/v1/peerings", blocking=False), _peerings)

    def partitions(self) -> Any:
        """Return the admin partitions, sorted by name."""
        return self._read_path("/v1/partitions", _partitions, "", is_polled=True)

    def exported_services(self, partition: str = "") -> Any:
        """Return the services that a partition exports, with their consumers."""
        return self._read_partition("/v1/exported-services", _exported, partition)

    def imported_services(self, partition: str = "") -> Any:
        """Return the services that a partition imports, with their sources."""
        return self._read_partition("/v1/imported-services", _imported, partition)

    def _read_partition(
        self, path: str, convert: Callable[[Any], Any], partition: str
    ) -> Any:
        given = (("partition", "" if partition == "default" else partition),)
        return self._read_path(path, convert, "", given, is_polled=True)

    def query(self, name: str, *, dc: str = "", near: str = "", limit: int = 0) -> Any:
        """Return the instances that a prepared query finds, in the order of its result.

        Prepared queries cannot block, so the query is polled.
        """
        if not name:
            return []
        given = (("near", near), ("limit", str(limit or "")))
        return self._read_path(
            f"/v1/query/{name}/execute", _query_instances, dc, given, True
        )

    def intentions(self) -> Any:
        """Return all intentions."""
        return self._fetch(Query("/v1/connect/intentions"), or_empty_list)

    def intention(self, source: str, destination: str) -> Any:
        """Return the intention from ``source`` to ``destination``, or ``None``."""
        data = self.intentions()
        if data is PENDING:
            return data
        names = source, destination
        same = (i for i in data if (i["SourceName"], i["DestinationName"]) == names)
        return next((i for i in same if not i.get("SourcePeer")), None)

    def health_state(self, state: str, *, dc: str = "", peer: str = "") -> Any:
        """Return the health checks in a state, such as ``critical`` or ``any``."""
        return self.checks(state=state, dc=dc, peer=peer)

    def event(self, name: str | None = None) -> Any:
        """Return the recent user events, oldest first, optionally filtered by name."""
        if name is not None and not name:
            return []
        return self._fetch(self._queries.events(name or ""), or_empty_list)

    def session(self, session_id: str, *, dc: str = "") -> Any:
        """Return a session, or ``None`` if it does not exist."""
        if not session_id:
            return None
        return self._read_path(f"/v1/session/info/{session_id}", _first, dc)

    def coordinate(self, node: str | None = None, *, dc: str = "") -> Any:
        """Return the network coordinates of ``node``, one for each network segment.

        Without ``node``, the coordinates of all nodes are returned.
        """
        if node is not None and not node:
            return []
        path = f"/v1/coordinate/node/{node}" if node else "/v1/coordinate/nodes"
        return self._read_path(path, or_empty_list, dc)

    def agent_self(self) -> Any:
        """Return the local agent's ``/v1/agent/self`` data, which is polled."""
        return self._fetch(AGENT_SELF, or_empty_list)

    def config_entry(self, kind: str, name: str, *, dc: str = "") -> Any:
        """Return the config entry with this kind and name, or ``None`` if missing."""
        data = self.config_entries(kind, dc=dc)
        if data is PENDING:
            return data
        return next((entry for entry in data if entry.get("Name") == name), None)

    def config_entries(self, kind: str, *, dc: str = "") -> Any:
        """Return the config entries of a kind."""
        if not kind:
            return []
        self.reads_secrets |= kind == KIND_WITH_KEY
        return self._read_path(f"/v1/config/{kind}", or_empty_list, dc)

    def http_json(self, url: str, interval: str | float = "30s") -> Any:
        """Return the JSON document at a URL, polled every ``interval``.

        ``interval`` is a Go duration or a number of seconds, and is at least 1 second.
        """
        if not url:
            return None
        from pyconsul_template.data.http_json import INTERVAL, check_url

        if reason := check_url(url):
            raise BadLookupError(f"http_json: {url!r} {reason}")
        seconds = parse_seconds(interval) if isinstance(interval, str) else interval
        given = ((INTERVAL, str(max(float(seconds), 1.0))),)
        query = Query(url, given, blocking=False)
        return self._fetch(query, as_given)

    def _read_path(
        self,
        path: str,
        convert: Callable[[Any], Any],
        dc: str,
        given: tuple[tuple[str, str], ...] = (),
        is_polled: bool = False,
    ) -> Any:
        params = tuple((k, v) for k, v in (("dc", dc), *given) if v)
        return self._fetch(Query(path, params, blocking=not is_polled), convert)
