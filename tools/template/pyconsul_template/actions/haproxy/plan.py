"""Turn the changed servers of a backend into commands for HAProxy's runtime API."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping

from pyconsul_support.formats.host_port import join_host_port
from pyconsul_template.actions.haproxy.diff import Backend
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.keywords import SUPPORTED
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
ServerKey = tuple[str, str]
"""The names of a backend and of one of its servers."""


def validate(backend: Backend, *, can_reload: bool = True) -> None:
    """Raise ``ReloadRequiredError`` if no HAProxy can make the change at runtime.

    Unless the template ``can_reload``, an untested keyword is better than no update.
    """
    if not backend.keeps_order():
        text = f"{backend.name} uses its servers or backups in order, which changed"
        raise ReloadRequiredError("order", text)
    for name, server in {**backend.old, **backend.new}.items():
        old, new = backend.old.get(name), backend.new.get(name)
        if old == new:
            continue
        problem = _unsupported(server) if can_reload else ""
        if problem := problem or (new and _obstacle(backend, old, new)):
            raise ReloadRequiredError("server", f"{backend.name}/{name} {problem}")


def _unsupported(server: Server) -> str:
    for keyword, *_ in server.options.rest:
        if keyword not in SUPPORTED and is_plain(keyword):
            return f"has the keyword {keyword[:40]}, which is not applied at runtime"
    return ""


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
    elif len(_arguments(options)) + len(("id", "N")) > WORDS_MAX:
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
    withdraw others. The servers in the three sets need a reload if they turn out to
    have connections.
    """

    def __init__(self, version: tuple[int, ...]) -> None:
        self._version = version
        self.additions: list[str] = []
        self.changes: list[str] = []
        self.to_disable: set[ServerKey] = set()
        """Drained servers that need maintenance mode, which closes connections."""
        self.to_delete: set[ServerKey] = set()
        """Removed servers that get sticky requests for as long as they exist."""
        self.moved: set[ServerKey] = set()
        """Servers that would reuse their connections to the previous address."""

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
        ids = _free_ids(backend, running)
        for name, new in backend.new.items():
            path, old = f"{backend.name}/{name}", backend.old.get(name)
            if old is not None:
                self._change(backend, name, running)
            elif name not in running:
                self._create(path, new, ids)
            elif _can_restore(retired.get(name), new):
                self._restore(backend, name, running)
            else:
                self.additions.append(f"del server {path}")
                self._create(path, new, ids)
        self._update_cookies(backend)
        for name in backend.old:
            if name not in backend.new:
                self._remove(backend, name, running[name])

    def correct(self, backend: Backend, running: Running, before: Running) -> None:
        """Undo the outdated settings that a new process has loaded from a state file.

        A setting is outdated if the configuration has just changed it, or if it still
        matched the configuration in ``before``, the servers of the previous process.
        The state file keeps any other setting for an operator.
        """
        count = len(self.changes)
        for name, new in backend.new.items():
            path, options = f"{backend.name}/{name}", new.options
            old, was, now = backend.old.get(name), before.get(name), running.get(name)
            if now is None:
                continue
            is_moved = old is None or old.address != new.address
            if (is_moved or (was and was.is_at(new))) and not now.is_at(new):
                self._move(backend, name, running)
            elif is_moved and now.is_down:
                self._forget_checks(path, options)
            weight, disabled = options.weight, options.disabled
            if weight not in (None, now.weight) and (
                old is None
                or old.options.weight != weight
                or (was and was.weight == weight)
            ):
                self.changes.append(f"set server {path} weight {weight}")
            if not (disabled is None or now.has_state(is_disabled=disabled)) and (
                old is None
                or old.options.disabled != disabled
                or (was and was.has_state(is_disabled=disabled))
            ):
                self._enable(path, options)
        if len(self.changes) > count:
            self._update_cookies(backend)

    def _update_cookies(self, backend: Backend) -> None:
        if backend.settings.has_dynamic_cookies:
            # HAProxy 2.6 computes the cookies of new servers only on this command.
            self.changes.append(f"enable dynamic-cookie backend {backend.name}")

    def _create(self, path: str, server: Server, ids: Iterator[int]) -> None:
        options = server.options
        protocols = ",".join(map(options.get, ("proto", "alpn", "npn")))
        if self._version < (3, 0) and "h2" in protocols:
            text = f"{path} might not reuse HTTP/2 connections before HAProxy 3.0"
            raise ReloadRequiredError("server", text)
        assert server.endpoint is not None
        words = [path, join_host_port(*server.endpoint), *_arguments(options)]
        if not options.get("id"):
            # Before 3.0, servers without one share their positions in the hash ring.
            words += "id", str(next(ids))
        self.additions.append(f"add server {' '.join(words)}")
        self._enable(path, options)

    def _restore(self, backend: Backend, name: str, running: Running) -> None:
        """Use a removed server again, which its connections have kept in HAProxy."""
        path, new = f"{backend.name}/{name}", backend.new[name]
        if running[name].is_at(new):
            self._forget_checks(path, new.options)
        else:
            self._move(backend, name, running)
        self.changes.append(f"set server {path} weight {new.options.weight}")
        if new.options.disabled and _closes_sessions(new, running[name]):
            self.to_disable.add((backend.name, name))
            self._start_checks(path, new.options)
        else:
            self._enable(path, new.options)

    def _enable(self, path: str, options: Options) -> None:
        self._start_checks(path, options)
        if options.disabled:
            # Checks pause only when a server enters maintenance from another mode.
            self._set_state(path, "drain")
        self._set_state(path, "maint" if options.disabled else "ready")

    def _start_checks(self, path: str, options: Options) -> None:
        if options.get("check"):
            self.changes.append(f"enable health {path}")
        if options.get("agent-check"):
            # Unlike a server of the file, a new one is down until its agent says "up".
            self.changes += f"enable agent {path}", f"set server {path} agent up"

    def _change(self, backend: Backend, name: str, running: Running) -> None:
        path, old, new = f"{backend.name}/{name}", backend.old[name], backend.new[name]
        if old.address != new.address:
            self._move(backend, name, running)
        if old.options.weight != new.options.weight:
            self.changes.append(f"set server {path} weight {new.options.weight}")
        if old.options.disabled == new.options.disabled:
            return
        if not new.options.disabled:
            self._set_state(path, "ready")
        elif _closes_sessions(new, running[name]):
            self._set_state(path, "drain")
            self.to_disable.add((backend.name, name))
        else:
            self._set_state(path, "maint")

    def _move(self, backend: Backend, name: str, running: Running) -> None:
        path, server = f"{backend.name}/{name}", backend.new[name]
        assert server.endpoint is not None
        host, port = server.endpoint
        self.changes.append(f"set server {path} addr {host} port {port}")
        if not (running[name].is_down and _is_failing(backend, server, running)):
            self._forget_checks(path, server.options)
        # 3.2 selects an idle connection by its address (observed), and 2.6 does not.
        settings = backend.settings
        is_pooled = settings.is_http and not settings.closes_connections
        if is_pooled and self._version < (3, 2):
            self.moved.add((backend.name, name))

    def _forget_checks(self, path: str, options: Options) -> None:
        """Start a server as up, as a new process does, whatever it was before."""
        if options.get("check") and "down" not in options.get("init-state"):
            self.changes.append(f"set server {path} health up")
        if options.get("agent-check"):
            self.changes.append(f"set server {path} agent up")

    def _remove(self, backend: Backend, name: str, state: ServerState) -> None:
        path, server = f"{backend.name}/{name}", backend.old[name]
        if server.options.get("agent-check"):
            self.changes.append(f"disable agent {path}")
        drains = _closes_sessions(server, state)
        self._set_state(path, "drain" if drains else "maint")
        if backend.settings.is_sticky and backend.settings.forces_persistence:
            self.to_delete.add((backend.name, name))
        elif backend.settings.is_sticky and drains:
            self.to_disable.add((backend.name, name))

    def _set_state(self, path: str, state: str) -> None:
        self.changes.append(f"set server {path} state {state}")


def _free_ids(backend: Backend, running: Running) -> Iterator[int]:
    """Yield the unused server IDs in the order in which HAProxy assigns them."""
    used = {str(state.id) for state in running.values()}
    used |= {server.options.get("id") for server in backend.new.values()}
    yield from (number for number in itertools.count(1) if str(number) not in used)


def _can_restore(old: Server | None, new: Server) -> bool:
    return bool(old and old.endpoint and old.options.rest == new.options.rest)


def _closes_sessions(server: Server, state: ServerState) -> bool:
    """Return whether maintenance mode would abort the server's requests in flight."""
    return bool(server.options.get("on-marked-down")) and not state.is_down


def _is_failing(backend: Backend, server: Server, running: Running) -> bool:
    """Return whether the same check has already found this instance to be down."""
    return any(
        other.address == server.address
        and other.options.rest == server.options.rest
        and (state := running.get(name))
        and state.is_at(server)
        and state.is_down
        and not state.in_maintenance
        for name, other in backend.old.items()
    )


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
        if is_set and not now.has_state(is_disabled=new.disabled):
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
