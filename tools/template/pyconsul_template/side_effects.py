"""Keep plugins and printing out of a render that the event loop might repeat."""

from contextvars import ContextVar

FORBIDDEN = ContextVar("side_effects_forbidden", default=False)


class NeedsLoop(BaseException):
    """Ends a run without an event loop. No handler of template errors catches it."""


def before_side_effect() -> None:
    """Raise ``NeedsLoop`` if the current render must have no side effect."""
    if FORBIDDEN.get():
        raise NeedsLoop
