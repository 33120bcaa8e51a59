"""Intentions: who may reach whom.

They are in the config entries of their destinations; those of a cluster that
comes from before Consul 1.9 have records of their own (``intention_migration.py``).
"""

from __future__ import annotations

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.filter import INTENTION, compile_filter
from pyconsul.mesh.intentions import Default, decide
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.declared import INTENTIONS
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
)


def list_intentions(
    server: Context, args: IntentionListRequest, who: Authorizer
) -> Read:
    """``Intention.List``: ``Intentions``, the most precise first."""
    read = server.state.intentions()
    found: list[Intention] = read.value
    found = [intention for intention in found if _may_see(who, intention)]
    if args.legacy:
        found = [intention for intention in found if intention.id]
    if args.filter:
        selects = compile_filter(args.filter, INTENTION)
        found = [intention for intention in found if selects(intention)]
    read.value = Intentions(intentions=found, data_origin=_origin(server))
    return read


def get(server: Context, args: IntentionQueryRequest, who: Authorizer) -> Read:
    """``Intention.Get``: ``Intentions`` of one, by id or by both names."""
    exact = args.exact
    if exact is None and not args.intention_id:
        raise ConsulError("Intention not specified")
    if exact is not None:
        check_namespace("source", exact.source_ns)
        check_namespace("destination", exact.destination_ns)
        read = server.state.intentions((exact.destination_name,))
        found = [i for i in read.value if i.source_name == exact.source_name]
    else:
        read = server.state.intentions()
        found = [i for i in read.value if i.id == args.intention_id]
    if not found:
        raise NotFoundError("Intention not found")
    if not all(_may_see(who, one) for one in found):
        raise PermissionDeniedError
    read.value = Intentions(intentions=found, data_origin=_origin(server))
    return read


def match(server: Context, args: IntentionQueryRequest, who: Authorizer) -> Read:
    """``Intention.Match``: a ``list[Intention]`` for each name asked for."""
    wanted = args.match
    if wanted is None or wanted.type not in ("source", "destination"):
        kind = "" if wanted is None else wanted.type
        raise ConsulError(f"invalid intention match type: {kind}")
    if not all(who.intention_read(one.name) for one in wanted.entries or ()):
        raise PermissionDeniedError
    entries = wanted.entries or []
    destinations: list[str] = []
    if wanted.type == "destination":
        destinations = [WILDCARD, *(entry.name for entry in entries)]
    read = server.state.intentions(destinations)
    found: list[list[Intention]] = []
    for entry in entries:
        check_namespace(wanted.type, entry.namespace)
        names = (entry.name, WILDCARD)
        if wanted.type == "source":
            found.append([i for i in read.value if i.source_name in names])
        else:
            names = (entry.name.lower(), WILDCARD)
            found.append([i for i in read.value if i.destination_name.lower() in names])
    read.value = found
    return read


def of_gateway(server: Context, args: IntentionQueryRequest, who: Authorizer) -> Read:
    """``Internal.GatewayIntentions``: ``Intentions`` to a terminating gateway's."""
    entries = [] if args.match is None else args.match.entries or []
    if len(entries) != 1:
        raise ConsulError(f"Expected 1 gateway name, got {len(entries)}")
    check_namespace("destination", entries[0].namespace)
    if not (who.allows_all or who.service_read(entries[0].name)):
        raise PermissionDeniedError
    linked = server.state.gateway_services(entries[0].name)
    names = {
        one.service.lower()
        for one in linked.value
        if one.gateway_kind == "terminating-gateway"
    }
    read = server.state.intentions()
    found = [
        one
        for one in read.value
        if _may_see(who, one)
        and names
        and one.destination_name.lower() in (*names, WILDCARD)
    ]
    return Read(
        Intentions(intentions=found, data_origin=_origin(server)),
        max(read.index, linked.index),
        (*read.cells, *linked.cells),
    )


def check(server: Context, args: IntentionQueryRequest, who: Authorizer) -> Read:
    """``Intention.Check``: whether the source may reach the destination.

    The most precise intention decides; one that depends on the request does
    not allow. Without any the default does: what tokens may do by default.
    """
    if not server.options.connect.enabled:
        raise ConnectDisabledError
    wanted = args.check
    if wanted is None:
        raise ConsulError("Check must be specified on args")
    if wanted.source_type not in ("", "consul"):
        raise ConsulError(f'unsupported SourceType: "{wanted.source_type}"')
    check_namespace("source", wanted.source_ns)
    check_namespace("destination", wanted.destination_ns)
    if not who.service_read(wanted.destination_name):
        raise PermissionDeniedError
    read = server.state.intentions((wanted.destination_name, WILDCARD))
    acl = server.options.acl
    default = Default(allows=acl.opens, has_acls=acl.enabled)
    read.value = decide(read.value, wanted.source_name, default).allowed
    return read


def _may_see(who: Authorizer, intention: Intention) -> bool:
    """Both sides may see who is allowed to talk to whom."""
    return who.intention_read(intention.source_name) or who.intention_read(
        intention.destination_name
    )


def check_namespace(side: str, namespace: str) -> None:
    """Raise ``ConsulError`` for a namespace other than the one there is."""
    if namespace not in ("", NAMESPACE, WILDCARD):
        raise ConsulError(
            f'Invalid {side} namespace "{namespace}": '
            "Namespaces is a Consul Enterprise feature"
        )


def _origin(server: Context) -> str:
    """Say where intentions are kept: as before 1.9 until a leader moved them."""
    return "legacy" if len(server.state.table(INTENTIONS)) else "config"


READS = {
    "Intention.Check": check,
    "Intention.Get": get,
    "Intention.List": list_intentions,
    "Intention.Match": match,
    "Internal.GatewayIntentions": of_gateway,
}
