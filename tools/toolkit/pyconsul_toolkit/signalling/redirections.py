"""Find out from a script's text whether its pipes carry logs or data.

A stream is a log if it has nothing but errors, or all output and errors of the script.
Any other stream could be a backup, unless its reader is a known log program.
"""

from __future__ import annotations

import re

LOG_PROGRAMS = frozenset(
    ("awk", "cat", "date", "echo", "gawk", "grep", "printf", "read", "sed", "tee", "ts")
) | {"cronolog", "logger", "multilog", "rotatelogs", "svlogd", "systemd-cat"}
"""These write each line as it arrives, so the end of their input commits nothing."""

_REDIRECTION = re.compile(
    r"(?:\bexec\s+(?:[\d&]?[<>]\S*\s+){0,8}[12&]?>|2>|&>|\}\s*>)>?\s*>\("
    r"|>\(.{0,300}\)\s*2>&1"
    r"|\bdup2\((?!.{0,300}(?:,\s*1\s*\)|stdout))"
)
_SUBSTITUTION = re.compile(r">\(((?:[^()]|\((?:[^()]|\([^()]*\))*+\))*+)\)")
_OWN_OUTPUT = re.compile(r"\bexec\s+[\d&]?[<>]|(?:^|\s)\}\s*[12&]?>")
_DESCRIPTOR = re.compile(r"([\d&]?)>>?\s*+>\(")
_MERGED_NEXT = re.compile(r"(?<=\S)[ \t]*+[;\n]\s*+exec\s+2>&1")
_QUOTED = re.compile(r"""\\.|"(?:[^"\\]|\\.)*+"|'[^']*+'""")
_PROGRAM = re.compile(
    r"(?:^|[|;\n(`]|(?<![<>])&(?!>))[ \t]*+"
    r"(?:(?:while|do|exec|\w+=\S*+|stdbuf(?: +-\S+)*+)(?:[ \t]++|(?=\n)))*+"
    r"([^\s|;&()`]+)"
)


def log_pipes(text: str) -> int:
    """Return how many pipes can carry a script's log at the same time."""
    if _REDIRECTION.search(text) is None and not log_fifos(text):
        return 0
    text = _SUBSTITUTION.sub(">()", text)
    streams = {each == "2" for each in _DESCRIPTOR.findall(text)}
    return max(len(streams), len(log_fifos(text)), 1)


def writes_data(text: str) -> bool:
    """Return whether a process substitution might read something other than a log."""
    text = _SUBSTITUTION.sub(lambda m: "log" if _only_logs(m[1]) else ">()", text)
    for statement in _statements(text):
        if ">(" in statement:
            logged = "2"
            if _OWN_OUTPUT.search(statement):
                logged = "[12&]?" if "2>&1" in statement.partition(">(")[2] else "[2&]"
            if ">(" in re.sub(rf"(?<![\d>&]){logged}>>?\s*>\(", "", statement):
                return True
    return False


def custom_filters(text: str, known: frozenset[str]) -> list[str]:
    """Return each reader in a log redirection, except for the ``known`` programs."""
    readers = _SUBSTITUTION.findall(text) if _REDIRECTION.search(text) else []
    return [r for r in readers if _programs(r.replace('"', "")) - known]


def _statements(text: str) -> list[str]:
    text = _MERGED_NEXT.sub(" 2>&1", text.replace("\\\n", " "))
    return re.split(r"[;\n]|&&|\|\|", text)


def _only_logs(command: str) -> bool:
    return {each.rpartition("/")[2] for each in _programs(command)} <= LOG_PROGRAMS


def _programs(command: str) -> set[str]:
    command = _QUOTED.sub("_", command.replace("\\\n", " "))
    return set(_PROGRAM.findall(command)) - {"done"}


def log_fifos(text: str) -> set[str]:
    """Return the paths, as written, of the named pipes that can carry the log."""
    fifos = _paths(" ".join(re.findall(r"\bmkfifo\b([^;&|>\n]*)", text)))
    found: set[str] = set()
    for statement in _statements(text) if fifos else ():
        if (own := _OWN_OUTPUT.search(statement)) is not None:
            targets = statement[own.start() :]
            if "2>" in targets or "&>" in targets:
                found |= fifos & _paths(targets)
    return found


def _paths(text: str) -> set[str]:
    words = re.findall(r"[^\s<>&()]+", re.sub(r"""["'{}]""", "", text))
    return {each for each in words if not each.isdigit()}
