"""The table of RPC methods.

Routing, retries, rate limits, codecs, the permissions that advice records and the
method reference (``docs/design/rpc-methods.md``) are all derived from this table. A
method also needs a handler in ``endpoints/``.
"""

from __future__ import annotations

from functools import partial

from pyconsul.acl.permissions import (
    ACL_READ,
    ACL_WRITE,
    BY_INSTANCE,
    BY_INTENTION,
    BY_NODE,
    BY_SERVICE,
    BY_SESSION,
    INTENTION_READ,
    INTENTION_WRITE,
    KEY_READ,
    KEY_WRITE,
    MESH_READ,
    NODE_READ,
    NODE_WRITE,
    OPERATOR_READ,
    OPERATOR_WRITE,
    OVERRIDE_WRITE,
    PEERING_READ,
    PEERING_WRITE,
    SERVICE_READ,
    SERVICE_WRITE,
    SESSION_WRITE,
    Permission,
    authenticated,
    filtered_by,
    public,
    requires,
)
from pyconsul.calls.method_spec import (
    Custom,
    Empty,
    Field,
    Flag,
    Kind,
    Method,
    Rows,
    WithMeta,
)
from pyconsul.mesh.chain_records import DiscoveryChainRequest
from pyconsul.types.acl import (
    ACL,
    ACLAuthMethod,
    ACLAuthMethodDeleteRequest,
    ACLAuthMethodGetRequest,
    ACLAuthMethodListStub,
    ACLAuthMethodSetRequest,
    ACLAuthorizationResponse,
    ACLBindingRule,
    ACLBindingRuleDeleteRequest,
    ACLBindingRuleGetRequest,
    ACLBindingRuleListRequest,
    ACLBindingRuleSetRequest,
    ACLBootstrapRequest,
    ACLExplainRequest,
    ACLExplanation,
    ACLLoginRequest,
    ACLLogoutRequest,
    ACLOIDCAuthURLRequest,
    ACLOIDCCallbackRequest,
    ACLPolicy,
    ACLPolicyBatchGetRequest,
    ACLPolicyDeleteRequest,
    ACLPolicyGetRequest,
    ACLPolicyListStub,
    ACLPolicySetRequest,
    ACLReplicationStatus,
    ACLRequest,
    ACLRole,
    ACLRoleBatchGetRequest,
    ACLRoleDeleteRequest,
    ACLRoleGetRequest,
    ACLRoleListRequest,
    ACLRoleSetRequest,
    ACLSpecificRequest,
    ACLToken,
    ACLTokenBatchGetRequest,
    ACLTokenDeleteRequest,
    ACLTokenGetRequest,
    ACLTokenListRequest,
    ACLTokenListStub,
    ACLTokenSetRequest,
    RemoteACLAuthorizationRequest,
    TokenBatchResponse,
    TokenCounts,
    TokenResponse,
)
from pyconsul.types.advice import (
    Advice,
    AdviceRequest,
    AdviceSummary,
    IntentionAdvice,
    RecordedUse,
    RecordedUses,
    RecordedUsesRequest,
    UseReport,
)
from pyconsul.types.areas import (
    Area,
    AreaJoin,
    AreaJoinRequest,
    AreaMember,
    AreaQuery,
    AreaRequest,
)
from pyconsul.types.auto_config import AutoConfigRequest
from pyconsul.types.config_entries import (
    ConfigEntryQuery,
    ConfigEntryRequest,
    GatewayService,
)
from pyconsul.types.coordinates import (
    Coordinate,
    CoordinateUpdateRequest,
    DatacenterMap,
    RoundTripsRequest,
    RttStats,
)
from pyconsul.types.intentions import (
    Intention,
    IntentionListRequest,
    IntentionQueryRequest,
    IntentionRequest,
    Intentions,
)
from pyconsul.types.internal import (
    CatalogProxy,
    CatalogProxyRequest,
    NodeInfo,
    RaftConfiguration,
)
from pyconsul.types.kv.history import (
    Differences,
    DiffQuery,
    HistoryQuery,
    HistoryUsage,
    KeyChanges,
    Point,
    PointQuery,
    PurgeRequest,
    PurgeResult,
    Retention,
    RetentionRequest,
    RollbackRequest,
    RollbackResult,
)
from pyconsul.types.kv.outline import KeyOutline
from pyconsul.types.mesh import (
    CAConfiguration,
    CARequest,
    CARoots,
    CASignRequest,
    ConfigEntryListAllRequest,
    FederationState,
    FederationStateQuery,
    FederationStateRequest,
    IssuedCert,
    ManualIPsRequest,
    ManualIPsResult,
    PeeredName,
    ServiceConfigRequest,
    ServiceInfo,
    ServiceName,
    SignedResponse,
)
from pyconsul.types.messages import (
    ChecksInStateRequest,
    DCSpecificRequest,
    DeregisterRequest,
    EmptyRequest,
    KeyListRequest,
    KeyRequest,
    KVSRequest,
    NodeSpecificRequest,
    RegisterRequest,
    ServiceSpecificRequest,
    SessionRequest,
    SessionSpecificRequest,
    TxnReadRequest,
    TxnRequest,
)
from pyconsul.types.operator import (
    AutopilotConfig,
    AutopilotHealth,
    AutopilotSetConfigRequest,
    AutopilotState,
    DatacenterIdentity,
    EventFireRequest,
    FeatureGateQuery,
    FeatureGates,
    KeyringRelayRequest,
    KeyringRequest,
    KeyringResponse,
    LogRulesStatus,
    Neighbor,
    RaftRemovePeerRequest,
    RaftStats,
    RaftTransferLeaderRequest,
    ReplicationStatus,
    ServerIdentity,
    UsageRequest,
)
from pyconsul.types.overrides.records import (
    ListedOverride,
    OverrideQuery,
    OverrideRequest,
    OverrideResult,
)
from pyconsul.types.passthrough import PassthroughRequest
from pyconsul.types.peering.calls import (
    EstablishRequest,
    ExchangeSecretRequest,
    GenerateTokenRequest,
    ImportedService,
    PeeringDeleteRequest,
    PeeringQuery,
    ResolvedExport,
    TrustBundlesQuery,
)
from pyconsul.types.peering.records import Peering, TrustBundle
from pyconsul.types.prepared_queries import (
    PreparedQuery,
    PreparedQueryExecuteRemoteRequest,
    PreparedQueryExecuteRequest,
    PreparedQueryRequest,
    PreparedQuerySpecificRequest,
)
from pyconsul.types.records import (
    CheckServiceNode,
    DirEntry,
    HealthCheck,
    Node,
    ServiceInstance,
    Session,
)
from pyconsul.types.timeline.records import (
    Changes,
    ChangesRequest,
    ChartsRequest,
    HistoryCopy,
    HistoryCopyRequest,
    ServerCharts,
    Timeline,
    TimelineRequest,
)
from pyconsul.types.topology import IndexedServiceTopology

READ, WRITE = Kind.READ, Kind.WRITE
LOCAL, LEADER, PRIMARY = Flag.LOCAL, Flag.LEADER, Flag.PRIMARY
IDEMPOTENT, NON_BLOCKING, LAZY = Flag.IDEMPOTENT, Flag.NON_BLOCKING, Flag.LAZY
IGNORES_TOKEN, READS_TOKEN = Flag.IGNORES_TOKEN, Flag.READS_TOKEN
NO_CLIENT_CERT = Flag.NO_CLIENT_CERT

_AS_IN_CONSUL = public("as in Consul")
_UNSUPPORTED = public("the method is not supported and always fails")
_BY_CHANGE = requires(
    conditional="key:read node:read service:read",
    note="changes are filtered by the type of record",
)
_PEER_NONCE = authenticated("a nonce that a Raft peer confirms")
_OWN_PERMISSIONS = public("it reports only the permissions of the request's token")
_TOKENS = requires(
    "acl:read", conditional="acl:write", note="`acl:write` shows secrets"
)
_ENTRY_READ = requires(
    conditional="service:read intention:read mesh:read",
    note="depends on the kind; `proxy-defaults` and `mesh` are public",
)
_ENTRY_WRITE = requires(
    conditional="service:write intention:write mesh:write",
    additional="service:read",
    note="depends on the kind; a router, splitter or resolver also needs "
    "`service:read` on the services that it names",
)
_ENTRY_DELETE = requires(
    conditional="service:write intention:write mesh:write",
    note="depends on the kind",
)
_RELATED_SERVICES = requires("service:read", filters="service:read")
_KEY_LIST = filtered_by("key:read", "`acl.enable_key_list_policy` requires `key:list`")
_KEY_HISTORY = requires(
    "key:read", note="a prefix is filtered instead, as in `KVS.List`"
)
_HISTORY_WRITE = requires("operator:write key:write")
_QUERY_RESULTS = filtered_by(
    "node:read service:read", "a token stored in the query replaces the request's token"
)

# The replies that several methods share.
_BUNDLES = Field("Bundles", list[TrustBundle])
_CHECKS = Rows("HealthChecks", HealthCheck)
_COORDINATES = Field("Coordinates", list[Coordinate])
_ENTRIES = Custom("list[Row[ConfigEntry]]")
_LEGACY_TOKENS = Field("ACLs", list[ACL])
_NODE_SERVICES = Custom("NodeServices | None")
_POLICIES = Field("Policies", list[ACLPolicy])
_ROLES = Field("Roles", list[ACLRole])
_SESSIONS = Field("Sessions", list[Session])
# An item has all the services and checks of a node.
_NODE_DUMP = Field("Dump", list[NodeInfo], has_large_items=True)

_UNNAMED = "a query without a name needs only its ID"
_PER_OPERATION = "each operation is authorized separately"

_read, _write = partial(Method, READ), partial(Method, WRITE)

_TABLE = (
    _read(
        "ACL.AdviceCheck",
        AdviceRequest,
        Field("Uses", list[RecordedUse]),
        ACL_READ,
        NON_BLOCKING,
    ),
    _read(
        "ACL.AdviceList",
        AdviceRequest,
        Field("Advice", list[AdviceSummary]),
        ACL_READ,
        NON_BLOCKING,
    ),
    _read("ACL.AdviceRead", AdviceRequest, WithMeta(Advice), ACL_READ, NON_BLOCKING),
    _write(
        "ACL.AdviceReport",
        UseReport,
        bool,
        public("it adds uses only for the request's own token"),
        LOCAL,
    ),
    _read("ACL.AdviceUses", RecordedUsesRequest, RecordedUses, ACL_READ, LOCAL),
    _write("ACL.Apply", ACLRequest, str, ACL_WRITE, PRIMARY),
    _write("ACL.AuthMethodDelete", ACLAuthMethodDeleteRequest, bool, ACL_WRITE),
    _read(
        "ACL.AuthMethodList",
        DCSpecificRequest,
        Field("AuthMethods", list[ACLAuthMethodListStub]),
        ACL_READ,
    ),
    _read(
        "ACL.AuthMethodRead",
        ACLAuthMethodGetRequest,
        Field("AuthMethod", ACLAuthMethod | None),
        ACL_READ,
    ),
    _write("ACL.AuthMethodSet", ACLAuthMethodSetRequest, ACLAuthMethod, ACL_WRITE),
    _read(
        "ACL.Authorize",
        RemoteACLAuthorizationRequest,
        list[ACLAuthorizationResponse],
        _OWN_PERMISSIONS,
        LOCAL,
    ),
    _write("ACL.BindingRuleDelete", ACLBindingRuleDeleteRequest, bool, ACL_WRITE),
    _read(
        "ACL.BindingRuleList",
        ACLBindingRuleListRequest,
        Field("BindingRules", list[ACLBindingRule]),
        ACL_READ,
    ),
    _read(
        "ACL.BindingRuleRead",
        ACLBindingRuleGetRequest,
        Field("BindingRule", ACLBindingRule | None),
        ACL_READ,
    ),
    _write("ACL.BindingRuleSet", ACLBindingRuleSetRequest, ACLBindingRule, ACL_WRITE),
    _write("ACL.Bootstrap", PassthroughRequest, None, _UNSUPPORTED, LOCAL),
    _write(
        "ACL.BootstrapTokens",
        ACLBootstrapRequest,
        ACLToken,
        authenticated("the reset file, after the first bootstrap"),
        IGNORES_TOKEN,
    ),
    _read("ACL.Explain", ACLExplainRequest, WithMeta(ACLExplanation), _OWN_PERMISSIONS),
    _read(
        "ACL.Get",
        ACLSpecificRequest,
        _LEGACY_TOKENS,
        authenticated("the secret of the token to read"),
        PRIMARY | IGNORES_TOKEN,
    ),
    _read("ACL.GetPolicy", PassthroughRequest, None, _UNSUPPORTED, LOCAL),
    _read("ACL.List", DCSpecificRequest, _LEGACY_TOKENS, ACL_WRITE, PRIMARY),
    _write(
        "ACL.Login",
        ACLLoginRequest,
        ACLToken,
        authenticated("a bearer token that the auth method accepts"),
        IGNORES_TOKEN,
    ),
    _write(
        "ACL.Logout",
        ACLLogoutRequest,
        bool,
        authenticated("a token that a login created"),
        READS_TOKEN,
    ),
    _write(
        "ACL.OIDCAuthURL",
        ACLOIDCAuthURLRequest,
        str,
        public("it only starts a login"),
        IGNORES_TOKEN,
    ),
    _write(
        "ACL.OIDCCallback",
        ACLOIDCCallbackRequest,
        ACLToken,
        authenticated("an authorization code that the OIDC provider accepts"),
        IGNORES_TOKEN,
    ),
    _read(
        "ACL.OIDCMethodList",
        DCSpecificRequest,
        Field("AuthMethods", list[ACLAuthMethodListStub]),
        public("the login page shows the names of the OIDC auth methods"),
        IGNORES_TOKEN | NON_BLOCKING,
    ),
    _read("ACL.PolicyBatchRead", ACLPolicyBatchGetRequest, _POLICIES, ACL_READ),
    _write("ACL.PolicyDelete", ACLPolicyDeleteRequest, str, ACL_WRITE, PRIMARY),
    _read(
        "ACL.PolicyList",
        DCSpecificRequest,
        Field("Policies", list[ACLPolicyListStub]),
        ACL_READ,
    ),
    _read(
        "ACL.PolicyRead",
        ACLPolicyGetRequest,
        Field("Policy", ACLPolicy | None),
        ACL_READ,
    ),
    _read(
        "ACL.PolicyResolve",
        ACLPolicyBatchGetRequest,
        _POLICIES,
        authenticated("a token that has the policies"),
    ),
    _write("ACL.PolicySet", ACLPolicySetRequest, ACLPolicy, ACL_WRITE, PRIMARY),
    _read(
        "ACL.ReplicationStatus",
        DCSpecificRequest,
        ACLReplicationStatus,
        _AS_IN_CONSUL,
        LEADER | IGNORES_TOKEN,
    ),
    _read("ACL.RoleBatchRead", ACLRoleBatchGetRequest, _ROLES, ACL_READ),
    _write("ACL.RoleDelete", ACLRoleDeleteRequest, str, ACL_WRITE, PRIMARY),
    _read("ACL.RoleList", ACLRoleListRequest, _ROLES, ACL_READ),
    _read("ACL.RoleRead", ACLRoleGetRequest, Field("Role", ACLRole | None), ACL_READ),
    _read(
        "ACL.RoleResolve",
        ACLRoleBatchGetRequest,
        _ROLES,
        authenticated("a token that has the roles"),
    ),
    _write("ACL.RoleSet", ACLRoleSetRequest, ACLRole, ACL_WRITE, PRIMARY),
    _read(
        "ACL.TokenBatchRead",
        ACLTokenBatchGetRequest,
        WithMeta(TokenBatchResponse),
        _TOKENS,
    ),
    _write("ACL.TokenClone", ACLTokenSetRequest, ACLToken, ACL_WRITE, READS_TOKEN),
    _write("ACL.TokenDelete", ACLTokenDeleteRequest, str, ACL_WRITE, READS_TOKEN),
    _read(
        "ACL.TokenList",
        ACLTokenListRequest,
        Field("Tokens", list[ACLTokenListStub], summary=TokenCounts),
        _TOKENS,
        LAZY,
    ),
    _read(
        "ACL.TokenRead",
        ACLTokenGetRequest,
        WithMeta(TokenResponse),
        requires(
            "acl:read",
            conditional="acl:write",
            note="`acl:write` shows secrets; a read by secret needs no rule",
        ),
    ),
    _write("ACL.TokenSet", ACLTokenSetRequest, ACLToken, ACL_WRITE, READS_TOKEN),
    _write("Area.Apply", AreaRequest, str, OPERATOR_WRITE, LOCAL),
    _write("Area.Join", AreaJoinRequest, list[AreaJoin], OPERATOR_WRITE, LOCAL),
    _read("Area.List", AreaQuery, Field("Areas", list[Area]), OPERATOR_READ, LOCAL),
    _read("Area.Members", AreaQuery, list[AreaMember], OPERATOR_READ, LOCAL),
    _write(
        "AutoConfig.InitialConfiguration",
        AutoConfigRequest,
        Custom("AutoConfigResponse"),
        authenticated("a JWT that `auto_config.authorization` accepts"),
        NO_CLIENT_CERT,
    ),
    _write(
        "AutoEncrypt.Sign", CASignRequest, SignedResponse, NODE_WRITE, NO_CLIENT_CERT
    ),
    _write(
        "Catalog.Deregister",
        DeregisterRequest,
        Empty(),
        requires(
            conditional="node:write service:write",
            note="`service:write` is enough for a service and its checks",
        ),
    ),
    _read(
        "Catalog.GatewayServices",
        ServiceSpecificRequest,
        Field("Services", list[GatewayService]),
        _RELATED_SERVICES,
    ),
    _read(
        "Catalog.ListDatacenters",
        EmptyRequest,
        list[str],
        _AS_IN_CONSUL,
        LOCAL | IGNORES_TOKEN,
    ),
    _read("Catalog.ListNodes", DCSpecificRequest, Rows("Nodes", Node), BY_NODE),
    _read(
        "Catalog.ListServices",
        DCSpecificRequest,
        Custom("dict[str, list[str]]"),
        BY_SERVICE,
    ),
    _read("Catalog.NodeServiceList", NodeSpecificRequest, _NODE_SERVICES, BY_INSTANCE),
    _read("Catalog.NodeServices", NodeSpecificRequest, _NODE_SERVICES, BY_INSTANCE),
    _write(
        "Catalog.Register",
        RegisterRequest,
        Empty(),
        requires(
            conditional="node:write service:write",
            note="for each node and service that changes, including their checks",
        ),
    ),
    _read("Catalog.ServiceList", DCSpecificRequest, Custom("list[str]"), BY_SERVICE),
    _read(
        "Catalog.ServiceNodes",
        ServiceSpecificRequest,
        Rows("ServiceNodes", ServiceInstance),
        BY_INSTANCE,
    ),
    _read("Catalog.VirtualIPForService", ServiceSpecificRequest, str, SERVICE_READ),
    _write("ConfigEntry.Apply", ConfigEntryRequest, bool, _ENTRY_WRITE, PRIMARY),
    _write(
        "ConfigEntry.Delete", ConfigEntryRequest, Custom("bool"), _ENTRY_DELETE, PRIMARY
    ),
    _read(
        "ConfigEntry.Get",
        ConfigEntryQuery,
        Custom("Row[ConfigEntry] | None"),
        _ENTRY_READ,
    ),
    _read("ConfigEntry.List", ConfigEntryQuery, _ENTRIES, _ENTRY_READ),
    _read("ConfigEntry.ListAll", ConfigEntryListAllRequest, _ENTRIES, _ENTRY_READ),
    _read(
        "ConfigEntry.ResolveServiceConfig",
        ServiceConfigRequest,
        Custom("ServiceConfig"),
        SERVICE_READ,
    ),
    _read(
        "ConnectCA.ConfigurationGet", DCSpecificRequest, CAConfiguration, OPERATOR_WRITE
    ),
    _write("ConnectCA.ConfigurationSet", CARequest, None, OPERATOR_WRITE),
    _read(
        "ConnectCA.Roots",
        DCSpecificRequest,
        WithMeta(CARoots),
        public("CA certificates are not secret"),
        IGNORES_TOKEN,
    ),
    _write(
        "ConnectCA.Sign",
        CASignRequest,
        IssuedCert,
        requires(
            conditional="service:write node:write",
            note="for the service or agent in the CSR",
        ),
    ),
    _write("ConnectCA.SignIntermediate", CASignRequest, Custom("str"), OPERATOR_WRITE),
    _read(
        "Coordinate.ListDatacenters",
        EmptyRequest,
        list[DatacenterMap],
        _AS_IN_CONSUL,
        LOCAL | IGNORES_TOKEN,
    ),
    _read("Coordinate.ListNodes", DCSpecificRequest, _COORDINATES, BY_NODE),
    _read("Coordinate.Node", NodeSpecificRequest, _COORDINATES, NODE_READ),
    _read(
        "Coordinate.RoundTrips",
        RoundTripsRequest,
        RttStats,
        public("the coordinates of WAN servers are also public"),
        LOCAL,
    ),
    _write(
        "Coordinate.Update", CoordinateUpdateRequest, Empty(), NODE_WRITE, IDEMPOTENT
    ),
    _read(
        "DiscoveryChain.Get",
        DiscoveryChainRequest,
        Custom("DiscoveryChain"),
        SERVICE_READ,
    ),
    _write(
        "FederationState.Apply",
        FederationStateRequest,
        Custom("bool"),
        OPERATOR_WRITE,
        PRIMARY,
    ),
    _read(
        "FederationState.Get",
        FederationStateQuery,
        Field("State", FederationState | None),
        OPERATOR_READ,
    ),
    _read(
        "FederationState.List",
        DCSpecificRequest,
        Field("States", list[FederationState]),
        OPERATOR_READ,
    ),
    _read(
        "FederationState.ListMeshGateways",
        DCSpecificRequest,
        Field("DatacenterNodes", dict[str, list[CheckServiceNode]]),
        BY_INSTANCE,
    ),
    _read("Health.ChecksInState", ChecksInStateRequest, _CHECKS, BY_INSTANCE),
    _read("Health.NodeChecks", NodeSpecificRequest, _CHECKS, BY_INSTANCE),
    _read("Health.ServiceChecks", ServiceSpecificRequest, _CHECKS, BY_INSTANCE),
    _read(
        "Health.ServiceNodes",
        ServiceSpecificRequest,
        Custom("list[Row[CheckServiceNode]]"),
        BY_INSTANCE,
    ),
    _read(
        "Intention.Advice",
        AdviceRequest,
        Field("Advice", list[IntentionAdvice]),
        filtered_by("intention:read service:read"),
        NON_BLOCKING,
    ),
    _read(
        "Intention.AdviceUses", RecordedUsesRequest, RecordedUses, BY_INTENTION, LOCAL
    ),
    _write("Intention.Apply", IntentionRequest, str, INTENTION_WRITE, PRIMARY),
    _read("Intention.Check", IntentionQueryRequest, Custom("bool"), SERVICE_READ),
    _read("Intention.Get", IntentionQueryRequest, WithMeta(Intentions), INTENTION_READ),
    _read("Intention.List", IntentionListRequest, Custom("Intentions"), BY_INTENTION),
    _read(
        "Intention.Match",
        IntentionQueryRequest,
        Field("Matches", list[list[Intention]]),
        INTENTION_READ,
    ),
    _write(
        "Internal.AssignManualServiceVIPs",
        ManualIPsRequest,
        ManualIPsResult,
        requires("mesh:write"),
    ),
    _read(
        "Internal.CatalogProxy",
        CatalogProxyRequest,
        WithMeta(CatalogProxy),
        requires("service:read", note="on the proxy's own name"),
        LAZY,
    ),
    _read(
        "Internal.Changes",
        ChangesRequest,
        WithMeta(Changes),
        _BY_CHANGE,
    ),
    _read("Internal.HistoryCopy", HistoryCopyRequest, HistoryCopy, _PEER_NONCE, LOCAL),
    _read("Internal.HistoryCopyConfirm", HistoryCopyRequest, bool, _PEER_NONCE, LOCAL),
    _read("Internal.Timeline", TimelineRequest, WithMeta(Timeline), _BY_CHANGE, LAZY),
    _write(
        "Internal.EventFire",
        EventFireRequest,
        Custom("bool"),
        requires("event:write"),
        LOCAL,
    ),
    _read(
        "Internal.GatewayIntentions",
        IntentionQueryRequest,
        WithMeta(Intentions),
        requires("service:read", filters="intention:read"),
    ),
    _read(
        "Internal.GatewayServiceDump",
        ServiceSpecificRequest,
        Field("Dump", list[ServiceInfo]),
        requires("service:read", filters="node:read service:read"),
    ),
    _read(
        "Internal.IntentionUpstreams",
        ServiceSpecificRequest,
        Custom("list[str]"),
        _RELATED_SERVICES,
    ),
    _read(
        "Internal.IntentionUpstreamsDestination",
        ServiceSpecificRequest,
        Custom("list[str]"),
        _RELATED_SERVICES,
    ),
    _read(
        "Internal.ExportedPeeredServices",
        DCSpecificRequest,
        Field("Services", dict[str, list[ServiceName]]),
        BY_SERVICE,
    ),
    _read(
        "Internal.PeeredUpstreams",
        DCSpecificRequest,
        Field("Services", list[PeeredName]),
        requires("service:write", note="on any service"),
    ),
    _read(
        "Internal.ExportedServicesForPeer",
        DCSpecificRequest,
        Field("Services", list[ServiceName]),
        BY_SERVICE,
    ),
    _read(
        "Internal.ServiceGateways",
        ServiceSpecificRequest,
        Custom("list[Row[CheckServiceNode]]"),
        requires("service:read", filters="node:read service:read"),
    ),
    _read(
        "Internal.CatalogOverview",
        DCSpecificRequest,
        Custom("dict[str, Any]"),
        BY_INSTANCE,
        NON_BLOCKING,
    ),
    _read(
        "Internal.Neighbors",
        KeyringRelayRequest,
        list[Neighbor],
        requires("keyring:read"),
        LOCAL,
    ),
    _write(
        "Internal.KeyringRelay",
        KeyringRelayRequest,
        list[KeyringResponse],
        requires(
            conditional="keyring:read keyring:write",
            note="`keyring:read` is enough to list keys",
        ),
        LOCAL,
    ),
    _write(
        "Internal.KeyringOperation",
        KeyringRequest,
        Custom("list[KeyringResponse]"),
        requires(
            conditional="keyring:read keyring:write",
            note="`keyring:read` is enough to list keys",
        ),
        LOCAL,
    ),
    _read(
        "Internal.NodeDump",
        DCSpecificRequest,
        Custom("list[NodeInfo] | Usage"),
        BY_INSTANCE,
        LAZY,
    ),
    _read("Internal.NodeInfo", NodeSpecificRequest, _NODE_DUMP, BY_INSTANCE),
    _read(
        "Internal.ServiceDump",
        DCSpecificRequest,
        Custom("ServiceDump"),
        BY_INSTANCE,
        LAZY,
    ),
    _read(
        "Internal.ServiceTopology",
        ServiceSpecificRequest,
        WithMeta(IndexedServiceTopology),
        requires("service:read", filters="node:read service:read"),
    ),
    _write("KVS.Apply", KVSRequest, Custom("bool"), KEY_WRITE, READS_TOKEN),
    _read("KVS.Diff", DiffQuery, WithMeta(Differences), _KEY_HISTORY, LAZY),
    _read("KVS.Get", KeyRequest, Custom("Row[DirEntry] | None"), KEY_READ),
    _read("KVS.History", HistoryQuery, WithMeta(KeyChanges), _KEY_HISTORY, LAZY),
    _write("KVS.HistoryConfigure", RetentionRequest, Retention, _HISTORY_WRITE),
    _read("KVS.HistoryPoint", PointQuery, Field("Point", Point), _KEY_HISTORY, LAZY),
    _read(
        "KVS.HistoryPrefixes",
        DCSpecificRequest,
        Field("Prefixes", list[HistoryUsage]),
        OPERATOR_READ,
    ),
    _write("KVS.HistoryPurge", PurgeRequest, PurgeResult, _HISTORY_WRITE),
    _read("KVS.List", KeyRequest, Rows("Entries", DirEntry), _KEY_LIST, LAZY),
    _read(
        "KVS.ListKeys",
        KeyListRequest,
        Field("Keys", list[str], summary=KeyOutline),
        _KEY_LIST,
        LAZY,
    ),
    _write("KVS.Rollback", RollbackRequest, RollbackResult, KEY_WRITE, READS_TOKEN),
    _read(
        "Operator.AutopilotGetConfiguration",
        EmptyRequest,
        AutopilotConfig,
        OPERATOR_READ,
        LEADER,
    ),
    _write(
        "Operator.AutopilotSetConfiguration",
        AutopilotSetConfigRequest,
        Custom("bool"),
        OPERATOR_WRITE,
    ),
    _read(
        "Operator.AutopilotState", EmptyRequest, AutopilotState, OPERATOR_READ, LEADER
    ),
    _read(
        "Operator.FeatureGateGet",
        FeatureGateQuery,
        WithMeta(FeatureGates),
        public("the reply is the same in every cluster"),
    ),
    _read("Operator.ListSegments", EmptyRequest, list[str], OPERATOR_READ, LOCAL),
    _read(
        "Operator.RaftGetConfiguration",
        EmptyRequest,
        RaftConfiguration,
        OPERATOR_READ,
        LEADER,
    ),
    _write(
        "Operator.RaftRemovePeerByAddress",
        RaftRemovePeerRequest,
        Empty(),
        OPERATOR_WRITE,
    ),
    _write(
        "Operator.RaftRemovePeerByID", RaftRemovePeerRequest, Empty(), OPERATOR_WRITE
    ),
    _read(
        "Operator.ReplicationStatus",
        EmptyRequest,
        ReplicationStatus,
        OPERATOR_READ,
        LEADER,
    ),
    _read(
        "Operator.ServerCharts",
        ChartsRequest,
        list[ServerCharts],
        requires("operator:read", filters="agent:read"),
        LOCAL,
    ),
    _read(
        "Operator.ServerHealth", EmptyRequest, AutopilotHealth, OPERATOR_READ, LEADER
    ),
    _read(
        "Operator.ServerIdentities",
        EmptyRequest,
        list[ServerIdentity],
        OPERATOR_READ,
        LOCAL,
    ),
    _read(
        "Operator.Usage",
        UsageRequest,
        Custom("dict[str, Any]"),
        OPERATOR_READ,
        NON_BLOCKING,
    ),
    _write(
        "Operator.TransferLeader",
        RaftTransferLeaderRequest,
        Custom("bool"),
        OPERATOR_WRITE,
    ),
    _write("Override.Apply", OverrideRequest, OverrideResult, OVERRIDE_WRITE),
    _read(
        "Override.List",
        OverrideQuery,
        Field("Overrides", list[ListedOverride]),
        BY_INSTANCE,
        LAZY,
    ),
    _write("Peering.Delete", PeeringDeleteRequest, bool, PEERING_WRITE),
    _write("Peering.Establish", EstablishRequest, bool, PEERING_WRITE),
    _write(
        "Peering.ExchangeSecret",
        ExchangeSecretRequest,
        str,
        authenticated("the secret of a peering token"),
        IGNORES_TOKEN,
    ),
    _read(
        "Peering.ExportedServices",
        PeeringQuery,
        Field("Services", list[ResolvedExport]),
        MESH_READ,
    ),
    _write("Peering.GenerateToken", GenerateTokenRequest, str, PEERING_WRITE),
    _read(
        "Peering.ImportedServices",
        PeeringQuery,
        Field("Services", list[ImportedService]),
        MESH_READ,
    ),
    _read(
        "Peering.List",
        PeeringQuery,
        Field("Peerings", list[Peering]),
        PEERING_READ,
        LEADER,
    ),
    _read(
        "Peering.TrustBundle",
        PeeringQuery,
        _BUNDLES,
        requires("service:write", note="on any service"),
    ),
    _read("Peering.TrustBundles", TrustBundlesQuery, _BUNDLES, SERVICE_WRITE),
    _write(
        "PreparedQuery.Apply",
        PreparedQueryRequest,
        str,
        requires("query:write", note=_UNNAMED),
    ),
    _read(
        "PreparedQuery.Execute",
        PreparedQueryExecuteRequest,
        Custom("QueryResult | None"),
        _QUERY_RESULTS,
        NON_BLOCKING,
    ),
    _read(
        "PreparedQuery.ExecuteRemote",
        PreparedQueryExecuteRemoteRequest,
        Custom("QueryResult"),
        _QUERY_RESULTS,
        NON_BLOCKING,
    ),
    _read(
        "PreparedQuery.Explain",
        PreparedQueryExecuteRequest,
        Custom("PreparedQuery | None"),
        requires("query:read", note=_UNNAMED),
    ),
    _read(
        "PreparedQuery.Get",
        PreparedQuerySpecificRequest,
        Custom("list[PreparedQuery]"),
        requires("query:read", note=_UNNAMED),
    ),
    _read(
        "PreparedQuery.List",
        DCSpecificRequest,
        Field("Queries", list[PreparedQuery]),
        filtered_by("query:read", "`acl:write` shows all queries and their tokens"),
    ),
    _write("Session.Apply", SessionRequest, Custom("str | bool"), SESSION_WRITE),
    _read("Session.Get", SessionSpecificRequest, _SESSIONS, BY_SESSION),
    _read("Session.List", DCSpecificRequest, _SESSIONS, BY_SESSION),
    _read("Session.NodeSessions", NodeSpecificRequest, _SESSIONS, BY_SESSION),
    _write(
        "Session.Renew", SessionSpecificRequest, _SESSIONS, SESSION_WRITE, IDEMPOTENT
    ),
    _read(
        "Status.Identity",
        EmptyRequest,
        DatacenterIdentity,
        public("it returns only random IDs, and a rebuilt cluster knows no token"),
        LEADER | NON_BLOCKING | IGNORES_TOKEN,
    ),
    _read(
        "Status.LargeReply",
        EmptyRequest,
        str,
        public("it returns 16 KiB of padding, with which agents test the network"),
        LOCAL,
    ),
    _read("Status.Leader", EmptyRequest, str, _AS_IN_CONSUL, LOCAL | IGNORES_TOKEN),
    _read(
        "Status.LogRules",
        EmptyRequest,
        LogRulesStatus,
        public("a joining server needs it, and it returns only version numbers"),
        LOCAL,
    ),
    _read(
        "Status.Peers", EmptyRequest, list[str], _AS_IN_CONSUL, LOCAL | IGNORES_TOKEN
    ),
    _read("Status.Ping", EmptyRequest, Empty(), _AS_IN_CONSUL, LOCAL),
    _read("Status.RaftStats", EmptyRequest, RaftStats, _AS_IN_CONSUL, LOCAL),
    _write(
        "Txn.Apply",
        TxnRequest,
        Custom("TxnResponse"),
        requires(conditional="key:write node:write service:write", note=_PER_OPERATION),
        READS_TOKEN,
    ),
    _read(
        "Txn.Read",
        TxnReadRequest,
        Custom("TxnResponse"),
        requires(conditional="key:read node:read service:read", note=_PER_OPERATION),
        NON_BLOCKING,
    ),
)

METHODS: dict[str, Method] = {method.name: method for method in _TABLE}
"""All RPC methods, by wire name."""


def method_names(kind: Kind | None = None, flag: Flag = Flag.NONE) -> frozenset[str]:
    """Return the names of the RPC methods that match both ``kind`` and ``flag``.

    ``kind`` selects reads or writes. An omitted argument matches every method.
    """
    return frozenset(
        method.name
        for method in _TABLE
        if kind in (None, method.kind) and flag in method.flags
    )


def rpc_acl(method: str) -> Permission:
    """Return the ACL permission that an RPC method requires.

    An HTTP route that only calls the method declares the same permission.
    """
    return METHODS[method].permission


LEADER_ONLY_READS = method_names(flag=Flag.LEADER) - {
    # Followers have a copy of these, and operators need them when there is no leader.
    "Operator.AutopilotGetConfiguration",
    "Operator.RaftGetConfiguration",
}
"""The reads whose result on a follower would be wrong, and not only stale."""
READ_METHODS = method_names(READ)
"""The names of all read methods.

Reads can be retried when their outcome is unknown, and identical reads can be
coalesced.
"""
IDEMPOTENT_WRITES = method_names(WRITE, IDEMPOTENT)
