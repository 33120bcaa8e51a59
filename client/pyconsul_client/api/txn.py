"""Client methods for transactions, ``PUT /v1/txn``."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from ..arguments import payload, text
from ..caller import Caller, decode
from ..records import TxnResponse

_RESPONSE = msgspec.json.Decoder(TxnResponse)


def kv_op(verb: str, key: str, value: bytes | str | None = None, **fields: Any) -> Any:
    """Build a KV operation for a transaction.

    ``verb`` is the operation, such as ``set``, ``cas``, ``lock``, ``get`` or
    ``delete``. Any extra keyword arguments become fields of the operation and use the
    HTTP API's names, such as ``Index``, ``Session``, ``Flags`` or ``TTL``.
    """
    body: dict[str, Any] = {"Verb": verb, "Key": text("key", key), **fields}
    if value is not None:
        body["Value"] = b64encode(payload("value", value)).decode()
    return {"KV": body}


class TxnApi:
    """Transactions, which apply several operations atomically."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def apply(
        self, operations: Sequence[Mapping[str, Any]], dc: str = ""
    ) -> TxnResponse:
        """Apply the operations atomically and return their results.

        If the transaction is rolled back, the result's ``errors`` give the reasons.
        Raises ApiError if the request is rejected before the transaction is attempted.
        """
        body = msgspec.json.encode(operations)
        response = await self._caller.send("PUT", "/v1/txn", body=body, dc=dc)
        return decode(_RESPONSE, response, (200, 409))
