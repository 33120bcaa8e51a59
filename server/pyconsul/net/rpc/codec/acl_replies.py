"""The wire formats of the replies to the ACL RPC methods."""

from __future__ import annotations

from typing import Any

from pyconsul.net.rpc.codec.reply_formats import (
    BOOLEAN,
    TEXT,
    ReplyFormat,
    bare,
    indexed,
    meta_record,
    record,
    record_list,
)
from pyconsul.net.rpc.codec.values import items, plain_list
from pyconsul.types.acl import (
    ACL,
    ACLAuthMethod,
    ACLAuthMethodListStub,
    ACLAuthorizationResponse,
    ACLBindingRule,
    ACLExplanation,
    ACLPolicy,
    ACLPolicyListStub,
    ACLReplicationStatus,
    ACLRole,
    ACLToken,
    ACLTokenListStub,
    TokenBatchResponse,
    TokenResponse,
)
from pyconsul.types.advice import (
    Advice,
    AdviceSummary,
    IntentionAdvice,
    RecordedUse,
    RecordedUses,
)
from pyconsul.types.gomsgpack import from_plain, to_plain


def _optional_record(member: str, kind: type[Any]) -> ReplyFormat:
    """Return the wire format of an RPC reply whose field ``member`` is a record or nil.

    The record has the type ``kind``. The reply also has the ``QueryMeta`` fields.
    """
    return indexed(
        member,
        lambda value: None if value is None else to_plain(value),
        lambda plain: None if plain is None else from_plain(plain, kind),
    )


_authorized = bare(
    lambda value: plain_list(value, to_plain),
    lambda plain: items(
        plain, "reply", lambda one: from_plain(one, ACLAuthorizationResponse)
    ),
)
_policies, _roles = record_list("Policies", ACLPolicy), record_list("Roles", ACLRole)

REPLY_FORMATS: dict[str, ReplyFormat] = {
    "ACL.AdviceCheck": record_list("Uses", RecordedUse),
    "ACL.AdviceList": record_list("Advice", AdviceSummary),
    "ACL.AdviceRead": meta_record(Advice),
    "ACL.AdviceReport": BOOLEAN,
    "ACL.AdviceUses": record(RecordedUses),
    "Intention.Advice": record_list("Advice", IntentionAdvice),
    "Intention.AdviceUses": record(RecordedUses),
    "ACL.Apply": TEXT,
    "ACL.AuthMethodDelete": BOOLEAN,
    "ACL.AuthMethodList": record_list("AuthMethods", ACLAuthMethodListStub),
    "ACL.AuthMethodRead": _optional_record("AuthMethod", ACLAuthMethod),
    "ACL.AuthMethodSet": record(ACLAuthMethod),
    "ACL.Authorize": _authorized,
    "ACL.BindingRuleDelete": BOOLEAN,
    "ACL.BindingRuleList": record_list("BindingRules", ACLBindingRule),
    "ACL.BindingRuleRead": _optional_record("BindingRule", ACLBindingRule),
    "ACL.BindingRuleSet": record(ACLBindingRule),
    "ACL.BootstrapTokens": record(ACLToken),
    "ACL.Get": record_list("ACLs", ACL),
    "ACL.List": record_list("ACLs", ACL),
    "ACL.Login": record(ACLToken),
    "ACL.Logout": BOOLEAN,
    "ACL.Explain": meta_record(ACLExplanation),
    "ACL.PolicyBatchRead": _policies,
    "ACL.PolicyDelete": TEXT,
    "ACL.PolicyList": record_list("Policies", ACLPolicyListStub),
    "ACL.PolicyRead": _optional_record("Policy", ACLPolicy),
    "ACL.PolicyResolve": _policies,
    "ACL.PolicySet": record(ACLPolicy),
    "ACL.ReplicationStatus": record(ACLReplicationStatus),
    "ACL.RoleBatchRead": _roles,
    "ACL.RoleDelete": TEXT,
    "ACL.RoleList": _roles,
    "ACL.RoleRead": _optional_record("Role", ACLRole),
    "ACL.RoleResolve": _roles,
    "ACL.RoleSet": record(ACLRole),
    "ACL.TokenBatchRead": meta_record(TokenBatchResponse),
    "ACL.TokenClone": record(ACLToken),
    "ACL.TokenDelete": TEXT,
    "ACL.TokenList": record_list("Tokens", ACLTokenListStub),
    "ACL.TokenRead": meta_record(TokenResponse),
    "ACL.TokenSet": record(ACLToken),
}
"""The reply format of each ACL method."""
