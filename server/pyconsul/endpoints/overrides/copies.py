"""Keep the checks that rules derive out of the registrations that repeat them.

A script can read a drained instance with its checks, and register it again. A stored
copy of the drain's check would outlast the rule. The endpoint drops the copy, because
all servers must apply a logged registration in the same way.
"""

from __future__ import annotations

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.state.tables.catalog import Catalog
from pyconsul.state.tables.overrides import selects
from pyconsul.types.catalog_keys import node_key
from pyconsul.types.messages import RegisterRequest
from pyconsul.types.overrides.records import drains_node
from pyconsul.types.records import HealthCheck
from pyconsul_client.override_names import draining_rules


def without_drain_copies(
    catalog: Catalog, request: RegisterRequest, authz: Authorizer
) -> RegisterRequest:
    """Return a registration without the checks that this catalog's rules derive.

    Other copies remain, because they carry a drain into a mirror of a catalog.
    """
    if not catalog.overrides.rows:
        return request

    def is_kept(check: HealthCheck) -> bool:
        return not _is_derived(catalog, request, check, authz)

    return replace(
        request,
        check=request.check if request.check and is_kept(request.check) else None,
        checks=request.checks and ([*filter(is_kept, request.checks)] or None),
    )


def _is_derived(
    catalog: Catalog, request: RegisterRequest, check: HealthCheck, authz: Authorizer
) -> bool:
    """Return whether a check names a rule that drains its owner.

    The token must be able to read the owner, or the outcome would reveal the rule.
    """
    named = map(catalog.overrides.find, draining_rules(check.check_id, check.output))
    rules = [rule for rule in named if rule and rule.drain]
    if not rules:
        return False
    node = node_key(request.node)
    if not check.service_id:
        is_drained = any(drains_node(r) and r.node.lower() == node for r in rules)
        return is_drained and authz.node_read(request.node)
    entry = catalog.nodes.get(node)
    instance = entry.instance(check.service_id) if entry else None
    service = request.service
    if service is None or service.id.lower() != check.service_id.lower():
        service = instance.registered if instance else None
    if service is None or not authz.service_read(service.service):
        return False
    # A sidecar can inherit a drain, and a new instance does not have one yet.
    drain = instance.drain if instance else None
    current = draining_rules(check.check_id, drain.output) if drain else ()
    return any(rule.name in current or selects(rule, node, service) for rule in rules)
