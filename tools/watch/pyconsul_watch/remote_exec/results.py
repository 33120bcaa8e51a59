"""Parse and tally the responses of nodes to a ``pyconsul exec`` job."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

_ORDER = {"ack": 0, "exit": 2}


class NodeResponse(NamedTuple):
    """One response from a node to a remote execution job.

    ``kind`` is ``ack`` for an acknowledgement, ``out`` for a chunk of output, or
    ``exit`` for the exit code.
    """

    node: str
    kind: str
    data: bytes = b""
    """A chunk of output; an empty chunk is a heartbeat."""
    code: int = 0

    @classmethod
    def parse(cls, node: str, name: str, data: bytes) -> NodeResponse | None:
        """Parse a KV key that ``node`` wrote in response to a remote execution job.

        ``name`` is the part of the key after the node's name, and ``data`` is the key's
        value. Returns ``None`` unless ``name`` is ``ack`` or ``exit``, or starts with
        ``out/``.
        """
        if not node:
            return None
        if name == "ack":
            return cls(node, "ack")
        if name == "exit":
            try:
                return cls(node, "exit", code=int(data[:16]))
            except ValueError:
                # Treat an unparsable exit status as a failure.
                return cls(node, "exit", code=1)
        if name.startswith("out/"):
            return cls(node, "out", data)
        return None


def by_node(keys: Iterable[str]) -> list[str]:
    """Sort the KV keys of job responses by node name.

    For each node, the ``ack`` key comes first, then the output keys, and then the
    ``exit`` key.
    """

    def sort_key(key: str) -> tuple[str, int, str]:
        parts = key.split("/")
        below, last = key.rpartition("/")[0], parts[-1]
        if last in _ORDER:
            return below + "/", _ORDER[last], key
        return below.removesuffix("out"), 1, key

    return sorted(keys, key=sort_key)


class Results:
    """Tracks which nodes acknowledged and finished a job, and whether any failed."""

    def __init__(self) -> None:
        self.acked: set[str] = set()
        self.exited: set[str] = set()
        self._bad = False

    def record(self, response: NodeResponse) -> None:
        """Record a node's response."""
        if response.kind == "ack":
            self.acked.add(response.node)
        elif response.kind == "exit":
            self.exited.add(response.node)
            self._bad = self._bad or response.code != 0

    @property
    def unfinished(self) -> set[str]:
        """The nodes that acknowledged the job but have not reported an exit status."""
        return self.acked - self.exited

    def complete(self, expected: frozenset[str]) -> bool:
        """Return whether all expected nodes, and all that acknowledged the job, have
        finished.

        The result is always ``False`` if ``expected`` is empty.
        """
        return bool(expected) and self.exited >= expected and not self.unfinished

    @property
    def failed(self) -> bool:
        """Whether any node reported a nonzero exit code or has not finished."""
        return self._bad or bool(self.unfinished)
