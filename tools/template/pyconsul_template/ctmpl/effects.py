"""Find what a block of a Go template can change, apart from its output.

If the block is skipped because its data has not arrived, all of that is unknown.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from pyconsul_template.ctmpl.nodes import (
    Action,
    Branch,
    Call,
    Chain,
    Command,
    Function,
    Literal,
    Node,
    Pipe,
    Variable,
)
from pyconsul_template.data.modifications import SPRIG_MODIFIER
from pyconsul_template.functions.scratch import SETTERS


class Effects:
    """The effects of some statements on the statements after them."""

    def __init__(self, nodes: Iterable[Node]) -> None:
        self.assigned: set[int] = set()
        """The slots of the outer variables that get a new value."""
        self.modified: set[int] = set()
        """The slots of the outer variables whose maps are modified."""
        self.modifies_any = False
        self.scratch_keys: set[str | None] = set()
        """The keys that are set in ``scratch``; ``None`` is a computed key."""
        self.calls_template = False
        declared: set[int] = set()
        new_maps: set[int] = set()
        for node in _walk(nodes):
            match node:
                case Pipe():
                    slots = {variable.slot for variable in node.declared}
                    (declared if node.declares else self.assigned).update(slots)
                    match node.commands:
                        case [Command(args=[Function(name="sprig_dict"), *_])]:
                            new_maps |= slots
                        case _:
                            pass
                case Call() | Function(name="executeTemplate"):
                    self.calls_template = True
                case Command(args=[first, *rest]):
                    self._command(first, rest[0] if rest else None)
                case _:
                    pass
        self.modifies_any |= bool(self.modified & (declared - new_maps))
        self.assigned -= declared
        self.modified -= declared

    def _command(self, function: Node, target: Node | None) -> None:
        if isinstance(function, Chain) and function.fields[-1] in SETTERS:
            key = str(target.value) if isinstance(target, Literal) else None
            self.scratch_keys.add(key)
        elif isinstance(function, Function) and SPRIG_MODIFIER.fullmatch(function.name):
            if isinstance(target, Variable) and target.slot:
                self.modified.add(target.slot)
            else:
                self.modifies_any = True


def _walk(nodes: Iterable[Node]) -> Iterator[Node]:
    stack = [*nodes]
    while stack:
        yield (node := stack.pop())
        match node:
            case Branch():
                stack += [node.pipe, *node.body, *(node.otherwise or ())]
            case Action() | Call() if node.pipe is not None:
                stack.append(node.pipe)
            case Pipe():
                stack += node.commands
            case Command():
                stack += node.args
            case Chain():
                stack.append(node.base)
            case _:
                pass
