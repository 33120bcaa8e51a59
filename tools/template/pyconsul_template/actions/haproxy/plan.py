"""Turn the changed servers of a backend into commands for HAProxy's runtime API."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from pyconsul_support.formats.host_port import join_host_port
from pyconsul_template.actions.haproxy.diff import Backend
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.servers import Options, Server, is_plain
from pyconsul_template.actions.haproxy.state import ServerState

WORDS_MAX = 60
"""HAProxy ignores the words of a command beyond 64."""
_DNS_ONLY = ("init-addr", "resolvers", "resolve-net", "resolve-opts", "resolve-prefer")
"""Keywords that ``add server`` rejects, and that have no effect on an IP address."""
_POOL_DEFAULTS = {"pool-max-conn": "-1", "pool-purge-delay": "5s"}
_OBSERVE_DEFAULTS = {"on-error": "fail-check", "error-limit": "10"}
"""HAProxy 2.6 gives these documented defaults only to the servers of its file."""
Running = Mapping[str, ServerState]


def validate(backend: Backend) -> None:
    """Raise ``ReloadRequiredError`` if no HAProxy can make the change at runtime."""
    if not backend.keeps_order():
        text = f"{backend.name} uses its servers or backups in order, which changed"
        raise ReloadRequiredError("order", text)
    for name, new in backend.new.items():
        old = backend.old.get(name)
        if old != new and (problem := _obstacle(backend, old, new)):
            raise ReloadRequiredError("server", f"{backend.name}/{name} {problem}")


def _obstacle(backend: Backend, old: Server | None, new: Server) -> str:
    options = new.options
    is_moved = old is None or old.address != new.address
    if is_moved and not (new.endpoint and (old is None or old.endpoint)):
        return "needs HAProxy to resolve its address or port"
    if old is not None:
        if old.options.rest != options.rest:
            return "has other options than before"
        if (options.weight is None and old.options.weight is not None) or (
            options.disabled is None and old.options.disabled is not None
        ):
            return "now inherits a weight or state that the file does not show"
    elif not backend.settings.is_known:
        return "inherits from a defaults section in a file that cannot be read"
    elif options.weight is None or not all(map(is_plain, _arguments(options))):
        return "has an option with quotes, variables or special characters"
    elif len(_arguments(options)) > WORDS_MAX:
        return "has too many options for one command"
    elif backend.settings.has_external_check and options.get("check"):
        return "needs an external check"
    return ""


def _arguments(options: Options) -> list[str]:
    """Return the words with which a new server behaves like one from the file."""
    implied = _POOL_DEFAULTS | (_OBSERVE_DEFAULTS if options.get("observe") else {})
    rest = [option for option in options.rest if option[0] not in _DNS_ONLY]
    rest += [option for option in implied.items() if not options.get(option[0])]
    # In the file, such a check uses the server's TLS and PROXY protocol by default.
    if options.get("check") and not (options.get("port") or options.get("addr")):
        if options.get("ssl"):
            rest.append(("check-ssl",))
        if any(o[0].startswith(("send-proxy", "proxy-v2-")) for o in options.rest):
            rest.append(("check-send-proxy",))
    return [
        *(word for option in rest for word in option),
        "weight",
        str(options.weight),
    ]


class Plan:
    """The commands of one update.

    New servers start in maintenance mode, so ``additions`` affect no request. Only if
    all of them succeed are the ``changes`` sent, which enable servers before they
    withdraw others.
    """

    def __init__(self, version: tuple[int, ...]) -> None:
        self._version = version
        self.additions: list[str] = []
        self.changes: list[str] = []

    def add(
        self, backend: Backend, running: Running, retired: Mapping[str, Server | None]
    ) -> None:
        """Plan one backend; ``retired`` has its removed servers that still exist."""
        is_returning = any(name in backend.new for name in retired)
        if not (is_returning or any(differences(backend, running))):
            return  # HAProxy has already loaded the new file.
        if not all(
            n in running and running[n].is_at(s) for n, s in backend.old.items()
        ):
            text = f"HAProxy does not run the expected servers of {backend.name}"
            raise ReloadRequiredError("state", text)
        for name, new in backend.new.items():
            path, old = f"{backend.name}/{name}", backend.old.get(name)
            if old is not None:
                self._change(path, old, new)
            elif name in running:
                self._restore(path, retired.get(name), new)
            else:
                self._create(path, new)
        if backend.settings.has_dynamic_cookies:
            # HAProxy 2.6 computes the cookies of new servers only on this command.
            self.changes.append(f"enable dynamic-cookie backend {backend.name}")
        for name, old in backend.old.items():
            if name not in backend.new:
                self._withdraw(f"{backend.name}/{name}", old.options, running[name])

    def _create(self, path: str, server: Server) -> None:
        options = server.options
        protocols = ",".join(map(options.get, ("proto", "alpn", "npn")))
        if self._version < (3, 0) and "h2" in protocols:
            text = f"{path} might not reuse HTTP/2 connections before HAProxy 3.0"
            raise ReloadRequiredError("server", text)
        assert server.endpoint is not None
        words = path, join_host_port(*server.endpoint), *_arguments(options)
        self.additions.append(f"add server {' '.join(words)}")
        self._enable(path, options)

    def _restore(self, path: str, old: Server | None, new: Server) -> None:
        """Use a removed server again, which its connections have kept in HAProxy."""
        if old is None or old.options.rest != new.options.rest or not old.endpoint:
            self.additions.append(f"del server {path}")
            self._create(path, new)
            return
        self._move(path, new)
        self.changes.append(f"set server {path} weight {new.options.weight}")
        self._enable(path, new.options)

    def _enable(self, path: str, options: Options) -> None:
        if options.get("check"):
            self.changes.append(f"enable health {path}")
        if options.get("agent-check"):
            self.changes.append(f"enable agent {path}")
        if options.disabled:
            # Checks pause only when a server enters maintenance from another mode.
            self._set_state(path, "drain")
        self._set_state(path, "maint" if options.disabled else "ready")

    def _change(self, path: str, old: Server, new: Server) -> None:
        if old.address != new.address:
            self._move(path, new)
        if old.options.weight != new.options.weight:
            self.changes.append(f"set server {path} weight {new.options.weight}")
        if old.options.disabled != new.options.disabled:
            self._set_state(path, "maint" if new.options.disabled else "ready")

    def _move(self, path: str, server: Server) -> None:
        assert server.endpoint is not None
        host, port = server.endpoint
        self.changes.append(f"set server {path} addr {host} port {port}")

    def _withdraw(self, path: str, options: Options, state: ServerState) -> None:
        if options.get("agent-check"):
            self.changes.append(f"disable agent {path}")
        # With shutdown-sessions, maintenance mode would abort the requests in flight.
        drains = options.get("on-marked-down") and not state.in_maintenance
        self._set_state(path, "drain" if drains else "maint")

    def _set_state(self, path: str, state: str) -> None:
        self.changes.append(f"set server {path} state {state}")


def differences(backend: Backend, running: Running) -> Iterator[str]:
    """Describe how HAProxy's running servers differ from the new configuration.

    A weight or state that the file did not change is left to operators and agents.
    """
    for name, server in backend.new.items():
        path, now, new = f"{backend.name}/{name}", running.get(name), server.options
        old = backend.old[name].options if name in backend.old else None
        if now is None:
            yield f"{path} is missing"
            continue
        if not now.is_at(server):
            yield f"{path} is at {now.address}:{now.port}"
        if (old is None or old.weight != new.weight) and now.weight != new.weight:
            yield f"{path} has weight {now.weight}"
        is_set = old is None or old.disabled != new.disabled
        if is_set and (not now.in_maintenance if new.disabled else now.is_withdrawn):
            yield f"{path} is {'' if new.disabled else 'not '}in use"
        if old is None and new.get("check") and not now.is_checked:
            yield f"{path} is not checked"
    for name in backend.old:
        if (
            name not in backend.new
            and name in running
            and not running[name].is_withdrawn
        ):
            yield f"{backend.name}/{name} is in use"
