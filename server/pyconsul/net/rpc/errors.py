"""Convert between RPC error messages and exception classes.

A server sends ``str(error)``. ``error_from_text`` restores the class, so that a client
agent's HTTP API returns the same status as a server would. It recognizes the messages
of Consul's RPC and of ``endpoints/``; any other message becomes a plain ``ConsulError``
(HTTP 500).
"""

from __future__ import annotations

import errno

from pyconsul.lib.lengths import TOO_LONG
from pyconsul.types.errors import (
    ACL_NOT_FOUND,
    INVALID_GROUP,
    INVALID_OVERRIDE,
    NO_SERVICE,
    PERMISSION_DENIED,
    RELAY_PREFIX,
    UNKNOWN_METHOD_PREFIX,
    AclDisabledError,
    BadRequestError,
    ConnectDisabledError,
    ConsulError,
    NoLeaderError,
    NoPathToDatacenterError,
    NoServersError,
    NotFoundError,
    PermissionDeniedError,
    TooLargeError,
    TooManyRequestsError,
    TryLaterError,
)
from pyconsul_support.errors import system_reason

NO_CONNECTION = "rpc error getting client: failed to get conn: "

STOPPING = "No cluster leader: the server is stopping"
"""The error of a stopping server for a call that it has not executed.

Consul and earlier versions of pyconsul retry any error that has the first three words.
"""

# Errors for an undecodable request. The server closes the stream after them.
ILL_FORMED = "rpc: service/method request ill-formed: "
UNREADABLE = "codec.decoder: "
STREAM_CLOSING_ERRORS = (UNKNOWN_METHOD_PREFIX, NO_SERVICE, ILL_FORMED, UNREADABLE)

# Consul's agents, not its servers, turn this error into a denial (observed).
_BOOTSTRAPPED = "ACL bootstrap no longer allowed"
# Matched as substrings, as Consul's clients do. The first match wins.
_CONTAINED: tuple[tuple[str, type[ConsulError]], ...] = (
    ("Permission denied", PermissionDeniedError),
    (ACL_NOT_FOUND, PermissionDeniedError),
    ("invalid peering establishment secret", PermissionDeniedError),
    ("ACL support disabled", AclDisabledError),
    ("Connect must be enabled in order to use this endpoint", ConnectDisabledError),
    ("RPC rate limit exceeded", TooManyRequestsError),
    ("rate limit exceeded, try again later", TooManyRequestsError),
    ("rate limit exceeded for operation", TryLaterError),
    ("Request too large: ", TooLargeError),
    ("No cluster leader", NoLeaderError),
    ("No path to datacenter", NoPathToDatacenterError),
    ("No known Consul servers", NoServersError),
    ("Query not found", NotFoundError),
    ("Intention not found", NotFoundError),
    ("No area with ID ", NotFoundError),
    ("No advice", NotFoundError),
    ("would drop it; upgrade or remove that server", BadRequestError),
    ('" runs Consul and would reject this change: ', BadRequestError),
    ('" runs Consul, which ignores case ', BadRequestError),
)
# Prefixes of the ``BadRequestError`` messages from endpoints and codecs. The same words
# later in a message are only the cause of a different error.
_BAD_REQUEST = (
    "Provider State is read-only",
    "The area with peer datacenter ",
    "cannot set ",
    "Bad request: ",  # From servers that run pyconsul 0.2.
    "A point is either ",
    "A restore at index ",
    "Advice is off ",
    "AuthMethod and Token ",
    "AuthMethod's file ",
    "CertFile ",
    "Consul would reject this change: ",
    "Expired OIDC state: ",
    "HealthFilterType must be ",
    "Invalid advice ",
    "Invalid area: ",
    INVALID_GROUP,
    "Invalid category: ",
    "Invalid Code: ",
    "Invalid after: ",
    "Invalid at: ",
    "Invalid ID token: ",
    "Invalid index: ",
    "Invalid limit: ",
    "Invalid max-",
    "Invalid OIDC state: ",
    INVALID_OVERRIDE,
    "Invalid period: ",
    "Invalid prefix: ",
    "Invalid service: ",
    "Invalid slots: ",
    "Invalid TTL",
    "JWT applies to all sources ",
    "KeyFile ",
    "KV history is not enabled",
    "Meta and RedirectURI have ",
    "Missing at: ",
    "Missing Code: ",
    "Missing Iss: ",
    "Missing key name",
    "Node must be in the catalog",
    'RedirectURI "',
    'The auth method "',
    "The history ",
    "The point is ambiguous",
    "The time ",
    "Must provide Coord",
    "Node ID or name required ",
    TOO_LONG,
    "msgpack decode error: ",
    "time: invalid duration ",
    "time: missing unit in duration ",
    "time: unknown unit ",
)


class RpcConnectionError(ConsulError):
    """An RPC failed because of a connection error.

    If ``sent`` is true, the request was sent and the server might have executed it.
    """

    def __init__(self, text: str, *, sent: bool) -> None:
        super().__init__(text)
        self.sent = sent


def error_from_text(text: str) -> ConsulError:
    """Convert an RPC error message to an exception of the matching class.

    The prefixes that forwarding servers added are removed from the message and counted
    in the exception's ``relays`` attribute. A stopping server counts as unreachable.
    """
    if text == STOPPING:
        return RpcConnectionError(f"{NO_CONNECTION}the server is stopping", sent=False)
    relays = 0
    while text.startswith(RELAY_PREFIX):
        text = text[len(RELAY_PREFIX) :]
        relays += 1
    error = _classify(text)
    error.relays = relays
    return error


def _classify(text: str) -> ConsulError:
    if text == STOPPING:
        return NoLeaderError()  # The server that has relayed it is not stopping.
    if text.startswith(_BOOTSTRAPPED):
        return PermissionDeniedError(f"{PERMISSION_DENIED}: {text}")
    for part, kind in _CONTAINED:
        if part in text:
            error = kind.__new__(kind)
            error.args = (text,)  # Some constructors take no message.
            return error
    if text.startswith(_BAD_REQUEST):
        return BadRequestError(text)
    return ConsulError(text)


def dial_error(address: str, error: OSError) -> RpcConnectionError:
    """Return the error for a failed dial, with Go's message."""
    if isinstance(error, TimeoutError) or error.errno == errno.ETIMEDOUT:
        reason = "i/o timeout"
    elif error.errno and error.errno > 0:
        reason = f"connect: {system_reason(error)}"
    else:
        reason = str(error)
    return RpcConnectionError(
        f"{NO_CONNECTION}dial tcp {address}: {reason}", sent=False
    )


def broken_call(reason: str = "EOF", *, sent: bool) -> RpcConnectionError:
    """Return the error for an RPC whose connection or stream broke.

    ``sent`` says whether the request was sent, so that the server might have executed
    it.
    """
    return RpcConnectionError(f"{RELAY_PREFIX}{reason}", sent=sent)
