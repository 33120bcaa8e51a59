"""Resolution of DNS queries against the catalog."""

from __future__ import annotations

import random
import re
import sys
from asyncio import Future
from collections.abc import Callable
from ipaddress import IPv4Address, IPv6Address
from typing import Any

from msgspec.structs import replace

from pyconsul.calls.query_cache import QueryCache
from pyconsul.dns import codec
from pyconsul.dns.alt_domain import move_to_domain
from pyconsul.dns.codec import Answer, Query, Record, SoaData
from pyconsul.dns.external_names import resolve_external
from pyconsul.dns.names import (
    Lookup,
    is_partial_name,
    parse_address,
    parse_name,
    parse_reverse,
    strip_domain,
)
from pyconsul.dns.options import DnsOptions
from pyconsul.dns.records import (
    address_record,
    is_wanted,
    meta_records,
    node_name,
    replace_ttl,
)
from pyconsul.dns.recursor import Recursor
from pyconsul.dns.result import CHAIN_RECORDS_MAX, Resolved
from pyconsul.dns.service_records import (
    address_records,
    address_weights,
    at_port,
    has_tag_suffix,
    ip_versions,
    service_records,
    srv_weights,
    translate_addresses,
    usable,
)
from pyconsul.lib.ip_addresses import canonical_address
from pyconsul.types.durations import SECOND, DurationError, parse_duration
from pyconsul.types.errors import (
    INVALID_GROUP,
    BadRequestError,
    ConsulError,
    NoPathToDatacenterError,
    PermissionDeniedError,
)
from pyconsul.types.messages import (
    ONLY_PASSING,
    Caller,
    DCSpecificRequest,
    NodeSpecificRequest,
    QuerySource,
    Row,
    ServiceSpecificRequest,
)
from pyconsul.types.prepared_queries import PreparedQueryExecuteRequest, QueryResult
from pyconsul.types.records import (
    CheckServiceNode,
    NodeServices,
    ServiceInstance,
)
from pyconsul.types.tagged_addresses import lan_node, wan_node

NAME_SERVERS_MAX = 3
CNAME_DEPTH_MAX = 3
CACHED_METHODS = frozenset(("Health.ServiceNodes", "Catalog.NodeServices"))
"""The RPC methods whose results are cached if ``dns_config.use_cache`` is set.

Nearly all DNS lookups use one of these methods.
"""

_HEX_PAIRS = re.compile("(?:[0-9a-f]{2})+")


class Resolver:
    """Resolves queries for the Consul domains through RPC calls."""

    def __init__(
        self,
        caller: Caller,
        options: DnsOptions,
        recursor: Recursor,
        unix_time: Callable[[], float],
        followed: QueryCache | None = None,
    ) -> None:
        self._query_cache = followed
        self._caller = caller
        self._options = options
        self._read_options: dict[str, Any] = {
            "token": options.token,
            "allow_stale": options.allow_stale,
        }
        self._recursor = recursor
        self._unix_time = unix_time
        # One domain can be a suffix of the other, so try the longer domain first.
        domains = filter(None, (options.domain, options.alt_domain))
        self._domains = sorted(domains, key=len, reverse=True)

    def zone_of(self, name: str) -> str | None:
        """Return the labels of ``name`` before the Consul domain.

        Returns ``None`` if the name is under neither the domain nor the alternative
        domain.
        """
        domain = self._domain_of(name)
        return None if domain is None else strip_domain(name, domain)

    def _domain_of(self, name: str) -> str | None:
        inside = (
            zone for zone in self._domains if strip_domain(name, zone) is not None
        )
        return next(inside, None)

    async def resolve(self, query: Query, client: str = "") -> Resolved | None:
        """Resolve a DNS query; return ``None`` if it must be forwarded to a recursor.

        ``client`` is the IP address of the query's sender. If the query has an EDNS
        client subnet option, that address is used instead.
        """
        name = query.name
        if query.qtype == codec.AXFR:
            return Resolved(Answer(codec.NOTIMP), None)
        try:
            if strip_domain(name, "arpa") is not None:
                return await self._resolve_arpa(name, query.qtype)
            prefix = self.zone_of(name)
            if prefix is None:
                return None
            if query.edns is not None:
                client = query.edns.client or client
            limit = CHAIN_RECORDS_MAX if query.edns is None else sys.maxsize
            resolve = self._resolve_zone
            if self._options.enable_qname_minimisation:
                resolve = self._resolve_minimised
            resolved = await resolve(prefix, name, query.qtype, 0, client, limit)
            alternative = self._options.alt_domain
            if alternative and self._domain_of(name) == alternative:
                move_to_domain(resolved.answer, self._options.domain, alternative)
            return resolved
        except NoPathToDatacenterError:
            resolved = self._negative_response(codec.NXDOMAIN)
            resolved.cells = None
            return resolved
        except ConsulError:
            return Resolved(Answer(codec.SERVFAIL, authoritative=False), None)

    # -- shared helpers

    async def _call(self, method: str, args: Any, resolved: Resolved) -> Any:
        if (
            self._query_cache is not None
            and method in CACHED_METHODS
            and args.allow_stale
        ):
            reply = await self._query_cache.read(
                method, args, self._options.cache_max_age_s or None
            )
            if not reply.cells:
                resolved.cells = None
        else:
            reply = self._caller.call(method, args)
        if isinstance(reply, Future):
            # The data can change before the cache subscribes, so do not cache.
            resolved.cells = None
            reply = await reply
        elif resolved.cells is not None:
            resolved.cells.extend(reply.cells)
        if not args.allow_stale:
            # Only the current leader may serve this read, so do not cache it.
            resolved.cells = None
        elif reply.last_contact_ms > self._options.max_stale_s * 1000:
            return await self._call(method, replace(args, allow_stale=False), resolved)
        resolved.contact_s = max(resolved.contact_s, reply.last_contact_ms / 1000)
        return reply.value

    def _soa(self) -> Record:
        o = self._options
        data = SoaData(
            f"ns.{o.domain}",
            f"hostmaster.{o.domain}",
            int(self._unix_time()),
            o.soa_refresh,
            o.soa_retry,
            o.soa_expire,
            o.soa_min_ttl,
        )
        return Record(o.domain, codec.SOA, o.soa_min_ttl, data)

    def _negative_response(
        self, rcode: int, resolved: Resolved | None = None
    ) -> Resolved:
        """Return a DNS response that has no answer records, only the zone's SOA record.

        ``rcode`` is NXDOMAIN if the name does not exist, or NOERROR if the name has no
        records of the requested type. If ``resolved`` is given, the response is stored
        in that object.
        """
        resolved = resolved or Resolved(Answer())
        resolved.answer = Answer(rcode, authority=[self._soa()])
        resolved.has_soa = True
        return resolved

    async def _resolve_zone(
        self,
        prefix: str,
        name: str,
        qtype: int,
        depth: int,
        client: str = "",
        chain_max: int = CHAIN_RECORDS_MAX,
    ) -> Resolved:
        if qtype in (codec.SOA, codec.NS):
            return await self._zone_records(qtype)
        lookup = parse_name(prefix, is_srv=qtype == codec.SRV)
        if lookup.kind == "node":
            return await self._node(lookup, qtype, depth)
        if lookup.kind in ("service", "connect", "ingress"):
            resolved = Resolved(Answer(), chain_max=chain_max)
            return await self._service(lookup, name, qtype, depth, resolved)
        if lookup.kind == "virtual":
            return await self._virtual_ip(lookup, qtype)
        if lookup.kind == "addr":
            return self._address(lookup.subject, qtype)
        if lookup.kind == "query":
            # Prepared queries are never cached, and their order is preserved.
            resolved = Resolved(Answer(ordered=True), None, chain_max=chain_max)
            return await self._query(lookup, name, qtype, depth, client, resolved)
        return self._negative_response(codec.NXDOMAIN)

    async def _resolve_minimised(
        self,
        prefix: str,
        name: str,
        qtype: int,
        depth: int,
        client: str = "",
        chain_max: int = CHAIN_RECORDS_MAX,
    ) -> Resolved:
        """Resolve a name, and return NXDOMAIN only if no longer name exists (RFC 8020).

        A resolver that minimises its queries (RFC 9156) asks for one label after the
        other, with the type A or NS, and stops at the first NXDOMAIN.
        """
        # Only the domain itself has SOA and NS records.
        asks_for_zone = bool(prefix) and qtype in (codec.SOA, codec.NS)
        is_partial = is_partial_name(prefix)
        try:
            resolved = await self._resolve_zone(
                prefix,
                name,
                codec.A if asks_for_zone else qtype,
                depth,
                client,
                chain_max,
            )
        except NoPathToDatacenterError:
            if not is_partial:
                raise
            return self._negative_response(codec.NOERROR, Resolved(Answer(), None))
        answer = resolved.answer
        if answer.rcode == codec.NXDOMAIN:
            lookup = parse_name(prefix, is_srv=qtype == codec.SRV)
            if is_partial or await self._has_longer_name(lookup, resolved):
                answer.rcode = codec.NOERROR
        elif asks_for_zone or not answer.answers:
            self._negative_response(codec.NOERROR, resolved)
        return resolved

    async def _has_longer_name(self, lookup: Lookup, resolved: Resolved) -> bool:
        """Return whether a tag, node or query with dots can end with the given name.

        These reads use the DNS token, so they find only names that DNS also serves.
        """
        if lookup.kind == "service" and lookup.tag:
            instances = await self._healthy(replace(lookup, tag=""), resolved)
            search = has_tag_suffix(instances, f".{lookup.tag}")
            return await resolved.await_sliced(search)
        if lookup.kind == "node":
            suffix = "".join(rf"\x{ord(char):02x}" for char in f".{lookup.subject}")
            args = DCSpecificRequest(
                filter=f"Node matches `(?i){suffix}$`",
                datacenter=lookup.datacenter,
                peer_name=lookup.peer,
                **self._read_options,
            )
            return bool(await self._call("Catalog.ListNodes", args, resolved))
        # A template can match any longer name, and DNS cannot list the queries.
        return lookup.kind == "query"

    async def _zone_records(self, qtype: int) -> Resolved:
        o = self._options
        resolved = Resolved(Answer())
        instances = await self._healthy(Lookup("service", "consul"), resolved)
        servers: list[Record] = []
        glue: list[Record] = []
        for instance in instances[:NAME_SERVERS_MAX]:
            target = node_name(instance.node, self._options)
            address = parse_address(instance.service.address or instance.node.address)
            if not codec.is_encodable(target) or address is None:
                continue
            servers.append(Record(o.domain, codec.NS, o.node_ttl, target))
            glue.append(address_record(target, address, o.node_ttl))
        resolved.answer.additional = glue
        if qtype == codec.SOA:
            resolved.answer.answers = [self._soa()]
            resolved.answer.authority = servers
            resolved.has_soa = True
        else:
            resolved.answer.answers = servers
        return resolved

    def _uses_wan(self, datacenter: str, peer: str) -> bool:
        """Return whether DNS responses use WAN addresses for a datacenter or peer.

        This is true for any other cluster if ``translate_wan_addrs`` is enabled.
        """
        o = self._options
        is_remote = bool(peer) or datacenter not in ("", o.datacenter)
        return o.translate_wan_addrs and is_remote

    # -- nodes

    async def _node(self, lookup: Lookup, qtype: int, depth: int) -> Resolved:
        o = self._options
        # The address comes first so that long TXT records cannot displace it.
        resolved = Resolved(Answer(ordered=True, belongs_together=True))
        wanted = (codec.A, codec.AAAA, codec.ANY, codec.TXT)
        if qtype not in wanted:
            return resolved
        args = NodeSpecificRequest(
            node=lookup.subject,
            datacenter=lookup.datacenter,
            peer_name=lookup.peer,
            **self._read_options,
        )
        services: NodeServices | None = await self._call(
            "Catalog.NodeServices", args, resolved
        )
        if services is None:
            return self._negative_response(codec.NXDOMAIN, resolved)
        answer = resolved.answer
        seen = wan_node if self._uses_wan(lookup.datacenter, lookup.peer) else lan_node
        node = seen(services.node, ip_versions(qtype))
        if qtype != codec.TXT:
            answer.answers = await self._target_records(
                None, node.address, qtype, o.node_ttl, depth, resolved
            )
        text = meta_records(None, services.node, o.node_ttl)
        if qtype in (codec.TXT, codec.ANY):
            answer.answers += text
        elif o.enable_additional_node_meta_txt:
            answer.additional = text
        return resolved

    async def _target_records(
        self,
        owner: str | None,
        target: str,
        qtype: int,
        ttl: int,
        depth: int,
        resolved: Resolved,
    ) -> list[Record]:
        """Return the DNS records that map the name ``owner`` to the address ``target``.

        If ``target`` is an IP address, the result is an A or AAAA record, provided that
        it matches the query type ``qtype``. If ``target`` is a host name, the result is
        a CNAME record, followed by the records that the host name resolves to.
        ``depth`` counts the CNAME records that were already followed, and ``resolved``
        is the response that is being built.
        """
        address = parse_address(target)
        if address is not None:
            record = address_record(owner, address, ttl)
            return [record] if is_wanted(record, qtype) else []
        host = codec.host_name(target)
        if not host:
            return []
        cname = Record(owner, codec.CNAME, ttl, host)
        return [cname, *await self._follow_cname(host, depth + 1, resolved)]

    async def _follow_cname(
        self, target: str, depth: int, resolved: Resolved
    ) -> list[Record]:
        """Resolve the host name that a CNAME record points to, and return its records.

        A name in the Consul domain is resolved from the catalog, and any other name
        through the recursors. ``depth`` is the length of the CNAME chain so far, and
        ``resolved`` is the response that is being built. Each returned record has an
        explicit name, because a record without one would get the name in the DNS
        question.
        """
        name = target.rstrip(".").lower()
        prefix = self.zone_of(name)
        if prefix is not None:
            if depth > CNAME_DEPTH_MAX:
                return []
            inner = await resolved.await_watching(
                self._resolve_zone(prefix, name, codec.ANY, depth)
            )
            resolved.contact_s = max(resolved.contact_s, inner.contact_s)
            if resolved.cells is not None and inner.cells is not None:
                resolved.cells.extend(inner.cells)
            else:
                resolved.cells = None
            return [
                Record(r.name or name, r.type, r.ttl, r.data)
                for r in inner.answer.answers
                if r.type != codec.TXT
            ]
        if not self._recursor:
            return []
        resolved.cells = None
        return await resolve_external(self._recursor, name)

    def _address(self, digits: str, qtype: int) -> Resolved:
        """Resolve a ``<hex>.addr`` name to the address that it encodes.

        The record is returned only if its type was requested. Clients query both A and
        AAAA for an SRV target, and BIND treats an A record in an AAAA response as an
        error.
        """
        size = len(digits) // 2
        if size not in (4, 16):
            return Resolved(Answer())
        if _HEX_PAIRS.fullmatch(digits) is None:
            return self._negative_response(codec.NXDOMAIN)
        value = int(digits, 16)
        address = IPv4Address(value) if size == 4 else IPv6Address(value)
        record = address_record(None, address, self._options.node_ttl)
        if not is_wanted(record, qtype):
            return self._negative_response(codec.NOERROR)
        return Resolved(Answer(answers=[record]))

    async def _virtual_ip(
        self, lookup: Lookup, qtype: int, if_missing: int = codec.NOERROR
    ) -> Resolved:
        """Resolve a name such as ``web.virtual.consul`` to the service's virtual IP.

        If the service has no virtual IP, the response has the code ``if_missing``.
        """
        o = self._options
        resolved = Resolved(Answer())
        args = ServiceSpecificRequest(
            service_name=lookup.subject,
            datacenter=lookup.datacenter,
            peer_name=lookup.peer,
            **self._read_options,
        )
        try:
            virtual_ip = await self._call("Catalog.VirtualIPForService", args, resolved)
        except NoPathToDatacenterError:
            # In ``web.virtual.NAME.consul``, the name can also be that of a peer.
            in_peer = Lookup("virtual", lookup.subject, peer=lookup.datacenter)
            if not in_peer.peer:
                raise
            resolved = await self._virtual_ip(in_peer, qtype, codec.NXDOMAIN)
            resolved.cells = None  # Such a datacenter can join at any time.
            return resolved
        except PermissionDeniedError:
            # As in other lookups, a service that the token cannot read does not exist.
            virtual_ip = ""
            resolved.cells = None
        address = parse_address(virtual_ip)
        record = None if address is None else address_record(None, address, o.node_ttl)
        if record is None or not is_wanted(record, qtype):
            rcode = if_missing if record is None else codec.NOERROR
            return self._negative_response(rcode, resolved)
        resolved.answer.answers = [record]
        return resolved

    # -- services

    async def _healthy(self, lookup: Lookup, to: Resolved) -> list[CheckServiceNode]:
        o = self._options
        args = ServiceSpecificRequest(
            service_name=lookup.subject,
            service_tags=[lookup.tag] if lookup.tag else None,
            tag_filter=bool(lookup.tag),
            connect=lookup.kind == "connect",
            ingress=lookup.kind == "ingress",
            datacenter=lookup.datacenter,
            peer_name=lookup.peer,
            **self._read_options,
            max_stale_duration=max(int(o.max_stale_s * SECOND), 1),
        )
        if lookup.sameness_group:
            args = replace(
                args,
                sameness_group=lookup.sameness_group,
                health_filter_type=ONLY_PASSING if o.only_passing else 0,
            )
        try:
            rows: list[Row] = await self._call("Health.ServiceNodes", args, to)
        except BadRequestError as error:
            if not str(error).startswith(INVALID_GROUP):
                raise
            to.cells = None  # Nothing would evict the cached NXDOMAIN.
            return []
        return await to.await_sliced(usable(rows, o.only_passing))

    async def _translate_addresses(
        self,
        instances: list[CheckServiceNode],
        datacenter: str,
        qtype: int,
        resolved: Resolved,
    ) -> list[CheckServiceNode]:
        # A query or sameness group chooses one peer, which only its result names.
        peer = instances[0].node.peer_name if instances else ""
        seen = translate_addresses(
            instances, ip_versions(qtype), is_far=self._uses_wan(datacenter, peer)
        )
        return await resolved.await_sliced(seen)

    async def _service(
        self, lookup: Lookup, name: str, qtype: int, depth: int, resolved: Resolved
    ) -> Resolved:
        instances = await self._healthy(lookup, resolved)
        instances = await self._translate_addresses(
            instances, lookup.datacenter, qtype, resolved
        )
        if lookup.port:
            instances = await resolved.await_sliced(at_port(instances, lookup.port))
        if not instances:
            return self._negative_response(codec.NXDOMAIN, resolved)
        ttl = self._options.ttl_for_service(lookup.subject)
        return await self._instance_records(
            instances, name, qtype, ttl, depth, resolved
        )

    async def _query(
        self,
        lookup: Lookup,
        name: str,
        qtype: int,
        depth: int,
        client: str,
        resolved: Resolved,
    ) -> Resolved:
        o = self._options
        agent = QuerySource(
            datacenter=o.datacenter, segment=o.segment, node=o.node_name
        )
        args = PreparedQueryExecuteRequest(
            query_id_or_name=lookup.subject,
            datacenter=lookup.datacenter,
            **self._read_options,
            source=replace(agent, node="", ip=client),
            agent=agent,
            weighted=o.enable_weights,
        )
        result: QueryResult | None = await self._call(
            "PreparedQuery.Execute", args, resolved
        )
        if result is None or not result.nodes:
            resolved = self._negative_response(codec.NXDOMAIN, resolved)
        else:
            ttl = o.ttl_for_service(result.service)
            if result.dns.ttl:
                try:
                    ttl = parse_duration(result.dns.ttl) // SECOND
                except DurationError:
                    ttl = 0  # pyconsul servers do not accept such a TTL
            nodes = await self._translate_addresses(
                result.nodes, result.datacenter, qtype, resolved
            )
            await self._instance_records(nodes, name, qtype, ttl, depth, resolved)
        resolved.answer.scoped = True
        return resolved

    async def _instance_records(
        self,
        instances: list[CheckServiceNode],
        name: str,
        qtype: int,
        ttl: int,
        depth: int,
        resolved: Resolved,
    ) -> Resolved:
        """Add the SRV or address records of ``instances`` to ``resolved``."""
        answers = resolved.answer.answers
        is_weighted = self._options.enable_weights and not resolved.answer.ordered
        if qtype == codec.SRV:
            await self._service_srv(instances, name, ttl, depth, resolved)
            if is_weighted:
                resolved.answer.weights = srv_weights(answers)
        else:
            work = address_records(instances, name, qtype, ttl, answers)
            hosts = await resolved.await_sliced(work)
            # Instances that share an address each count, as in a prepared query.
            may_share = len(answers) < len(instances) and not resolved.answer.ordered
            if is_weighted or may_share:
                weighing = address_weights(
                    instances, name, answers, is_weighted=is_weighted
                )
                resolved.answer.weights = await resolved.await_sliced(weighing)
            if not answers and hosts and qtype != codec.MX:
                # A name can have only one CNAME, so each response chooses an instance.
                host = hosts[0]
                if len(hosts) > 1 and not resolved.answer.ordered:
                    host, resolved.cells = random.choice(hosts), None
                chain = await self._target_records(
                    None, host, qtype, ttl, depth, resolved
                )
                # All records get the service's TTL, up to the chain limit.
                answers += [
                    replace_ttl(record, ttl)
                    for record in chain[: resolved.chain_max + 1]
                ]
        return resolved if answers else self._negative_response(codec.NOERROR, resolved)

    async def _service_srv(
        self,
        instances: list[CheckServiceNode],
        name: str,
        ttl: int,
        depth: int,
        resolved: Resolved,
    ) -> None:
        targets = await resolved.await_sliced(
            service_records(
                instances, name, ttl, resolved.answer.answers, self._options
            )
        )
        for host, glue in targets:
            if host:
                chased = await self._follow_cname(host, depth + 1, resolved)
                glue[:0] = [
                    replace_ttl(record, ttl) for record in chased[: resolved.chain_max]
                ]
        for _, glue in targets:
            resolved.answer.additional += glue

    # -- reverse

    async def _reverse_name(
        self, address: IPv4Address | IPv6Address, resolved: Resolved
    ) -> str:
        """Return the DNS name of the node or service that has the IP ``address``.

        The result is ``""`` if the catalog has neither. ``resolved`` is the DNS
        response that is being built.
        """
        o = self._options
        wanted = str(address)
        args = DCSpecificRequest(only_address=wanted, **self._read_options)
        nodes: list[Row] = await self._call("Catalog.ListNodes", args, resolved)
        for row in nodes:  # Older servers return all nodes.
            if canonical_address(row.record.address) == wanted:
                return node_name(row.record, self._options)
        service = await self._service_at(address, resolved)
        return f"{service}.service.{o.datacenter}.{o.domain}" if service else ""

    async def _service_at(
        self, address: IPv4Address | IPv6Address, resolved: Resolved
    ) -> str:
        args = ServiceSpecificRequest(
            service_address=str(address), **self._read_options
        )
        rows: list[Row] = await self._call("Catalog.ServiceNodes", args, resolved)
        for row in rows:
            instance: ServiceInstance = row.record
            # Other instances have the address only as a tagged address.
            own = instance.service.address
            if own and parse_address(own) == address:
                return instance.service.service
        return ""

    async def _resolve_arpa(self, name: str, qtype: int) -> Resolved | None:
        """Resolve a query for a ``.arpa`` name to a PTR record, whatever the query
        type.

        Return ``None`` if the query must be forwarded to the recursors. PTR responses
        are not cached, because any change of a node or service would evict them.
        """
        address = parse_reverse(name)
        resolved = Resolved(Answer(), None)
        if address is not None:
            target = await self._reverse_name(address, resolved)
            if target and codec.is_encodable(target):
                resolved.answer.answers = [Record(None, codec.PTR, 0, target)]
                if qtype == codec.SOA:
                    resolved.answer.authority = [self._soa()]
                return resolved
        if self._recursor:
            return None
        return self._negative_response(codec.NXDOMAIN, resolved)
