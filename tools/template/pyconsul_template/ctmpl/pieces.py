"""Split long statement lists of a Go template into separately compiled functions.

Python needs much memory to compile one function of 60,000 statements, but little for
hundreds of small functions. A statement that sets an outer variable or jumps out of an
enclosing loop stays in the enclosing function.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec import Struct, field

from pyconsul_template.ctmpl.nodes import (
    Action,
    Branch,
    Call,
    Chain,
    Jump,
    Node,
    Pipe,
    Text,
    Variable,
)

PIECE_NODES = 256
"""The maximum number of statements in one separately compiled function."""


class Piece(Struct):
    """A group of consecutive template statements that are compiled together."""

    nodes: list[Node] = field(default_factory=list[Node])
    slots: set[int] = field(default_factory=set[int])
    """The slots of the outer variables that the statements read."""
    is_separate: bool = True
    """Whether the statements can be compiled as a separate function."""


def pieces(nodes: list[Node]) -> Iterator[Piece]:
    """Split template statements into groups that are compiled as separate functions.

    A short list is returned as a single group, which is compiled inline.
    """
    if len(nodes) <= 2 * PIECE_NODES:
        yield Piece(nodes, is_separate=False)
        return
    piece = Piece()
    for node in nodes:
        uses = _Uses()
        uses.node(node)
        if piece.nodes and (
            uses.is_bound == piece.is_separate or len(piece.nodes) >= PIECE_NODES
        ):
            yield piece
            piece = Piece()
        piece.is_separate = not uses.is_bound
        piece.nodes.append(node)
        piece.slots |= uses.taken
    yield piece


class _Uses:
    """Analyzes whether a template statement can be compiled as a separate function.

    It finds the variables that the statement uses but does not declare, and any
    ``break`` or ``continue`` that refers to a loop outside the statement.
    """

    def __init__(self) -> None:
        self.taken: set[int] = set()
        self.is_bound = False
        self._own: set[int] = set()
        self._loops = 0
        self._blocks = 0

    def node(self, node: Node) -> None:
        match node:
            case Text():
                pass
            case Action():
                self._pipe(node.pipe)
            case Branch():
                self._branch(node)
            case Jump():
                self.is_bound |= not self._loops
            case Call():
                if node.pipe is not None:
                    self._pipe(node.pipe)
            case _:
                raise AssertionError(type(node))

    def _branch(self, node: Branch) -> None:
        self._blocks += 1
        self._pipe(node.pipe)
        is_loop = node.kind == "range"
        self._loops += is_loop
        self._nodes(node.body)
        self._loops -= is_loop
        self._nodes(node.otherwise or ())
        self._blocks -= 1

    def _nodes(self, nodes: Iterable[Node]) -> None:
        for node in nodes:
            self.node(node)

    def _pipe(self, pipe: Pipe) -> None:
        for command in pipe.commands:
            for value in command.args:
                self._value(value)
        for variable in pipe.declared:
            if pipe.declares and self._blocks:
                self._own.add(variable.slot)
            elif variable.slot not in self._own:
                # Later statements read the variable that this statement sets.
                self.is_bound = True

    def _value(self, node: Node) -> None:
        match node:
            case Variable():
                if node.slot and node.slot not in self._own:
                    self.taken.add(node.slot)
            case Chain():
                self._value(node.base)
            case Pipe():
                self._pipe(node)
            case _:
                pass
