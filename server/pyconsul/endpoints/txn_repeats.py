"""Keep a transaction atomic while a Consul server is a member.

If the index of a node's or check's ``cas`` matches but the write fails, Consul skips
the operation and applies the rest. A ``set`` of the same record right after it changes
nothing if the write succeeded, and otherwise fails the transaction on every server.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from pyconsul.types.messages import TxnOp, TxnResponse


class RepeatedWrites:
    """A transaction's operations with those repeats, in ``ops``."""

    def __init__(self, given: Sequence[TxnOp]) -> None:
        self.ops: list[TxnOp] = []
        self._positions: list[int] = []
        # Whether to keep each result that has a node or a check.
        self._is_kept: list[bool] = []
        for position, op in enumerate(given):
            part, ops = op.node or op.check, [op]
            if op.node is not None and op.node.verb == "cas":
                ops.append(TxnOp(node=replace(op.node, verb="set")))
            elif op.check is not None and op.check.verb == "cas":
                ops.append(TxnOp(check=replace(op.check, verb="set")))
            if part is not None and not part.verb.startswith("delete"):
                self._is_kept += [one is op for one in ops]
            self.ops += ops
            self._positions += [position] * len(ops)

    def original(self, response: TxnResponse) -> TxnResponse:
        """Return the response that the given operations would have had."""
        is_kept, positions = iter(self._is_kept), self._positions
        results = [
            result
            for result in response.results
            if not (result.node or result.check) or next(is_kept)
        ]
        errors = {
            positions[error.op_index]: replace(
                error, op_index=positions[error.op_index]
            )
            for error in reversed(response.errors)
        }
        first_errors = [errors[position] for position in sorted(errors)]
        return replace(response, results=results, errors=first_errors)
