"""Estimate the decoded size of an RPC request before it is decoded.

One byte of msgpack can decode to an object of 64 bytes or more, so the size of a
message does not bound its memory or its decoding time. The number of values does.
"""

from __future__ import annotations

import msgspec

from pyconsul.net.rpc.codec.bodies import Body
from pyconsul_support.limits import Limit
from pyconsul_support.redaction import SecretStr, hide_secrets

VALUES_MAX = Limit(1_000_000, "rpc_request_values")
"""Values in one RPC request; the request is rejected before it is decoded.

The count bounds the decoded size, and is ten times what an HTTP request can have.
"""
ANONYMOUS_VALUES_MAX = Limit(8192, "rpc_anonymous_values")
"""Values in an RPC request without a valid token or certificate; the request is
rejected before it is decoded.

Such a request must be cheap to decode.
"""
VALUE_BYTES = 100
"""The estimated memory of one decoded value."""
_TOKEN_SEARCH_BYTES = 2 << 20  # Searching takes up to 5 ms per MiB.


@hide_secrets
class _WithToken(msgspec.Struct):
    token: SecretStr = msgspec.field(default="", name="Token")


_decode_token = msgspec.msgpack.Decoder(_WithToken).decode


def find_token(body: Body) -> str:
    """Return a request's ACL token without decoding its other fields, or ``""``."""
    try:
        return _decode_token(body).token if len(body) <= _TOKEN_SEARCH_BYTES else ""
    except ValueError, RecursionError, msgspec.MsgspecError:
        return ""
