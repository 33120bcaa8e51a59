"""The wire encodings of the RPC methods in ``calls/methods.py``.

``METHODS[name]`` converts a method's arguments and reply to and from the plain values
that ``gomsgpack`` packs. Servers decode arguments and encode replies; clients and
forwarding servers do the reverse. Decoders accept any plain value and raise
``BadRequestError`` with the name of an invalid field.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from pyconsul.calls import methods
from pyconsul.calls.method_spec import Method
from pyconsul.net.rpc.codec.bodies import Body, decode_value
from pyconsul.net.rpc.codec.replies import reply_format
from pyconsul.net.rpc.codec.reply_formats import QUERY_NOT_FOUND
from pyconsul.net.rpc.codec.requests import argument_codec
from pyconsul.net.rpc.codec.row_format import RowFormat
from pyconsul.types.messages import Reply


class RpcMethod(msgspec.Struct, frozen=True):
    """The encoders and decoders for one RPC method's arguments and reply.

    The ``kind`` field is the type of the arguments.

    Some RPC methods send a "Query not found" error when the requested object does not
    exist. For those methods, the reply encoder raises ``NotFoundError`` on the server,
    and the ``absent_reply`` method converts the error back to an empty reply on the
    client.
    """

    name: str
    kind: type[Any]
    args_to_plain: Callable[[Any], Any]
    decode_args: Callable[[Body], Any]
    reply_to_plain: Callable[[Reply, Any], Any]
    reply_from_plain: Callable[[Any, Any], Reply]
    absent: Callable[[], Any] | None = None
    many: str = ""
    has_large_items: bool = False
    rows: RowFormat | None = None
    try_decode_reply: Callable[[Body, Any], Reply | None] | None = None

    def decode_reply(self, body: Body, args: Any) -> Reply:
        """Decode the msgpack of a whole reply; raises ``BadRequestError``."""
        decode = self.try_decode_reply
        if decode is not None and (reply := decode(body, args)) is not None:
            return reply
        return self.reply_from_plain(decode_value(body), args)

    def absent_reply(self, error: str) -> Reply | None:
        """Convert a "Query not found" error message to an empty reply.

        Return ``None`` for any other error, or if this method has no empty reply.
        """
        if self.absent is None or QUERY_NOT_FOUND not in error:
            return None
        return Reply(self.absent(), 1)


def _codecs(method: Method) -> RpcMethod:
    arguments, reply = argument_codec(method), reply_format(method)
    return RpcMethod(
        name=method.name,
        kind=method.args,
        args_to_plain=arguments.write,
        decode_args=arguments.decode,
        reply_to_plain=reply.write,
        reply_from_plain=reply.read,
        absent=reply.absent,
        many=reply.many,
        has_large_items=reply.has_large_items,
        rows=reply.rows,
        try_decode_reply=reply.try_decode,
    )


METHODS = {name: _codecs(method) for name, method in methods.METHODS.items()}
"""The codecs of all RPC methods, by wire name."""
