"""Compile Jinja2 templates to code that skips pending data and caches loops.

A large template reads one or two fields on each of thousands of lines. A field read
therefore compiles to a direct attribute access on known record types, and falls back to
the sandbox for other values. Record fields are plain data, so they need no sandbox
check.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from jinja2 import nodes
from jinja2.compiler import CodeGenerator, Frame
from msgspec import Struct

from pyconsul_client.records import HealthCheck
from pyconsul_template.data.nomad_records import NOMAD_RECORDS
from pyconsul_template.data.records import (
    Instance,
    NodeDetail,
    NodeRecord,
    NodeService,
    Pair,
    ServiceName,
    spellings,
)
from pyconsul_template.data.vault_records import VAULT_RECORDS
from pyconsul_template.jinja import idioms
from pyconsul_template.jinja.effects import (
    Effects,
    assigned_names,
    bound_names,
    jumps,
    walk,
)
from pyconsul_template.jinja.loop_cache import CacheableLoop, cacheable_loop

RECORDS: tuple[type[Struct], ...] = (
    *(Instance, ServiceName, Pair, NodeRecord, NodeService, NodeDetail),
    HealthCheck,
    *VAULT_RECORDS,
    *NOMAD_RECORDS,
)
NESTING_MAX = 14
"""Python allows 20 nested loops and ``try`` blocks, and the handlers need some."""
_SEARCHES = frozenset(
    ("regex_search", "ipaddr", "ipv4", "ipv6", "next_nth_usable", "previous_nth_usable")
)
"""Ansible filters whose result ``None`` means that nothing matched."""


def _fields() -> dict[str, tuple[str, frozenset[type[Struct]]]]:
    by_name: dict[str, tuple[str, set[type[Struct]]]] = {}
    for kind in RECORDS:
        for name, field in spellings(kind).items():
            entry = by_name.setdefault(name, (field, set()))
            if entry[0] == field:
                entry[1].add(kind)
    return {name: (field, frozenset(kinds)) for name, (field, kinds) in by_name.items()}


FIELDS = _fields()
"""For each name of a field, its attribute and the record types that have it."""


class TemplateCompiler(CodeGenerator):
    """The code generator of ``TemplateEnvironment``."""

    def visit_Template(self, node: nodes.Template, frame: Frame | None = None) -> None:
        """Compile one file."""
        idioms.rewrite(node)
        self._bound = bound_names([node])
        environment: Any = self.environment  # Its module imports this one.
        names: set[str] = {*environment.functions.names(), *environment.globals}
        self._functions = names - self._bound
        self._loops: list[nodes.For] = []
        self._guards = 0
        self._is_pure = False
        """Whether the current loop reads only its items, which are never pending."""
        self._replaced: dict[int, str] = {}
        """The code that replaces the lookup of a cached loop, by the node's ID."""
        self._search_results: set[str] = set()
        super().visit_Template(node, frame)

    @contextmanager
    def _block(self, header: str) -> Generator[None]:
        self.writeline(header)
        self.indent()
        yield
        self.outdent()

    # Pending data

    def blockvisit(self, nodes: Iterable[nodes.Node], frame: Frame) -> None:
        """Compile statements so that each is skipped if it needs pending data."""
        if self._is_pure:
            super().blockvisit(nodes, frame)
            return
        self.writeline("pass")
        for node in _split_outputs(nodes):
            nesting = self._guards + len(self._loops) + _loop_depth(node)
            if nesting > NESTING_MAX or not _is_skippable(node):
                super().blockvisit([node], frame)
                continue
            self._guards += 1
            with self._block("try:"):
                super().blockvisit([node], frame)
            with self._block("except environment.skipped_errors():"):
                self._skip(node, frame)
            self._guards -= 1

    def _skip(self, node: nodes.Node, frame: Frame) -> None:
        """Mark the output and all other effects of a statement as unknown."""
        self.writeline("pass")
        if isinstance(node, nodes.For) and node.test is not None:
            # Start the queries of all items now, instead of one in each pass.
            tests = [nodes.ExprStmt(node.test, lineno=node.lineno)]
            loop = nodes.For(node.target, node.iter, tests, [], None, False)
            self.blockvisit([loop.set_lineno(node.lineno)], frame)
        if not isinstance(node, nodes.Assign | nodes.ExprStmt):
            self.simple_write("environment.pending", frame)
        keywords = jumps(node) if self._loops else ()
        effects = Effects([self._loops[-1] if keywords else node], self._functions)
        if effects.modifies_any:
            self.writeline("environment.modifications.mark_all_unknown()")
        elif effects.runs_other_code:
            self.writeline("environment.skip_other_code()")
        for name in sorted(effects.modified):
            value = frame.symbols.find_ref(name) or f"resolve({name!r})"
            self.writeline(f"environment.mark_unknown({value})")
        pending = nodes.EnvironmentAttribute("pending")
        for name in sorted(assigned_names(node)):
            assign = nodes.Assign(nodes.Name(name, "store"), pending)
            self.visit(assign.set_lineno(node.lineno), frame)
        if keywords:
            self.writeline("break" if "break" in keywords else "continue")

    def visit_Name(self, node: nodes.Name, frame: Frame) -> None:
        """Read a variable, which is pending if a skipped statement can modify it."""
        if node.ctx != "load" or self._is_pure:
            super().visit_Name(node, frame)
            return
        self.write("environment.modifications.known(")
        super().visit_Name(node, frame)
        self.write(")")

    def visit_List(self, node: nodes.List, frame: Frame) -> None:
        """Create a list that the template can modify in place."""
        self.write("environment.modifications.created(")
        super().visit_List(node, frame)
        self.write(")")

    def visit_Dict(self, node: nodes.Dict, frame: Frame) -> None:
        """Create a map that the template can modify in place."""
        self.write("environment.modifications.created(")
        super().visit_Dict(node, frame)
        self.write(")")

    def visit_Filter(self, node: nodes.Filter, frame: Frame) -> None:
        """Compile a filter; ``key(name) | default`` does not wait for the key."""
        if node.name in ("default", "d"):
            self._make_optional(node.node)
        self.write("environment.modifications.created(" if node.name == "list" else "(")
        super().visit_Filter(node, frame)
        self.write(")")

    def visit_Test(self, node: nodes.Test, frame: Frame) -> None:
        """Compile a test; ``key(name) is defined`` does not wait for the key."""
        if node.name in ("defined", "undefined"):
            self._make_optional(node.node)
        super().visit_Test(node, frame)

    def _make_optional(self, node: nodes.Node | None) -> None:
        match node:
            case nodes.Call(node=nodes.Name(name="key"), args=[_]) if all(
                keyword.key == "dc" for keyword in node.kwargs
            ):
                node.kwargs.append(nodes.Keyword("_is_optional", nodes.Const(True)))
            case _:
                pass

    # Loops

    def visit_For(self, node: nodes.For, frame: Frame) -> None:
        """Compile a loop, with a cache if its output depends only on lookups."""
        is_plain = not (frame.require_output_check or frame.eval_ctx.volatile)
        loop = cacheable_loop(node) if is_plain else None
        self._loops.append(node)
        if loop is None or not self._bound.isdisjoint(loop.functions):
            super().visit_For(node, frame)
        else:
            self._cached_for(node, loop, frame)
        self._loops.pop()

    def _cached_for(self, node: nodes.For, loop: CacheableLoop, frame: Frame) -> None:
        items, parts, key, text = (self.temporary_identifier() for _ in range(4))
        name = repr(f"{self.name}:{items}")
        # A file that includes this one can redefine the functions.
        is_valid = " and ".join(
            f"id(resolve({function!r})) in environment.own"
            for function in sorted(loop.functions)
        )
        self.writeline(f"{items} = ", node)
        self.visit(node.iter, frame)
        stale = f"environment.blocks.stale_items({name}, {items}, {parts})"
        iterated = f"({stale} if {is_valid} else {items})" if loop.has_blocks else items
        if loop.has_lookups:
            self._buffered_for(node, frame, iterated, parts)
            self.simple_write(f"concat({parts})", frame)
            return
        self.writeline(f"{key} = ({name}, ")
        for argument in loop.arguments:
            self.visit(argument, frame)
            self.write(", ")
        self.write(f") if {items}.__class__ is list and {is_valid} else None")
        self.writeline(f"{text} = environment.loop_cache.get({key})")
        with self._block(f"if {text} is not None and {text}[0] is {items}:"):
            self.simple_write(f"{text}[1]", frame)
        with self._block("else:"):
            self._is_pure = True
            self._buffered_for(node, frame, iterated, parts)
            self._is_pure = False
            self.simple_write(
                f"environment.loop_cache.keep({key}, {items}, {parts})", frame
            )

    def _buffered_for(
        self, node: nodes.For, frame: Frame, items: str, parts: str
    ) -> None:
        """Compile a loop over the expression ``items`` that appends to ``parts``."""
        self.writeline(f"{parts} = []")
        outside, frame.buffer = frame.buffer, parts
        self._replaced[id(node.iter)] = items
        super().visit_For(node, frame)
        frame.buffer = outside

    # Expressions and output

    def visit_Getattr(self, node: nodes.Getattr, frame: Frame) -> None:
        """Read an attribute, directly if it is the field of a record."""
        known = FIELDS.get(node.attr)
        if known is None:
            super().visit_Getattr(node, frame)
            return
        # Nested reads can share ``_r``, because the inner read finishes first.
        self.write(f"(_r.{known[0]} if type(_r := ")
        self._visit_unchecked(node.node, frame)
        self.write(f") in environment.kinds_of_{node.attr} else ")
        self.write(f"environment.getattr(_r, {node.attr!r}))")

    def _visit_unchecked(self, node: nodes.Expr, frame: Frame) -> None:
        """Compile a function or record, which no statement can modify."""
        if isinstance(node, nodes.Name):
            super().visit_Name(node, frame)
        else:
            self.visit(node, frame)

    def visit_Call(
        self, node: nodes.Call, frame: Frame, forward_caller: bool = False
    ) -> None:
        """Call a function, without the sandbox if it is one of the tool's."""
        if code := self._replaced.pop(id(node), ""):
            self.write(code)
            return
        # The arguments are emitted twice, so calls with nested calls, which would be
        # emitted four times, take the normal path.
        is_plain = (
            isinstance(node.node, nodes.Name)
            and not (forward_caller or node.kwargs or node.dyn_args or node.dyn_kwargs)
            and not any(isinstance(part, nodes.Call) for part in walk(node.args))
        )
        if not is_plain:
            super().visit_Call(node, frame, forward_caller=forward_caller)
            return
        self.write("(_f(")
        for argument in node.args:
            self.visit(argument, frame)
            self.write(", ")
        self.write(") if id(_f := ")
        self._visit_unchecked(node.node, frame)
        self.write(") in environment.own else environment.call(context, _f")
        self.signature(node, frame)
        self.write("))")

    def visit_Assign(self, node: nodes.Assign, frame: Frame) -> None:
        """Compile an assignment."""
        if self._is_search(node.node):
            self._search_results |= assigned_names(node)
        super().visit_Assign(node, frame)

    def _is_search(self, node: nodes.Node) -> bool:
        if isinstance(node, nodes.Filter):
            if node.name in ("default", "d") and node.node is not None:
                return self._is_search(node.node)
            return node.name.rpartition(".")[2] in _SEARCHES
        return isinstance(node, nodes.Name) and node.name in self._search_results

    def _output_child_to_const(
        self, node: nodes.Expr, frame: Frame, finalize: Any
    ) -> str:
        if not isinstance(node, nodes.TemplateData):
            raise nodes.Impossible  # A filter can be a lookup.
        return super()._output_child_to_const(node, frame, finalize)

    def visit_Output(self, node: nodes.Output, frame: Frame) -> None:
        """Write one string for all child nodes, where Jinja2 writes one for each."""
        escapes = frame.eval_ctx.volatile or frame.eval_ctx.autoescape
        if frame.require_output_check or escapes:
            super().visit_Output(node, frame)
            return
        text = "".join(
            child.data.replace("%", "%%")
            if isinstance(child, nodes.TemplateData)
            else "%s"
            for child in node.nodes
        )
        children = [c for c in node.nodes if not isinstance(c, nodes.TemplateData)]
        if not children:
            self.simple_write(repr(text % ()), frame, node)
            return
        self.start_write(frame, node)
        # With the operator, Python formats each value before it computes the next, so
        # a pending value would keep the other lookups from starting.
        self.write(f"{text!r} % ((" if self._is_pure else f"{text!r}.__mod__((")
        for child in children:
            # Use a separate line so that an error maps to the right template line.
            self.newline(child)
            self.write("_v if type(_v := ")
            self.visit(child, frame)
            hides_none = bool(self.environment.finalize) or self._is_search(child)
            self.write(
                f") in environment.texts else environment.printable(_v, {hides_none}),"
            )
        self.writeline("))")
        self.end_write(frame)


def _split_outputs(statements: Iterable[nodes.Node]) -> Iterator[nodes.Node]:
    """Split each output so that pending data does not skip its other lookups."""
    for node in statements:
        if not isinstance(node, nodes.Output):
            yield node
            continue
        group: list[nodes.Expr] = []
        can_fail = False
        for child in node.nodes:
            parts = [*walk([child])]
            if can_fail and any(
                isinstance(p, nodes.Call | nodes.Filter | nodes.Test) for p in parts
            ):
                yield nodes.Output(group, lineno=group[0].lineno)
                group, can_fail = [], False
            group.append(child)
            can_fail |= not all(isinstance(p, _PASS_PENDING_ON) for p in parts)
        yield nodes.Output(group, lineno=node.lineno)


_PASS_PENDING_ON = nodes.TemplateData, nodes.Const, nodes.Name, nodes.Call, nodes.Filter


def _is_skippable(node: nodes.Node) -> bool:
    if isinstance(node, nodes.Output):
        return not all(isinstance(child, nodes.TemplateData) for child in node.nodes)
    # Without its parent template, the rest of the render would be a guess.
    is_fixed = isinstance(
        node, nodes.Extends | nodes.Macro | nodes.Break | nodes.Continue
    )
    return not is_fixed and node.find(nodes.Extends) is None


def _loop_depth(node: nodes.Node) -> int:
    inner = (part for part in node.iter_child_nodes() if isinstance(part, nodes.Stmt))
    return isinstance(node, nodes.For) + max(map(_loop_depth, inner), default=0)
