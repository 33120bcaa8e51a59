"""A typed Consul client: the asynchronous ``Client`` and ``SyncClient``.

It also provides live queries (``View`` objects), whose results are kept up to date with
blocking queries. Each public name is imported on first use, so that short-lived
commands load only the modules that they need.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .api.acl import (
        ACLAuthMethod,
        ACLBindingRule,
        ACLLink,
        ACLPolicy,
        ACLRole,
        ACLToken,
    )
    from .api.kv_history import (
        KVChange,
        KVDifference,
        KVRetention,
        KVRollback,
        KVVersion,
    )
    from .api.query import PreparedQuery, PreparedQueryResult
    from .api.txn import kv_op
    from .blocking.trust import Trust
    from .caller import Found, Page, Read
    from .client import Client
    from .errors import (
        ApiError,
        ArgumentError,
        ClientError,
        HiddenError,
        LockConflictError,
        LockLostError,
        LockTimeoutError,
        OptionsError,
        ProtocolError,
        TransportError,
    )
    from .locks import Lock, LockRules
    from .options import Options
    from .queries import Kind, Queries, Query
    from .records import (
        AgentService,
        CatalogNode,
        CatalogService,
        Change,
        ChangeHistory,
        HealthCheck,
        HistoryGap,
        InstanceChange,
        InstanceView,
        KeptTag,
        KVPair,
        Locality,
        NodeServices,
        Override,
        OverrideResult,
        Peering,
        ServiceAddress,
        ServiceEntry,
        ServicePort,
        Session,
        StreamStatus,
        TxnError,
        TxnResponse,
        TxnResult,
        UnavailableService,
        UserEvent,
        Weights,
    )
    from .registration import Registration
    from .sync.client import SyncClient
    from .sync.handles import HeldLock, SyncLock, SyncRegistration, SyncView
    from .transport import HttpTransport
    from .view import Rules, View, ViewCore, Views

__all__ = [
    "ACLAuthMethod",
    "ACLBindingRule",
    "ACLLink",
    "ACLPolicy",
    "ACLRole",
    "ACLToken",
    "AgentService",
    "ApiError",
    "ArgumentError",
    "CatalogNode",
    "CatalogService",
    "Change",
    "ChangeHistory",
    "Client",
    "ClientError",
    "Found",
    "HealthCheck",
    "HeldLock",
    "HiddenError",
    "HistoryGap",
    "HttpTransport",
    "InstanceChange",
    "InstanceView",
    "KVChange",
    "KVDifference",
    "KVPair",
    "KVRetention",
    "KVRollback",
    "KVVersion",
    "KeptTag",
    "Kind",
    "Locality",
    "Lock",
    "LockConflictError",
    "LockLostError",
    "LockRules",
    "LockTimeoutError",
    "NodeServices",
    "Options",
    "OptionsError",
    "Override",
    "OverrideResult",
    "Page",
    "Peering",
    "PreparedQuery",
    "PreparedQueryResult",
    "ProtocolError",
    "Queries",
    "Query",
    "Read",
    "Registration",
    "Rules",
    "ServiceAddress",
    "ServiceEntry",
    "ServicePort",
    "Session",
    "StreamStatus",
    "SyncClient",
    "SyncLock",
    "SyncRegistration",
    "SyncView",
    "TransportError",
    "Trust",
    "TxnError",
    "TxnResponse",
    "TxnResult",
    "UnavailableService",
    "UserEvent",
    "View",
    "ViewCore",
    "Views",
    "Weights",
    "kv_op",
]

_MODULES = (
    "errors",
    "records",
    "queries",
    "options",
    "transport",
    "caller",
    "locks",
    "view",
    "client",
    "api.txn",
    "api.kv_history",
    "api.acl",
    "api.query",
    "registration",
    "sync.handles",
    "sync.client",
)
"""The modules that define the public names, with the lightest imports first."""


def _load(name: str) -> object:
    from importlib import import_module

    for module_name in _MODULES if name in __all__ else ():
        if hasattr(module := import_module(f".{module_name}", __name__), name):
            return getattr(module, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


if not TYPE_CHECKING:
    # A type checker that saw this function would accept any misspelled import.
    __getattr__ = _load
