"""Load a case with our tools, and return what their settings mean.

Where a tool derives an object from its keys, such as the connection's options or a
command's plan, the meaning comes from that object.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from settings_cases import Case
from settings_of_originals import DELAYS, TLS_KEYS

from pyconsul_client.backoff import backoff_delay
from pyconsul_client.errors import ClientError
from pyconsul_envconsul import cli as envconsul_cli
from pyconsul_envconsul.config import CommandLine
from pyconsul_envconsul.sources import Prefix, Service
from pyconsul_support.platform import shell
from pyconsul_support.platform.signals import name_of
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_template import cli as template_cli
from pyconsul_template.data import nomad_provider
from pyconsul_template.settings.commands import child
from pyconsul_template.settings.flags import settings_of
from pyconsul_template.settings.query_rules import view_rules
from pyconsul_template.settings.schema import ChildBlock, LogFileBlock
from pyconsul_toolkit import common
from pyconsul_toolkit.vault.connection import Connection
from pyconsul_toolkit.vault.context import Context
from pyconsul_toolkit.vault_settings import DEFAULT_ADDRESS

IGNORED = "ignored"
AGENT_LIMIT = "below the agent's limit"
_TRANSPORT_KEYS = tuple(common.Transport.keys)


@dataclass
class Result:
    meanings: dict[str, Any] = field(default_factory=dict)
    error: str = ""


def run(case: Case, directory: Path) -> Result:
    """Load a case in the current directory, without starting the tool."""
    result, environ = Result(), {"HOME": str(directory), **case.env}
    load = _template_tool if case.tool == "template" else _envconsul
    try:
        load(result, case.arguments(directory), environ)
    except ClientError as error:
        result.error = str(error)
    return result


def _signal(number: int | None) -> str | None:
    return name_of(number) if number else None


def _text(argv) -> str:
    return shell.command_of(argv) or " ".join(argv)


def _retry(m: dict[str, Any], server: str, retry, first: float, cap: float) -> None:
    for key, once in (("attempts", True), ("attempts_of_daemon", False)):
        retries = retry.max_retries(once=once)
        m[f"{server}.retry.{key}"] = inf if retries is None else retries
    delays = [backoff_delay(failures + 1, first, cap) for failures in range(DELAYS)]
    m[f"{server}.retry.delays"] = delays


def _tls(m: dict[str, Any], server: str, tls, *, is_used: bool) -> None:
    m[f"{server}.ssl.enabled"] = is_used
    if is_used:
        m |= {f"{server}.ssl.{key}": getattr(tls, key) for key in (*TLS_KEYS, "verify")}
        m[f"{server}.ssl.key"] = tls.key or tls.cert


def _transport(m: dict[str, Any], server: str, block, **used: Any) -> None:
    used["dial_keep_alive"] = block.dial_keep_alive
    m |= {f"{server}.transport.{k}": used.get(k, IGNORED) for k in _TRANSPORT_KEYS}


def _common(m: dict[str, Any], settings) -> None:
    options, consul = settings.options, settings.consul
    m["consul.address"], m["consul.token"] = options.url, options.token
    m["consul.namespace"], m["consul.auth"] = options.namespace, options.auth
    _tls(m, "consul", consul.ssl, is_used=options.tls)
    limit = consul.transport.max_conns_per_host or AGENT_LIMIT
    _transport(m, "consul", consul.transport, max_conns_per_host=limit)
    m["max_stale"], m["pid_file"] = settings.max_stale, settings.pid_file
    m["kill_signal"] = _signal(settings.kill_signal)
    m["reload_signal"] = _signal(settings.reload_signal)
    _vault(m, settings.vault)


def _vault(m: dict[str, Any], vault) -> None:
    m["vault.address"] = vault.address or DEFAULT_ADDRESS
    for key in vault.keys:
        if key.startswith(("k8s_", "enabled", "namespace", "unwrap", "default_lease")):
            m[f"vault.{key}"] = getattr(vault, key)
    m["vault.lease_renewal_threshold"] = vault.lease_renewal_threshold
    m["vault.client_user_agent"] = vault.client_user_agent
    by_default = bool(vault.token) and not vault.vault_agent_token_file
    renews = by_default if vault.renew_token is None else vault.renew_token
    m["vault.renew_token"] = renews
    _tls(m, "vault", vault.ssl, is_used=vault.ssl.enabled)
    connection = Connection(vault)
    backoff = Context(vault, connection, print, SimpleNamespace(random=0)).backoff()
    _retry(m, "vault", vault.retry, backoff._base, backoff._cap)
    keys = "dial_timeout", "disable_keep_alives", "idle_conn_timeout"
    used = {key: getattr(vault.transport, key) for key in keys}
    _transport(m, "vault", vault.transport, max_conns_per_host=connection._size, **used)


def _environment(m: dict[str, Any], at: str, rules) -> None:
    m[f"{at}.env.pristine"], m[f"{at}.env.custom"] = rules.pristine, [*rules.custom]
    m[f"{at}.env.allowlist"] = [*rules.allowed]
    m[f"{at}.env.denylist"] = [*rules.denied]


def _command(m: dict[str, Any], at: str, command) -> None:
    m[f"{at}.command"], m[f"{at}.timeout"] = _text(command.argv), command.timeout_s
    m[f"{at}.kill_signal"] = _signal(command.kill_signal)
    m[f"{at}.kill_timeout"], m[f"{at}.splay"] = command.kill_timeout_s, command.splay_s
    _environment(m, at, command.environment)


def _template_tool(result: Result, words: list[str], environ: dict[str, str]) -> None:
    settings = settings_of(template_cli.TEMPLATE.read(words), environ)
    m, rules = result.meanings, view_rules(settings)
    _common(m, settings)
    _retry(m, "consul", settings.consul.retry, rules.backoff_base, rules.backoff_cap)
    m["max_stale"], m["block_query_wait"] = rules.max_stale, rules.wait
    m["err_on_failed_lookup"] = settings.err_on_failed_lookup
    # Most cases have no command, so one is added to see the block's other keys.
    block = (settings.exec or ChildBlock()).with_changes(command="x", enabled=True)
    plan = child("", block)
    _command(m, "exec", plan.command)
    m["exec.command"] = "".join(_text(own.command.argv) for own in settings.children)
    is_unset = plan.reload_signal is None
    m["exec.reload_signal"] = "restart" if is_unset else _signal(plan.reload_signal)
    syslog = settings.syslog
    m["syslog.enabled"] = syslog is not None and syslog.enabled is not False
    if m["syslog.enabled"]:
        m["syslog.facility"], m["syslog.name"] = syslog.facility, syslog.name
    m["deduplicate.enabled"] = settings.dedup is not None
    if dedup := settings.dedup:
        m["deduplicate.prefix"], m["deduplicate.ttl"] = dedup.prefix, dedup.ttl
        m["deduplicate.max_stale"] = m["deduplicate.block_query_wait"] = IGNORED
    log = settings.log_file or LogFileBlock()
    m["log_file.path"] = log.path
    m["log_file.log_rotate_duration"] = log.log_rotate_duration
    for key in ("log_rotate_bytes", "log_rotate_max_files"):
        m[f"log_file.{key}"] = getattr(log, key) or inf
    _nomad(m, settings)
    for number, template in enumerate(settings.templates):
        _template(m, f"template.{number}", template)


def _nomad(m: dict[str, Any], settings) -> None:
    nomad, rules = settings.nomad, nomad_provider._rules(settings)
    scheme = "https" if nomad.ssl.enabled else "http"
    address = nomad.address or "127.0.0.1:4646"
    m["nomad.address"] = address if "://" in address else f"{scheme}://{address}"
    for key in ("enabled", "namespace", "token", "auth_username", "auth_password"):
        m[f"nomad.{key}"] = getattr(nomad, key)
    _tls(m, "nomad", nomad.ssl, is_used=nomad.ssl.enabled)
    _retry(m, "nomad", nomad.retry, rules.backoff_base, rules.backoff_cap)
    limit = nomad.transport.max_conns_per_host
    _transport(m, "nomad", nomad.transport, max_conns_per_host=limit)


def _template(m: dict[str, Any], at: str, plan) -> None:
    source, target = plan.source, plan.target
    own = {
        "backup": target.keep_backup,
        "contents": source.contents,
        "create_dest_dirs": target.create_directories,
        "destination": os.path.relpath(target.path),
        "error_fatal": "before output"
        if plan.error_fatal is None
        else plan.error_fatal,
        "error_on_missing_key": source.error_on_missing_key,
        "exec.command": "",
        "function_denylist": [*source.denied],
        "group": target.group_id,
        "left_delimiter": source.left_delimiter,
        "perms": target.mode,
        "right_delimiter": source.right_delimiter,
        "sandbox_path": str(source.file_root or ""),
        "source": os.path.relpath(source.path) if source.path else "",
        "user": target.user_id,
        "wait": plan.wait and (plan.wait.min_s, plan.wait.max_s),
    }
    m |= {f"{at}.{key}": value for key, value in own.items()}
    if plan.command is not None:
        _command(m, f"{at}.exec", plan.command)


def _envconsul(result: Result, words: list[str], environ: dict[str, str]) -> None:
    m = result.meanings
    m["syslog.enabled"] = False

    def to_syslog(_logger, name, facility):
        m.update({"syslog.enabled": True, "syslog.facility": facility})
        m["syslog.name"] = "" if name == "envconsul" else name

    with (
        mock.patch.object(ToolLogger, "warn"),
        mock.patch.object(ToolLogger, "to_syslog", to_syslog),
    ):
        config = CommandLine(envconsul_cli.ENVCONSUL.read(words)).config(environ)
    _common(m, config)
    backoff, rules = config.consul.retry.delays(once=True), config.rules
    _retry(m, "consul", config.consul.retry, backoff._base, backoff._cap)
    m["consul.retry.attempts_of_daemon"] = inf
    m["consul.transport.max_conns_per_host"] = IGNORED
    m["wait"] = tuple(config.wait) if config.wait[0] else None
    m |= {key: getattr(config, key) for key in ("pristine", "sanitize", "upcase")}
    m["exec.command"], m["exec.timeout"] = _text(config.program.argv), inf
    m["exec.kill_signal"] = _signal(rules.kill_signal)
    m["exec.kill_timeout"], m["exec.splay"] = rules.kill_timeout, rules.splay
    m["exec.reload_signal"] = "restart" if rules.restarts_on_change else "other"
    _environment(m, "exec", config.filter)
    prefixes = [source for source in config.sources if isinstance(source, Prefix)]
    for number, prefix in enumerate(prefixes):
        path = prefix.query[0].removeprefix("/v1/kv/")
        ((name, _),) = prefix.variables([(f"{path}k", b"")])
        m[f"prefix.{number}"] = path.rstrip("/"), name
    for number, secret in enumerate(config.secrets):
        ((name, _),) = secret.variables(SimpleNamespace(fields=lambda _: {"k": "v"}))
        m[f"secret.{number}"] = secret.request.target, name
    services = [source for source in config.sources if isinstance(source, Service)]
    for number, service in enumerate(services):
        names = [name for name, _ in service.variables([_INSTANCE])]
        m[f"service.{number}"] = service.query[0].rpartition("/")[2], names


_INSTANCE = {
    **dict.fromkeys(("ServiceID", "ServiceName", "ServiceAddress", "Address"), "x"),
    **{"ServiceTags": [], "ServicePort": 1},
}
