"""Find errors in a Jinja2 template statically, for the ``check`` subcommand.

The check reports functions that are used without being called, and record fields that
do not exist. It needs no data and covers every branch. It tracks types through ``set``,
``for`` and list filters such as ``sort``. Expressions of unknown type are not checked.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from jinja2 import nodes
from msgspec import Struct

from pyconsul_template.data.lookup_types import (
    RETURN_TYPES,
    Linter,
    RecordType,
    element_of,
)
from pyconsul_template.errors import TemplateError
from pyconsul_template.jinja.effects import assigned_names, bound_names, walk
from pyconsul_template.jinja.environment import TemplateEnvironment
from pyconsul_template.jinja.files import TemplateFiles
from pyconsul_template.jinja.functions import not_called_error
from pyconsul_template.jinja.names import (
    optional_names,
    undefined_names,
    unknown_filters,
)

LIST_FILTERS = frozenset(
    (
        *("sort", "list", "reverse", "unique", "select", "reject", "selectattr"),
        *("rejectattr", "sort_by", "sortBy"),
    )
)
"""Filters that return a list of the same record type."""
ELEMENT_FILTERS = frozenset(("first", "last", "random", "min", "max"))
"""Filters that return one element of a list."""


class Function(Struct, frozen=True):
    """The type that the template linter assigns to the name of a function or macro."""

    name: str
    is_macro: bool = False


type Kind = RecordType | Function | None
"""The static type of an expression, or ``None`` if it is unknown."""
type Scope = dict[str, Kind]


def find_errors(
    files: TemplateFiles, environment: TemplateEnvironment, variables: Iterable[str]
) -> Iterator[TemplateError]:
    """Check the files of a template, which gets ``variables`` from the tool."""
    functions = environment.functions.names()
    names = functions | environment.globals.keys()
    optional = optional_names(files.trees.values(), functions)
    bound = {path: bound_names([tree]) for path, tree in files.trees.items()}
    has_unknown_parent = any(isinstance(n, nodes.Extends) for n in files.computed)
    for path, tree in files.trees.items():
        outer = {name for other in bound if other != path for name in bound[other]}
        linter = _Linter(tree, optional)
        linter.body(tree.body, {name: Function(name) for name in functions - outer})
        errors = {*linter.errors, *unknown_filters(tree, environment)}
        if not has_unknown_parent:
            errors.update(
                undefined_names(tree, {*names, *variables, *outer, *optional})
            )
        yield from (TemplateError(path, *error) for error in sorted(errors))


class _Linter(Linter):
    def __init__(self, tree: nodes.Template, optional: set[str]) -> None:
        super().__init__(is_go=False)
        self._optional = optional
        self._late: Scope = {
            name: None for node in walk([tree]) for name in assigned_names(node)
        }
        """The names that can be set after a macro or block is defined."""

    def field(self, at: int, kind: object, name: str) -> RecordType | None:
        """Return the type of a field, unless the template tests whether it exists."""
        return None if name in self._optional else super().field(at, kind, name)

    def body(self, body: Iterable[nodes.Node], scope: Scope) -> None:
        """Check statements in order; ``scope`` maps names to their types."""
        for node in body:
            self._statement(node, scope)

    def _statement(self, node: nodes.Node, scope: Scope) -> None:
        match node:
            case nodes.Output():
                for child in node.nodes:
                    self._value(child, scope, is_printed=True)
            case nodes.Assign():
                self._assign(node.target, self._kind(node.node, scope), scope)
            case nodes.If():
                self._value(node.test, scope)
                for branch in (node.body, node.elif_, node.else_):
                    own = dict(scope)
                    self.body(branch, own)
                    # The branch might not run, so its assignments have unknown types.
                    scope |= {n: None for n in own if own[n] != scope.get(n)}
            case nodes.For():
                own: Scope = {**scope, "loop": None}
                items = self._value(node.iter, scope)
                self._assign(node.target, element_of(items), own)
                self._value(node.test, own)
                self.body(node.body, own)
                self.body(node.else_, dict(scope))
            case nodes.Macro():
                scope[node.name] = Function(node.name, is_macro=True)
                self.body(
                    node.body,
                    {**scope, **self._late, **{a.name: None for a in node.args}},
                )
            case nodes.CallBlock():
                self._kind(node.call, scope)
                self.body(node.body, {**scope, **{a.name: None for a in node.args}})
            case nodes.With():
                own = dict(scope)
                for target, value in zip(node.targets, node.values, strict=True):
                    self._assign(target, self._kind(value, scope), own)
                self.body(node.body, own)
            case nodes.Import():
                scope[node.target] = None
            case nodes.FromImport():
                names = (n if isinstance(n, str) else n[1] for n in node.names)
                scope |= dict.fromkeys(names)
            case nodes.AssignBlock():
                self.body(node.body, dict(scope))
                self._assign(node.target, None, scope)
            case nodes.Block():
                self.body(node.body, scope | self._late)
            case nodes.FilterBlock() | nodes.Scope():
                self.body(node.body, dict(scope))
            case nodes.ExprStmt():
                self._kind(node.node, scope)
            case _:
                pass

    def _assign(self, target: nodes.Node, kind: Kind, scope: Scope) -> None:
        if isinstance(target, nodes.Name):
            scope[target.name] = kind
        else:
            scope |= {name.name: None for name in target.find_all(nodes.Name)}

    def _value(
        self, node: nodes.Node | None, scope: Scope, *, is_printed: bool = False
    ) -> Kind:
        """Check an expression and return its type.

        An error is recorded if the expression is a function that is not called.
        """
        kind = None if node is None else self._kind(node, scope)
        if (
            node is not None
            and isinstance(kind, Function)
            and (is_printed or not kind.is_macro)
        ):
            self.errors.add((node.lineno, str(not_called_error(kind.name))))
        return kind

    def _kind(self, node: nodes.Node, scope: Scope) -> Kind:
        match node:
            case nodes.Name():
                return scope.get(node.name)
            case nodes.Call():
                own = self._kind(node.node, scope)
                self._arguments(node, scope)
                if isinstance(own, Function) and not own.is_macro:
                    return RETURN_TYPES.get(own.name)
                return None
            case nodes.Filter():
                if node.name in ("default", "d"):
                    return None
                items = self._value(node.node, scope)
                self._arguments(node, scope)
                if node.name in ELEMENT_FILTERS:
                    return element_of(items)
                return (
                    items if element_of(items) and node.name in LIST_FILTERS else None
                )
            case nodes.Getattr():
                return self.field(node.lineno, self._value(node.node, scope), node.attr)
            case nodes.Getitem():
                kind = self._value(node.node, scope)
                self._kind(node.arg, scope)
                if element := element_of(kind):
                    return kind if isinstance(node.arg, nodes.Slice) else element
                if isinstance(node.arg, nodes.Const) and isinstance(
                    node.arg.value, str
                ):
                    return self.field(node.lineno, kind, node.arg.value)
                return None
            case nodes.Test() if node.name in ("defined", "undefined"):
                return None
            case nodes.CondExpr():
                self._value(node.test, scope)
                for child in node.iter_child_nodes(exclude=("test",)):
                    self._kind(child, scope)
                return None
            case nodes.Test() | nodes.Literal() | nodes.Keyword() | nodes.Pair():
                for child in node.iter_child_nodes():
                    self._kind(child, scope)
                return None
            case _:
                for child in node.iter_child_nodes():
                    self._value(child, scope)
                return None

    def _arguments(self, node: nodes.Node, scope: Scope) -> None:
        """Check the arguments of a function call or filter for errors.

        A function name without a call is allowed here, because functions can be passed
        as arguments.
        """
        for child in node.iter_child_nodes(exclude=("node",)):
            self._kind(child, scope)
