"""Select and upgrade the version of the rules for applying Raft commands.

The *log rules* define the effect that each Raft command has on the state store. They
are versioned so that all servers apply a command in the same way. This module selects
the version that a server starts with, and upgrades the cluster's version.

Early pyconsul releases did not record the version in the Raft log. A server therefore
needs another source for the version that applies to its oldest log entries. It inspects
its data directory or asks the other servers, and saves the result in a file. See
``docs/design/log-rules.md``.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from pathlib import Path
from typing import Any, NamedTuple

from pyconsul.agent.cluster.way_back import TAKEN_OVER_FILE
from pyconsul.endpoints.leader.gossip_pools import Pool, Remote, server_of
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks
from pyconsul.mesh.virtual_range import DEFAULT_RANGE, VirtualRange, parse_range
from pyconsul.net.raft.driver import RaftDriver
from pyconsul.serf.consul import UNVERSIONED_BUILD, server_info
from pyconsul.serf.member import Status
from pyconsul.state import commands
from pyconsul.state.rules import session_checks
from pyconsul.state.rules.versions import DEFAULT, LATEST, RULES, V1, V2, Rules
from pyconsul.state.store import StateStore
from pyconsul.types.errors import (
    ConsulError,
    PermissionDeniedError,
    StartError,
    format_os_error,
    lacks_method,
)
from pyconsul.types.messages import EmptyRequest
from pyconsul.types.operator import LogRulesStatus
from pyconsul_client.backoff import backoff_delay
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import replace_file

log = logging.getLogger("server")
FILE = "log-rules"
"""The name of the file in ``raft/`` that says how to apply the start of the Raft log.

The file holds a version of the log rules, which define the effect of Raft commands on
the state store.
"""
NEW_LOG_FILE = "new-log"
"""An empty file in ``raft/`` that shows that pyconsul 0.1 or 0.2 did not begin the log.

Those releases ignored the system metadata that turns on Consul's virtual IP rules.
"""
CONSUL_RULES_FILE = "consul-rules"
"""A file in ``raft/`` with the first Raft index that ``state/rules/consul`` applies to.

An earlier release applied the entries before it, and their effect must not change.
"""
CONSUL_ENTRIES_FILE = "consul-entry-rules"
"""The same for the rules that 0.5 added for the config entry commands of Consul."""
CONSUL_ACL_FILE = "consul-acl-rules"
"""The same for the rule that 0.13 added for Consul's ACL bootstrap."""
CONSUL_SESSIONS_FILE = "consul-session-checks"
"""A file in ``raft/`` with ``SessionCheckRules.consul_log_end``, unless that is 0."""
VIRTUAL_RANGE_FILE = "virtual-ip-range"
"""A file in ``raft/`` with the configured range, for commands that replay the log."""
POLL_S = 5.0
"""Seconds between checks of whether the cluster can upgrade its log rules.

The log rules define the effect of Raft commands on the state store. An upgrade requires
that all servers support the newer version.
"""
CONFLICT_POLL_S = 60.0
"""Seconds between attempts to upgrade the log rules while an ID conflict blocks it.

A conflict is a pair of stored IDs that differ only by case.
"""
_UNKNOWN = "unknown"
_RULES_2_FILE = "agent.lock"
_LOGGED_CONFLICTS = 20
_TIMEOUT_S = 5.0
_RETRY_S, _RETRY_MAX_S = 0.02, 2.0


class _Start(NamedTuple):
    """How the first entries of the log are applied."""

    rules: Rules
    is_old_log: bool
    consul_rules_since: int
    consul_entries_since: int
    consul_log_end: int = 0
    consul_bootstrap_since: int = 1


_NEW_LOG = _Start(
    DEFAULT, is_old_log=False, consul_rules_since=1, consul_entries_since=1
)
_NEVER = 1 << 62


def mark_unversioned_log(data_dir: str) -> None:
    """Create the file ``raft/log-rules`` for a Raft log from an early pyconsul release.

    The file holds the version of the rules by which the server applies Raft commands.
    Early releases did not write it, so the version is inferred: it is 2 if ``data_dir``
    contains a lock file, and otherwise 1. Call this function before locking
    ``data_dir``, because locking creates the lock file. Raises ``StartError`` if
    ``raft/log-rules`` cannot be written.
    """
    directory = Path(data_dir)
    path = directory / "raft" / FILE
    try:
        if (
            data_dir
            and file_types.exists(path.with_name("state"))
            and not file_types.exists(path)
        ):
            rules = V2 if file_types.exists(directory / _RULES_2_FILE) else V1
            _write(path, _Start(rules, True, 0, 0))
            log.info("found the log of an earlier release: rules=%d", rules.version)
    except OSError as error:
        raise StartError(f"cannot write {path}: {format_os_error(error)}") from None


def mark_rules_unknown(directory: Path) -> None:
    """Make the server of an imported log learn the rules as a new server does."""
    _write(directory / FILE, None)


def _write(path: Path, start: _Start | None) -> None:
    if start and start.consul_log_end:
        _write_index(path.with_name(CONSUL_SESSIONS_FILE), start.consul_log_end)
    else:
        path.with_name(CONSUL_SESSIONS_FILE).unlink(missing_ok=True)
    if start and start.consul_rules_since:
        _write_index(path.with_name(CONSUL_RULES_FILE), start.consul_rules_since)
        _write_index(path.with_name(CONSUL_ENTRIES_FILE), start.consul_entries_since)
        _write_index(path.with_name(CONSUL_ACL_FILE), start.consul_bootstrap_since)
    if start and not start.is_old_log:
        replace_file(path.with_name(NEW_LOG_FILE), b"", lasting=True)
    text = start.rules.version if start else _UNKNOWN
    replace_file(path, f"{text}\n".encode(), lasting=True)


def _write_index(path: Path, index: int) -> None:
    replace_file(path, f"{index}\n".encode(), lasting=True)


def _read_index(path: Path, default: int = _NEVER) -> int:
    """Return the Raft index in a file, or ``default`` if the file does not exist."""
    try:
        return int(path.read_bytes())
    except FileNotFoundError:
        return default
    except OSError as error:
        raise StartError(f"cannot use {path}: {format_os_error(error)}") from None
    except ValueError:
        raise StartError(
            f"{path} is damaged: copy it from another server of this datacenter"
        ) from None


def _read_or_create(path: Path, rules: Rules | None) -> Rules | None:
    """Read a version number from the file ``path`` and return the matching ``Rules``.

    The rules define the effect of Raft commands on the state store. Return ``None`` if
    the file says that the version is unknown. If the file does not exist, it is first
    created with the version of ``rules``.
    """
    try:
        if not file_types.exists(path):
            _write(path, None if rules is None else _NEW_LOG._replace(rules=rules))
        text = path.read_text(errors="replace").strip()
    except OSError as error:
        raise StartError(f"cannot use {path}: {format_os_error(error)}") from None
    choices = {str(version): rule_set for version, rule_set in RULES.items()}
    if text != _UNKNOWN and text not in choices:
        raise StartError(
            f"{path} is damaged: copy it from another server of this datacenter, or "
            f"write {DEFAULT.version} into it if the cluster never ran an early 0.1"
        )
    return choices.get(text)


def _read_consul_rules(directory: Path, state: StateStore) -> None:
    state.consul_rules_since = _read_index(directory / CONSUL_RULES_FILE)
    state.consul_entries_since = _read_index(directory / CONSUL_ENTRIES_FILE)
    state.consul_bootstrap_since = _read_index(directory / CONSUL_ACL_FILE)
    sessions, path = state.session_check_rules, directory / CONSUL_SESSIONS_FILE
    # The file can lack the index.
    is_empty = file_types.exists(path) and not path.stat().st_size
    sessions.consul_log_end = 1 if is_empty else _read_index(path, default=0)


def _save_range(path: Path, addresses: VirtualRange) -> None:
    try:
        if addresses == DEFAULT_RANGE:
            path.unlink(missing_ok=True)
        else:
            replace_file(path, f"{addresses.network}\n".encode(), lasting=True)
    except OSError as error:
        raise StartError(f"cannot write {path}: {format_os_error(error)}") from None


def _read_range(path: Path) -> VirtualRange:
    try:
        return parse_range(path.read_text().strip())
    except FileNotFoundError:
        return DEFAULT_RANGE
    except ValueError:
        raise StartError(f"{path} is damaged: start the server once") from None


def read_rules(directory: Path, state: StateStore) -> None:
    """Give an empty store the rules of a stopped server; raises ``StartError``."""
    if not file_types.exists(path := directory / FILE):
        raise StartError(f"{path} is missing: start this version of the server once")
    if (rules := _read_or_create(path, None)) is not None:
        _read_consul_rules(directory, state)
        state.virtual_ips.range = _read_range(directory / VIRTUAL_RANGE_FILE)
        state.start_with(
            rules, is_old_log=not file_types.exists(directory / NEW_LOG_FILE)
        )


class LogRules:
    """Selects and upgrades the version of the log rules that a server uses.

    The log rules define the effect of each Raft command on the state store. At startup,
    this class determines the version that applies at the start of the log. On the
    leader, it upgrades the cluster once all servers support a newer version.
    """

    def __init__(
        self,
        driver: RaftDriver,
        state: StateStore,
        pool: Pool,
        remote: Remote,
        datacenter: str,
    ) -> None:
        self._driver = driver
        self._state = state
        self._pool = pool
        self._remote = remote
        self._datacenter = datacenter
        self._learning = Tasks()
        self._upgrading = Tasks()
        self._directory: Path | None = None

    def open(self, directory: Path | None, *, bootstrap: bool) -> None:
        """Select the version of the rules by which this server applies its Raft log.

        Call this before Raft starts. The version is read from a file in ``directory``.
        Without that file, a server that bootstraps the cluster (``bootstrap``) uses the
        default version. Any other server applies no entries until it has learned the
        version from the other servers. Raises ``StartError`` if the file cannot be
        used.
        """
        rules = DEFAULT if bootstrap else None
        path = None if directory is None else directory / FILE
        if path is not None:
            rules = _read_or_create(path, rules)
            self._directory = directory
            _read_consul_rules(path.parent, self._state)
            _save_range(
                path.with_name(VIRTUAL_RANGE_FILE), self._state.virtual_ips.range
            )
        is_old_log = path is not None and not file_types.exists(
            path.with_name(NEW_LOG_FILE)
        )
        self._state.start_with(rules, is_old_log=is_old_log)
        if rules is None:
            self._driver.pause_applying()
            self._learning.start(self._learn(path))

    def on_log_loaded(self) -> None:
        """At the first start after an upgrade, record where the earlier log ends."""
        state, directory = self._state, self._directory
        if directory is None or state.initial_rules is None:
            return
        if state.consul_rules_since == _NEVER:
            state.consul_rules_since = self._save_end(directory / CONSUL_RULES_FILE)
        if state.consul_entries_since == _NEVER:
            state.consul_entries_since = self._save_end(directory / CONSUL_ENTRIES_FILE)
        if state.consul_bootstrap_since == _NEVER:
            state.consul_bootstrap_since = self._save_end(directory / CONSUL_ACL_FILE)

    def _save_end(self, path: Path) -> int:
        """Write the index after the last log entry to a file, and return it."""
        index = self._driver.last_log_index + 1
        try:
            _write_index(path, index)
        except OSError as error:
            raise StartError(f"cannot write {path}: {format_os_error(error)}") from None
        return index

    def close(self) -> None:
        """Cancel the tasks that select and upgrade the rules for Raft commands."""
        self.stop()
        self._learning.cancel()

    # -- initial rules

    async def _learn(self, path: Path | None) -> None:
        driver, changed = self._driver, asyncio.Event()
        driver.on_leader_known.append(lambda _: changed.set())
        learning = Operation(
            "log-rules", "failed to determine the log rules", reveals="node"
        )
        for failures in itertools.count(1):
            while not driver.leader_address:
                changed.clear()
                await changed.wait()
            try:
                if (start := await self._ask_cluster()) is not None:
                    if path is not None:
                        await asyncio.to_thread(_write, path, start)
                    self._state.start_with(start.rules, is_old_log=start.is_old_log)
                    self._state.consul_rules_since = start.consul_rules_since
                    self._state.consul_entries_since = start.consul_entries_since
                    self._state.consul_bootstrap_since = start.consul_bootstrap_since
                    sessions = self._state.session_check_rules
                    sessions.consul_log_end = start.consul_log_end
                    driver.resume_applying()
                    return
            except (ConsulError, OSError) as error:
                learning.failed(error)
            await asyncio.sleep(backoff_delay(failures, _RETRY_S, _RETRY_MAX_S))

    async def _ask_cluster(self) -> _Start | None:
        """Ask the other servers which rules to use for the first Raft log entries.

        Return ``None`` if the leader has not determined the version of these rules yet.
        """
        if self._driver.leader_address != self._driver.address:
            return await self._initial_rules_of(self._driver.leader_address)
        results = await asyncio.gather(
            *map(self._initial_rules_of, self._other_servers()), return_exceptions=True
        )
        errors = [result for result in results if isinstance(result, BaseException)]
        if errors and len(errors) == len(results):
            raise errors[0]
        directory = self._directory
        is_imported = directory and file_types.exists(directory / TAKEN_OVER_FILE)
        end = self._driver.last_log_index + 1 if is_imported else 0
        own = _NEW_LOG._replace(consul_log_end=end)
        return next((result for result in results if isinstance(result, _Start)), own)

    async def _initial_rules_of(self, address: str) -> _Start | None:
        if (status := await self._status_of(address)) is not None:
            rules, since = RULES.get(status.initial), status.consul_rules_since
            later = status.consul_entries_since, status.consul_bootstrap_since
            if rules is None or _NEVER in (since, *later):
                return None
            entries = status.consul_entries_since or await self._next_index_of(address)
            return _Start(
                rules,
                not status.is_new_log,
                since or entries,
                entries,
                status.consul_log_end,
                status.consul_bootstrap_since or await self._next_index_of(address),
            )
        if self._build_of(address) != UNVERSIONED_BUILD:
            return _NEW_LOG._replace(consul_log_end=await self._consul_log_end(address))
        since = await self._next_index_of(address)
        try:
            # The method was added between the releases with rules 1 and rules 2.
            await self._call(address, "Operator.ListSegments")
        except PermissionDeniedError:
            pass
        except ConsulError as error:
            if not lacks_method(error):
                raise
            return _Start(V1, True, since, since, 0, since)
        return _Start(V2, True, since, since, 0, since)

    async def _consul_log_end(self, leader: str) -> int:
        """Return ``SessionCheckRules.consul_log_end`` under a Consul leader.

        The pyconsul servers must agree, so one that applies the log already decides.
        """
        for member in self._pool.servers():
            server, info = server_of(member, self._datacenter), server_info(member)
            if not (server and info) or server.address == self._driver.address:
                continue
            if info.is_consul or member.status is Status.LEFT:
                continue
            if info.feature_flags.get("nf", 0) < session_checks.LEVEL:
                return 0
            # A follower that is down must not keep this server from applying the log.
            with contextlib.suppress(ConsulError, OSError):
                if (status := await self._status_of(server.address)) and status.initial:
                    return status.consul_log_end
        return await self._next_index_of(leader)

    async def _next_index_of(self, address: str) -> int:
        """Return the index after the last entry in a server's log."""
        return (await self._call(address, "Status.RaftStats")).last_index + 1

    def _build_of(self, address: str) -> str:
        for member in self._pool.servers():
            server = server_of(member, self._datacenter)
            if server is not None and server.address == address:
                return member.tags.get("build", "")
        raise ConsulError(f"the server at {address} is not a known gossip member yet")

    # -- leader routine

    def start(self) -> None:
        """On the leader, start upgrading the rules by which servers apply the Raft log.

        Nothing happens if the cluster already uses the latest version of the rules.
        """
        self.stop()
        if self._state.rules is not LATEST:
            self._upgrading.start(self._upgrade())

    def stop(self) -> None:
        """Stop trying to upgrade the rules by which servers apply the Raft log."""
        self._upgrading.cancel()

    async def _upgrade(self) -> None:
        upgrade = Operation(
            "log-rules-upgrade",
            "cannot upgrade the log rules yet",
            level=logging.DEBUG,
            reveals="node",
        )
        while self._state.rules is not LATEST:
            wait_s = POLL_S
            with upgrade.attempt():
                wait_s = await self._try_upgrade()
            await asyncio.sleep(wait_s)

    async def _try_upgrade(self) -> float:
        """Make one attempt to upgrade the rules by which servers apply the Raft log.

        The target is the newest version that all servers support. Return the seconds to
        wait before the next attempt.
        """
        servers = self._other_servers()
        version = LATEST.version
        for address in servers:
            status = await self._status_of(address)
            version = min(version, 0 if status is None else status.supported)
        if version <= self._state.rules.version or servers != self._other_servers():
            return POLL_S
        if conflicts := self._state.case_conflicts(RULES[version]):
            for conflict in conflicts[:_LOGGED_CONFLICTS]:
                log.warning(
                    "IDs stay case-sensitive until you remove or rename one of these, "
                    "which differ only by case: %s",
                    conflict,
                )
            return CONFLICT_POLL_S
        await self._driver.propose(commands.encode_log_rules(version))
        log.info("all servers now use newer log rules: version=%d", version)
        return POLL_S

    # -- RPC

    def _other_servers(self) -> list[str]:
        driver = self._driver
        return [
            driver.addresses.get(peer.id, peer.address)
            for peer in driver.configuration.servers
            if peer.id != driver.node_id
        ]

    async def _status_of(self, address: str) -> LogRulesStatus | None:
        """Return the response of the server at ``address`` to ``Status.LogRules``.

        Return ``None`` if the server does not have this RPC. Consul and early pyconsul
        releases do not have it.
        """
        try:
            return await self._call(address, "Status.LogRules")
        except ConsulError as error:
            if not lacks_method(error):
                raise
            return None

    async def _call(self, address: str, method: str) -> Any:
        request = EmptyRequest(datacenter=self._datacenter)
        reply = await self._remote.call(address, method, request, timeout_s=_TIMEOUT_S)
        return reply.value
