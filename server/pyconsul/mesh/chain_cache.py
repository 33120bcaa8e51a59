"""Chains kept for equal questions, as long as the entries they were made of stay."""

from __future__ import annotations

from pyconsul.mesh.chain import Chain, CompileRequest, compile_chain
from pyconsul.mesh.entries import Find

_PARTS_MAX = 50_000
"""Entries, nodes, splits and targets of all that is kept, some 12 MB. A usual chain has
ten of them; a question more costs one compilation, some 100 µs."""


class ChainCache:
    """Answers questions about chains; the oldest answers go first."""

    __slots__ = ("_chains", "_find", "_parts")

    def __init__(self, find: Find) -> None:
        self._find = find
        self._chains: dict[CompileRequest, Chain] = {}
        self._parts = 0

    def ask(self, question: CompileRequest) -> Chain:
        """Return a chain; raises ``ChainError``."""
        chain = self._chains.get(question)
        if chain is not None:
            if self._holds(chain):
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

    def _holds(self, chain: Chain) -> bool:
        # An entry that is written again has other fields, be they equal or not.
        find = self._find
        return all(find(*key) is fields for key, fields in chain.seen.items())


def _parts(chain: Chain) -> int:
    compiled = chain.compiled
    nodes = (compiled.nodes or {}).values()
    within = sum(len(node.splits or node.routes or ()) for node in nodes)
    return len(chain.seen) + len(nodes) + within + len(compiled.targets or ())
