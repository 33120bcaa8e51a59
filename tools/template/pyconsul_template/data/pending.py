"""The placeholder value of a lookup whose data is not available yet.

Fields, arithmetic and functions return the placeholder again. It has no text, truth
value or items, because a query could be built from such a guess. Both compilers skip a
statement that needs them, and continue, so that one pass starts all independent
queries. A render that encounters it is incomplete, and its output is discarded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from pyconsul_template.errors import CallError


class NotReady(BaseException):
    """A statement needs pending data. No handler of template errors catches this."""


class Pending:
    """A placeholder for missing data."""

    __slots__ = ()

    def _again(self, *_args: Any, **_kwargs: Any) -> Any:
        return self

    def __getattr__(self, name: str) -> Any:
        # Protocol probes (copying, coercion) must not find dunder attributes.
        if name.startswith("__"):
            raise AttributeError(name)
        return self

    __getitem__ = __call__ = _again
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = _again
    __truediv__ = __rtruediv__ = __floordiv__ = __rfloordiv__ = _again
    __mod__ = __rmod__ = __pow__ = __rpow__ = __neg__ = __pos__ = _again

    def _skip(self, *_args: Any, **_kwargs: Any) -> Any:
        raise NotReady

    __lt__ = __le__ = __gt__ = __ge__ = __eq__ = __ne__ = __hash__ = _skip
    __str__ = __repr__ = __format__ = __int__ = __float__ = __index__ = _skip
    __bool__ = __len__ = __iter__ = __contains__ = _skip


PENDING: Any = Pending()


def joined(parts: Iterable[str]) -> str:
    """Join a template's output, which is ``PENDING`` if one of its parts is."""
    parts = parts if isinstance(parts, list) else list(parts)
    try:
        return "".join(parts)
    except TypeError:
        if any(part is PENDING for part in parts):
            return PENDING
        raise


def propagate_pending(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a template function so that it is skipped while its input is missing.

    If a positional argument is ``PENDING``, the placeholder for data that has not
    arrived yet, the wrapper returns ``PENDING``. Exceptions from ``function`` are
    re-raised as ``CallError``.
    """

    def apply(*args: Any, **kwargs: Any) -> Any:
        for value in args:
            if type(value) is Pending:
                return value
        try:
            return function(*args, **kwargs)
        except Exception as error:
            raise CallError(str(error), args) from error

    return apply
