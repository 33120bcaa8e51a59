"""The decorators that make a function an operation or an observer."""

from collections.abc import Callable
from typing import NamedTuple

OPERATIONS = {}
ALWAYS = []
EVENTUALLY = []


class Operation(NamedTuple):
    run: Callable
    choices: tuple
    weight: float
    when_settled: bool


class NotApplicable(Exception):
    """An operation makes no sense in the present state, and has changed nothing."""


class Violation(AssertionError):
    """Observers have found problems, which ``problems`` has by observer."""

    def __init__(self, problems):
        super().__init__(
            "\n".join(f"{name}: {text}" for name, text in problems.items())
        )
        self.problems = problems


def operation(*choices, weight=1, when_settled=False):
    """Register ``function(deployment)``, or ``function(deployment, choice)``.

    A sequence calls it as ``name`` or ``name:choice``. With ``when_settled``, the
    deployment settles first, but later operations can still overlap with this one.
    """

    def register(function):
        OPERATIONS[function.__name__] = Operation(
            function, choices, weight, when_settled
        )
        return function

    return register


def require(condition):
    if not condition:
        raise NotApplicable


def always(observer):
    """Register a generator of problems that must never occur."""
    ALWAYS.append(observer)
    return observer


def eventually(observer):
    """Register a generator of problems that must not outlast a quiet period."""
    EVENTUALLY.append(observer)
    return observer
