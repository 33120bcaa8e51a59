"""The configuration blocks that all companion tools share.

They cover the agent connection, retries, logging and the child process. In increasing
order of precedence, settings come from defaults, the environment, files and flags.
Names and defaults match consul-template and envconsul. The ``vault`` block is in
``vault_settings``.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from pyconsul_client.advice import TOOL_SETTINGS, advice_for
from pyconsul_client.backoff import Backoff
from pyconsul_client.errors import OptionsError, SettingsError
from pyconsul_client.options import Options, check_partition, resolve
from pyconsul_client.outage import Outage, Retries, RetryTimer, allows_early_retries
from pyconsul_support.platform.host import HAS_SYSLOG
from pyconsul_support.platform.signals import HAS_RELOAD_SIGNALS, SIGNALS
from pyconsul_support.runtime.logger import (
    DEFAULT_FACILITY,
    LEVELS,
    ToolLogger,
    level_of,
)
from pyconsul_support.secrecy import Secrecy
from pyconsul_support.settings import schema
from pyconsul_support.settings.meanings import (
    NO_LIMIT,
    UNSET,
    join,
)
from pyconsul_support.settings.schema import (
    Block,
    boolean,
    catchable_signal,
    duration,
    field,
    integer,
    maybe,
    maybe_nested,
    nested,
    number,
    signal_name,
    strings,
    text,
    words,
)
from pyconsul_support.settings.values import (
    child_reload_signal,
    one_of,
    string_map,
    tool_reload_signal,
)

from . import precedence
from .environ import EnvironmentFilter
from .wait_setting import merge_waits, read_wait

DEFAULT_ATTEMPTS = 12
BACKOFF_MAX_S = 24 * 3600.0
RETRY_MIN_S = 0.05
"""The first retry delay if ``backoff`` is 0, which must not flood a failing server."""
RETRY_MAX_S = 3600.0
"""The delay at which the backoff stops doubling if ``max_backoff`` is 0."""
if TYPE_CHECKING:
    from pyconsul_support.settings.schema import Arrange, Schema, Values

AGENT = "Consul Options"
EXEC = "Child Options"
LOCAL_CONFIG = "CT_LOCAL_CONFIG"
"""The environment variable that holds inline configuration text.

Its settings override the settings from configuration files.
"""


def attempt_limit(value: object) -> int:
    """Parse ``attempts``. A negative number means no limit, as 0 does."""
    return max(integer(value), 0)


def _level(value: object) -> int:
    return level_of(text(value))


class Retry(Block):
    """The ``consul { retry }`` block: backoff for failed requests."""

    enabled = field(boolean, True, "Retry requests that fail.", flag="consul-retry")
    attempts = maybe(
        attempt_limit,
        "Maximum number of retries. Use 0 to retry indefinitely. The default is 12.",
    )
    backoff = field(
        duration,
        "250ms",
        "Delay before the first retry; it doubles after each failure.",
        zero=RETRY_MIN_S,
    )
    max_backoff = field(
        duration, "1m", "Maximum delay between retries; 0 means 1h.", zero=RETRY_MAX_S
    )

    def max_attempts(self, *, once: bool) -> int:
        """Return ``attempts`` with its default, or 1 if retries are disabled.

        0 means no limit. That is the default unless ``once`` is true, because a daemon
        must survive an outage.
        """
        if not self.enabled:
            return 1
        if self.attempts is None:
            return DEFAULT_ATTEMPTS if once else 0
        return self.attempts

    def max_retries(self, *, once: bool) -> int | None:
        """Return ``attempts`` as a number of retries, or ``None`` for no limit."""
        return (self.max_attempts(once=once) or None) if self.enabled else 0

    def delays(self, *, once: bool) -> Backoff:
        """Return the backoff between attempts."""
        cap = min(self.max_backoff, BACKOFF_MAX_S)
        return Backoff(self.backoff, cap, _jitter, retries=self.max_retries(once=once))

    def retries(
        self, backoff: Backoff, clock: Callable[[], float] = time.monotonic
    ) -> Retries:
        """Return ``backoff`` with early retries, unless these settings lengthen it."""
        is_early = allows_early_retries(self.backoff, self.max_backoff)
        timer = RetryTimer(Outage() if is_early else None, clock, _jitter)
        return Retries(backoff, timer)


class Tls(Block, empty=UNSET):
    """The ``consul { ssl }`` block: TLS settings for the connection to the agent.

    Any key that a file or a flag sets to more than an empty string enables TLS.
    """

    enabled = field(boolean, False, "Connect to the agent over TLS.", flag="consul-ssl")
    verify = field(boolean, True, "Verify the agent's certificate.")
    ca_cert = field(text, "", "CA certificate file.", offers="files")
    ca_cert_bytes = field(text, "", "CA certificates, as PEM text.", flag="")
    ca_path = field(text, "", "Directory of CA certificates.", offers="folders")
    cert = field(
        text,
        "",
        "Client certificate file, which can also contain the key.",
        offers="files",
    )
    key = field(text, "", "Client key file.", offers="files")
    server_name = field(text, "", "Server name to expect in the agent's certificate.")


class Transport(Block):
    """The ``consul { transport }`` block: HTTP connection settings."""

    dial_keep_alive = field(duration, "15s", "Interval of TCP keepalives.", zero=UNSET)
    dial_timeout = maybe(duration, "Ignored; accepted for compatibility.")
    disable_keep_alives = maybe(boolean, "Ignored; accepted for compatibility.")
    idle_conn_timeout = maybe(duration, "Ignored; accepted for compatibility.", flag="")
    max_idle_conns = maybe(number, "Ignored; accepted for compatibility.", flag="")
    max_idle_conns_per_host = maybe(number, "Ignored; accepted for compatibility.")
    max_conns_per_host = field(
        number, 0, "Maximum number of connections to the agent.", flag=""
    )
    tls_handshake_timeout = maybe(duration, "Ignored; accepted for compatibility.")


class Auth(Block, empty=UNSET):
    """The ``consul { auth }`` block: HTTP basic authentication."""

    enabled = field(boolean, True)
    username = field(text, "")
    password = field(text, "", secrecy=Secrecy.SECRET)


class Login(Block):
    """The ``consul { login }`` block: get the ACL token from an auth method."""

    auth_method = field(text, "", "Auth method to log in with: jwt or kubernetes type.")
    bearer_token_file = field(
        text,
        "/var/run/secrets/kubernetes.io/serviceaccount/token",
        "File with the JWT for the login.",
        offers="files",
    )
    datacenter = field(text, "", "Datacenter of the auth method.", flag="")
    meta = field(string_map, {}, "Metadata for the token's description.", flag="")


class Consul(Block, empty=UNSET):
    """The ``consul`` block: the agent's address and connection settings."""

    address = field(
        text,
        "",
        "Address of the agent's HTTP API. The default is 127.0.0.1:8500.",
        flag="consul-addr",
        secrecy=Secrecy.URL,
    )
    token = field(
        text,
        "",
        "ACL token. Use -consul-token-file to keep it out of the process list.",
        secrecy=Secrecy.SECRET,
    )
    token_file = field(text, "", "File that contains the ACL token.", offers="files")
    login = maybe_nested(Login)
    vault_path = field(
        text, "", "Vault secret that supplies the ACL token, such as consul/creds/web."
    )
    namespace = field(text, "", "Consul Enterprise namespace.", flag="")
    auth = maybe_nested(Auth, flag="")
    retry = nested(Retry)
    ssl = nested(Tls)
    transport = nested(Transport)


class Environment(Block):
    """The ``exec { env }`` block: the environment variables that the child gets."""

    pristine = field(
        boolean, False, "Do not let the child inherit the tool's environment."
    )
    custom = field(
        strings,
        [],
        "Variable to set, as NAME=VALUE. It overrides all other variables.",
        secrecy=Secrecy.SECRET,
        merge=join,
    )
    allowlist = field(
        strings,
        [],
        "Pattern of variable names to pass to the child.",
        merge=join,
    )
    denylist = field(
        strings, [], "Pattern of variable names to withhold from the child.", merge=join
    )
    whitelist = field(strings, [], "Old name of allowlist.", flag="", merge=join)
    blacklist = field(strings, [], "Old name of denylist.", flag="", merge=join)

    def filter(self) -> EnvironmentFilter:
        """Return the rules that these keys describe."""
        allowed = (*self.allowlist, *self.whitelist)
        denied = (*self.denylist, *self.blacklist)
        return EnvironmentFilter(self.pristine, tuple(self.custom), allowed, denied)


class Child(Block):
    """An ``exec`` block, of a supervised child or of a template's command."""

    command = field(
        words, "", "Command to run as the child process, using sh -c.", flag="exec"
    )
    enabled = field(boolean, True, flag="")
    env = nested(Environment)
    kill_signal = field(
        signal_name,
        "SIGINT",
        "Signal that stops the child gracefully.",
        offers=SIGNALS,
        zero=UNSET,
    )
    kill_timeout = field(
        duration, "30s", "Time to wait for the child to exit before sending SIGKILL."
    )
    reload_signal = maybe(
        child_reload_signal,
        "Signal to send to the child on a change, instead of restarting it.",
        flag="",
    )
    splay = field(
        duration,
        "0s",
        "Maximum random delay before the child is restarted after a change.",
    )
    timeout = field(
        duration,
        "0s",
        "Time after which the child is stopped. Use 0 for no limit.",
        flag="",
        zero=NO_LIMIT,
    )


class SupervisedChild(Child):
    """The ``exec`` block of the supervised child process."""

    signal_target = field(
        one_of("auto", "child", "group"),
        "auto",
        "Recipient of signals: child, group (its process group), or auto, which finds "
        "the application behind a start script.",
    )


NO_SYSLOG = (
    "syslog: Windows has no syslog; remove the setting, and redirect stderr or run the "
    "tool as a service, which has a log file"
)


class Syslog(Block):
    """The ``syslog`` block; its presence enables logging to syslog."""

    enabled = maybe(boolean, "Also log to syslog.", flag="syslog")
    facility = field(text, DEFAULT_FACILITY, "Syslog facility.")
    name = field(text, "", "Program name to use in syslog.")


class Common(Block, group="General Options"):
    """The top-level configuration keys that all companion tools share.

    Each tool subclasses this block to add keys or override defaults. A second subclass
    adds what the tool derives from the keys, so that no key is declared twice.
    """

    block_query_wait = field(
        duration, "60s", "Maximum duration of a blocking query.", flag="", zero=UNSET
    )
    consul = nested(Consul, group=AGENT)
    kill_signal = field(
        catchable_signal, "SIGINT", "Signal that stops the tool.", offers=SIGNALS
    )
    log_level = field(
        _level,
        "warn",
        "Minimum log level: trace, debug, info, warn or err.",
        offers=tuple(LEVELS),
    )
    max_stale = field(
        duration,
        "2s",
        "Maximum staleness of a response. Use 0 to always read from the leader.",
    )
    pid_file = field(text, "", "File to write the process ID to.", offers="files")
    reload_signal = field(
        tool_reload_signal,
        "SIGHUP" if HAS_RELOAD_SIGNALS else "",
        "Signal that reloads the configuration.",
        offers=SIGNALS,
    )
    syslog = maybe_nested(Syslog)
    wait = field(
        read_wait,
        "0s",
        "Delay after a change, as MIN or MIN:MAX. The tool waits until the data has "
        "been unchanged for MIN, but no longer than MAX.",
        merge=merge_waits,
    )


_VARIABLES = {
    "consul.address": ("CONSUL_HTTP_ADDR",),
    "consul.token": ("CONSUL_TOKEN", "CONSUL_HTTP_TOKEN"),
    "consul.token_file": ("CONSUL_TOKEN_FILE", "CONSUL_HTTP_TOKEN_FILE"),
    "consul.namespace": ("CONSUL_NAMESPACE",),
    "consul.ssl.ca_cert": ("CONSUL_CACERT",),
    "consul.ssl.ca_path": ("CONSUL_CAPATH",),
    "consul.ssl.cert": ("CONSUL_CLIENT_CERT",),
    "consul.ssl.key": ("CONSUL_CLIENT_KEY",),
    "consul.ssl.server_name": ("CONSUL_TLS_SERVER_NAME",),
    "consul.ssl.enabled": ("CONSUL_HTTP_SSL",),
    "consul.ssl.verify": ("CONSUL_HTTP_SSL_VERIFY",),
}
_CONNECTION_VARIABLES = {"CONSUL_HTTP_AUTH"}.union(*_VARIABLES.values())
_LOG_LEVEL = ("CT_LOG", "CONSUL_TEMPLATE_LOG", "CONSUL_TEMPLATE_LOG_LEVEL")


def environment_values(environ: Mapping[str, str]) -> Values:
    """Return the connection and log settings given by environment variables.

    Raises ValueError for an unknown log level or an admin partition.
    """
    try:
        check_partition(environ)
    except OptionsError as error:
        raise ValueError(str(error)) from None
    values = schema.from_environment(Common.keys, _VARIABLES, environ)
    if auth := environ.get("CONSUL_HTTP_AUTH"):
        schema.put(values, "consul.auth", basic_auth(auth))
    if name := next(filter(environ.get, _LOG_LEVEL), ""):
        try:
            values["log_level"] = level_of(environ[name])
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from error
    return values


class LoadedValues(dict[str, "Any"]):
    """The merged configuration values, plus the warnings from loading them."""

    warnings: tuple[str, ...] = ()
    flags: Values = {}  # noqa: RUF012 - replaced for each instance
    """The values that the flags have set."""
    overridden: frozenset[str] = frozenset()
    """The variables whose setting a file or a flag has given another value."""


def warnings_of(values: Values) -> tuple[str, ...]:
    """Return the warnings that ``load`` attached to these configuration values."""
    return values.warnings if isinstance(values, LoadedValues) else ()


def flags_of(values: Values) -> Values:
    """Return the part of these configuration values that flags have set."""
    return values.flags if isinstance(values, LoadedValues) else {}


def overridden_variables(values: Values) -> frozenset[str]:
    """Return the names of the variables that these configuration values override."""
    return values.overridden if isinstance(values, LoadedValues) else frozenset()


def load(
    files: list[str],
    environ: Mapping[str, str],
    flags: Values,
    keys: Schema,
    arrange: Arrange = schema.keep_raw_values,
) -> LoadedValues:
    """Load and merge the configuration from the environment, files and flags.

    Raises SettingsError if the configuration is invalid.

    ``keys`` is the configuration schema. The callback ``arrange`` can normalize each
    file's values before they are validated.
    """
    warnings: list[str] = []
    files = schema.expand(files, keys, arrange, warnings.append)
    from_files = schema.read(files, keys, arrange)
    if local := environ.get(LOCAL_CONFIG):
        own = schema.load_text(local, keys, LOCAL_CONFIG, arrange)
        from_files = schema.merge(from_files, own, keys)
    values = layered(environ, from_files, flags, keys)
    values.warnings = tuple(dict.fromkeys((*warnings, *values.warnings)))
    return values


def layered(
    environ: Mapping[str, str], file: Values, flags: Values, keys: Schema
) -> LoadedValues:
    """Merge the settings of the environment, files and flags, in that order.

    Raises SettingsError for an invalid variable.
    """
    try:
        variables = environment_values(environ)
    except ValueError as error:
        raise SettingsError(str(error)) from error
    if schema.get(variables, "consul.ssl.enabled"):
        # As in the originals, a file cannot make the tool send its token in plain text.
        schema.get(file, "consul.ssl", {}).pop("enabled", None)
    address = schema.get(file, "consul.address")
    if schema.get(variables, "consul.address") == f"https://{address}":
        del file["consul"]["address"]  # It names the same port, which needs TLS.
    given = _configured(file, flags, keys)
    kept = precedence.without_overridden(variables, given)
    values = LoadedValues(schema.merge(kept, given, keys))
    overridden = overriding_keys(environ, given)
    values.flags, values.overridden = flags, frozenset(overridden)
    if precedence.overriding_key("log_level", variables, given):
        overridden |= dict.fromkeys(filter(environ.get, _LOG_LEVEL), "log_level")
    values.warnings = tuple(
        override_warning(key, name)
        for name, key in overridden.items()
        if schema.get(flags, key, "") == ""
    )
    return values


def _configured(file: Values, flags: Values, keys: Schema) -> Values:
    """Merge files and flags, without the empty values that would hide a variable."""
    blocks = [schema.get(layer, "consul.ssl", {}) for layer in (file, flags)]
    given = Tls(blocks[0] | blocks[1]).given
    for tls in blocks:
        if given.intersection(tls):
            tls.setdefault("enabled", True)
    # The flag "-consul-addr=$UNSET" must not replace a file's cluster with another.
    consul = {k: v for k, v in flags.get("consul", {}).items() if v != ""}
    merged = schema.merge(file, flags | {"consul": consul}, keys)
    if "token" in consul and "token_file" not in consul:
        merged["consul"].pop("token_file", None)
    if consul := schema.without_unset(merged.pop("consul"), Consul.keys):
        merged["consul"] = consul
    return merged


def overriding_keys(environ: Mapping[str, str], given: Values) -> dict[str, str]:
    """Map each ``CONSUL_*`` variable to the key of ``given`` that overrides it."""
    found: dict[str, str] = {}
    own = {k: v for k, v in environ.items() if k in _CONNECTION_VARIABLES and v}
    for name, value in sorted(own.items()):
        alone = environment_values({name: value})
        # Of two names for one key, the unused one can also reach a command.
        lower = schema.merge(environment_values(own), alone, Common.keys)
        for path in precedence.paths_in(alone):
            if key := precedence.overriding_key(path, lower, given):
                found.setdefault(name, key)
    return found


def override_warning(key: str, variable: str) -> str:
    """Return the warning that a file overrides a variable; it shows neither value."""
    return (
        f"using {key} from the configuration file instead of {variable}; to use the "
        "variable, remove the key or pass a flag"
    )


def connection(
    values: Values, settings: Mapping[str, str] = TOOL_SETTINGS, block: str = "consul"
) -> Options:
    """Build the agent connection options from a tool's configuration ``values``.

    Raises OptionsError if the options are invalid. ``settings`` maps each connection
    option to the name of the flag or key that sets it, so that the error message can
    say which one to correct.

    With ``login`` or ``vault_path``, pass the result to ``Logins.apply`` before use.
    ``block`` is the name of the block that has that key, for messages.
    """
    consul = Consul(values.get("consul"))
    tls, auth = consul.ssl, consul.auth
    obtains_token = consul.login is not None or bool(consul.vault_path)
    if obtains_token:
        consul.token = consul.token_file = ""
    environ = {
        "CONSUL_HTTP_SSL": str(tls.enabled).lower(),
        "CONSUL_HTTP_SSL_VERIFY": str(tls.verify).lower(),
    }
    if auth and auth.enabled and auth.username:
        environ["CONSUL_HTTP_AUTH"] = f"{auth.username}:{auth.password}"
    try:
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
    except OptionsError as error:
        raise OptionsError(
            f"{error}; {advice_for(error, settings=settings)}"
        ) from error
    if not (consul.namespace.isascii() and consul.namespace.isprintable()):
        raise OptionsError(f"invalid namespace {consul.namespace!r}")
    # Only Consul Enterprise accepts a namespace, even the default one.
    options.namespace = "" if consul.namespace == "default" else consul.namespace
    options.keepalive = consul.transport.dial_keep_alive
    options.confirms_not_found = True
    if not options.ca_file:
        options.ca_data = tls.ca_cert_bytes
    if obtains_token:
        options.token_source = PendingLogin(consul, block)
    return options


class PendingLogin:
    """The token source of a connection until ``Logins.apply`` has started its login."""

    def __init__(self, consul: Consul, block: str) -> None:
        self.consul = consul
        self.setting = f"{block}.{'vault_path' if consul.login is None else 'login'}"
        if consul.login is not None and consul.vault_path:
            text = "and vault_path both supply the token; remove one"
            raise OptionsError(f"{self.setting} {text}")
        if consul.login is not None and not consul.login.auth_method:
            text = "needs auth_method, the name of an auth method"
            raise OptionsError(f"{self.setting} {text}")

    def token(self) -> str:
        """Raise ``OptionsError``, so that no request is sent anonymously."""
        raise OptionsError("this command does not support login or vault_path")

    async def is_replaced(self, denied: str) -> bool:
        """Return ``False``, because there is no token."""
        return False


def _jitter() -> float:
    import random  # Only after a failure, because the import slows down startup.

    return random.random()


def make_logger(values: Values, name: str) -> ToolLogger:
    """Create the tool's logger; raise SettingsError for an unknown syslog facility.

    This also logs the warnings about the configuration.
    """
    journal = ToolLogger(values.get("log_level", LEVELS["warn"]))
    if syslog := values.get("syslog"):
        settings = Syslog(syslog)
        if settings.enabled is not False:
            if not HAS_SYSLOG:
                raise SettingsError(NO_SYSLOG)
            try:
                journal.to_syslog(settings.name or name, settings.facility)
            except ValueError as error:
                raise SettingsError(f"syslog.facility: {error}") from error
    for warning in warnings_of(values):
        journal.warn(warning)
    for key, seconds in schema.bare_numbers(values):
        journal.warn(f'{key}: {seconds:g} is read as seconds; write "{seconds:g}s"')
    return journal


def basic_auth(given: str) -> Values:
    """Convert ``USER:PASSWORD`` to the values of a ``consul { auth }`` block."""
    user, _, password = given.partition(":")
    return {"enabled": True, "username": user, "password": password}
