"""Find out which signals a running shell script traps, and what it is waiting for.

The kernel reports only signal masks. Where those are ambiguous, the script's text
decides. A script that cannot be read counts as one that forwards signals itself.
"""

from __future__ import annotations

import os
import re
import signal

from pyconsul_support.platform.process_tree import Member
from pyconsul_support.platform.signals import name_of, parse_signal

_DASH_DESCRIPTOR = 10
_EXIT_TRAP = re.compile(r"\btrap\b.*\s(EXIT|0)\b")
_QUOTE_OR_COMMENT = re.compile(r"""(\\.|"[^"\n]*"|'[^'\n]*')|(?<![^\s;])#.*""")
_INCLUDE = re.compile(r"(?m)(?:^|[;&|{(]|\b(?:then|do|else))[ \t]*(?:source|\.|eval) ")
_TRAP_ACTION = re.compile(r"""\btrap +('[^']*'|"[^"]*"|\w+)""")
_FUNCTION = re.compile(
    r"(?m)^(?:function +)?(?P<name>\w+) *(?:\(\))?\s{0,8}\{"
    r"(?:.*\}[ \t]*$|(?s:.{0,4096}?)^\})"
)
_BACKGROUND = re.compile(r"(?<![&<>|])&(?![&>])")
_SUBSHELL_JOB = re.compile(r"(?m)\bexec +[^\s\d<>&]|^[ \t]*\(|\) *&(?!&)")


def ignores(member: Member, number: int) -> bool:
    """Return whether a process is known to ignore a signal."""
    return (handling := member.handling(number)) is not None and handling.is_ignored


def catches(member: Member, number: int) -> bool:
    """Return whether a process is known to have a handler for a signal."""
    return (handling := member.handling(number)) is not None and handling.is_caught


def traps(shell: Member, number: int) -> bool:
    """Return whether a script might handle a signal itself."""
    if (handling := shell.handling(number)) is None:
        return number != signal.SIGINT
    if not handling.is_caught:
        return False
    if catches(shell, parse_signal("SIGVTALRM")):
        # bash catches every signal for a trap on EXIT, so only the script can tell.
        if _EXIT_TRAP.search(text := _QUOTE_OR_COMMENT.sub(r"\1", shell.script())):
            return _names(text, number)
        return number != signal.SIGINT
    # Shells catch SIGINT without a trap.
    return number != signal.SIGINT or catches(shell, signal.SIGTERM)


def might_stop_jobs(shell: Member, children: list[Member], number: int) -> bool:
    """Return whether a script has only background jobs, which a trap might stop.

    This covers the traps that ``traps`` cannot see: on EXIT, or only on SIGINT.
    """
    if not (catches(shell, number) and all(map(_has_job_mark, children))):
        return False
    # A foreground program can also ignore SIGQUIT.
    if (text := _text(shell)) is None:
        return True
    return "trap" in text and (_names(text, number) or _starts_jobs(text))


def might_forward(shell: Member, number: int) -> bool:
    """Return whether a script catches a signal, and might have jobs to send it to."""
    if not catches(shell, number):
        return False
    return (text := _text(shell)) is None or _starts_jobs(text)


def foreground(shell: Member, children: list[Member]) -> Member | None:
    """Return the command that delays a script's traps, unless it might be a job."""
    if not children:
        return None
    # A shell starts nothing while it waits for a foreground command.
    newest = max(children, key=lambda each: each.start_order)
    if (text := _text(shell)) is not None and not _starts_jobs(text):
        return newest
    # POSIX has a job ignore these signals, which shows only if the tool does not.
    marks = [signal.SIGINT, *([] if newest.is_shell else [parse_signal("SIGQUIT")])]
    marks = [each for each in marks if signal.getsignal(each) != signal.SIG_IGN]
    if any(ignores(newest, each) for each in marks):
        return None
    if text is not None and not re.search(r"\bwait\b", _without_traps(text)):
        return newest
    # Handlers replace the marks, and Node.js and bash's subshells drop them.
    has_lost_marks = (
        all(catches(newest, each) for each in marks)
        or newest.handling(signal.SIGINT) is None
        or os.path.basename(newest.executable) in ("node", "nodejs")
        or newest.arguments == shell.arguments
        or _SUBSHELL_JOB.search(text or "")
    )
    return None if has_lost_marks else newest


def _has_job_mark(member: Member) -> bool:
    """Return whether a program ignores SIGQUIT, as one that is started with ``&``."""
    return ignores(member, parse_signal("SIGQUIT")) and not member.is_shell


def _text(shell: Member) -> str | None:
    """Return a script without its comments, unless a part of it is unknown."""
    match shell.arguments:
        case [_, flags, text, *_] if re.fullmatch(r"-[a-z]*c[a-z]*", flags):
            pass
        case _:
            text = shell.script() or shell.script(_DASH_DESCRIPTOR)
    text = _QUOTE_OR_COMMENT.sub(r"\1", text)
    return text if text and not _INCLUDE.search(text) else None


def _without_traps(text: str) -> str:
    """Remove the bodies of traps, which do not run before a signal arrives."""
    names = set(re.findall(r"\w+", " ".join(_TRAP_ACTION.findall(text))))
    text = _TRAP_ACTION.sub("", text)
    for found in _FUNCTION.finditer(text):
        name = found["name"]
        if name in names and len(re.findall(rf"\b{name}\b", text)) == 1:
            text = text.replace(found[0], "")
    return text


def _starts_jobs(text: str) -> bool:
    return _BACKGROUND.search(text) is not None


def _names(text: str, number: int) -> bool:
    name = name_of(number).removeprefix("SIG")
    pattern = rf"\b(SIG)?{name}\b|\btrap\b.*\s{number}(\s|$)"
    return re.search(pattern, text, re.IGNORECASE) is not None
