"""The errors that API callers can receive, with the messages that clients match on.

``str(error)`` is the message that a client sees. The errors have no HTTP status, DNS
response code or exit status of their own. The HTTP API and the CLI each choose one from
the error's nearest base class that they know.
"""

from __future__ import annotations

from collections.abc import Collection

from pyconsul_support.errors import system_reason


def format_os_error(error: OSError, verb: str = "open") -> str:
    """Format an OS error as Go does, such as ``open FILE: permission denied``.

    ``verb`` names the operation that failed, which is ``open`` in this example.
    """
    reason = system_reason(error)
    return f"{verb} {error.filename}: {reason}" if error.filename else reason


UNKNOWN_RPC_PREFIX = "rpc: can't find "
NO_SERVICE = f"{UNKNOWN_RPC_PREFIX}service "
INVALID_GROUP = "Invalid sameness group: "
INVALID_OVERRIDE = "Invalid override: "
UNKNOWN_METHOD_PREFIX = f"{UNKNOWN_RPC_PREFIX}method "
"""The error prefix with which a server rejects an RPC method that it lacks."""
RELAY_PREFIX = "rpc error making call: "
"""The prefix that a Consul agent adds to an error received from another agent."""
PERMISSION_DENIED = "Permission denied"
"""The start of the message of every ACL denial, which clients match on."""
NO_LEADER = "No cluster leader"
ACL_NOT_FOUND = "ACL not found"
"""The text with which every error for an unknown ACL token or object is recognized."""
NO_SUCH_TOKEN = f"token does not exist: {ACL_NOT_FOUND}"
"""The error for a request whose subject is an unknown ACL token."""


def is_unknown_method(error: Exception) -> bool:
    """Return whether a call failed because the server lacks its RPC method."""
    return UNKNOWN_RPC_PREFIX in str(error)


def lacks_method(error: BaseException) -> bool:
    """Return whether the server has a call's RPC service, but not its method."""
    return UNKNOWN_METHOD_PREFIX in str(error)


def peer_lacks_method(error: BaseException) -> bool:
    """Return whether ``lacks_method`` holds for an error that was not relayed."""
    return str(error).startswith(UNKNOWN_METHOD_PREFIX)


def peer_lacks_service(error: BaseException) -> bool:
    """Return whether the called server itself lacks a call's RPC service."""
    return str(error).startswith(NO_SERVICE)


def is_no_leader(error: BaseException | str) -> bool:
    """Return whether a call failed because the cluster has no leader."""
    return NO_LEADER in str(error)


def mentions_acl_denial(text: str) -> bool:
    """Return whether an error message contains an ACL denial, even a relayed one."""
    return PERMISSION_DENIED in text


def starts_with_acl_denial(text: str) -> bool:
    """Return whether an error message is an ACL denial without a relay's prefix."""
    return text.startswith(PERMISSION_DENIED)


def is_acl_not_found(error: BaseException) -> bool:
    """Return whether a call failed because its token or an ACL object is unknown.

    An error from another server keeps its text, but not its class.
    """
    return ACL_NOT_FOUND in str(error)


def missing_acl_record(error: BaseException) -> str:
    """Return the kind of ACL record that the leader did not find, or ``""``.

    Observed: this text is about the object of a request, not about its token.
    """
    kinds = ("token", "policy", "role", "binding rule", "auth method")
    text = str(error)
    found = (one for one in kinds if f"{one} does not exist: {ACL_NOT_FOUND}" in text)
    return next(found, "")


def is_invalid_session(error: BaseException) -> bool:
    """Return whether a write failed because its session does not exist."""
    return "invalid session" in str(error)


class ConsulError(Exception):
    """The base class of expected errors; by default HTTP reports it as status 500."""

    relays = 0
    """The number of agents that relayed this error to the caller.

    Each of them adds ``RELAY_PREFIX`` to the message.
    """

    def __str__(self) -> str:
        """Return the message as valid Unicode, so that every protocol can send it."""
        text = super().__str__()
        if text.isascii():
            return text
        return text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")


class BadRequestError(ConsulError):
    """The request has an invalid parameter or body, or lacks an argument."""


class PermissionDeniedError(ConsulError):
    """The ACL token lacks a required permission."""

    names: Collection[str] = ()
    """Resource names that the message can show, besides those of the request."""
    note = ""
    """Text that follows the missing permission in the message."""

    def __init__(self, text: str = PERMISSION_DENIED) -> None:
        super().__init__(text)


class AclNotFoundError(PermissionDeniedError):
    """A token, policy or other ACL object does not exist, or a token has expired."""

    def __init__(self, text: str = ACL_NOT_FOUND) -> None:
        super().__init__(text)


class MissingAclRecordError(AclNotFoundError):
    """A deletion has found no ACL record. ``missing_acl_record`` reads the message."""

    def __init__(self, noun: str) -> None:
        super().__init__(f"{noun} does not exist: {ACL_NOT_FOUND}")


class InternalKeyError(PermissionDeniedError):
    """A KV operation uses a key under the prefix that is reserved for internal data."""

    def __init__(self, prefix: str) -> None:
        super().__init__(f"Permission denied: keys under {prefix} are reserved")


class AclDisabledError(ConsulError):
    """An ACL endpoint was called while ACLs are disabled."""

    def __init__(self) -> None:
        super().__init__("ACL support disabled")


class ConnectDisabledError(ConsulError):
    """A service mesh endpoint was called while Connect is disabled."""

    def __init__(self) -> None:
        super().__init__("Connect must be enabled in order to use this endpoint")


class NotFoundError(ConsulError):
    """The requested object does not exist, in a case where Consul returns 404."""


class ConflictError(ConsulError):
    """The request conflicts with the agent's current state; HTTP reports status 409.

    For example, a profile is requested while another profile is already running.
    """


class TooLargeError(ConsulError):
    """A body or a value exceeds its limit."""


class TooManyRequestsError(ConsulError):
    """A rate or connection limit was reached."""


class TryLaterError(ConsulError):
    """The leader cannot accept the request now, for example because of its rate limit.

    No other server can handle the request, so the client must retry later.
    """


class NoLeaderError(ConsulError):
    """The cluster has no leader, so the request was not accepted."""

    def __init__(self) -> None:
        super().__init__(NO_LEADER)


class NoServersError(ConsulError):
    """A client agent has no known server to send the request to."""

    def __init__(self) -> None:
        super().__init__("No known Consul servers")


class NoPathToDatacenterError(ConsulError):
    """The request is for an unknown datacenter."""

    def __init__(self) -> None:
        super().__init__("No path to datacenter")


class CommandError(ConsulError):
    """The state machine rejected a Raft command.

    Every server rejects the command with the same error.
    """


class UnknownCommandError(ConsulError):
    """The Raft log contains a command that this pyconsul version does not support.

    The message identifies the command. The command is not skipped, because its data
    would be lost.
    """


class ConfigError(ConsulError):
    """A flag or configuration file is invalid; the message identifies the field."""


class StartError(ConsulError):
    """The agent could not start; the message gives the failed step and the reason."""


class CorruptLogError(StartError):
    """The Raft log is damaged in a way that an interrupted write cannot explain."""


class UnknownServiceError(NotFoundError):
    """The agent has no service with the requested ID."""

    def __init__(self, service_id: str) -> None:
        super().__init__(
            f'Unknown service ID "{service_id}". '
            "Ensure that the service ID is passed, not the service name."
        )


class UnknownCheckError(NotFoundError):
    """The agent has no health check with the requested ID."""

    def __init__(self, check_id: str) -> None:
        super().__init__(
            f'Unknown check ID "{check_id}". '
            "Ensure that the check ID is passed, not the check name."
        )


def multi_error(problems: list[str]) -> str:
    """Join several errors into one message in Consul's multi-error format."""
    noun = "error" if len(problems) == 1 else "errors"
    lines = "".join(f"\t* {problem}\n" for problem in problems)
    return f"{len(problems)} {noun} occurred:\n{lines}\n"
