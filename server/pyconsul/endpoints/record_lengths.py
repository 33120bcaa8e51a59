"""Apply the length limits to writes that create keys, nodes, services and checks.

A name that the stored record already has is accepted, whatever its length. Locks on
such keys and anti-entropy for such services therefore keep working.
"""

from __future__ import annotations

from pyconsul.lib.lengths import (
    KEY_BYTES,
    NAME_BYTES,
    check_key,
    check_name,
    is_too_long,
)
from pyconsul.state.store import StateStore
from pyconsul.types.catalog_keys import node_key
from pyconsul.types.messages import RegisterRequest, TxnOp
from pyconsul.types.records import HealthCheck, NodeService

_CREATING_VERBS = frozenset(("set", "cas", "lock"))
_SHORT_KEY_CHARS = KEY_BYTES // 4  # A character has at most four bytes in UTF-8.


def check_kv_write(state: StateStore, verb: str, key: str) -> None:
    """Raise ``BadRequestError`` if a write would create a key that is too long."""
    if (
        len(key) > _SHORT_KEY_CHARS
        and verb in _CREATING_VERBS
        and state.kv_get(key).value is None
    ):
        check_key(key)


def check_registration(state: StateStore, request: RegisterRequest) -> None:
    """Raise ``BadRequestError`` if a registration has a new name that is too long."""
    _check_node(state, request.node)
    if request.service is not None:
        _check_service(state, request.node, request.service)
    for check in (request.check, *(request.checks or ())):
        if check is not None:
            _check_health_check(state, request.node, check)


def check_operation(state: StateStore, op: TxnOp) -> None:
    """Raise ``BadRequestError`` if a transaction has a new name that is too long."""
    if op.kv is not None:
        if len(key := op.kv.dir_ent.key) > _SHORT_KEY_CHARS:
            check_kv_write(state, op.kv.verb, key)
    elif op.node is not None and op.node.verb in _CREATING_VERBS:
        _check_node(state, op.node.node.node)
    elif op.service is not None and op.service.verb in _CREATING_VERBS:
        _check_service(state, op.service.node, op.service.service)
    elif op.check is not None and op.check.verb in _CREATING_VERBS:
        _check_health_check(state, op.check.check.node, op.check.check)


def _check_node(state: StateStore, node: str) -> None:
    if is_too_long(node, NAME_BYTES) and state.get_node(node_key(node)) is None:
        check_name("Node", node)


def _check_service(state: StateStore, node: str, service: NodeService) -> None:
    if is_too_long(service.id + service.service, NAME_BYTES):
        stored = state.get_service(node_key(node), service.id)
        if stored is None or stored.service != service.service:
            check_name("Service.Service", service.service)
            check_name("Service.ID", service.id)


def _check_health_check(state: StateStore, node: str, check: HealthCheck) -> None:
    if is_too_long(check.check_id + check.name, NAME_BYTES):
        stored = state.get_check(node_key(node), check.check_id)
        if stored is None or stored.name != check.name:
            check_name("Check.Name", check.name)
            check_name("Check.CheckID", check.check_id)
