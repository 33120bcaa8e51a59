"""The flags of ``pyconsul agent`` and ``pyconsul validate``.

Most flags set a configuration key.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from pyconsul.types.errors import ConfigError
from pyconsul_client import errors
from pyconsul_client.commandline import (
    BOOL,
    DIRECTORY,
    FILE,
    INT,
    TEXT,
    Flag,
    Flags,
    Kind,
)
from pyconsul_client.goflags import FlagSet


def _meta(text: str) -> tuple[str, str]:
    key, _, value = text.partition(":")
    return key, value


_META = Kind("value", _meta)
_FORMAT = Kind("value", zero="", offers=("hcl", "json"))
_LEVEL = Kind("value", zero="", offers=("trace", "debug", "info", "warn", "error"))
_OPTIONS = frozenset(
    ("config_format", "default_data_dir", "dev", "handover_format", "quiet")
)
"""Flags that control parsing or output and set no configuration key."""


class Setting(Flag):
    """A flag that sets a configuration key, such as ``ports.dns``.

    The default key is the flag's name with underscores in place of hyphens.
    """

    def __init__(
        self,
        name: str,
        text: str,
        kind: Kind = TEXT,
        *,
        key: str = "",
        multiple: bool = False,
    ) -> None:
        self.key = key or name.replace("-", "_")
        dest = self.key.replace(".", "_")
        super().__init__(
            name, text, kind, multiple=multiple, placeholder="value", dest=dest
        )

    def about(self) -> str:
        """Return the flag's help text, followed by its default value."""
        from pyconsul.config.defaults import default_of

        default = default_of(self.label, self.key)
        return f"{self.help} The default is {default}." if default else self.help or ""


def _by_name(*flags: Setting) -> Mapping[str, Setting]:
    return {flag.label: flag for flag in flags}


AGENT_FLAGS = _by_name(
    Setting(
        "advertise",
        "Address that other agents use to reach this agent.",
        key="advertise_addr",
    ),
    Setting(
        "advertise-wan",
        "Address that servers in other datacenters use to reach this agent, instead "
        "of the -advertise address.",
        key="advertise_addr_wan",
    ),
    Setting(
        "allow-write-http-from",
        "Network in CIDR notation from which HTTP write requests are allowed. Can be "
        "specified multiple times.",
        key="http_config.allow_write_http_from",
        multiple=True,
    ),
    Setting("alt-domain", "Additional domain that the DNS interface serves."),
    Setting(
        "auto-reload-config",
        "Watches config files for changes and automatically reloads them.",
        BOOL,
    ),
    Setting(
        "bind", "Sets the bind address for cluster communication.", key="bind_addr"
    ),
    Setting(
        "bootstrap",
        "Lets this server elect itself leader. Use it on only one server.",
        BOOL,
    ),
    Setting(
        "bootstrap-expect",
        "Number of servers to wait for before bootstrapping the cluster.",
        INT,
    ),
    Setting(
        "check_output_max_size",
        "Maximum size in bytes of the output stored for a health check.",
        INT,
    ),
    Setting(
        "client",
        "Bind address of the client interfaces: DNS, HTTP, HTTPS and gRPC.",
        key="client_addr",
    ),
    Setting(
        "config-dir",
        "Path to a directory to read configuration files from. The agent reads the "
        "directory's '.json' and '.hcl' files in alphabetical order. Can be specified "
        "multiple times.",
        DIRECTORY,
        key="config_files",
        multiple=True,
    ),
    Setting(
        "config-file",
        "Path to a file in JSON or HCL format with a matching file extension. Can be "
        "specified multiple times.",
        FILE,
        key="config_files",
        multiple=True,
    ),
    Setting(
        "config-format",
        "Config files are in this format irrespective of their extension. Must be "
        "'hcl' or 'json'.",
        _FORMAT,
    ),
    Setting("handover-format", "Used internally by `pyconsul restart`."),
    Setting("data-dir", "Path to a data directory to store agent state.", DIRECTORY),
    Setting("datacenter", "Datacenter of the agent."),
    Setting(
        "default-data-dir",
        "Data directory to use if the configuration has no data_dir, or if the agent's "
        "state is still in this directory. The systemd unit sets it.",
        DIRECTORY,
    ),
    Setting(
        "default-query-time",
        "How long a blocking query waits if it has no 'wait' parameter.",
    ),
    Setting("dev", "Starts the agent in development mode.", BOOL),
    Setting(
        "disable-host-node-id",
        "Generates a random node ID instead of deriving it from the host.",
        BOOL,
    ),
    Setting(
        "disable-keyring-file",
        "Disables the backing up of the keyring to a file.",
        BOOL,
    ),
    Setting("dns-port", "DNS port to use.", INT, key="ports.dns"),
    Setting("domain", "Domain to use for DNS interface."),
    Setting(
        "enable-local-script-checks",
        "Enables script checks that are defined in configuration files.",
        BOOL,
    ),
    Setting(
        "enable-script-checks",
        "Enables script checks from configuration files and from the HTTP API.",
        BOOL,
    ),
    Setting("encrypt", "Provides the gossip encryption key."),
    Setting("grpc-port", "Sets the gRPC API port to listen on.", INT, key="ports.grpc"),
    Setting(
        "grpc-tls-port",
        "Sets the gRPC-TLS API port to listen on.",
        INT,
        key="ports.grpc_tls",
    ),
    Setting(
        "hcl",
        "Configuration fragment in HCL. Can be specified multiple times.",
        multiple=True,
    ),
    Setting("http-port", "Sets the HTTP API port to listen on.", INT, key="ports.http"),
    Setting(
        "https-port", "Sets the HTTPS API port to listen on.", INT, key="ports.https"
    ),
    Setting(
        "join",
        "Deprecated form of -retry-join. Can be specified multiple times.",
        key="start_join",
        multiple=True,
    ),
    Setting(
        "join-wan",
        "Deprecated form of -retry-join-wan. Can be specified multiple times.",
        key="start_join_wan",
        multiple=True,
    ),
    Setting("log-file", "Path of a file or directory to write logs to.", FILE),
    Setting("log-json", "Output logs in JSON format.", BOOL),
    Setting("log-level", "Log level of the agent.", _LEVEL),
    Setting(
        "log-rotate-bytes",
        "Size in bytes at which the log file is rotated. 0 means no limit.",
        INT,
    ),
    Setting(
        "log-rotate-duration",
        "Age at which the log file is rotated, such as 12h. The default is 24h.",
    ),
    Setting(
        "log-rotate-max-files",
        "Number of rotated log files to keep. 0 keeps all, and -1 keeps none.",
        INT,
    ),
    Setting("max-query-time", "Maximum time that a blocking query can wait."),
    Setting(
        "node", "Name of this node. Must be unique in the cluster.", key="node_name"
    ),
    Setting(
        "node-id",
        "Unique ID of this node, as a UUID. Defaults to a random ID that is stored "
        "in the data directory.",
    ),
    Setting(
        "node-meta",
        "An arbitrary metadata key/value pair for this node, of the format "
        "'key:value'. Can be specified multiple times.",
        _META,
        multiple=True,
    ),
    Setting(
        "non-voting-server",
        "Deprecated: use -read-replica instead.",
        BOOL,
        key="read_replica",
    ),
    Setting("pid-file", "Path to file to store agent PID.", FILE),
    Setting(
        "primary-gateway",
        "Address of a mesh gateway in the primary datacenter. At startup, the server "
        "connects through this gateway to set up WAN federation, and retries on "
        "failure. Can be specified multiple times.",
        key="primary_gateways",
        multiple=True,
    ),
    Setting("protocol", "Sets the protocol version. Defaults to latest.", INT),
    Setting(
        "raft-protocol", "Sets the Raft protocol version. Defaults to latest.", INT
    ),
    Setting(
        "read-replica",
        "Makes this server a read replica, which serves reads and never votes.",
        BOOL,
    ),
    Setting(
        "recursor",
        "Address of an upstream DNS server. Can be specified multiple times.",
        key="recursors",
        multiple=True,
    ),
    Setting(
        "rejoin",
        "Rejoins the cluster at startup, even if the agent previously left it.",
        BOOL,
        key="rejoin_after_leave",
    ),
    Setting("retry-interval", "Time to wait between join attempts."),
    Setting(
        "retry-interval-wan", "Time to wait between attempts to join the WAN pool."
    ),
    Setting(
        "retry-join",
        "Address of an agent to join at start time, retrying until it succeeds. Can "
        "be specified multiple times. For cloud auto-join, use a value such as "
        "'provider=aws tag_key=... tag_value=...'. The manual lists the providers.",
        multiple=True,
    ),
    Setting(
        "retry-join-wan",
        "Address of a server to join in the WAN pool at start time, retrying until "
        "it succeeds. Can be specified multiple times.",
        multiple=True,
    ),
    Setting(
        "retry-max",
        "Maximum number of join attempts. Defaults to 0, which will retry "
        "indefinitely.",
        INT,
    ),
    Setting(
        "retry-max-wan",
        "Maximum number of attempts to join the WAN pool. Defaults to 0, which will "
        "retry indefinitely.",
        INT,
    ),
    Setting("segment", "Sets the network segment to join."),
    Setting(
        "serf-lan-allowed-cidrs",
        "Network from which the agent accepts LAN gossip, such as 192.168.1.0/24. Can "
        "be specified multiple times.",
        multiple=True,
    ),
    Setting("serf-lan-bind", "Address to bind Serf LAN listeners to.", key="serf_lan"),
    Setting(
        "serf-lan-port",
        "Sets the Serf LAN port to listen on.",
        INT,
        key="ports.serf_lan",
    ),
    Setting(
        "serf-wan-allowed-cidrs",
        "Network from which the agent accepts WAN gossip, such as 192.168.1.0/24. Can "
        "be specified multiple times.",
        multiple=True,
    ),
    Setting("serf-wan-bind", "Address to bind Serf WAN listeners to.", key="serf_wan"),
    Setting(
        "serf-wan-port",
        "Sets the Serf WAN port to listen on.",
        INT,
        key="ports.serf_wan",
    ),
    Setting("server", "Switches agent to server mode.", BOOL),
    Setting(
        "server-port", "Sets the server port to listen on.", INT, key="ports.server"
    ),
    Setting("syslog", "Enables logging to syslog.", BOOL, key="enable_syslog"),
    Setting("ui", "Enables the built-in static web UI server.", BOOL),
    Setting(
        "ui-content-path",
        "URL path at which the web UI is served. The default is /ui/.",
    ),
    Setting("ui-dir", "Path to directory containing the web UI resources.", DIRECTORY),
)
VALIDATE_FLAGS = _by_name(
    *(AGENT_FLAGS[name] for name in ("config-dir", "config-file", "config-format")),
    Setting("quiet", "When given, a successful run will produce no output.", BOOL),
)


@dataclass(slots=True)
class ParsedFlags:
    """The parsed command-line arguments of ``pyconsul agent`` or ``validate``.

    Single-valued settings, list settings, configuration file paths and ``-hcl``
    fragments are in separate fields, because each is merged into the configuration
    differently.
    """

    scalars: dict[str, Any] = field(default_factory=dict[str, Any])
    lists: dict[str, Any] = field(default_factory=dict[str, Any])
    sources: list[str] = field(default_factory=list[str])
    hcl: list[str] = field(default_factory=list[str])
    options: dict[str, Any] = field(default_factory=dict[str, Any])
    operands: list[str] = field(default_factory=list[str])


def settings(flags: Flags, table: Iterable[Setting]) -> ParsedFlags:
    """Return the values of the flags given on the command line, as ``ParsedFlags``.

    ``table`` lists the flag definitions, which map the flags to configuration keys.
    """
    result = ParsedFlags(operands=flags.operands)
    for flag in table:
        if flag.label not in flags.given:
            continue
        value: Any = flags.value(flag.dest)
        match flag.key:
            case "config_files":
                result.sources = list(value)
            case "hcl":
                result.hcl = list(value)
            case "node_meta":
                result.scalars["node_meta"] = dict(value)
            case key if key in _OPTIONS:
                result.options[key] = value
            case key if flag.repeatable:
                _put(result.lists, key, list(value))
            case key:
                _put(result.scalars, key, value)
    return result


def parse_flags(argv: Sequence[str], table: Mapping[str, Setting]) -> ParsedFlags:
    """Parse a command line; raise ``ConfigError`` if it is invalid."""
    flags = FlagSet()
    flags.add(*table.values())
    try:
        flags.parse(argv)
    except errors.FlagError as error:
        raise ConfigError(str(error)) from None
    return settings(flags, table.values())


def _put(tree: dict[str, Any], dotted: str, value: Any) -> None:
    *path, leaf = dotted.split(".")
    for part in path:
        tree = tree.setdefault(part, {})
    tree[leaf] = value
