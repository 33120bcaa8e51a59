"""ACL records, and the requests and replies of the ``ACL.*`` RPC methods.

Wire names and fields follow ``rpc-schema.json``.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from pyconsul.types.field_table import Trait
from pyconsul.types.gotime import Time
from pyconsul.types.messages import DCSpecificRequest, QueryOptions, WriteOptions
from pyconsul.types.records import Record
from pyconsul_support.redaction import SecretStr, hide_secrets


class ACLTokenPolicyLink(Record, frozen=True, kw_only=True):
    """A reference from a token or role to a policy."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""


class ACLTokenRoleLink(Record, frozen=True, kw_only=True):
    """A reference from a token to a role."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""


class ACLServiceIdentity(Record, frozen=True, kw_only=True):
    """An ACL service identity, which grants the permissions that a service needs.

    It applies in the listed ``datacenters``, or in all datacenters if none is listed.
    """

    service_name: str = ""
    datacenters: list[str] | None = None


class ACLNodeIdentity(Record, frozen=True, kw_only=True):
    """Grants the permissions that a node's agent needs in one datacenter."""

    node_name: str = ""
    datacenter: str = ""


class ACLTemplatedPolicyVariables(Record, frozen=True, kw_only=True):
    """The values that are substituted into a policy template."""

    name: str = ""


class ACLTemplatedPolicy(Record, frozen=True, kw_only=True):
    """A built-in policy template that is attached to a token or role.

    It applies in the listed ``datacenters``, or in all datacenters if none is listed.
    """

    template_id: str = msgspec.field(name="TemplateID", default="")
    template_name: str = ""
    template_variables: ACLTemplatedPolicyVariables | None = None
    datacenters: list[str] | None = None

    @property
    def variable(self) -> str:
        """The value of the template's ``Name`` variable, or ``""``."""
        return self.template_variables.name if self.template_variables else ""


@hide_secrets
class ACLToken(Record, frozen=True, kw_only=True):
    """An ACL token.

    ``expiration_ttl`` is in nanoseconds. Only legacy (pre-1.4) tokens have ``rules``.
    """

    accessor_id: str = msgspec.field(name="AccessorID", default="")
    secret_id: SecretStr = msgspec.field(name="SecretID", default="")
    description: str = ""
    name: Annotated[str, Trait.NEWER] = ""
    policies: list[ACLTokenPolicyLink] | None = None
    roles: list[ACLTokenRoleLink] | None = None
    service_identities: list[ACLServiceIdentity] | None = None
    node_identities: list[ACLNodeIdentity] | None = None
    templated_policies: list[ACLTemplatedPolicy] | None = None
    type: str = ""
    rules: str = ""
    local: bool = False
    auth_method: str = ""
    expiration_time: Time | None = None
    expiration_ttl: int = msgspec.field(name="ExpirationTTL", default=0)
    create_time: Time = Time(0)
    hash: bytes = b""
    create_index: int = 0
    modify_index: int = 0


class ACLPolicy(Record, frozen=True, kw_only=True):
    """A named set of ACL rules; without ``datacenters`` it applies everywhere."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    description: str = ""
    rules: str = ""
    syntax: int = 0
    datacenters: list[str] | None = None
    hash: bytes = b""
    create_index: int = 0
    modify_index: int = 0


class ACLRole(Record, frozen=True, kw_only=True):
    """A named set of policies and identities that tokens can link to."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    description: str = ""
    policies: list[ACLTokenPolicyLink] | None = None
    service_identities: list[ACLServiceIdentity] | None = None
    node_identities: list[ACLNodeIdentity] | None = None
    templated_policies: list[ACLTemplatedPolicy] | None = None
    hash: bytes = b""
    create_index: int = 0
    modify_index: int = 0


class ACLBindingRule(Record, frozen=True, kw_only=True):
    """Grants permissions to the auth method logins that match its selector."""

    id: str = msgspec.field(name="ID", default="")
    description: str = ""
    auth_method: str = ""
    selector: str = ""
    bind_type: str = ""
    bind_name: str = ""
    bind_vars: ACLTemplatedPolicyVariables | None = None
    create_index: int = 0
    modify_index: int = 0


class ACLAuthMethod(Record, frozen=True, kw_only=True):
    """An auth method, which validates logins; ``max_token_ttl`` is in nanoseconds."""

    name: str = ""
    type: str = ""
    display_name: str = ""
    description: str = ""
    max_token_ttl: int = msgspec.field(name="MaxTokenTTL", default=0)
    token_locality: str = ""
    token_name_format: Annotated[str, Trait.NEWER] = ""
    config: dict[str, Any] | None = None
    create_index: int = 0
    modify_index: int = 0


class ACLTokenGetRequest(QueryOptions, frozen=True, kw_only=True):
    """An ``ACL.TokenRead`` request; ``token_id_type`` is ``secret`` or ``accessor``."""

    token_id: str = msgspec.field(name="TokenID", default="")
    token_id_type: str = msgspec.field(name="TokenIDType", default="")
    expanded: bool = False
    use_cache: bool | None = None
    """Consul's agents always send this field (observed), and pyconsul never."""


class ACLTokenBatchGetRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ACL.TokenBatchRead``, which reads tokens by accessor ID."""

    accessor_ids: list[str] | None = msgspec.field(name="AccessorIDs", default=None)


class TokenResponse(Record, frozen=True, kw_only=True):
    """Reply of ``ACL.TokenRead`` (``ACLTokenResponse`` on the wire).

    ``redacted`` means that the secret ID is hidden. ``expanded_policies`` and the
    fields that are declared after it are filled in only if the request sets
    ``expanded``.
    """

    token: ACLToken | None = None
    redacted: bool = False
    source_datacenter: str = ""
    expanded_policies: list[ACLPolicy] | None = None
    expanded_roles: list[ACLRole] | None = None
    default_policy: str = msgspec.field(name="AgentACLDefaultPolicy", default="")
    down_policy: str = msgspec.field(name="AgentACLDownPolicy", default="")
    resolved_by_agent: str = ""


class TokenBatchResponse(Record, frozen=True, kw_only=True):
    """Reply of ``ACL.TokenBatchRead`` (``ACLTokenBatchResponse`` on the wire).

    ``removed`` means that some of the requested tokens are missing from the reply.
    """

    tokens: list[ACLToken] | None = None
    redacted: bool = False
    removed: bool = False


@hide_secrets
class ACLBootstrapRequest(DCSpecificRequest, frozen=True, kw_only=True):
    """Request for ``ACL.BootstrapTokens``; the leader generates an empty secret."""

    bootstrap_secret: SecretStr = ""


class ACLTokenSetRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.TokenSet`` and ``ACL.TokenClone``."""

    acl_token: ACLToken = msgspec.field(name="ACLToken", default=ACLToken())
    create: bool = False


class ACLTokenDeleteRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.TokenDelete``; ``token_id`` is the accessor ID."""

    token_id: str = msgspec.field(name="TokenID", default="")


class ACLTokenListRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ACL.TokenList``, where ``policy`` and ``role`` are IDs."""

    include_local: bool = False
    include_global: bool = False
    policy: str = ""
    role: str = ""
    auth_method: str = ""
    service_name: str = ""
    only_counts_by: Annotated[str, Trait.NEWER] = ""
    """``policy`` or ``role``, if the server can return ``TokenCounts`` instead."""


class TokenCounts(Record, frozen=True, kw_only=True):
    """The number of tokens that link to each policy or role, by its ID."""

    counts: dict[str, int] | None = None


@hide_secrets
class ACLTokenListStub(Record, frozen=True, kw_only=True):
    """A token as ``ACL.TokenList`` returns it; ``legacy`` marks a pre-1.4 token."""

    accessor_id: str = msgspec.field(name="AccessorID", default="")
    secret_id: SecretStr = msgspec.field(name="SecretID", default="")
    description: str = ""
    name: Annotated[str, Trait.NEWER] = ""
    policies: list[ACLTokenPolicyLink] | None = None
    roles: list[ACLTokenRoleLink] | None = None
    service_identities: list[ACLServiceIdentity] | None = None
    node_identities: list[ACLNodeIdentity] | None = None
    templated_policies: list[ACLTemplatedPolicy] | None = None
    local: bool = False
    auth_method: str = ""
    expiration_time: Time | None = None
    create_time: Time = Time(0)
    hash: bytes = b""
    create_index: int = 0
    modify_index: int = 0
    legacy: bool = False


class ACLPolicyListStub(Record, frozen=True, kw_only=True):
    """A policy as ``ACL.PolicyList`` returns it, without its rules."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    description: str = ""
    datacenters: list[str] | None = None
    hash: bytes = b""
    create_index: int = 0
    modify_index: int = 0


class ACLPolicyGetRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ACL.PolicyRead``, which finds a policy by ID or by name."""

    policy_id: str = msgspec.field(name="PolicyID", default="")
    policy_name: str = ""


class ACLPolicyBatchGetRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ACL.PolicyBatchRead`` and ``ACL.PolicyResolve``."""

    policy_ids: list[str] | None = msgspec.field(name="PolicyIDs", default=None)


class ACLPolicySetRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.PolicySet``, which creates a policy if the ID is empty."""

    policy: ACLPolicy = ACLPolicy()


class ACLPolicyDeleteRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.PolicyDelete``."""

    policy_id: str = msgspec.field(name="PolicyID", default="")


class ACLRoleGetRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ACL.RoleRead``, which finds a role by ID or by name."""

    role_id: str = msgspec.field(name="RoleID", default="")
    role_name: str = ""


class ACLRoleBatchGetRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ACL.RoleBatchRead`` and ``ACL.RoleResolve``."""

    role_ids: list[str] | None = msgspec.field(name="RoleIDs", default=None)


class ACLRoleListRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ACL.RoleList``, optionally filtered by a linked policy."""

    policy: str = ""


class ACLRoleSetRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.RoleSet``, which creates a role if the ID is empty."""

    role: ACLRole = ACLRole()


class ACLRoleDeleteRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.RoleDelete``."""

    role_id: str = msgspec.field(name="RoleID", default="")


class ACLAuthMethodListStub(Record, frozen=True, kw_only=True):
    """An auth method as ``ACL.AuthMethodList`` returns it, without its config."""

    name: str = ""
    type: str = ""
    display_name: str = ""
    description: str = ""
    max_token_ttl: int = msgspec.field(name="MaxTokenTTL", default=0)
    token_locality: str = ""
    token_name_format: Annotated[str, Trait.NEWER] = ""
    create_index: int = 0
    modify_index: int = 0


class ACLAuthMethodGetRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ACL.AuthMethodRead``."""

    auth_method_name: str = ""


class ACLAuthMethodSetRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.AuthMethodSet``, which creates or updates a method by name."""

    auth_method: ACLAuthMethod = ACLAuthMethod()


class ACLAuthMethodDeleteRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.AuthMethodDelete``."""

    auth_method_name: str = ""


class ACLBindingRuleGetRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ACL.BindingRuleRead``."""

    binding_rule_id: str = msgspec.field(name="BindingRuleID", default="")


class ACLBindingRuleListRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ACL.BindingRuleList``, optionally filtered by auth method."""

    auth_method: str = ""


class ACLBindingRuleSetRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.BindingRuleSet``, which creates a rule if the ID is empty."""

    binding_rule: ACLBindingRule = ACLBindingRule()


class ACLBindingRuleDeleteRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.BindingRuleDelete``."""

    binding_rule_id: str = msgspec.field(name="BindingRuleID", default="")


@hide_secrets
class ACLLoginParams(Record, frozen=True, kw_only=True):
    """The auth method and bearer token of an ACL login.

    ``meta`` is metadata to record in the ACL token that the login creates.
    """

    auth_method: str = ""
    bearer_token: SecretStr = ""
    meta: dict[str, str] | None = None


class ACLLoginRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.Login``."""

    auth: ACLLoginParams | None = None


OIDC_KEY_NAME = "pyconsul-oidc-state-key"
"""The system metadata entry with the datacenter's secret for pending OIDC logins.

No API returns it, unlike the client secret, which ``acl:read`` can see.
"""


class ACLOIDCAuthURLRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.OIDCAuthURL``, which starts a login in a browser."""

    auth_method: str = ""
    redirect_uri: str = msgspec.field(name="RedirectURI", default="")
    client_nonce: str = ""
    meta: dict[str, str] | None = None


class ACLOIDCCallbackRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.OIDCCallback``, with the provider's ``state`` and ``code``."""

    auth_method: str = ""
    state: str = ""
    code: str = ""
    client_nonce: str = ""
    iss: str | None = None
    """The response's ``iss``: empty if it has none, ``None`` if the client omits it."""


class ACLLogoutRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``ACL.Logout``, which deletes the request's own token."""


class ACL(Record, frozen=True, kw_only=True):
    """A legacy (pre-1.4) ACL token; ``id`` is its secret."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    type: str = ""
    rules: str = ""
    create_index: int = 0
    modify_index: int = 0


class ACLRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for the legacy ``ACL.Apply``; ``op`` is ``set`` or ``delete``."""

    op: str = ""
    acl: ACL = msgspec.field(name="ACL", default=ACL())


class ACLSpecificRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for the legacy ``ACL.Get``; ``acl`` is the token's secret."""

    acl: str = msgspec.field(name="ACL", default="")


class ACLAuthorizationRequest(Record, frozen=True, kw_only=True):
    """An ACL permission to check for a token.

    ``resource`` is the resource type, ``segment`` is the resource's name, and
    ``access`` is the access level.
    """

    resource: str = ""
    segment: str = ""
    access: str = ""


class ACLAuthorizationResponse(ACLAuthorizationRequest, frozen=True, kw_only=True):
    """The result of one ACL check: the permission, and whether the token has it."""

    allow: bool = False


class ACLExplainRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ACL.Explain``, which explains why a token has or lacks a
    permission.

    This RPC method is a pyconsul extension.
    """

    question: ACLAuthorizationRequest = ACLAuthorizationRequest()


class ACLExplanation(Record, frozen=True, kw_only=True):
    """The explanation of why a token has or lacks a permission."""

    allow: bool = False
    rule: str = ""
    """The deciding rule, or an empty string if the default policy decided."""
    decided_by: list[str] | None = None
    """The token's policies and identities that contain the deciding rule."""
    needs: str = ""
    """A rule that would grant the permission."""
    replaces: bool = False
    """Whether the suggested rule in ``needs`` must replace the rule in ``rule``.

    If this is false, it is enough to add the suggested rule.
    """


class RemoteACLAuthorizationRequest(QueryOptions, frozen=True, kw_only=True):
    """Request for ``ACL.Authorize``, which checks several permissions of a token."""

    requests: list[ACLAuthorizationRequest] | None = None


class ACLReplicationStatus(Record, frozen=True, kw_only=True):
    """Reply of ``ACL.ReplicationStatus``: the progress of ACL replication.

    The ``replicated_*`` fields are Raft indexes of the primary datacenter. Consul added
    ``last_error_message`` in 1.11.
    """

    enabled: bool = False
    running: bool = False
    source_datacenter: str = ""
    replication_type: str = ""
    replicated_index: int = 0
    replicated_role_index: int = 0
    replicated_token_index: int = 0
    last_success: Time = Time(0)
    last_error: Time = Time(0)
    last_error_message: str = ""
