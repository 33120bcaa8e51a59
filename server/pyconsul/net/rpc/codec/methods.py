"""The table of RPC methods and their wire encodings.

``METHODS[name]`` converts the arguments and replies listed in ``docs/design/calls.md``
to and from the plain values that ``gomsgpack`` packs. Servers decode arguments and
encode replies; clients and forwarding servers do the reverse. Decoders accept any plain
value and raise ``BadRequestError`` with the name of an invalid field.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from pyconsul.net.rpc.codec.replies import REPLY_FORMATS
from pyconsul.net.rpc.codec.reply_formats import QUERY_NOT_FOUND
from pyconsul.net.rpc.codec.requests import ARGUMENTS
from pyconsul.types.messages import Reply
from pyconsul.types.passthrough import ACL_WRITES


@dataclass(frozen=True, slots=True)
class RpcMethod:
    """The codecs for one RPC method's arguments and reply.

    ``kind`` is the argument type. ``reads`` means that the method is safe to retry when
    its outcome is unknown. ``reply_to_plain`` raises ``NotFoundError`` if the protocol
    reports a missing value as an error; ``absent_reply`` reverses that.
    """

    name: str
    kind: type[Any]
    reads: bool
    args_to_plain: Callable[[Any], Any]
    args_from_plain: Callable[[Any], Any]
    reply_to_plain: Callable[[Reply, Any], Any]
    reply_from_plain: Callable[[Any, Any], Reply]
    absent: Callable[[], Any] | None = None
    many: str = ""

    def absent_reply(self, error: str) -> Reply | None:
        """Return the empty reply for a "not found" error, otherwise ``None``."""
        if self.absent is None or QUERY_NOT_FOUND not in error:
            return None
        return Reply(self.absent(), 1)


_CHANGES = (
    frozenset(
        (
            "ACL.Apply",
            "ACL.AuthMethodDelete",
            "ACL.AuthMethodSet",
            "ACL.BindingRuleDelete",
            "ACL.BindingRuleSet",
            "ACL.BootstrapTokens",
            "ACL.Login",
            "ACL.Logout",
            "ACL.PolicyDelete",
            "ACL.PolicySet",
            "ACL.RoleDelete",
            "ACL.RoleSet",
            "ACL.TokenClone",
            "ACL.TokenDelete",
            "ACL.TokenSet",
            "Area.Apply",
            "Area.Join",
            "AutoConfig.InitialConfiguration",
            "AutoEncrypt.Sign",
            "Catalog.Deregister",
            "Catalog.Register",
            "ConfigEntry.Apply",
            "ConfigEntry.Delete",
            "ConnectCA.ConfigurationSet",
            "ConnectCA.Sign",
            "ConnectCA.SignIntermediate",
            "Coordinate.Update",
            "FederationState.Apply",
            "Intention.Apply",
            "Internal.EventFire",
            "Internal.KeyringOperation",
            "KVS.Apply",
            "Operator.AutopilotSetConfiguration",
            "Operator.RaftRemovePeerByAddress",
            "Operator.RaftRemovePeerByID",
            "Operator.TransferLeader",
            "PreparedQuery.Apply",
            "Session.Apply",
            "Txn.Apply",
        )
    )
    | ACL_WRITES
)
"""Methods that are unsafe to retry. ``Session.Renew`` is safe and so is not listed."""


def _methods() -> dict[str, RpcMethod]:
    return {
        name: RpcMethod(
            name=name,
            kind=arguments.kind,
            reads=name not in _CHANGES,
            args_to_plain=arguments.write,
            args_from_plain=arguments.read,
            reply_to_plain=REPLY_FORMATS[name].write,
            reply_from_plain=REPLY_FORMATS[name].read,
            absent=REPLY_FORMATS[name].absent,
            many=REPLY_FORMATS[name].many,
        )
        for name, arguments in ARGUMENTS.items()
    }


METHODS: dict[str, RpcMethod] = _methods()
"""All RPC methods, by wire name."""


def is_read(method: str) -> bool:
    """Return whether an RPC method is safe to retry."""
    found = METHODS.get(method)
    return found is not None and found.reads
