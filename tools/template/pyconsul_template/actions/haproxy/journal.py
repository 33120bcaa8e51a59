"""Remember across a restart which servers were updated before their file.

HAProxy reports the state of its servers, but not whether the template or an operator
has added one. The journal is a hidden file next to the destination, which HAProxy does
not load. It has only hashes of names, and exists only while HAProxy is ahead.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.platform.links.trusted import Location
from pyconsul_template.actions.haproxy.diff import Backend
from pyconsul_template.actions.haproxy.plan import Running
from pyconsul_template.actions.haproxy.servers import Server
from pyconsul_template.actions.haproxy.state import ServerState

log = logging.getLogger("pyconsul_template")


class Journal:
    """The backends and servers that might differ between HAProxy and a file."""

    def __init__(self, destination: Path) -> None:
        name = f".pyconsul-servers-{_digest(destination.name)}"
        self._path = destination.with_name(name)
        self._entries: set[str] = set()

    def load(self) -> bool:
        """Read what an earlier run has left, and return whether there is anything."""
        with suppress(OSError), open(self._path, "rb", opener=_open) as file:
            self._entries = {*file.read().decode("latin-1").split()}
        return bool(self._entries)

    def has(self, *names: str) -> bool:
        """Return whether a backend, or a backend's server, has been updated."""
        return _digest(*names) in self._entries

    def add(self, backends: Iterable[Backend]) -> None:
        """Record the changed servers, before HAProxy gets the commands."""
        entries = {
            entry
            for backend in backends
            for name in backend.old.keys() | backend.new.keys()
            if backend.old.get(name) != backend.new.get(name)
            for entry in (_digest(backend.name), _digest(backend.name, name))
        } - self._entries
        if not entries:
            return
        try:
            with open(self._path, "ab", opener=_open) as file:
                file.write("".join(f"\n{entry}" for entry in entries).encode())
        except OSError as error:
            log.warning("a restart would forget the updated servers: %s", error)
        else:
            self._entries |= entries

    def clear(self) -> None:
        """Remove the journal, because HAProxy runs the file or will be reloaded."""
        if self._entries:
            self._entries = set()
            with suppress(OSError), Location(self._path) as found:
                os.unlink(found.name, dir_fd=found.directory)

    def observed(
        self, backend: Backend, running: Running
    ) -> tuple[Backend, dict[str, Server]]:
        """Replace the recorded servers in ``backend.old`` with what HAProxy has.

        Also returns the withdrawn servers that must return. They might be removed or
        only partly added, so they need all the commands of a removed server.
        """
        old = {n: s for n, s in backend.old.items() if not self.has(backend.name, n)}
        returning: dict[str, Server] = {}
        known = {**backend.new, **backend.old}
        # HAProxy does not show options, so assume those of the backend's other servers.
        typical = next(iter(known.values()), Server("", backend.settings.options))
        for name, state in running.items():
            if not self.has(backend.name, name):
                continue
            server, new = known.get(name), backend.new.get(name)
            if server and new and new.endpoint and state.is_withdrawn:
                returning[name] = server
            else:
                old[name] = _as_running(server or typical, state)
        ordered = {name: old[name] for name in running if name in old} | old
        return replace(backend, old=ordered), returning


def _as_running(server: Server, state: ServerState) -> Server:
    address, options = server.address, server.options
    if not state.is_at(server):
        address = join_host_port(state.address, state.port)
    if options.weight is not None:
        options = replace(options, weight=state.weight)
    if options.disabled is not None:
        options = replace(options, disabled=state.is_withdrawn)
    return Server(address, options)


def _digest(*names: str) -> str:
    return hashlib.sha256(os.fsencode("/".join(names))).hexdigest()[:16]


def _open(path: str, flags: int) -> int:
    with Location(path) as found:
        return found.open(found.name, flags)
