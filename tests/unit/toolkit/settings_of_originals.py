"""Translate the originals' effective settings to what they mean.

The rules are the field ``meanings`` of the recording. A key without a rule keeps its
value, so that no recorded key escapes the comparison.
"""

from __future__ import annotations

import re
from math import inf
from typing import Any

from settings_cases import FILES, Case, numbers

DELAYS = 16
"""So many retry delays are compared, which is enough to pass a cap of one hour."""
TLS_KEYS = ("ca_cert", "ca_cert_bytes", "ca_path", "cert", "key", "server_name")
SERVICE_FIELDS = ("id", "name", "address", "tag", "port")
VAULT_ADDRESS = "https://127.0.0.1:8200"


def delays(first: float, cap: float) -> list[float]:
    return [min(first * 2**retry, cap) for retry in range(DELAYS)]


def meanings(case: Case) -> dict[str, Any]:
    """Return what the original does with a case, by the name of each setting."""
    m = dict(case.effective)
    _consul(m, case)
    _vault(m, case)
    for name in ("kill_signal", "reload_signal"):
        m[name] = _signal(m[name])
    _optional_block(m, "syslog")
    _wait(m, "wait")
    _command(m, "exec")
    m["exec.timeout"] = inf  # Only a template's timeout has an effect.
    reload = m["exec.reload_signal"]
    restarts = reload is None or case.tool == "envconsul"
    m["exec.reload_signal"] = "restart" if restarts else _signal(reload)
    if case.tool == "template":
        _template_tool(m, case)
    else:
        _sources(m)
    return m


def _drop(m: dict[str, Any], block: str, keep: str = "") -> None:
    for key in [key for key in m if key.startswith(f"{block}.") and key != keep]:
        del m[key]


def _optional_block(m: dict[str, Any], block: str) -> None:
    if not m[f"{block}.enabled"]:
        _drop(m, block, f"{block}.enabled")


def _signal(name: str | None) -> str | None:
    return None if name == "SIGNULL" else name


def _or_variable(m: dict[str, Any], case: Case, key: str, variable: str) -> Any:
    """The client library reads its own variable if the setting is empty."""
    m[key] = m[key] or case.env.get(variable, "")
    return m[key]


def _server(m: dict[str, Any], server: str) -> None:
    retry = f"{server}.retry"
    first, cap = m.pop(f"{retry}.backoff"), m.pop(f"{retry}.max_backoff") or inf
    attempts = max(m[f"{retry}.attempts"], 0) or inf
    m[f"{retry}.attempts"] = attempts if m.pop(f"{retry}.enabled") else 0
    m[f"{retry}.attempts_of_daemon"] = m[f"{retry}.attempts"]
    m[f"{retry}.delays"] = delays(first or cap, cap)
    zeros = {"max_idle_conns_per_host": 2, "dial_keep_alive": 15}
    for key in [key for key in m if key.startswith(f"{server}.transport.")]:
        if m[key] is not False:
            m[key] = m[key] or zeros.get(key.rpartition(".")[2], inf)
    m[f"{server}.ssl.key"] = m[f"{server}.ssl.key"] or m[f"{server}.ssl.cert"]
    _optional_block(m, f"{server}.ssl")


def _url(address: str, *, has_tls: bool) -> str:
    scheme = "https" if has_tls or address.startswith("https://") else "http"
    return f"{scheme}://{address.rpartition('://')[2]}"


def _consul(m: dict[str, Any], case: Case) -> None:
    address = _or_variable(m, case, "consul.address", "CONSUL_HTTP_ADDR")
    has_tls = m["consul.ssl.enabled"]
    m["consul.address"] = _url(address or "127.0.0.1:8500", has_tls=has_tls)
    _or_variable(m, case, "consul.namespace", "CONSUL_NAMESPACE")
    _or_variable(m, case, "consul.token", "CONSUL_HTTP_TOKEN")
    if path := _or_variable(m, case, "consul.token_file", "CONSUL_HTTP_TOKEN_FILE"):
        m["consul.token"] = FILES[path].strip()
    del m["consul.token_file"]
    password = case.last("consul.auth.password", "")
    for flag in case.in_flags("consul.auth"):
        password = flag.partition(":")[2]
    auth = f"{m.pop('consul.auth.username')}:{password}"
    m["consul.auth"] = auth if m.pop("consul.auth.enabled") and auth != ":" else ""
    _server(m, "consul")


def _vault(m: dict[str, Any], case: Case) -> None:
    m["vault.address"] = _or_variable(m, case, "vault.address", "VAULT_ADDR")
    m["vault.address"] = m["vault.address"] or VAULT_ADDRESS
    _or_variable(m, case, "vault.namespace", "VAULT_NAMESPACE")
    m["vault.enabled"] = True
    m["vault.client_user_agent"] = ""  # The originals lose the configured value.
    _server(m, "vault")


def _wait(m: dict[str, Any], key: str) -> None:
    least, most = m.pop(f"{key}.min"), m.pop(f"{key}.max")
    # Observed: with a maximum below the minimum, the render follows the minimum.
    times = least, max(least, most)
    m[key] = times if m.pop(f"{key}.enabled") and least else None


def _command(m: dict[str, Any], block: str) -> None:
    del m[f"{block}.enabled"]
    m[f"{block}.command"] = " ".join(m[f"{block}.command"])
    m[f"{block}.kill_signal"] = _signal(m[f"{block}.kill_signal"])
    m[f"{block}.timeout"] = m[f"{block}.timeout"] or inf
    if not m[f"{block}.command"] and block != "exec":
        _drop(m, block, f"{block}.command")


def _template_tool(m: dict[str, Any], case: Case) -> None:
    address = _or_variable(m, case, "nomad.address", "NOMAD_ADDR") or "127.0.0.1:4646"
    has_tls = m["nomad.ssl.enabled"] and "://" not in address
    m["nomad.address"] = _url(address, has_tls=has_tls)
    _or_variable(m, case, "nomad.namespace", "NOMAD_NAMESPACE")
    m["nomad.enabled"] = True
    m["nomad.token"] = case.last("nomad.token") or case.env.get("NOMAD_TOKEN", "")
    _server(m, "nomad")
    for key in ("block_query_wait", "deduplicate.block_query_wait"):
        m[key] = m[key] or 300
    _optional_block(m, "deduplicate")
    for key in ("log_rotate_bytes", "log_rotate_duration", "log_rotate_max_files"):
        m[f"log_file.{key}"] = m[f"log_file.{key}"] or inf
    for number in numbers(m, "template"):
        _template(m, f"template.{number}")
    for key in ("wait", "template_error_fatal"):
        del m[key]
    _drop(m, "default_delimiters")


def _template(m: dict[str, Any], at: str) -> None:
    for key in ("command", "command_timeout", "uid", "gid", "exec.reload_signal"):
        del m[f"{at}.{key}"]  # The other keys include them, or they have no effect.
    m[f"{at}.exec.kill_signal"] = "SIGNULL"  # Observed: a timeout sends only SIGKILL.
    _command(m, f"{at}.exec")
    _wait(m, f"{at}.wait")
    m[f"{at}.wait"] = m[f"{at}.wait"] or m["wait"]
    m[f"{at}.perms"] = int(m[f"{at}.perms"], 8) or None
    for key in ("user", "group"):
        m[f"{at}.{key}"] = int(m[f"{at}.{key}"]) if m[f"{at}.{key}"] else None
    for side, default in (("left", "{{"), ("right", "}}")):
        key = f"{at}.{side}_delimiter"
        m[key] = m[key] or m[f"default_delimiters.{side}"] or default


def _sources(m: dict[str, Any]) -> None:
    """Replace each source's keys with its path, and the names that the key k gets."""

    def named(format_: str | None, key: str, service: str = "") -> str:
        name = re.sub(r"{{ *key *}}", key, format_ or "{{ key }}")
        return re.sub(r"{{ *service *}}", service, name)

    for block in ("prefix", "secret"):
        for at in (f"{block}.{number}" for number in numbers(m, block)):
            path, format_ = m[f"{at}.path"], m[f"{at}.format"]
            no_prefix = m[f"{at}.no_prefix"]
            is_bare = no_prefix or (no_prefix is None and block == "prefix")
            front = "" if is_bare else f"{path}_"
            if not format_ and (own := m.get(f"{at}.key.0.format")):
                name = front + named(own, "k")
            else:
                name = named(format_, front + "k")
            _drop(m, at)
            m[at] = path, name
    for at in (f"service.{number}" for number in numbers(m, "service")):
        query = m[f"{at}.query"]
        names = [
            named(m[f"{at}.format_{key}"] or "{{service}}/{{key}}", key, query)
            for key in SERVICE_FIELDS
        ]
        _drop(m, at)
        m[at] = query, names
