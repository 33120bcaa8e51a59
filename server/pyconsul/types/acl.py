"""Access tokens as they cross the wire, and what their calls carry.

Wire names and fields are those of ``rpc-schema.json``.
"""

from __future__ import annotations

from typing import Any

import msgspec

from pyconsul.types.gotime import Time
from pyconsul.types.messages import QueryOptions, WriteOptions
from pyconsul.types.records import Record


class ACLTokenPolicyLink(Record, frozen=True, kw_only=True):
    """A policy of a token."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""


class ACLTokenRoleLink(Record, frozen=True, kw_only=True):
    """A role of a token."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""


class ACLServiceIdentity(Record, frozen=True, kw_only=True):
    """What a service's proxy may do; no datacenters mean all."""

    service_name: str = ""
    datacenters: list[str] | None = None


class ACLNodeIdentity(Record, frozen=True, kw_only=True):
    """What a node's agent may do."""

    node_name: str = ""
    datacenter: str = ""


class ACLToken(Record, frozen=True, kw_only=True):
    """A token; ``expiration_ttl`` in nanoseconds, ``rules`` of before 1.4."""

    accessor_id: str = msgspec.field(name="AccessorID", default="")
    secret_id: str = msgspec.field(name="SecretID", default="")
    description: str = ""
    policies: list[ACLTokenPolicyLink] | None = None
    roles: list[ACLTokenRoleLink] | None = None
    service_identities: list[ACLServiceIdentity] | None = None
    node_identities: list[ACLNodeIdentity] | None = None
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
    """Rules under a name; no datacenters mean all."""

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
    """Policies and identities that tokens have together."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    description: str = ""
    policies: list[ACLTokenPolicyLink] | None = None
    service_identities: list[ACLServiceIdentity] | None = None
    node_identities: list[ACLNodeIdentity] | None = None
    hash: bytes = b""
    create_index: int = 0
    modify_index: int = 0


class ACLBindingRule(Record, frozen=True, kw_only=True):
    """What a login by an auth method gives to those whom the selector is true for."""

    id: str = msgspec.field(name="ID", default="")
    description: str = ""
    auth_method: str = ""
    selector: str = ""
    bind_type: str = ""
    bind_name: str = ""
    create_index: int = 0
    modify_index: int = 0


class ACLAuthMethod(Record, frozen=True, kw_only=True):
    """Who vouches for logins; ``max_token_ttl`` in nanoseconds."""

    name: str = ""
    type: str = ""
    display_name: str = ""
    description: str = ""
    max_token_ttl: int = msgspec.field(name="MaxTokenTTL", default=0)
    token_locality: str = ""
    config: dict[str, Any] | None = None
    create_index: int = 0
    modify_index: int = 0


class ACLTokenGetRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.TokenRead``; ``token_id_type`` is ``secret`` or ``accessor``."""

    token_id: str = msgspec.field(name="TokenID", default="")
    token_id_type: str = msgspec.field(name="TokenIDType", default="")


class ACLTokenBatchGetRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.TokenBatchRead``."""

    accessor_ids: list[str] | None = msgspec.field(name="AccessorIDs", default=None)


class TokenAnswer(Record, frozen=True, kw_only=True):
    """``ACL.TokenRead``: ``ACLTokenResponse``; ``redacted`` has no secret."""

    token: ACLToken | None = None
    redacted: bool = False
    source_datacenter: str = ""


class TokenBatchAnswer(Record, frozen=True, kw_only=True):
    """``ACL.TokenBatchRead``: ``ACLTokenBatchResponse``.

    ``removed``: some of those asked for are not there.
    """

    tokens: list[ACLToken] | None = None
    redacted: bool = False
    removed: bool = False


class ACLTokenSetRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.TokenSet`` and ``ACL.TokenClone``."""

    acl_token: ACLToken = msgspec.field(name="ACLToken", default=ACLToken())
    create: bool = False


class ACLTokenDeleteRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.TokenDelete``; the id is the accessor."""

    token_id: str = msgspec.field(name="TokenID", default="")


class ACLTokenListRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.TokenList``; ids of a policy or a role, the name of an auth method."""

    include_local: bool = False
    include_global: bool = False
    policy: str = ""
    role: str = ""
    auth_method: str = ""


class ACLTokenListStub(Record, frozen=True, kw_only=True):
    """A token in a list; ``legacy`` is one of before 1.4."""

    accessor_id: str = msgspec.field(name="AccessorID", default="")
    secret_id: str = msgspec.field(name="SecretID", default="")
    description: str = ""
    policies: list[ACLTokenPolicyLink] | None = None
    roles: list[ACLTokenRoleLink] | None = None
    service_identities: list[ACLServiceIdentity] | None = None
    node_identities: list[ACLNodeIdentity] | None = None
    local: bool = False
    auth_method: str = ""
    expiration_time: Time | None = None
    create_time: Time = Time(0)
    hash: bytes = b""
    create_index: int = 0
    modify_index: int = 0
    legacy: bool = False


class ACLPolicyListStub(Record, frozen=True, kw_only=True):
    """A policy in a list: without its rules."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    description: str = ""
    datacenters: list[str] | None = None
    hash: bytes = b""
    create_index: int = 0
    modify_index: int = 0


class ACLPolicyGetRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.PolicyRead``: by id, or by name."""

    policy_id: str = msgspec.field(name="PolicyID", default="")
    policy_name: str = ""


class ACLPolicyBatchGetRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.PolicyBatchRead`` and ``ACL.PolicyResolve``."""

    policy_ids: list[str] | None = msgspec.field(name="PolicyIDs", default=None)


class ACLPolicySetRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.PolicySet``: without an id it makes a new one."""

    policy: ACLPolicy = ACLPolicy()


class ACLPolicyDeleteRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.PolicyDelete``."""

    policy_id: str = msgspec.field(name="PolicyID", default="")


class ACLRoleGetRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.RoleRead``: by id, or by name."""

    role_id: str = msgspec.field(name="RoleID", default="")
    role_name: str = ""


class ACLRoleBatchGetRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.RoleBatchRead`` and ``ACL.RoleResolve``."""

    role_ids: list[str] | None = msgspec.field(name="RoleIDs", default=None)


class ACLRoleListRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.RoleList``: all, or those with a policy."""

    policy: str = ""


class ACLRoleSetRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.RoleSet``: without an id it makes a new one."""

    role: ACLRole = ACLRole()


class ACLRoleDeleteRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.RoleDelete``."""

    role_id: str = msgspec.field(name="RoleID", default="")


class ACLAuthMethodListStub(Record, frozen=True, kw_only=True):
    """An auth method in a list: without its configuration."""

    name: str = ""
    type: str = ""
    display_name: str = ""
    description: str = ""
    max_token_ttl: int = msgspec.field(name="MaxTokenTTL", default=0)
    token_locality: str = ""
    create_index: int = 0
    modify_index: int = 0


class ACLAuthMethodGetRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.AuthMethodRead``."""

    auth_method_name: str = ""


class ACLAuthMethodSetRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.AuthMethodSet``: makes one, or changes the one of this name."""

    auth_method: ACLAuthMethod = ACLAuthMethod()


class ACLAuthMethodDeleteRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.AuthMethodDelete``."""

    auth_method_name: str = ""


class ACLBindingRuleGetRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.BindingRuleRead``."""

    binding_rule_id: str = msgspec.field(name="BindingRuleID", default="")


class ACLBindingRuleListRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.BindingRuleList``: all, or those of an auth method."""

    auth_method: str = ""


class ACLBindingRuleSetRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.BindingRuleSet``: without an id it makes a new one."""

    binding_rule: ACLBindingRule = ACLBindingRule()


class ACLBindingRuleDeleteRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.BindingRuleDelete``."""

    binding_rule_id: str = msgspec.field(name="BindingRuleID", default="")


class ACLLoginParams(Record, frozen=True, kw_only=True):
    """Who vouches for a login, and with what; ``meta`` is noted in the token."""

    auth_method: str = ""
    bearer_token: str = ""
    meta: dict[str, str] | None = None


class ACLLoginRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.Login``."""

    auth: ACLLoginParams | None = None


class ACLLogoutRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.Logout``: of the token that it comes with."""


class ACL(Record, frozen=True, kw_only=True):
    """A token in the form of before 1.4; ``id`` is its secret."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    type: str = ""
    rules: str = ""
    create_index: int = 0
    modify_index: int = 0


class ACLRequest(WriteOptions, frozen=True, kw_only=True):
    """``ACL.Apply``; ``op`` is ``set`` or ``delete``."""

    op: str = ""
    acl: ACL = msgspec.field(name="ACL", default=ACL())


class ACLSpecificRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.Get``: of a secret."""

    acl: str = msgspec.field(name="ACL", default="")


class ACLAuthorizationRequest(Record, frozen=True, kw_only=True):
    """A question about rights: may the token do this?"""

    resource: str = ""
    segment: str = ""
    access: str = ""


class ACLAuthorizationResponse(Record, frozen=True, kw_only=True):
    """A question with its answer."""

    resource: str = ""
    segment: str = ""
    access: str = ""
    allow: bool = False


class ACLExplainRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.Explain``, which Consul does not have."""

    question: ACLAuthorizationRequest = ACLAuthorizationRequest()


class ACLExplanation(Record, frozen=True, kw_only=True):
    """Why a token may do something, or not."""

    allow: bool = False
    rule: str = ""
    """What decided; empty: no rule is about it, the default does."""
    decided_by: list[str] | None = None
    """The parts of the token that have this rule."""
    needs: str = ""
    """The rule that would allow it."""
    replaces: bool = False
    """Whether that has to take the place of what decided, and not stand beside it."""


class RemoteACLAuthorizationRequest(QueryOptions, frozen=True, kw_only=True):
    """``ACL.Authorize``."""

    requests: list[ACLAuthorizationRequest] | None = None


class ACLReplicationStatus(Record, frozen=True, kw_only=True):
    """``ACL.ReplicationStatus``: how far the copies of the primary datacenter's are.

    Indexes are the primary's; ``last_error_message`` is of Consul 1.11 and later.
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
