"""The node classes of a Go template's syntax tree."""

from __future__ import annotations

from typing import Any

from msgspec import Struct, field


class Node(Struct):
    """The base class of syntax tree nodes; ``at`` is the node's offset in the text."""

    at: int


class Literal(Node):
    """A constant, with its source ``text`` and its parsed ``value``."""

    text: str
    value: Any


class Nil(Node):
    """The ``nil`` keyword."""


class Dot(Node):
    """The dot (``.``), which refers to the current value."""


class Variable(Node):
    """A reference to a template variable, such as ``$x``.

    ``slot`` is a number that identifies the variable's declaration. The root variable
    ``$`` has slot 0.
    """

    name: str
    slot: int


class Function(Node):
    """A reference to a template function by name."""

    name: str


class Chain(Node):
    """A chain of field accesses: ``.a.b``, ``$x.a``, ``(pipe).a``."""

    base: Node
    fields: list[str]


class Command(Node):
    """One pipeline stage: an operand, or a function or method with its arguments."""

    args: list[Node]
    text: str = ""


class Pipe(Node):
    """A pipeline of commands, each of which receives the previous command's result.

    The final result is assigned to the variables in ``declared``, if there are any.
    """

    commands: list[Command]
    declared: list[Variable] = field(default_factory=list[Variable])
    declares: bool = True
    """Whether the variables are declared (``:=``) rather than reassigned (``=``)."""


class Text(Node):
    """Literal text that is copied to the output."""

    text: str


class Action(Node):
    """A ``{{ pipeline }}`` action, which prints a value or assigns it to variables."""

    pipe: Pipe


class Branch(Node):
    """An ``if``, ``with`` or ``range`` block."""

    kind: str
    pipe: Pipe
    body: list[Node]
    otherwise: list[Node] | None
    chained: bool = False
    """Whether the block is an ``else if`` or ``else with``."""


class Jump(Node):
    """A ``break`` or ``continue`` action."""

    kind: str


class Call(Node):
    """A call to a named template: ``{{template "name" pipe}}``."""

    name: str
    pipe: Pipe | None


class Tree(Struct):
    """A parsed template file: its main body and the bodies of its ``define`` blocks."""

    text: str
    body: list[Node]
    definitions: dict[str, list[Node]]
