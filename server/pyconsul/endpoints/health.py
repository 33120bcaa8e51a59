"""The ``Health`` endpoints, which list checks and instances with their health."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.catalog import (
    apply_filter,
    can_read_check,
    scoped,
    select_instances,
)
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.rtt_sort import sort_records
from pyconsul.entry_kinds.sameness_group import SamenessGroup
from pyconsul.filter import compile_filter
from pyconsul.filter.schema import CHECK_SERVICE_NODE, HEALTH_CHECK
from pyconsul.lib.timeslice import LazyValue, SlicedWork, value_or_lazy
from pyconsul.state.memdb.watch import Read
from pyconsul.types.errors import INVALID_GROUP, BadRequestError
from pyconsul.types.messages import (
    EXCLUDE_CRITICAL,
    ONLY_PASSING,
    ChecksInStateRequest,
    NodeSpecificRequest,
    Row,
    ServiceSpecificRequest,
)
from pyconsul.types.records import FAILED_STATUSES, HealthCheck


def _is_hidden(authz: Authorizer, check: HealthCheck) -> bool:
    return not can_read_check(authz, check)


def _readable(read: Read, authz: Authorizer) -> Read:
    if not authz.allows_all:
        read.value = [row for row in read.value if can_read_check(authz, row.record)]
    return read


@scoped
def node_checks(server: Context, args: NodeSpecificRequest, authz: Authorizer) -> Read:
    """``Health.NodeChecks``: return a node's checks as ``HealthCheck`` rows."""
    state, node = server.state, args.node_key
    if args.only_drains:
        read = state.node_drains(node)
    else:
        read = state.node_checks(node, args.overridden, args.with_node_drain)
    return apply_filter(_readable(read, authz), args.filter, HEALTH_CHECK)


@scoped
def service_checks(
    server: Context, args: ServiceSpecificRequest, authz: Authorizer
) -> Read:
    """``Health.ServiceChecks``: return a service's checks as ``HealthCheck`` rows."""
    read = server.state.service_checks(args.service_key, args.node_meta_filters)
    read = sort_records(server, args.source, _readable(read, authz))
    return apply_filter(read, args.filter, HEALTH_CHECK)


@scoped
def checks_in_state(
    server: Context, args: ChecksInStateRequest, authz: Authorizer
) -> Read:
    """``Health.ChecksInState``: return the ``HealthCheck`` rows with a given status."""
    state, meta, scope = server.state, args.node_meta_filters, args.scope
    selects = compile_filter(args.filter, HEALTH_CHECK) if args.filter else None
    if args.state == "any" and selects and selects.excludes("Status", "passing"):
        read = state.checks_not_passing(meta, scope)
        if not (authz.allows_all or authz.reads_whole_catalog()):
            # As in a scan, a hidden passing check also marks the result as filtered.
            read.depend_on(state.find_check(partial(_is_hidden, authz), meta, scope))
    else:
        read = state.checks_in_state(args.state, meta, scope)
    read = sort_records(server, args.source, _readable(read, authz))
    return apply_filter(read, args.filter, HEALTH_CHECK)


@scoped
def service_nodes(
    server: Context, args: ServiceSpecificRequest, authz: Authorizer
) -> Read:
    """``Health.ServiceNodes``: return a service's ``CheckServiceNode`` rows."""
    health = ONLY_PASSING if args.passing_only else args.health_filter_type
    if health not in (0, EXCLUDE_CRITICAL, ONLY_PASSING):
        raise BadRequestError(f"HealthFilterType must be 0, 1 or 2, not {health}")
    if args.sameness_group:
        return _in_first_healthy_member(server, args, authz)
    if args.ingress:
        read = server.state.ingress_nodes(
            args.service_key, args.node_meta_filters, health == ONLY_PASSING
        )
    else:
        read = server.state.check_service_nodes(
            args.service_key,
            args.service_tags if args.tag_filter else None,
            args.node_meta_filters,
            args.connect,
            health == ONLY_PASSING,
        )
    if health == EXCLUDE_CRITICAL:
        read.value = [*filter(_is_up, read.value)]
    return select_instances(server, read, args, authz, CHECK_SERVICE_NODE)


def _in_first_healthy_member(
    server: Context, args: ServiceSpecificRequest, authz: Authorizer
) -> Read:
    """Read a service from the first member of a sameness group where it is healthy."""
    name = args.sameness_group
    if args.peer_name:
        raise BadRequestError(f"{INVALID_GROUP}it cannot be combined with a peer")
    read = server.state.sameness_group(name)
    group: SamenessGroup | None = read.value
    if group is None:
        raise BadRequestError(f'{INVALID_GROUP}"{name}" does not exist')
    if not group.default_for_failover:
        raise BadRequestError(f'{INVALID_GROUP}"{name}" must have DefaultForFailover')
    results: list[list[Row] | LazyValue[list[Row]]] = []
    for peer in group.clusters():
        in_member = replace(args, sameness_group="", peer_name=peer)
        member = service_nodes(server, in_member, authz)
        results.append(read.depend_on(member))
        read.filtered |= member.filtered
        # Changes in the later members must not wake a blocking query.
        if not isinstance(member.value, LazyValue) and any(map(_is_up, member.value)):
            break
    read.value = value_or_lazy(_first_healthy(results))
    return read


def _first_healthy(
    results: list[list[Row] | LazyValue[list[Row]]],
) -> SlicedWork[list[Row]]:
    """Return the first result with a healthy instance, or else with any instance."""
    unhealthy: list[Row] = []
    for result in results:
        rows = (yield from result.work) if isinstance(result, LazyValue) else result
        if any(map(_is_up, rows)):
            return rows
        unhealthy = unhealthy or rows
    return unhealthy


def _is_up(row: Row) -> bool:
    return all(check.status not in FAILED_STATUSES for check in row.record.checks)


HANDLERS = {
    "Health.ChecksInState": checks_in_state,
    "Health.NodeChecks": node_checks,
    "Health.ServiceChecks": service_checks,
    "Health.ServiceNodes": service_nodes,
}
