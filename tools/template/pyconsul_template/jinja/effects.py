"""Find what a Jinja2 statement can change, apart from its output.

If the statement is skipped because its data has not arrived, all of that is unknown.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

from jinja2 import nodes

from pyconsul_template.data.modifications import SPRIG_MODIFIER
from pyconsul_template.functions.scratch import SETTERS

MODIFYING_METHODS = frozenset(
    (
        *("append", "clear", "extend", "insert", "pop", "popitem", "remove"),
        *("reverse", "setdefault", "sort", "update", "next", "reset", *SETTERS),
    )
)
READING_METHODS = frozenset((*dir(str), *dir(list), *dir(dict))) - MODIFYING_METHODS


def walk(statements: Iterable[nodes.Node]) -> Iterator[nodes.Node]:
    """Yield the nodes and all their descendants."""
    stack = [*statements]
    while stack:
        yield (node := stack.pop())
        stack += node.iter_child_nodes()


def bound_names(statements: Iterable[nodes.Node]) -> set[str]:
    """Return the names that the statements define, in any scope."""
    names: set[str] = set()
    for node in walk(statements):
        match node:
            case nodes.Name(ctx="store" | "param") | nodes.Macro():
                names.add(node.name)
            case nodes.Import():
                names.add(node.target)
            case nodes.FromImport():
                names.update(n if isinstance(n, str) else n[1] for n in node.names)
            case _:
                pass
    return names


def assigned_names(node: nodes.Node) -> set[str]:
    """Return the names that a statement sets for the statements after it."""
    match node:
        case nodes.Assign() | nodes.AssignBlock():
            return bound_names([node.target])
        case nodes.Macro():
            return {node.name}
        case nodes.Import() | nodes.FromImport():
            return bound_names([node])
        case nodes.If():
            return {n for part in node.iter_child_nodes() for n in assigned_names(part)}
        case _:
            return set()


def jumps(node: nodes.Node) -> set[str]:
    """Return the keywords with which a statement leaves the enclosing loop's body."""
    if isinstance(node, nodes.Break | nodes.Continue):
        return {type(node).__name__.lower()}
    parts = node.else_ if isinstance(node, nodes.For) else node.iter_child_nodes()
    return {word for p in parts if isinstance(p, nodes.Stmt) for word in jumps(p)}


class Effects:
    """The lists, maps and namespaces that some statements can modify."""

    def __init__(self, statements: list[nodes.Node], functions: Container[str]) -> None:
        self.modified: set[str] = set()
        """The variables that refer to them."""
        self.modifies_any = False
        """Whether a value is modified that no outer variable is known to refer to."""
        self.runs_other_code = False
        """Whether the statements call a macro, or run a block or another file."""
        self.created: set[str] = set()
        """The variables to which the statements assign a new value."""
        for node in walk(statements):
            match node:
                case nodes.NSRef():
                    self.modified.add(node.name)
                case nodes.Call(node=nodes.Getattr(attr=method, node=target)):
                    if method in MODIFYING_METHODS:
                        self._modify(target)
                    elif method not in READING_METHODS:
                        self.runs_other_code = True
                case nodes.Call(node=nodes.Name(name=name)) | nodes.Filter(name=name):
                    if SPRIG_MODIFIER.fullmatch(name) and node.args:
                        self._modify(node.args[0])
                    elif isinstance(node, nodes.Call) and name not in functions:
                        self.runs_other_code = True
                case nodes.Assign(
                    target=nodes.Name(name=name),
                    node=nodes.List()
                    | nodes.Dict()
                    | nodes.Call(node=nodes.Name(name="namespace" | "dict")),
                ):
                    self.created.add(name)
                case nodes.Include() | nodes.Block() | nodes.Call():
                    self.runs_other_code = True
                case _:
                    pass
        if self.modified:
            aliases = bound_names(statements) - self.created
            self.modifies_any |= not self.modified.isdisjoint(aliases)

    def _modify(self, target: nodes.Node | None) -> None:
        while isinstance(
            target, nodes.Getattr | nodes.Getitem | nodes.Call | nodes.Filter
        ):
            target = target.node
        if isinstance(target, nodes.Name):
            self.modified.add(target.name)
        else:
            self.modifies_any = True


def modifies_outer_values(main: nodes.Node, *others: nodes.Node) -> bool:
    """Return whether a macro, block or included file modifies a value from outside."""
    units = [
        n for n in walk([main, *others]) if isinstance(n, nodes.Macro | nodes.Block)
    ]
    effects = (Effects([unit], ()) for unit in (*units, *others))
    return any(own.modifies_any or own.modified - own.created for own in effects)
