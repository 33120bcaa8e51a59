"""A cache of compiled discovery chains, each valid until its config entries change."""

from __future__ import annotations

from pyconsul.mesh.chain import Chain, CompileRequest, compile_chain
from pyconsul.mesh.entries import Find

_PARTS_MAX = 50_000
"""The maximum total size of the cached discovery chains.

A chain's size is the number of its config entries, graph nodes, routes, splits and
targets. A typical chain has a size of ten, and a full cache uses about 12 MB. A cache
miss costs about 100 µs.
"""


class ChainCache:
    """Caches compiled discovery chains and evicts the oldest first."""

    __slots__ = ("_chains", "_find", "_parts")

    def __init__(self, find: Find) -> None:
        self._find = find
        self._chains: dict[CompileRequest, Chain] = {}
        self._parts = 0

    def get(self, question: CompileRequest) -> Chain:
        """Return the discovery chain for the compile request ``question``.

        A cached chain is returned if its config entries are unchanged. Otherwise the
        chain is compiled, which can raise ``ChainError``.
        """
        chain = self._chains.get(question)
        if chain is not None:
            if self._is_current(chain):
                return chain
            self._drop(question)
        chain = compile_chain(self._find, question)
        parts = _parts(chain)
        if parts <= _PARTS_MAX:
            while self._parts + parts > _PARTS_MAX:
                self._drop(next(iter(self._chains)))
            self._chains[question] = chain
            self._parts += parts
        return chain

    def _drop(self, question: CompileRequest) -> None:
        self._parts -= _parts(self._chains.pop(question))

    def _is_current(self, chain: Chain) -> bool:
        # Every write replaces the entry's fields object, so identity is enough.
        find = self._find
        return all(find(*key) is fields for key, fields in chain.seen.items())


def _parts(chain: Chain) -> int:
    compiled = chain.compiled
    nodes = (compiled.nodes or {}).values()
    within = sum(len(node.splits or node.routes or ()) for node in nodes)
    return len(chain.seen) + len(nodes) + within + len(compiled.targets or ())
