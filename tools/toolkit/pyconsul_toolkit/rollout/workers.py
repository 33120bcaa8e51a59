"""Find out whether a proxy has rejected a reload, and kept its old workers.

Those would pass every probe. Other programs and scripts can apply a change without
starting a process, so the absence of one proves something only for the reloads here.
"""

from __future__ import annotations

import re
from collections.abc import Collection

from pyconsul_support.platform import process_tree

_VERSION = r"([-_.]?v?\d[\w.-]*)?"
_NAMES = {
    "haproxy": f"haproxy{_VERSION}",
    "nginx": f"(nginx|openresty)(-debug)?{_VERSION}",
}
"""The names of each proxy's executables and services, such as ``haproxy-3.2``."""
_RELOADS = {
    "haproxy": r"SIGUSR2|p?kill\w* -(s )?(SIG)?USR2 .*({0}(\.pid)?|CHILD_PID)\W*",
    "nginx": r"SIGHUP|p?kill\w* -(s )?(SIG)?HUP .*({0}(\.pid)?|CHILD_PID)\W*"
    r"|{0} [^;|&]*-s reload[^;|&]*",
}
_COMMAND = (
    r"(.*(&&|;) *)?(sudo (-n )?)?(\S*/)?"
    r"(systemctl \S*reload\S* {0}(\.service)?|(service )?{0} reload|{1})( *[|&].*)?"
)
_FILE = re.compile(r" -[cf] (/\S+)")


def proxy_of(reload: str) -> str:
    """Return the proxy that a signal or a command would reload, or ``""``."""
    for proxy, names in _NAMES.items():
        if re.fullmatch(_COMMAND.format(names, _RELOADS[proxy].format(names)), reload):
            return proxy
    return ""


class Workers:
    """A proxy's workers just before its reload. All methods can block."""

    def __init__(self, reload: str, pid: int, files: Collection[str]) -> None:
        """``reload`` is a signal or a command, and ``pid`` is the child's or 0."""
        self._name = proxy_of(reload)
        lines = process_tree.masters(_NAMES[self._name], pid) if self._name else {}
        # The reload of another instance on this host must not count.
        loaded = {each: {*_FILE.findall(line)} for each, line in lines.items()}
        own = {*files, *_FILE.findall(reload)} & set[str]().union(*loaded.values())
        self._masters = [m for m, f in loaded.items() if f & own or not (f and own)]
        self._old = process_tree.children_of(self._masters)

    def problem(self) -> str:
        """Return an error if the masters still run, but have no new worker."""
        is_kept = self._old and all(master.is_alive for master in self._masters)
        if is_kept and process_tree.children_of(self._masters) <= self._old:
            return f"{self._name} has rejected the reload"
        return ""
