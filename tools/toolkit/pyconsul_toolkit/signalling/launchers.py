"""The programs that start an application, but do not deliver every stop signal to it.

Observed with npm 11, pnpm 10, Yarn 1.22 and 4.19, GNU Make 4.3 and util-linux 2.38.
None of them signals more than its direct child, which is usually a shell that forwards
nothing.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Sequence
from typing import NamedTuple


class Launcher(NamedTuple):
    """What a launcher does with a stop signal."""

    name: str
    """A pattern for the program's file name, or for the title that it gives itself."""
    forwards: tuple[int, ...] = (signal.SIGTERM,)
    """The signals that it sends on to its direct children."""
    is_bypassed: bool = False
    """Whether only its children get the signal, after which it exits with them."""
    detaches: bool = False
    """Whether it can give its child a session, to which it forwards any stop signal."""


LAUNCHERS = (
    # A bypass does not depend on which signals a version of npm forwards.
    Launcher(r"npm( (start|run|exec|test).*)?", is_bypassed=True),
    Launcher(r"pnpm(\.[cm]?js)?", is_bypassed=True),
    Launcher(r"yarn(pkg|-[\d.]+)?(\.c?js)?"),
    Launcher(r"g?make"),
    Launcher(r"runuser|su", detaches=True),
)


def launcher_of(arguments: Sequence[str]) -> Launcher | None:
    """Return the launcher that a process with these arguments runs, if any."""
    words = [word for word in arguments if word] or [""]
    if os.path.basename(words[0]) in ("node", "nodejs"):
        words = words[1:] or words
    # A title replaces all arguments, and some systems split it at its spaces.
    is_title = words[0].partition(" ")[0] == "npm"
    name = " ".join(words) if is_title else os.path.basename(words[0])
    return next((each for each in LAUNCHERS if re.fullmatch(each.name, name)), None)
