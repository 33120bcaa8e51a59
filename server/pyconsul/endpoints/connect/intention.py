"""The read endpoints for intentions, which control traffic between services.

Intentions are stored in their destination's config entry. A cluster upgraded from
before Consul 1.9 can still have legacy records (see ``intention_migration.py``).
"""

from __future__ import annotations

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.connect.service_config import central_extensions
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.mesh_enabled import is_mesh_enabled
from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.filter import compile_filter
from pyconsul.filter.schema import INTENTION
from pyconsul.lib.timeslice import mapped, value_or_lazy
from pyconsul.mesh import guards
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.declared import INTENTIONS
from pyconsul.state.tables.peerings import PEERINGS
from pyconsul.types.catalog_keys import ServiceKey, service_key
from pyconsul.types.errors import (
    ConnectDisabledError,
    ConsulError,
    NotFoundError,
    PermissionDeniedError,
)
from pyconsul.types.intentions import (
    NAMESPACE,
    WILDCARD,
    Intention,
    IntentionListRequest,
    IntentionQueryRequest,
    Intentions,
    precedence,
)
from pyconsul_client.mesh.intentions import ALL_DENIED, decide

_ANY = service_key(WILDCARD)


def list_intentions(
    server: Context, args: IntentionListRequest, authz: Authorizer
) -> Read:
    """``Intention.List``: return the readable intentions in precedence order."""
    wanted = (WILDCARD, args.only_destination) if args.only_destination else ()
    read = server.state.intentions([*map(service_key, wanted)])
    intentions: list[Intention] = read.value
    intentions = [intention for intention in intentions if _can_read(authz, intention)]
    if args.legacy:
        intentions = [intention for intention in intentions if intention.id]
    origin = _origin(server)

    def listing(intentions: list[Intention]) -> Intentions:
        return Intentions(intentions=intentions, data_origin=origin)

    if args.filter:
        matching = compile_filter(args.filter, INTENTION).select(intentions)
        read.value = value_or_lazy(mapped(matching, listing))
    else:
        read.value = listing(intentions)
    return read


def get(server: Context, args: IntentionQueryRequest, authz: Authorizer) -> Read:
    """``Intention.Get``: return one intention, by ID or by source and destination."""
    exact = args.exact
    if exact is None and not args.intention_id:
        raise ConsulError("Intention not specified")
    if exact is not None:
        check_namespace("source", exact.source_ns)
        check_namespace("destination", exact.destination_ns)
        read = server.state.intentions([service_key(exact.destination_name)])
        source = exact.source_peer, exact.source_name
        intentions = [
            i
            for i in read.value
            if (i.source_peer, i.source_name) == source and not i.source_sameness_group
        ]
    else:
        read = server.state.intentions_with_id(args.intention_id)
        intentions = read.value
    if not intentions:
        raise NotFoundError("Intention not found")
    if not all(_can_read(authz, intention) for intention in intentions):
        raise PermissionDeniedError
    read.value = Intentions(intentions=intentions, data_origin=_origin(server))
    return read


def match(server: Context, args: IntentionQueryRequest, authz: Authorizer) -> Read:
    """``Intention.Match``: return the matching intentions for each requested name."""
    wanted = args.match
    if wanted is None or wanted.type not in ("source", "destination"):
        kind = "" if wanted is None else wanted.type
        raise ConsulError(f"invalid intention match type: {kind}")
    if not all(authz.intention_read(entry.name) for entry in wanted.entries or ()):
        raise PermissionDeniedError
    entries = wanted.entries or []
    names = [WILDCARD, *(entry.name for entry in entries)]
    if wanted.type == "source":
        read = server.state.intentions_from(set(names))
    else:
        read = server.state.intentions([*map(service_key, names)])
    intentions: list[Intention] = read.value
    matches: list[list[Intention]] = []
    for entry in entries:
        check_namespace(wanted.type, entry.namespace)
        if wanted.type == "source":
            own = (entry.name, WILDCARD)
            matches.append(
                [i for i in intentions if i.source_name in own and not i.source_peer]
            )
        else:
            applying = _with_destination(intentions, {service_key(entry.name)})
            denials = _denials(server, entry.name, read, wanted.runs_extensions)
            applying = denials or applying
            is_current = entry.partition or wanted.with_sameness_groups is not None
            matches.append(applying if is_current else _for_old_agent(applying))
    read.value = matches
    return read


def _denials(
    server: Context, service: str, read: Read, runs_extensions: bool
) -> list[Intention]:
    """Return intentions that deny every caller if a service's guard cannot be applied.

    All proxies and native applications, of any version, enforce the result of a match.
    """
    read.depend_on(server.state.config_entry(ServiceDefaults.KIND, service))
    read.depend_on(
        server.state.config_entry(ProxyDefaults.KIND, ProxyDefaults.FIXED_NAME)
    )
    extensions = central_extensions(server, service)
    if not (
        cause := guards.inbound_denial(extensions, runs_extensions=runs_extensions)
    ):
        return []
    peerings = read.depend_on(server.state.table(PEERINGS).list())
    return [
        Intention(
            description=ALL_DENIED + cause,
            source_ns=NAMESPACE,
            source_name=WILDCARD,
            source_peer=peer,
            source_type="consul",
            destination_ns=NAMESPACE,
            destination_name=service,
            action="deny",
            precedence=precedence(WILDCARD, service),
        )
        for peer in ("", *(peering.name for peering in peerings))
    ]


def _for_old_agent(intentions: list[Intention]) -> list[Intention]:
    """Remove the conditions that an old agent would ignore, without allowing more."""
    return [
        replace(intention, action="deny", permissions=None, jwt=None)
        if intention.jwt_providers()
        else intention
        for intention in intentions
        if not intention.source_peer
    ]


def _with_destination(
    intentions: list[Intention], services: set[ServiceKey]
) -> list[Intention]:
    """Return the intentions that apply to any of these destination services."""
    keys = {*services, _ANY} if services else services
    return [i for i in intentions if service_key(i.destination_name) in keys]


def gateway_intentions(
    server: Context, args: IntentionQueryRequest, authz: Authorizer
) -> Read:
    """``Internal.GatewayIntentions``: list a terminating gateway's intentions.

    These are the intentions whose destination is one of the gateway's linked services.
    """
    entries = [] if args.match is None else args.match.entries or []
    if len(entries) != 1:
        raise ConsulError(f"Expected 1 gateway name, got {len(entries)}")
    check_namespace("destination", entries[0].namespace)
    if not (authz.allows_all or authz.service_read(entries[0].name)):
        raise PermissionDeniedError
    links = server.state.gateway_services(entries[0].name)
    services = {
        service_key(link.service)
        for link in links.value
        if link.gateway_kind == "terminating-gateway"
    }
    read = server.state.intentions([_ANY, *sorted(services)])
    read.depend_on(links)
    readable = [intention for intention in read.value if _can_read(authz, intention)]
    read.value = Intentions(
        intentions=_with_destination(readable, services), data_origin=_origin(server)
    )
    return read


def check(server: Context, args: IntentionQueryRequest, authz: Authorizer) -> Read:
    """``Intention.Check``: return whether the source may connect to the destination.

    The matching intention with the highest precedence decides, and an L7 intention
    counts as a denial. If none matches, the default ACL policy applies.
    """
    if not is_mesh_enabled(server):
        raise ConnectDisabledError
    wanted = args.check
    if wanted is None:
        raise ConsulError("Check must be specified on args")
    if wanted.source_type not in ("", "consul"):
        raise ConsulError(f'unsupported SourceType: "{wanted.source_type}"')
    check_namespace("source", wanted.source_ns)
    check_namespace("destination", wanted.destination_ns)
    if not authz.service_read(wanted.destination_name):
        raise PermissionDeniedError
    read = server.state.intentions([service_key(wanted.destination_name), _ANY])
    default = server.options.acl.intention_policy()
    denials = _denials(server, wanted.destination_name, read, runs_extensions=True)
    intentions = denials or read.value
    read.value = decide(intentions, wanted.source_name, default).allowed
    return read


def _can_read(authz: Authorizer, intention: Intention) -> bool:
    """Return whether the token may read an intention.

    The token needs ``intention:read`` for the source service or for the destination
    service. Rules name only local services, so they grant nothing for a peer's source.
    """
    if intention.source_peer:
        return authz.intention_read(intention.destination_name)
    return authz.intention_read_either(
        intention.source_name, intention.destination_name
    )


def check_namespace(side: str, namespace: str) -> None:
    """Raise ``ConsulError`` unless an intention's namespace is the default or ``*``.

    ``side`` is ``source`` or ``destination``, for the error message.
    """
    if namespace not in ("", NAMESPACE, WILDCARD):
        raise ConsulError(
            f'Invalid {side} namespace "{namespace}": '
            "Namespaces is a Consul Enterprise feature"
        )


def _origin(server: Context) -> str:
    """Return the storage format of intentions, for the reply's ``DataOrigin`` field.

    The result is ``legacy`` until the intentions are migrated to config entries, and
    then ``config``.
    """
    return "legacy" if len(server.state.table(INTENTIONS)) else "config"


HANDLERS = {
    "Intention.Check": check,
    "Intention.Get": get,
    "Intention.List": list_intentions,
    "Intention.Match": match,
    "Internal.GatewayIntentions": gateway_intentions,
}
