"""Delete the servers that have left the file, once their connections have ended."""

from __future__ import annotations

from collections.abc import Mapping

from pyconsul_template.actions.haproxy.connection import Worker
from pyconsul_template.actions.haproxy.diff import Backend
from pyconsul_template.actions.haproxy.plan import Running, ServerKey
from pyconsul_template.actions.haproxy.servers import Server
from pyconsul_template.actions.haproxy.usage import connected, referenced

_PERMANENT = "other configuration elements"
"""From the reply to ``del server`` if it has ``resolvers``, or a rule names it."""


def deletion(key: ServerKey) -> str:
    """Return the commands that delete a server."""
    return "set server {0}/{1} state maint;del server {0}/{1}".format(*key)


class RetiredServers:
    """The removed servers that the worker ``pid`` still has."""

    def __init__(self, pid: str = "") -> None:
        self.pid = pid
        self._servers: dict[str, dict[str, Server | None]] = {}
        self._permanent: set[ServerKey] = set()
        """The servers that HAProxy cannot delete. They can still return to the file."""

    def of(self, backend: str) -> Mapping[str, Server | None]:
        """Return a backend's removed servers, with their definitions if known."""
        return self._servers.get(backend, {})

    def deletable(self) -> set[ServerKey]:
        """Return the servers that wait for their deletion."""
        keys = {(b, name) for b, names in self._servers.items() for name in names}
        return keys - self._permanent

    def record(self, backend: Backend, running: Running) -> None:
        """Record the servers to delete, including those that an earlier run left."""
        known = {**self._servers.pop(backend.name, {}), **backend.old}
        if retired := {
            name: known.get(name)
            for name, state in running.items()
            if name not in backend.new
            and state.is_withdrawn
            and (name in known or not backend.has_other_servers)
        }:
            self._servers[backend.name] = retired
        self._permanent -= {(backend.name, name) for name in backend.new}

    async def delete_idle(self, worker: Worker) -> None:
        """Delete the servers that no request uses."""
        running = await self._forget_deleted(worker)
        idle = self.deletable()
        idle -= await connected(worker, idle)
        is_draining = not all(running[b][name].in_maintenance for b, name in idle)
        # Before 2.9, HAProxy can free a server that a request still refers to.
        if is_draining or worker.version < (2, 9):
            idle -= await referenced(worker, idle)
        if not idle:
            return
        replies = await worker.send(map(deletion, idle))
        await self._forget_deleted(worker)
        if _PERMANENT in replies:  # The replies do not name their servers.
            for key in idle & self.deletable():
                if _PERMANENT in await worker.send([deletion(key)]):
                    self._permanent.add(key)

    async def _forget_deleted(self, worker: Worker) -> Mapping[str, Running]:
        """Keep only the servers that exist and that no operator has enabled."""
        if not (backends := {backend for backend, _ in self.deletable()}):
            return {}
        running = await worker.servers(backends)
        for backend, states in running.items():
            if kept := {
                name: server
                for name, server in self._servers.pop(backend, {}).items()
                if name in states and states[name].is_withdrawn
            }:
                self._servers[backend] = kept
        return running
