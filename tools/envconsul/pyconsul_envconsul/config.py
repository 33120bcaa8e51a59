"""Merge and validate envconsul's settings from files, the environment and flags.

Source: envconsul's observed flags and keys. The manual describes the extensions.
"""

from __future__ import annotations

import signal

from pyconsul_client.commandline import BOOL, FILE, KEY, PAIR, SERVICE, Flag, Kind
from pyconsul_client.errors import ClientError, FlagError
from pyconsul_support.redaction import HIDDEN
from pyconsul_support.runtime import exits
from pyconsul_support.runtime.exits import ToolError
from pyconsul_support.secrecy import Secrecy
from pyconsul_support.settings import schema
from pyconsul_support.settings.schema import (
    Block,
    boolean,
    duration,
    field,
    many,
    maybe,
    maybe_nested,
    number,
    one_of,
    strings,
    text,
)
from pyconsul_support.settings.values import child_reload_signal
from pyconsul_support.system.command_names import describe_command
from pyconsul_toolkit import common
from pyconsul_toolkit.commandline import setting_flags
from pyconsul_toolkit.logins import Logins
from pyconsul_toolkit.supervisor_rules import ChildRules
from pyconsul_toolkit.vault_settings import (
    interval,
)
from pyconsul_toolkit.wait_setting import merge_waits, read_wait
from pyconsul_toolkit.workload_settings import WorkloadSettings

from . import legacy
from .command import program_of
from .naming import FormatError, read_path
from .sources import FIELDS, Key, Prefix, Service

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

    from pyconsul_support.settings.schema import Values
    from pyconsul_toolkit.commandline import ToolArguments

    from .cache import Cache
    from .secret_source import SecretSource
    from .sources import Source

OPTIONS = "Variable Options"
FORMATS = ("docker", "dotenv", "export", "json", "systemd")


TREE, ON_RELOAD = one_of("json", "none"), one_of("restart", "changed")


class PrefixBlock(Block):
    """A ``prefix`` block, which turns the keys under a KV path into variables."""

    path = maybe(text)
    format = field(text, "")
    no_prefix = maybe(boolean)
    with_prefix = maybe(boolean)
    raw = field(boolean, False)
    tree = maybe(TREE)


class KeyBlock(Block):
    """A ``key`` block, which turns a single key into a variable."""

    name = field(text, "")
    path = maybe(text)
    tree = maybe(TREE)


class ServiceBlock(Block):
    """A ``service`` block: a service query and the name formats of its variables."""

    query = maybe(text)
    format_id = field(text, "")
    format_name = field(text, "")
    format_address = field(text, "")
    format_tag = field(text, "")
    format_port = field(text, "")


class SecretKeyBlock(Block):
    """A ``key`` block inside ``secret``, which selects and renames one field."""

    name = field(text, "")
    format = field(text, "")


class SecretBlock(Block):
    """A ``secret`` block, which turns the fields of a Vault secret into variables."""

    path = maybe(text)
    format = field(text, "")
    no_prefix = field(boolean, False)
    optional = field(boolean, False)
    refresh_interval = maybe(interval)
    key = many(SecretKeyBlock)


class Settings(WorkloadSettings, group="Command Options"):
    """The top-level keys of an envconsul configuration file."""

    cache = field(
        text, "", "File (mode 0600) that caches the last variables, for starting while "
"Consul is unreachable.", offers="files")  # fmt: skip
    cache_key_file = field(
        text,
        "",
        "File with a base64-encoded 32-byte key that encrypts the cache.",
        offers="files",
    )
    exec = maybe_nested(common.SupervisedChild, group=common.EXEC)
    key = many(KeyBlock)
    missing_timeout = maybe(
        duration,
        "How long to wait for the -required variables before exiting with status 14.",
        group=OPTIONS,
    )
    notify = field(
        boolean, False, "Notify systemd when the child is running (Type=notify)."
    )
    no_prefix = maybe(
        boolean,
        "Set to false to prepend the KV path to variable names.",
        group=OPTIONS,
    )
    on_change = field(
        text,
        "restart",
        "Action when variables change: restart, signal:NAME, command:TEXT, exit "
        "or none.",
        secrecy=Secrecy.COMMAND,
    )
    on_reload = field(
        ON_RELOAD, "restart",
        "Whether a configuration reload restarts the child. With restart, it always "
        "does. With changed, it restarts the child only if the child's command or "
        "environment changed.",
    )  # fmt: skip
    once = field(boolean, False, "Do not watch for changes.")
    prefix = many(PrefixBlock)
    pristine = field(
        boolean,
        False,
        "Do not pass envconsul's own environment to the child.",
        group=OPTIONS,
    )
    required = field(
        strings, [], "Variable to wait for before the first start.", group=OPTIONS
    )
    restart_hold = field(
        duration,
        "5s",
        "How long to hold the restart slot after a restart, so the new child can "
        "become ready.",
    )
    restart_limit = field(
        number,
        1,
        "Maximum number of instances that restart concurrently; all must use the "
        "same value.",
    )
    restart_lock = field(
        text,
        "",
        "KV path of a semaphore that allows only -restart-limit instances to restart "
        "concurrently. The slot of a crashed host is released after 15 to 45 "
        "seconds. A shutdown or reload takes no slot.",
        offers="keys",
    )
    sanitize = field(
        boolean,
        False,
        "Replace invalid characters in variable names with underscores.",
        group=OPTIONS,
    )
    secret = many(SecretBlock)
    service = many(ServiceBlock)
    start_without_consul = field(
        boolean, False,
        "Start with the cached variables if Consul is unreachable. envconsul first "
        "tries once, or -consul-retry-attempts times. The default cache is in "
        "$STATE_DIRECTORY, or in envconsul/ below $XDG_STATE_HOME or ~/.local/state. "
        "Runs share it only if they have the same agent and sources. A file that "
        "other users can write to is ignored.",
    )  # fmt: skip
    status_addr = field(
        text, "", "HOST:PORT or unix:PATH to serve /status, /metrics and /ready on."
    )
    tree = maybe(
        TREE,
        "Set to json to create one variable per leaf of each JSON object or array "
        "value. Numbers are copied as written, null and empty collections produce no "
        "variable, and values that are not JSON are unchanged.",
        group=OPTIONS,
    )
    upcase = field(
        boolean, False, "Convert variable names to upper case.", group=OPTIONS
    )
    wait = field(
        read_wait,
        "250ms:2s",
        "Delay before acting on a change, as MIN or MIN:MAX. envconsul waits until "
        "nothing has changed for the duration MIN, but no longer than MAX.",
        merge=merge_waits,
    )
    with_prefix = maybe(
        boolean, "Prepend the KV path to variable names.", group=OPTIONS
    )


SCHEMA = Settings.keys


class Config(Settings):
    """The validated settings of an envconsul run.

    The constructor takes the merged configuration values. Pass ``direct=True`` if the
    user gave the child's command on the command line.
    """

    def __init__(
        self, values: Values, environ: Mapping[str, str], *, direct: bool
    ) -> None:
        super().__init__(values, environ)
        self.logger = common.make_logger(values, "envconsul")
        self.options = common.connection(values)
        # The child decides for itself whether to verify Vault's certificate.
        self.vault.exported.pop("VAULT_SKIP_VERIFY", None)
        if self.vault.wrap_ttl and self.secret:
            self.logger.warn(
                "VAULT_WRAP_TTL is ignored: a wrapped secret has no fields"
            )
        self.vault.wrap_ttl = ""
        child = self.exec or common.SupervisedChild()
        self.rules = ChildRules(child.kill_signal, child.kill_timeout, child.splay)
        program = program_of(child, self.logger.warn, direct=direct)
        self.program = program._replace(signal_target=child.signal_target)
        self.filter = child.env.filter()
        self.sources = _sources(self, environ)
        self.secrets = self._secrets(environ)
        self.variable_cache = self._variable_cache(environ)
        self.required = [name for names in self.required for name in names.split(",")]
        self.restart_lock = self.restart_lock.strip("/")
        if not self.restart_limit:
            raise ValueError("restart_limit: must be at least 1")
        self.on_change, self.on_change_value = _on_change(self.on_change)
        if self.on_change == "signal":
            self.rules = self.rules._replace(reload_signal=int(self.on_change_value))
        self.rules = self.rules._replace(drains=self.register is not None)
        self.restarts = self.on_change in ("restart", "signal")
        """Whether a change of the variables restarts or signals the child."""
        self.coordination += (self.restart_lock, self.restart_limit, self.restart_hold)
        self._check_rollout()

    @property
    def needs_readable_source(self) -> bool:
        """Whether it is an error if there is no token and no source is readable."""
        return self.keep_hidden and not self.secrets

    @property
    def early_stops(self) -> set[int]:
        """The signals that end envconsul before its child has started."""
        return {int(signal.SIGINT), int(signal.SIGTERM), self.kill_signal} - {0}

    def early_status(self, number: int) -> int:
        """Return the exit status after one of ``early_stops``."""
        return exits.STOPPED if number == self.kill_signal else 128 + number

    def _check_rollout(self) -> None:
        if self.rollout is None:
            return
        if self.restart_lock:
            raise ValueError("rollout replaces restart_lock; set only one of them")
        if self.rollout.templates:
            raise ValueError("rollout.templates: only pyconsul-template has templates")
        if not self.restarts:
            raise ValueError("rollout: on_change must be restart or signal:NAME")
        lock = f"/v1/kv/{self.rollout.lock}/"
        for source in self.sources:
            if isinstance(source, Prefix) and lock.startswith(source.query[0]):
                raise ValueError("rollout.lock: must be outside the watched prefixes")

    def _secrets(self, environ: Mapping[str, str]) -> list[SecretSource]:
        if not self.secret:
            return []
        from .secret_source import SecretSource

        return [
            SecretSource(
                read_path(_required(item.path, "secret: path"), environ),
                format=item.format,
                with_path=not item.no_prefix,
                keys=[(key.name, key.format) for key in item.key],
                optional=item.optional,
                refresh_s=item.refresh_interval,
                warn=self.logger.warn,
            )
            for item in self.secret
        ]

    def _variable_cache(self, environ: Mapping[str, str]) -> Cache | None:
        if not self.cache and not self.start_without_consul:
            return None
        from pyconsul_support.system.encrypted_files import exposure_warning

        from .cache import Cache, default_path

        if warning := exposure_warning(self.cache_key_file):
            self.logger.warn(warning)
        sources = [*self.sources, *self.secrets]
        path = self.cache or default_path(environ, self.options.url, sources)
        return Cache(path, self.cache_key_file)


class CommandLine:
    """The parsed command line of envconsul.

    It is kept so that each reload can merge the flags with the configuration files
    again. The constructor raises FlagError if a ``-service-format-*`` flag does not
    follow a ``-service-query`` flag.
    """

    def __init__(self, call: ToolArguments) -> None:
        self.call = call
        self.services: list[Values] = []
        given: Any = call.value("services")
        for part, word in given:
            if part == "query":
                self.services.append({"query": word})
            elif self.services:
                self.services[-1][f"format_{part}"] = word
            else:
                name = f"-service-format-{part}"
                raise FlagError(f"{name}: must follow a -service-query")
        self.format = call.text("format")
        self.out = call.text("out")
        self.diff = call.switch("diff")
        self.replace: bool = not call.switch("watch")
        self.prints = bool(self.format) or self.diff
        """Whether the variables are printed instead of running a command."""
        self.is_brief = self.replace or self.prints
        """Whether envconsul's work ends after the first fetch."""
        self.logins = Logins()

    def config(self, environ: Mapping[str, str]) -> Config:
        """Merge and return the settings from files, the environment and flags.

        Raises ToolError (exit status 15) if they are invalid.
        """
        try:
            config = Config(
                self._merged_values(environ), environ, direct=bool(self.call.operands)
            )
        except (ClientError, ValueError) as error:
            raise ToolError(exits.BAD_CONFIG, str(error)) from error
        if not self.prints and not config.program.argv:
            raise ToolError(exits.BAD_CONFIG, "no command given to run")
        self.logins.apply([config.options], config.vault, config.logger.log_at)
        return config

    def status_address(self, environ: Mapping[str, str]) -> str:
        """Return the address at which a running instance serves its status.

        Raises ToolError (exit status 15) if none is configured.
        """
        try:
            address = str(self._merged_values(environ).get("status_addr", ""))
        except (ClientError, ValueError) as error:
            raise ToolError(exits.BAD_CONFIG, str(error)) from error
        if not address:
            raise ToolError(exits.BAD_CONFIG, "status: -status-addr is required")
        return address

    def _merged_values(self, environ: Mapping[str, str]) -> Values:
        deprecated: list[str] = []

        def upgraded(values: Values, _text: str, name: str) -> Values:
            return legacy.upgraded(values, name, deprecated.append)

        old_flags = legacy.flag_values(self.call, deprecated.append)
        flags = schema.merge(old_flags, self._values(), SCHEMA)
        values = common.load(self.call.many("config"), environ, flags, SCHEMA, upgraded)
        values.warnings += tuple(dict.fromkeys(deprecated))
        return values

    def _values(self) -> Values:
        call = self.call
        values = call.settings()
        if "no-prefix" in call.given:
            # ``-with-prefix`` overrides ``-no-prefix``, and either flag overrides the
            # files.
            values.setdefault("with_prefix", not call.switch("no-prefix"))
        raw = call.switch("raw-prefix")
        values["prefix"] = [
            {"path": path, "raw": True} if raw else {"path": path}
            for path in call.many("prefix")
        ]
        no_prefix = not values.get("with_prefix", True)
        values["secret"] = [
            {"path": path, "no_prefix": no_prefix} for path in call.many("secret")
        ]
        values["service"] = self.services
        values["key"] = [
            {"name": name, "path": path} for name, path in call.mapping("key").items()
        ]
        if call.operands:
            schema.put(values, "exec.command", list(call.operands))
        return values


def _service_flag_kind(part: str) -> Kind:
    """Return the value parser for a ``-service-*`` flag, such as ``-service-query``.

    The parser returns the pair ``(part, value)``, where ``part`` identifies the flag.
    """
    offers = SERVICE.offers if part == "query" else ()
    return Kind("value", lambda word: (part, word), offers=offers)


FLAGS = [
    *setting_flags(SCHEMA, aliases={"http-addr": "status_addr"}),
    Flag(
        "prefix",
        "KV prefix to read variables from; later prefixes override earlier ones.",
        KEY,
        multiple=True,
        group=OPTIONS,
    ),
    Flag(
        "secret",
        "Vault secret to read variables from; secrets override prefixes and services.",
        multiple=True,
        group=OPTIONS,
    ),
    Flag(
        "key",
        "Read a single key into a variable, as NAME=path.",
        PAIR,
        multiple=True,
        group=OPTIONS,
    ),
    Flag(
        "service-query",
        "Service to read variables from, as [tag.]name[@dc][~near].",
        _service_flag_kind("query"),
        multiple=True,
        group=OPTIONS,
        dest="services",
    ),
    *(
        Flag(
            f"service-format-{part}",
            f"Template for the name of the variable that holds the service's {part}. "
            "The template applies to the preceding -service-query. The default is "
            "{{service}}/{{key}}.",
            _service_flag_kind(part),
            multiple=True,
            group=OPTIONS,
            dest="services",
        )
        for part in FIELDS
    ),
    Flag(
        "raw-prefix",
        "Match -prefix as a plain string, so that app also matches app2/key.",
        BOOL,
        group=OPTIONS,
    ),
    Flag(
        "watch",
        "Set to false to exec the command in place of envconsul, without watching.",
        BOOL,
        True,
    ),
    Flag(
        "diff",
        "Print which variables a run would set or change. It prints only names, "
        "compared with the cache or else the inherited environment.",
        BOOL,
    ),
    Flag(
        "format",
        "Print the variables: docker, dotenv, export, json, systemd.",
        Kind("value", one_of(*FORMATS), offers=FORMATS),
    ),
    Flag("out", "File (mode 0600) to write the -format output to.", FILE),
    *legacy.FLAGS,
]


def _sources(given: Settings, environ: Mapping[str, str]) -> list[Source]:
    default = _with_path(given, default=False)
    sources: list[Source] = [
        Prefix(
            read_path(_required(item.path, "prefix: path"), environ),
            format=item.format,
            with_path=_with_path(item, default=default),
            raw=item.raw,
            tree=(item.tree or given.tree) == "json",
        )
        for item in given.prefix
    ]
    for item in given.key:
        path = read_path(_required(item.path, "key: path"), environ)
        sources.append(Key(item.name, path, tree=(item.tree or given.tree) == "json"))
    for item in given.service:
        formats = {name: getattr(item, f"format_{name}") for name in FIELDS}
        sources.append(Service(_required(item.query, "service: query"), formats))
    if not (sources or given.secret):
        raise ToolError(
            exits.BAD_CONFIG,
            "no source of variables: set -prefix, -key, -secret or -service-query",
        )
    return sources


def _with_path(given: Settings | PrefixBlock, *, default: bool) -> bool:
    """Return whether environment variable names must start with the KV prefix's path.

    The result is the ``with_prefix`` setting in ``given``. If that is not set, the
    result is the opposite of the legacy ``no_prefix`` setting. If neither is set, the
    result is ``default``.
    """
    if given.with_prefix is not None:
        return given.with_prefix
    return default if given.no_prefix is None else not given.no_prefix


def _required(value: str | None, key: str) -> str:
    if value is None:
        raise FormatError(f"{key} is missing")
    return value


def _on_change(given: str) -> tuple[str, Any]:
    kind, _, value = given.partition(":")
    if kind in ("restart", "exit", "none") and not value:
        return kind, ""
    if kind == "signal" and value:
        return kind, child_reload_signal(value)
    if kind == "command" and value:
        return kind, value
    shown = f"{kind}:{HIDDEN}" if value else describe_command([kind])
    raise ValueError(f'invalid on_change "{shown}"')
