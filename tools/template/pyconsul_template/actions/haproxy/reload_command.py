"""Tell from its text whether a template's command does more than reload HAProxy.

A runtime update replaces the command, so anything else that it does would be lost.
"""

from __future__ import annotations

import re
from typing import Literal

from pyconsul_support.platform import shell
from pyconsul_template.settings.plans import Command

_SUBSTITUTION = re.compile(r"\$\([^()]*\)|`[^`]*`|\d*>&\d+")
_PROGRAM = r"(?:(?:exec|sudo)(?: -n)? )?(?:\S*/)?"
_NO_EFFECT = re.compile(
    rf"{_PROGRAM}(?:true|haproxy[\d.-]*(?: \S+)* -c(?: .*)?)"
).fullmatch
_RELOAD = re.compile(
    rf"{_PROGRAM}(?:systemctl(?: -\S+)* \S+ haproxy\S*|service haproxy \S+"
    r"|(?:haproxy[\d.-]*|p?kill -(?:SIG)?USR2) .*)"
).fullmatch
_SEVERAL_UNITS = re.compile(rf"{_PROGRAM}systemctl(?: -\S+)*(?: [^\s<>-][^\s<>]*){{3}}")


def purpose(command: Command) -> Literal["reload", "more", "unknown"]:
    """Classify a command. The purpose of a script or another program is unknown."""
    match command.argv:
        case [program, "-c", text, *_] if shell.is_shell(program):
            pass
        case argv:
            text = " ".join(argv)
    while _SUBSTITUTION.search(text):
        text = _SUBSTITUTION.sub("x", text)
    steps = [" ".join(s.split()) for s in re.split(r"[;&|\n]", text) if s.strip()]
    steps = [step for step in steps if not _NO_EFFECT(step)]
    if len(steps) > 1 or any(map(_SEVERAL_UNITS.match, steps)):
        return "more"
    return "reload" if all(map(_RELOAD, steps)) else "unknown"
