"""The two wire formats of ``AutoConfig.InitialConfiguration``.

Consul's bodies are msgpack strings that contain a protobuf message. pyconsul 0.11 and
earlier use msgpack maps. A reply has the format of its request.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import msgspec

from pyconsul.lib.protobuf import DecodeError
from pyconsul.lib.protobuf_structs import decode_untrusted, encode_struct
from pyconsul.net.rpc.codec.auto_config_messages import (
    ResponseMessage,
    from_message,
    to_message,
)
from pyconsul.net.rpc.codec.values import as_map, as_uint
from pyconsul.types.auto_config import (
    AutoConfigMapRequest,
    AutoConfigRequest,
    AutoConfigResponse,
)
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import PermissionDeniedError
from pyconsul.types.gomsgpack import MsgpackError, from_plain, to_plain
from pyconsul.types.gotime import read_time, write_time
from pyconsul.types.messages import Reply

_REQUEST_FIELDS_MAX = 64
_REPLY_FIELDS_MAX = 10_000
_EXPECTS_MAP = "msgpack decode error: AutoConfigRequest: str for map"
_TIMES = frozenset(
    ("NotBefore", "NotAfter", "RotatedOutAt", "ValidAfter", "ValidBefore")
)


def map_request_after(error: BaseException, args: Any) -> AutoConfigMapRequest | None:
    """Return the request to send next if ``error`` shows a server of 0.11 or earlier.

    Such a server has not executed the request. A denial is never a reason to repeat it.
    """
    is_undecoded = type(args) is AutoConfigRequest and str(error).endswith(_EXPECTS_MAP)
    if not is_undecoded or isinstance(error, PermissionDeniedError):
        return None
    return AutoConfigMapRequest(**msgspec.structs.asdict(args))


def request_to_plain(args: AutoConfigRequest) -> Any:
    """Encode a request in the format that its type selects."""
    if isinstance(args, AutoConfigMapRequest):
        return to_plain(args)
    return encode_struct(args)


def request_from_plain(plain: Any) -> AutoConfigRequest:
    """Decode a request of either format; raises ``MsgpackError``."""
    if isinstance(plain, str | bytes):
        return _decode(plain, AutoConfigRequest, _REQUEST_FIELDS_MAX)
    return from_plain(as_map(plain, "AutoConfigRequest"), AutoConfigMapRequest)


def reply_to_plain(reply: Reply, args: AutoConfigRequest) -> Any:
    """Encode a reply in the format of its request."""
    response: AutoConfigResponse = reply.value
    if not isinstance(args, AutoConfigMapRequest):
        return encode_struct(to_message(response))

    def numbers(raw: bytes) -> dict[str, int]:
        seconds, rest = divmod(read_time(raw), SECOND)
        return {"Seconds": seconds, "Nanos": rest}

    plain = _with_times(to_plain(response), numbers)
    return plain | {"Config": msgspec.to_builtins(response.config)}


def reply_from_plain(plain: Any, args: AutoConfigRequest) -> Reply:
    """Decode a reply of either format; raises ``MsgpackError``."""
    if isinstance(plain, str | bytes):
        return Reply(from_message(_decode(plain, ResponseMessage, _REPLY_FIELDS_MAX)))

    def raw(value: Any) -> bytes:
        time = as_map(value, "time") if value else {}
        seconds = as_uint(time.get("Seconds", 0), "Seconds")
        return write_time(seconds * SECOND + as_uint(time.get("Nanos", 0), "Nanos"))

    return Reply(
        from_plain(_with_times(as_map(plain, "reply"), raw), AutoConfigResponse)
    )


def _decode[S: msgspec.Struct](plain: str | bytes, kind: type[S], max_fields: int) -> S:
    data = plain.encode("utf-8", "surrogateescape") if isinstance(plain, str) else plain
    try:
        return decode_untrusted(data, kind, max_fields)
    except DecodeError as error:
        raise MsgpackError(f"msgpack decode error: {kind.__name__}: {error}") from None


def _with_times(plain: Any, change: Callable[[Any], Any]) -> Any:
    """Return a copy of a msgpack value with its certificate timestamps converted.

    ``change`` is applied to each timestamp field, such as ``NotBefore``, at any depth.
    """
    if isinstance(plain, dict):
        return {
            name: change(value) if name in _TIMES else _with_times(value, change)
            for name, value in cast("dict[str, Any]", plain).items()
        }
    if isinstance(plain, list):
        return [_with_times(item, change) for item in cast("list[Any]", plain)]
    return plain
