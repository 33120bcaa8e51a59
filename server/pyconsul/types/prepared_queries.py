"""Prepared query records and their RPC messages."""

from __future__ import annotations

from typing import Annotated

import msgspec

from pyconsul.types.field_table import Trait
from pyconsul.types.messages import NO_SOURCE, QueryOptions, QuerySource, WriteOptions
from pyconsul.types.records import CheckServiceNode, Record
from pyconsul_support.redaction import SecretStr, hide_secrets


class QueryTemplate(Record, frozen=True, kw_only=True):
    """Template settings that let one prepared query match many names."""

    type: str = ""
    regexp: str = ""
    remove_empty_tags: bool = False


class QueryFailoverTarget(Record, frozen=True, kw_only=True):
    """A datacenter or cluster peer to which a prepared query fails over."""

    peer: str = ""
    datacenter: str = ""


class QueryFailover(Record, frozen=True, kw_only=True):
    """The datacenters to try when the local one has no healthy instance."""

    nearest_n: int = 0
    datacenters: list[str] | None = None
    targets: Annotated[list[QueryFailoverTarget] | None, Trait.NEWER] = None


class ServiceQuery(Record, frozen=True, kw_only=True):
    """The service and the filters that a prepared query selects instances by."""

    service: str = ""
    failover: QueryFailover = QueryFailover()
    only_passing: bool = False
    ignore_check_ids: list[str] | None = msgspec.field(
        name="IgnoreCheckIDs", default=None
    )
    near: str = ""
    tags: list[str] | None = None
    node_meta: dict[str, str] | None = None
    service_meta: dict[str, str] | None = None
    connect: bool = False
    peer: Annotated[str, Trait.NEWER] = ""
    """The peer whose imported instances the query selects."""
    sameness_group: Annotated[str, Trait.NEWER] = ""
    """The group whose first member with matching instances the query selects."""


class QueryDns(Record, frozen=True, kw_only=True):
    """A prepared query's DNS settings; ``ttl`` is a duration string."""

    ttl: str = msgspec.field(name="TTL", default="")


@hide_secrets
class PreparedQuery(Record, frozen=True, kw_only=True):
    """The stored definition of a prepared query."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    session: str = ""
    token: SecretStr = ""
    template: QueryTemplate = QueryTemplate()
    service: ServiceQuery = ServiceQuery()
    dns: QueryDns = msgspec.field(name="DNS", default=QueryDns())
    create_index: int = 0
    modify_index: int = 0


class PreparedQueryRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``PreparedQuery.Apply``, to create, update or delete a query."""

    op: str = ""
    query: PreparedQuery = PreparedQuery()


class PreparedQuerySpecificRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``PreparedQuery.Get``."""

    query_id: str = msgspec.field(name="QueryID", default="")


class PreparedQueryExecuteRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``PreparedQuery.Execute`` and ``PreparedQuery.Explain``.

    The ``source`` field holds the client's address and the request's ``?near``
    parameter, which sorts the results by round-trip time. That parameter is a node
    name, ``_agent``, ``_ip`` or empty. The ``agent`` field identifies the agent that
    received the request.
    """

    query_id_or_name: str = msgspec.field(name="QueryIDOrName", default="")
    limit: int = 0
    connect: bool = False
    source: QuerySource = NO_SOURCE
    agent: QuerySource = NO_SOURCE
    weighted: bool = False
    """Whether the random order follows the instances' weights. Consul ignores it."""


class PreparedQueryExecuteRemoteRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``PreparedQuery.ExecuteRemote``, which is sent during failover.

    It carries the whole query, with any template already rendered.
    """

    query: PreparedQuery = PreparedQuery()
    limit: int = 0
    connect: bool = False


class QueryResult(Record, frozen=True, kw_only=True):
    """The service instances that a prepared query returned, and their origin."""

    service: str
    nodes: list[CheckServiceNode]
    dns: QueryDns
    datacenter: str
    """The datacenter of the instances, which is empty if they come from a peer."""
    failovers: int = 0
    peer_name: str = ""
