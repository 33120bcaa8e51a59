"""The settings every companion tool has: agent, retries, logs, signals, child.

Layers, the last wins: built-in defaults, files, environment, flags. Names and
defaults are those of consul-template and envconsul; what only their Vault or
Nomad sides need is refused by name.
"""

from __future__ import annotations

import signal

from ..errors import SettingsError
from ..formats.govalues import parse_bool
from ..options import Options, resolve
from . import schema
from .backoff import DEFAULT_ATTEMPTS, Backoff
from .logger import DEFAULT_FACILITY, LEVELS, ToolLogger, level_of
from .schema import (
    Block,
    One,
    boolean,
    duration,
    field,
    maybe,
    maybe_one,
    number,
    one,
    own_signal,
    signal_name,
    strings,
    text,
    words,
)
from .signals import SIGNALS
from .supervisor_rules import ChildRules

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from .schema import Arrange, Schema, Values

AGENT = "Consul Options"
EXEC = "Child Options"
LOCAL_CONFIG = "CT_LOCAL_CONFIG"
"""Of the environment: settings as text, after those of files."""


def read_wait(value: object) -> tuple[float, float]:
    """Read ``"5s:10s"`` or a block, in seconds; 0 does not wait."""
    if isinstance(value, str):
        return schema.wait_times(value)
    wait = Wait(schema.check({"wait": value}, {"wait": One(Wait)}, "wait")["wait"])
    if not wait.enabled:
        return 0.0, 0.0
    most = 4 * wait.min if wait.max is None else wait.max
    if most < wait.min:
        raise ValueError("the maximum is below the minimum")
    return wait.min, most


def _level(value: object) -> int:
    return level_of(text(value))


class Wait(Block):
    """``wait``, how long to wait for changes to settle."""

    min = field(duration, "0s")
    max = maybe(duration, "Four times the minimum unless given.")
    enabled = field(boolean, True)


class Retry(Block):
    """``consul { retry }``."""

    enabled = field(boolean, True, "Try again after errors.", flag="consul-retry")
    attempts = maybe(
        number, "How often to try again; 0 is for ever. The default is 12."
    )
    backoff = field(duration, "250ms", "First pause, doubled each time.")
    max_backoff = field(duration, "1m", "Longest pause.")


class Tls(Block):
    """``consul { ssl }``; in a file or a flag it switches TLS on."""

    enabled = field(boolean, False, "Use TLS.", flag="consul-ssl")
    verify = field(boolean, True, "Verify the agent's certificate.")
    ca_cert = field(text, "", "CA certificate file.", offers="files")
    ca_cert_bytes = field(text, "", "CA certificates, as text.", flag="")
    ca_path = field(text, "", "CA certificate folder.", offers="folders")
    cert = field(
        text, "", "Client certificate file; may hold the key, too.", offers="files"
    )
    key = field(text, "", "Client key file.", offers="files")
    server_name = field(text, "", "Name to expect in the agent's certificate.")


class Transport(Block):
    """``consul { transport }``, without effect but for ``max_conns_per_host``."""

    dial_keep_alive = maybe(duration, "Accepted without effect.")
    dial_timeout = maybe(duration, "Accepted without effect.")
    disable_keep_alives = maybe(boolean, "Accepted without effect.")
    idle_conn_timeout = maybe(duration, "Accepted without effect.", flag="")
    max_idle_conns = maybe(number, "Accepted without effect.", flag="")
    max_idle_conns_per_host = maybe(number, "Accepted without effect.")
    max_conns_per_host = field(number, 0, "Connections to the agent at most.", flag="")
    tls_handshake_timeout = maybe(duration, "Accepted without effect.")


class Auth(Block):
    """``consul { auth }``: HTTP basic authentication."""

    enabled = field(boolean, True)
    username = field(text, "")
    password = field(text, "")


class Consul(Block):
    """``consul``: the agent, and how to reach it."""

    address = field(text, "", "Address of the agent.", flag="consul-addr")
    token = field(
        text, "", "ACL token; -consul-token-file keeps it out of the process list."
    )
    token_file = field(text, "", "File with the ACL token.", offers="files")
    auth = maybe_one(Auth, flag="")
    retry = one(Retry)
    ssl = one(Tls)
    transport = one(Transport)


class Environment(Block):
    """``exec { env }``: what of our environment the child gets."""

    pristine = field(boolean, False, "Start the child with the custom variables only.")
    custom = field(strings, [], "NAME=VALUE to set, over all others.")
    allowlist = field(strings, [], "Pattern of names to keep.")
    denylist = field(strings, [], "Pattern of names to drop.")
    whitelist = field(strings, [], "Old name of allowlist.", flag="")
    blacklist = field(strings, [], "Old name of denylist.", flag="")


class Child(Block):
    """``exec``: the supervised child."""

    command = field(words, "", "Command to run, by sh -c.", flag="exec")
    enabled = field(boolean, True, flag="")
    env = one(Environment)
    kill_signal = field(
        signal_name, "SIGINT", "Signal that asks the child to end.", offers=SIGNALS
    )
    kill_timeout = field(duration, "30s", "Time the child has to end before SIGKILL.")
    reload_signal = field(signal_name, "", "Signal instead of a restart.", flag="")
    splay = field(duration, "0s", "Longest random wait before a restart for a change.")
    timeout = field(
        duration, "0s", "Time after which the child is stopped; 0: never.", flag=""
    )


class Syslog(Block):
    """``syslog``; naming it switches it on."""

    enabled = maybe(boolean, "Log to syslog as well.", flag="syslog")
    facility = field(text, DEFAULT_FACILITY, "Facility in syslog.")
    name = field(text, "", "Program name in syslog.")


class Common(Block, group="General Options"):
    """The keys all tools have; a tool adds its own, or another default."""

    block_query_wait = field(duration, "60s", "Longest wait for a change.", flag="")
    consul = one(Consul, group=AGENT)
    kill_signal = field(
        own_signal, "SIGINT", "Signal that stops the tool.", offers=SIGNALS
    )
    log_level = field(
        _level, "warn", "trace, debug, info, warn or err.", offers=tuple(LEVELS)
    )
    max_stale = field(
        duration, "2s", "Age of an answer that is believed; 0 asks the leader."
    )
    pid_file = field(text, "", "File to write the process id to.", offers="files")
    reload_signal = field(
        own_signal, "SIGHUP", "Signal that reads the settings again.", offers=SIGNALS
    )
    syslog = maybe_one(Syslog)
    wait = field(
        read_wait,
        "0s",
        "MIN or MIN:MAX: wait for changes to settle.",
    )


_LOG_LEVEL = ("CT_LOG", "CONSUL_TEMPLATE_LOG", "CONSUL_TEMPLATE_LOG_LEVEL")


def environment_values(environ: Mapping[str, str]) -> Values:
    """Return what the environment says of the agent, and of the log.

    Raises ValueError for a level of the log that is not known.
    """
    values: Values = {}
    for path, names in (
        ("consul.address", ("CONSUL_HTTP_ADDR",)),
        ("consul.token", ("CONSUL_TOKEN", "CONSUL_HTTP_TOKEN")),
        ("consul.token_file", ("CONSUL_TOKEN_FILE", "CONSUL_HTTP_TOKEN_FILE")),
        ("consul.ssl.ca_cert", ("CONSUL_CACERT",)),
        ("consul.ssl.ca_path", ("CONSUL_CAPATH",)),
        ("consul.ssl.cert", ("CONSUL_CLIENT_CERT",)),
        ("consul.ssl.key", ("CONSUL_CLIENT_KEY",)),
        ("consul.ssl.server_name", ("CONSUL_TLS_SERVER_NAME",)),
    ):
        given = next((environ[name] for name in names if environ.get(name)), "")
        if given:
            schema.put(values, path, given)
    if auth := environ.get("CONSUL_HTTP_AUTH"):
        schema.put(values, "consul.auth", basic_auth(auth))
    for path, name in (
        ("consul.ssl.enabled", "CONSUL_HTTP_SSL"),
        ("consul.ssl.verify", "CONSUL_HTTP_SSL_VERIFY"),
    ):
        try:
            if environ.get(name):
                schema.put(values, path, parse_bool(environ[name]))
        except ValueError:
            pass  # As with the commands: what is no boolean does not count.
    name = next((name for name in _LOG_LEVEL if environ.get(name)), "")
    if name:
        try:
            values["log_level"] = level_of(environ[name])
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from error
    return values


def load(
    files: list[str],
    environ: Mapping[str, str],
    flags: Values,
    keys: Schema,
    arrange: Arrange = schema.as_they_are,
) -> Values:
    """Return the settings of files, environment and flags in one.

    Raises SettingsError.
    """
    found = schema.read(files, keys, arrange)
    if local := environ.get(LOCAL_CONFIG):
        own = schema.take(local, keys, LOCAL_CONFIG, arrange)
        found = schema.merge(found, own, keys)
    try:
        variables = environment_values(environ)
    except ValueError as error:
        raise SettingsError(str(error)) from error
    return layered(found, variables, flags, keys)


def layered(file: Values, environ: Values, flags: Values, keys: Schema) -> Values:
    """Return the settings of all three layers in one."""
    for layer in (file, flags):
        tls = schema.get(layer, "consul.ssl")
        if tls:
            tls.setdefault("enabled", True)
    merged: Values = {}
    for layer in (file, environ, flags):
        consul = layer.get("consul", {})
        if "token" in consul and "token_file" not in consul:
            merged.get("consul", {}).pop("token_file", None)
        merged = schema.merge(merged, layer, keys)
    return merged


def connection(values: Values) -> Options:
    """Return the way to the agent; raises OptionsError."""
    consul = Consul(values.get("consul"))
    tls, auth = consul.ssl, consul.auth
    environ = {
        "CONSUL_HTTP_SSL": str(tls.enabled).lower(),
        "CONSUL_HTTP_SSL_VERIFY": str(tls.verify).lower(),
    }
    if auth and auth.enabled and auth.username:
        environ["CONSUL_HTTP_AUTH"] = f"{auth.username}:{auth.password}"
    options = resolve(
        environ,
        address=consul.address,
        token=consul.token,
        token_file=consul.token_file,
        ca_file=tls.ca_cert,
        ca_path=tls.ca_path,
        client_cert=tls.cert,
        client_key=tls.key or tls.cert,
        server_name=tls.server_name,
    )
    if not options.ca_file:
        options.ca_data = tls.ca_cert_bytes
    return options


def backoff(values: Values) -> Backoff:
    """Return the pauses between tries to reach the agent."""
    retry = Consul(values.get("consul")).retry
    attempts = DEFAULT_ATTEMPTS if retry.attempts is None else retry.attempts
    return Backoff(attempts, retry.backoff, retry.max_backoff, enabled=retry.enabled)


def child_rules(values: Values) -> ChildRules:
    """Return how the child is told to end."""
    child = Child(values.get("exec"))
    number = child.kill_signal or int(signal.SIGINT)
    return ChildRules(number, child.kill_timeout, child.splay)


def make_journal(values: Values, name: str) -> ToolLogger:
    """Return the log; SettingsError for a facility that syslog has not.

    It begins with a warning for each duration without a unit.
    """
    journal = ToolLogger(values.get("log_level", LEVELS["warn"]))
    if syslog := values.get("syslog"):
        settings = Syslog(syslog)
        if settings.enabled is not False:
            try:
                journal.to_syslog(settings.name or name, settings.facility)
            except ValueError as error:
                raise SettingsError(f"syslog.facility: {error}") from error
    for key, seconds in schema.bare_numbers(values):
        journal.warn(f'{key}: {seconds:g} is read as seconds; write "{seconds:g}s"')
    return journal


def basic_auth(given: str) -> Values:
    """Return the block of ``USER:PASSWORD``."""
    user, _, password = given.partition(":")
    return {"enabled": True, "username": user, "password": password}
