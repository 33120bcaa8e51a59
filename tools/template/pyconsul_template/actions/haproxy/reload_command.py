"""Tell from its text whether a template's command does more than reload HAProxy.

A runtime update replaces the command, so anything else that it does would be lost.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from pathlib import Path
from typing import Literal

from pyconsul_support.platform import shell
from pyconsul_template.settings.plans import Command

_SUBSTITUTION = re.compile(r"\$\([^()]*\)|`[^`]*`")
_DUPLICATION = re.compile(r"\d*>&\d+")
_READS = re.compile(
    r"(?:\S*/)?(?:<.*|(?:cat|head|tail|tr|cut|awk|grep|ps|pidof|pgrep|date|hostname"
    r"|basename|dirname|test|\[|echo|true|systemctl show|docker ps)(?: .*)?)"
).fullmatch
"""Commands whose substitution only produces a word."""
_PROGRAM = r"(?:(?:exec|sudo)(?: -n)? )?(?:\S*/)?"
_NO_EFFECT = re.compile(
    rf"{_PROGRAM}(?:true|haproxy[\d.-]*(?: \S+)* -c(?: .*)?)"
).fullmatch
_NAME = r"\"?(?:\S*/)?haproxy[\d.-]*(?:\.service|\.pid)?\"?"
_RELOAD = re.compile(
    rf"{_PROGRAM}(?:systemctl(?: -\S+)* \S+ {_NAME}|service haproxy \S+"
    rf"|haproxy[\d.-]* .*|p?kill -(?:SIG)?USR2(?: -\S+)* {_NAME}(?: \d*>.*)?)"
).fullmatch
_SEVERAL_UNITS = re.compile(rf"{_PROGRAM}systemctl(?: -\S+)*(?: [^\s<>-][^\s<>]*){{3}}")
_ONE_SERVICE = re.compile(
    rf"{_PROGRAM}(?:(?:systemctl(?: -\S+)*|(?:rc-)?service|sv) \S+|/etc/init\.d/haproxy"
    r"|p?kill|killall|s6-svc|supervisorctl (?:restart|signal \S+)"
    r"|(?:docker|podman)(?: compose)? (?:kill|restart))"
    r"(?: -s \S+| --signal \S+| -\S+)* (?!all\b)[^\s<>-][^\s<>]*(?: \d*>.*)?"
).fullmatch
_SCRIPT_SYNTAX = re.compile(
    r"(?:set|exit|sleep|test|\[|logger)(?: .*)?|echo(?: [^>]*)?"
    r"(?: ?>>(?: ?(?:\S*(?:log|reload)[^\s/]*|/var/log/\S+|/dev/\S+))(?: x)?)?"
).fullmatch
"""Steps with which a script only decides, waits or logs."""
_SCRIPT_BYTES_MAX = 4096


def purpose(
    command: Command, only_reloads: bool | None = None
) -> Literal["reload", "unknown", "other", "more"]:
    """Classify a command; anything that is not recognized might do ``more``.

    An ``unknown`` one reloads HAProxy indirectly, and an ``other`` one any one service.
    """
    if only_reloads is not None:
        return "reload" if only_reloads else "more"
    match command.argv:
        case [program, "-c", text, *_] if shell.is_shell(program):
            pass
        case argv:
            text = " ".join(argv)
    steps = _steps(text)
    if len(steps) > 1 or any(map(_SEVERAL_UNITS.match, steps)):
        return "more"
    if all(map(_RELOAD, steps)):
        return "reload"
    if not _ONE_SERVICE(steps[0]):
        steps = [step for step in _steps(_script(steps[0])) if not _SCRIPT_SYNTAX(step)]
    if len(steps) != 1 or _SEVERAL_UNITS.match(steps[0]):
        return "more"
    if not (_RELOAD(steps[0]) or _ONE_SERVICE(steps[0])):
        return "more"
    words = steps[0].partition(">")[0].split()
    return "unknown" if any(re.fullmatch(_NAME, word) for word in words) else "other"


def _steps(text: str) -> list[str]:
    nested: list[str] = []
    text = _DUPLICATION.sub("x", text)
    while found := _SUBSTITUTION.findall(text):
        nested += [step for each in found for step in _split(each.strip("$()`"))]
        text = _SUBSTITUTION.sub(_placeholder, text)
    steps = _split(text) + [step for step in nested if not _READS(step)]
    return [step for step in steps if not _NO_EFFECT(step)]


def _placeholder(found: re.Match[str]) -> str:
    words = [word for word in found[0].strip("$()`").split() if word[0] != "-"]
    return "haproxy" if re.fullmatch(_NAME, " ".join(words[1:] or words)) else "x"


def _split(text: str) -> list[str]:
    return [" ".join(s.split()) for s in re.split(r"[;&|\n]", text) if s.strip()]


def _script(step: str) -> str:
    """Return the short shell script that a step runs, without comments, or ``""``."""
    words = re.sub(r"^(?:exec|sudo)(?: -n)? ", "", step).split()
    is_argument = len(words) > 1 and shell.is_shell(words[0])
    path = words[1] if is_argument else shutil.which(words[0])
    text = ""
    with contextlib.suppress(OSError, ValueError):
        if path and os.path.isfile(path) and os.path.getsize(path) <= _SCRIPT_BYTES_MAX:
            text = Path(path).read_text(encoding="utf-8")
    first = text.partition("\n")[0]
    has_shell = first.startswith("#!") and any(map(shell.is_shell, first[2:].split()))
    if not (is_argument or has_shell):
        return ""
    return re.sub(r"(?m)^\s*#.*", "", text).replace("\\\n", " ")
