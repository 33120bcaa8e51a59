"""Compile the syntax tree of a Go template to Python functions.

The main body and each ``define`` block become one or more functions. No template text
appears in the generated source code: constants, field names and template functions are
passed as globals with generated names. Each generated line belongs to one template
operation, so a traceback can be mapped to a position in the template.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from types import CodeType, TracebackType
from typing import Any, cast

from msgspec import Struct

from pyconsul_template.ctmpl.calls import Function
from pyconsul_template.ctmpl.effects import Effects
from pyconsul_template.ctmpl.lexer import line_starts
from pyconsul_template.ctmpl.loop_cache import (
    cache_output,
    cacheable_lookup,
    has_cacheable_blocks,
    has_loop,
    jumps_of,
)
from pyconsul_template.ctmpl.nodes import (
    Action,
    Branch,
    Call,
    Chain,
    Command,
    Dot,
    Jump,
    Literal,
    Nil,
    Node,
    Pipe,
    Text,
    Tree,
    Variable,
)
from pyconsul_template.ctmpl.nodes import (
    Function as FunctionNode,
)
from pyconsul_template.ctmpl.pieces import Piece, pieces
from pyconsul_template.ctmpl.values import (
    PENDING_ITEMS,
    FieldGetters,
    action_text,
    eq,
    ge,
    gt,
    le,
    lt,
    ne,
)
from pyconsul_template.data.modifications import SPRIG_MODIFIER
from pyconsul_template.data.pending import PENDING

FILENAME = "<go template {}>"
GROUP_MAX = 64
"""Maximum number of texts and values that one statement appends to the output."""
_MARK = re.compile(r"#@(\d+)$")
_COMPARISONS: dict[str, Callable[..., Any]] = {
    **{"ne": ne, "lt": lt, "le": le, "gt": gt, "ge": ge},
}
INLINE = frozenset(("and", "or", "not", "eq", *_COMPARISONS))
"""Functions that are compiled to operators or direct calls."""

NOTHING: Mapping[int, str] = {}

Body = Callable[[Any, Callable[[str], None], Callable[[Any], None]], None]


class Position(Struct, frozen=True):
    """The position of an operation in a template."""

    line: int
    definition: str
    text: str


class Program(Struct, frozen=True):
    """A Go template that has been compiled to Python code objects.

    Executing the code objects defines a Python function for the template's main body
    and one for each ``define`` block.
    """

    codes: tuple[CodeType, ...]
    constants: Mapping[str, Any]
    calls: Mapping[str, tuple[str, int]]
    """Maps each generated name to a template function's name and argument count."""
    bodies: Mapping[str, str]
    """Maps each ``define`` name to its Python function's name; ``""`` is the main
    body.
    """
    positions: Mapping[str, Mapping[int, Position]]
    """Template positions by the code object's synthetic filename and line number."""
    loops: tuple[str, ...]
    """Names of the dictionaries in which loops cache their output."""
    modifies_maps: bool

    def position(self, traceback: TracebackType | None) -> Position | None:
        """Return the position of the innermost template operation in a traceback."""
        place: Position | None = None
        while traceback is not None:
            places = self.positions.get(traceback.tb_frame.f_code.co_filename, {})
            place = places.get(traceback.tb_lineno, place)
            traceback = traceback.tb_next
        return place


def compile_tree(
    tree: Tree, functions: Mapping[str, Function], *, strict: bool
) -> Program:
    """Compile the syntax tree of a Go template to Python code.

    If ``strict`` is true, a missing map key is an error. ``functions`` holds the
    available template functions by name. The compiled code depends only on their
    signatures, so all templates with the same text can share it.
    """
    return _Compiler(tree, functions, strict=strict).program()


class _Compiler:
    def __init__(
        self, tree: Tree, functions: Mapping[str, Function], *, strict: bool
    ) -> None:
        self._tree = tree
        self._functions = functions
        self._strict = strict
        self._starts = line_starts(tree.text)
        self._codes: list[CodeType] = []
        self._places: dict[str, dict[int, Position]] = {}
        self._lines: list[str] = []
        self._depth = 0
        self._constants: dict[str, Any] = {
            "P": action_text,
            "E": eq,
            "U": PENDING,
            "UI": PENDING_ITEMS,
            "K": cache_output,
        } | {name.upper(): function for name, function in _COMPARISONS.items()}
        self._calls: dict[str, tuple[str, int]] = {}
        self._names: dict[tuple[str, Any], str] = {}
        self._marks: list[tuple[int, str, str]] = []
        self._definition = ""
        self._count = 0
        self._extend = "x"
        self._loops: list[str] = []
        self._ranges: list[Branch] = []
        self._has_modifier = bool(SPRIG_MODIFIER.search(tree.text))
        self._defined = Effects(n for body in tree.definitions.values() for n in body)

    def program(self) -> Program:
        bodies: dict[str, str] = {}
        all_bodies = {"": self._tree.body} | self._tree.definitions
        for number, (name, body) in enumerate(all_bodies.items()):
            bodies[name] = f"t{number}"
            self._definition = name
            with self._function(f"t{number}", ["d0", "o", "x"]):
                self._block(body, "d0")
        return Program(
            tuple(self._codes),
            self._constants,
            self._calls,
            bodies,
            self._places,
            tuple(self._loops),
            self._has_modifier or "MapSet" in self._tree.text,
        )

    @contextmanager
    def _function(self, name: str, params: list[str]) -> Generator[None]:
        """Compile the lines emitted in the ``with`` block as a separate Python
        function.

        The function is called ``name`` and has the parameters ``params``.
        """
        outside = self._lines, self._depth
        self._lines, self._depth = [f"def {name}({', '.join(params)}):"], 1
        yield
        filename = FILENAME.format(len(self._codes))
        places = self._places[filename] = {}
        for number, line in enumerate(self._lines, 1):
            mark = _MARK.search(line)
            if mark is not None:
                at, definition, text = self._marks[int(mark[1])]
                line_number = bisect_right(self._starts, at)
                places[number + 1] = Position(line_number, definition, text)
        source = "\n".join(self._lines) + "\n"
        self._codes.append(compile(source, filename, "exec"))
        self._lines, self._depth = outside

    # Source text

    def _emit(self, text: str) -> None:
        pad = " " * self._depth
        self._lines.extend(pad + line for line in text.split("\n"))

    def _mark(self, at: int, text: str = "") -> str:
        self._marks.append((at, self._definition, text))
        return f"#@{len(self._marks) - 1}"

    def _constant(self, value: Any) -> str:
        key = value.__class__.__name__, value
        # 0.0 equals -0.0 and they print differently.
        if isinstance(value, float):
            key = "float", repr(value)
        name = self._names.get(key)
        if name is None:
            name = self._names[key] = f"k{len(self._names)}"
            self._constants[name] = value
        return name

    def _getter(self, field: str, *, is_first: bool) -> str:
        key = f"field{is_first}", field
        name = self._names.get(key)
        if name is None:
            name = self._names[key] = f"g{len(self._names)}"
            self._constants[name] = FieldGetters(
                field, strict=self._strict, is_first=is_first
            )
        return name

    def _called(self, name: str, count: int) -> str:
        key = f"function{count}", name
        known = self._names.get(key)
        if known is None:
            known = self._names[key] = f"f{len(self._names)}"
            self._calls[known] = name, count
        return known

    def _new(self, letter: str) -> str:
        self._count += 1
        return f"{letter}{self._count}"

    # Statements

    def _block(self, nodes: list[Node], dot: str) -> None:
        """Generate the Python code for a list of template statements.

        ``dot`` is the name of the Python variable that holds the template's current
        value (``.``).
        """
        start = len(self._lines)
        for piece in pieces(nodes):
            if piece.is_separate:
                self._emit_separate(piece, dot)
            else:
                self._statements(piece.nodes, dot)
        if len(self._lines) == start:
            self._emit("pass")

    def _emit_separate(self, piece: Piece, dot: str) -> None:
        """Compile statements as a separate Python function, and emit a call to it."""
        name = self._new("p")
        variables = [f"v{slot}" for slot in sorted(piece.slots)]
        params = list(dict.fromkeys(["d0", dot, "o", self._extend, *variables]))
        with self._function(name, params):
            self._statements(piece.nodes, dot)
        self._emit(f"{name}({', '.join(params)})")

    def _statements(self, nodes: list[Node], dot: str) -> None:
        group: list[str] = []

        def flush() -> None:
            if group:
                inner = "".join(group)
                self._emit(f"{self._extend}((\n{inner}))")
                group.clear()

        for node in nodes:
            if isinstance(node, Text):
                group.append(f"{self._constant(node.text)},\n")
            elif isinstance(node, Action) and not node.pipe.declared:
                group.append(self._printed(node.pipe, dot))
            else:
                flush()
                self._statement(node, dot)
            if len(group) >= GROUP_MAX:
                flush()
        flush()

    def _printed(self, pipe: Pipe, dot: str) -> str:
        constant = self._folded(pipe)
        if constant is not None:
            return f"{self._constant(constant)},\n"
        mark = self._mark(pipe.at, pipe.commands[0].text)
        value = self._pipe(pipe, dot)
        # Fast path for integers, such as ports: skip the generic formatter.
        number = 'f"{_}" if _.__class__ is int else P(_)'
        return f"{mark}\n(_ if (_ := {value}).__class__ is str else {number}),\n"

    def _folded(self, pipe: Pipe) -> str | None:
        if len(pipe.commands) == 1 and len(pipe.commands[0].args) == 1:
            only = pipe.commands[0].args[0]
            if isinstance(only, Literal):
                return action_text(only.value)
        return None

    def _statement(self, node: Node, dot: str) -> None:
        if isinstance(node, Action):
            self._emit(f"{self._mark(node.at, node.pipe.commands[0].text)}")
            self._emit(self._pipe(node.pipe, dot))
        elif isinstance(node, Branch):
            if node.kind == "range":
                self._range(node, dot)
            else:
                self._condition(node, dot, "if", self._skip(node))
        elif isinstance(node, Jump):
            self._emit(node.kind)
        elif isinstance(node, Call):
            text = f'{{{{template "{node.name}"}}}}'
            self._emit(self._mark(node.at, text))
            value = self._pipe(node.pipe, dot) if node.pipe else "None"
            self._emit(f"T({self._constant(node.name)}, {value}, o, x)")

    def _skip(self, node: Branch) -> str:
        """Return the code that replaces a block whose data has not arrived.

        It marks the block's output and all its other effects as unknown.
        """
        jumps = jumps_of([node]) if self._ranges else ()
        effects = Effects([self._ranges[-1] if jumps else node])
        if effects.calls_template:
            effects.scratch_keys |= self._defined.scratch_keys
            effects.modifies_any |= self._defined.modifies_any
        code = [f"{self._extend}((U,))", *["UA()"] * effects.modifies_any]
        code += [f"US({self._constant(key)})" for key in effects.scratch_keys]
        code += [f"UV(v{slot})" for slot in effects.modified]
        code += [f"v{slot} = U" for slot in effects.assigned]
        if jumps:
            code.append("break" if "break" in jumps else "continue")
        return "; ".join(code)

    def _condition(self, node: Branch, dot: str, word: str, skip: str) -> None:
        value = self._pipe(node.pipe, dot)
        tested = self._new("d") if node.kind == "with" else "c"
        inner = tested if node.kind == "with" else dot
        # The mark precedes the value, not the keyword: elif follows its block.
        mark = self._mark(node.at, node.pipe.commands[0].text)
        self._emit(f"{word} ({mark}\n{tested} := {value}) is U: {skip}")
        self._emit(f"elif {tested}:")
        self._indented(node.body, inner)
        match node.otherwise:
            case None:
                pass
            case [Branch(kind="if" | "with") as chained] if chained.chained:
                self._condition(chained, dot, "elif", skip)
            case otherwise:
                self._emit("else:")
                self._indented(otherwise, dot)

    def _range(self, node: Branch, dot: str) -> None:
        lookup = cacheable_lookup(node)
        if lookup is not None:
            self._cached_range(node, lookup, dot)
            return
        inner, items = self._new("d"), self._new("r")
        number = self._count
        declared = [f"v{variable.slot}" for variable in node.pipe.declared]
        self._emit(self._mark(node.at, node.pipe.commands[0].text))
        # The variables hold the whole collection until the first iteration, if any.
        value = self._pipe(node.pipe, dot)
        source = "R2" if len(declared) == 2 else "R"
        self._emit(f"{items} = {source}({value})")
        target = f"{declared[0]}, {inner}" if len(declared) == 2 else inner
        # `o` is the `append` method of the output list.
        stale = f"B({number}, {items}, o.__self__)"
        self._emit(f"for {target} in {stale if has_cacheable_blocks(node) else items}:")
        if declared:
            self._depth += 1
            self._emit(f"{declared[-1]} = {inner}")
            self._depth -= 1
        self._ranges.append(node)
        self._indented(node.body, inner)
        self._ranges.pop()
        self._range_else(node, items, dot)

    def _range_else(self, node: Branch, items: str, dot: str) -> None:
        """Generate the Python code for a ``range`` loop's ``else`` branch, if any.

        The branch runs if the Python variable named ``items`` is empty.
        """
        self._emit(f"if {items} is UI: {self._skip(node)}")
        if node.otherwise is None:
            return
        self._emit(f"elif not {items}:")
        if jumps_of(node.otherwise) != {"break"}:
            self._indented(node.otherwise, dot)
            return
        # As in Go, a break leaves only the else branch, not the enclosing loop.
        self._emit(" for _ in (0,):")
        self._depth += 1
        self._indented(node.otherwise, dot)
        self._depth -= 1

    def _cached_range(self, node: Branch, lookup: Command, dot: str) -> None:
        """Generate code that runs the ``range`` loop ``node`` and caches its output.

        ``lookup`` is the template function call that returns the list to iterate over.
        The cached output is reused for as long as that call returns the same list.
        ``dot`` names the Python variable that holds the template's current value
        (``.``).
        """
        cache, known = self._new("C"), self._new("m")
        items, inner = self._new("r"), self._new("d")
        parts, extend, iterations = self._new("w"), self._new("x"), self._new("n")
        self._loops.append(cache)
        mark = self._mark(lookup.at, lookup.text)
        given: dict[int, str] = {}
        function, *args = lookup.args
        assert isinstance(function, FunctionNode)
        for number, argument in enumerate(args):
            if not isinstance(argument, Literal):
                given[number] = name = self._new("b")
                self._emit(f"{name} = {self._value(argument, dot, mark)}")
        self._emit(self._mark(node.at, lookup.text))
        value = self._call(function.name, args, None, dot, mark, given)
        self._emit(f"{items} = R({value})")
        for variable in node.pipe.declared:
            self._emit(f"v{variable.slot} = {items}")
        words = [
            given.get(n, "") or self._constant(cast("Literal", argument).value)
            for n, argument in enumerate(args)
        ]
        key = words[0] if len(words) == 1 else f"({''.join(f'{w}, ' for w in words)})"
        self._emit(f"{known} = None if {items} is UI else {cache}.get({key})")
        has_inner_loop = has_loop(node.body)
        self._emit(f"if {known} is not None and {known}[0] is {items}:")
        self._emit(f" o({known}[1])")
        if has_inner_loop:
            self._emit(f" S({known}[2])")
        self._emit("else:")
        self._depth += 1
        count = "N()" if has_inner_loop else "0"
        self._emit(f"{iterations} = {count}")
        self._emit(f"{parts} = []")
        self._emit(f"{extend} = {parts}.extend")
        self._emit(f"for {inner} in {items}:")
        outside, self._extend = self._extend, extend
        self._depth += 1
        for variable in node.pipe.declared:
            self._emit(f"v{variable.slot} = {inner}")
        self._ranges.append(node)
        self._block(node.body, inner)
        self._ranges.pop()
        self._depth -= 1
        self._extend = outside
        self._emit(f"o(K({cache}, {key}, {items}, {parts}, {count} - {iterations}))")
        self._depth -= 1
        self._range_else(node, items, dot)

    def _indented(self, nodes: list[Node], dot: str) -> None:
        self._depth += 1
        self._block(nodes, dot)
        self._depth -= 1

    # Expressions

    def _pipe(self, pipe: Pipe, dot: str) -> str:
        value = self._commands(pipe, dot)
        for variable in pipe.declared:
            value = f"(v{variable.slot} := {value})"
        return value

    def _commands(self, pipe: Pipe, dot: str) -> str:
        value: str | None = None
        for command in pipe.commands:
            value = self._command(command, value, dot)
        return value or "None"

    def _command(self, command: Command, final: str | None, dot: str) -> str:
        first, *rest = command.args
        mark = self._mark(command.at, command.text)
        if isinstance(first, FunctionNode):
            return self._call(first.name, rest, final, dot, mark)
        if not rest and final is None:
            if isinstance(first, Nil):
                return self._failure("nil is not a command", mark)
            return self._value(first, dot, mark)
        if isinstance(first, Chain):
            *fields, method = first.fields
            base = first.base
            target = self._fields(base, fields, dot, mark)
            args = [self._value(arg, dot, mark) for arg in rest]
            name, holder, given_last = self._constant(method), self._new("t"), ""
            if final is not None:
                args.append(self._new("t"))
                given_last = f"{args[-1]} := {final}, "
            called = f"M({holder}, {', '.join([name, *args])})"
            if not fields and not self._strict:
                # A method call on a missing value gives a missing value.
                called = f"None if {holder} is None else {called}"
            return f"({mark}\n({given_last}{holder} := {target}, {called})[-1])"
        return self._failure("can't give argument to non-function", mark)

    def _failure(self, text: str, mark: str) -> str:
        return f"({mark}\nX({self._constant(text)}))"

    def _value(self, node: Node, dot: str, mark: str) -> str:
        """Return Python code that evaluates a template operand, such as a variable.

        ``dot`` is the name of the Python variable that holds the template's current
        value (``.``).

        ``mark`` identifies the template position to report if the evaluation fails.
        """
        match node:
            case Literal():
                return self._constant(node.value)
            case Nil():
                return "None"
            case Dot():
                return self._known(dot)
            case Variable():
                return self._known(f"v{node.slot}" if node.slot else "d0")
            case FunctionNode():
                own = self._mark(node.at, node.name)
                return self._call(node.name, [], None, dot, own)
            case Chain():
                # Report errors at the operand, because a command can have several.
                base = node.base
                if isinstance(base, Dot | Variable):
                    name = base.name if isinstance(base, Variable) else ""
                    mark = self._mark(node.at, ".".join((name, *node.fields)))
                return self._known(self._fields(base, node.fields, dot, mark))
            case Pipe():
                return self._pipe(node, dot)
            case _:
                raise AssertionError(type(node))

    def _known(self, value: str) -> str:
        """Return code for a value, which is pending if a skipped block modifies it."""
        return f"V({value})" if self._has_modifier else value

    def _fields(self, base: Node, fields: list[str], dot: str, mark: str) -> str:
        value = self._value(base, dot, mark)
        is_first = True
        guard = ""
        for number, field in enumerate(fields):
            if value.isidentifier():
                name = holder = value
            else:
                name = self._new("t")
                holder = f"({name} := {value})"
            getter = self._getter(field, is_first=is_first)
            if number == 0 and len(fields) > 1 and not self._strict:
                # A field chain of any length on a missing value gives a missing value.
                guard = f"None if {holder} is None else "
                holder = name
            value = f"({mark}\n{getter}[{holder}.__class__]({name}))"
            is_first = False
        return f"({guard}{value})" if guard else value

    def _call(
        self,
        name: str,
        nodes: list[Node],
        final: str | None,
        dot: str,
        mark: str,
        given: Mapping[int, str] = NOTHING,
    ) -> str:
        """Return the Python expression that calls the template function ``name``.

        ``nodes`` are the call's arguments, and ``given`` maps the positions of those
        that are already evaluated to their Python variables. ``final`` is the
        expression of the value piped into the call, if any. ``dot`` names the variable
        that holds the template's current value (``.``). ``mark`` identifies the
        template position to report if the call fails.
        """
        function = self._functions[name]
        count = len(nodes) + (final is not None)
        problem = function.arity_error(name, count)
        if problem:
            return self._failure(problem, mark)
        args: list[str] = []
        for number, node in enumerate(nodes):
            if number in given:
                args.append(given[number])
            elif isinstance(node, Literal):
                value = function.constant(number, node.value)
                args.append(self._constant(value))
            else:
                args.append(self._value(node, dot, mark))
        if name in ("and", "or"):
            decides = "c" if name == "or" else "not c"
            last = args.pop() if final is None else self._new("t")
            value = "".join(f"c if (c := {a}) is U or {decides} else " for a in args)
            if final is None:
                return f"({value}{last})"
            # The piped value is evaluated before any argument.
            return f"({last} := {final}, {value}{last})[1]"
        if final is not None:
            args.append(final)
        if name == "not":
            return f"(c if (c := {args[0]}) is U else not c)"
        python = "E" if name == "eq" else name.upper()
        if name not in INLINE:
            python = self._called(name, count)
        return f"({mark}\n{python}({', '.join(args)}))"
