"""Validate the agent configuration: errors that prevent startup, and warnings.

Messages match Consul's where it has the same check. ``fields`` holds the fields of the
``AgentConfig`` being built, and ``raw`` holds the merged configuration keys.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from pyconsul.config.definitions import dns_name_error, validate_meta
from pyconsul.config.model import Ports, Segment
from pyconsul.config.tls import alternative_names, tls_errors, tls_settings
from pyconsul.config.unsupported import unsupported_key_errors
from pyconsul.config.virtual_ips import range_errors
from pyconsul.entry_kinds import KIND_NAMES, invalid_kind_error
from pyconsul.lib.ip_addresses import is_ip
from pyconsul.types.areas import DeclaredArea
from pyconsul.types.durations import HOUR, DurationError, parse_duration
from pyconsul.types.errors import BadRequestError, ConfigError, multi_error
from pyconsul_support.formats.gobase64 import decode
from pyconsul_support.formats.host_port import split_host_port

LOG_LEVELS = ("TRACE", "DEBUG", "INFO", "WARN", "ERR", "ERROR")
CA_PROVIDERS = ("consul", "vault", "aws-pca")
RECONNECT_MIN = 8 * HOUR
REJOIN_AGE_MIN = 6 * HOUR
SPARE_FILES = 20
"""File descriptors the process needs besides those of its connections."""
_DATACENTER = re.compile(r"[a-z0-9_-]+")
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_VERSION = re.compile(r"([0-9]{1,9}\.){2}[0-9]{1,9}([-+][0-9A-Za-z.+-]{1,32})?")
"""Matches a valid ``version`` setting, such as ``1.22.0``.

Other agents ignore a server whose ``build`` gossip tag has no version in this form.
"""
_DOMAIN = re.compile(r"(?=.{1,230}$)[!-\-/-~]{1,63}(\.[!-\-/-~]{1,63})*")
"""Matches a valid DNS domain. Labels can contain any printable ASCII character except a
space (see RFC 2181, section 11). The length limit leaves room for prefixes such as
``web.service``.
"""
_SEGMENT = re.compile(r"(?!_all$)[!-~]{1,64}")
_SEGMENT_NAME_RULE = (
    "must be 1 to 64 letters, digits or punctuation marks, and not _all"
)
_UI_PATH = re.compile(r"[A-Za-z0-9/_-]+")
_API_PATH = re.compile(r"v\d+")
_BOTH_UIS = (
    "Both the ui_config.enabled and ui_config.dir (or -ui and -ui-dir) were "
    "specified, please provide only one.\n"
    "If trying to use your own web UI resources, use ui_config.dir or the -ui-dir "
    "flag.\nThe web UI is included in the binary so use ui_config.enabled or the "
    "-ui flag to enable it"
)

Fields = Mapping[str, Any]


def validate(fields: Fields, raw: Fields, expect: int, max_files: int) -> None:
    """Raise ``ConfigError`` for the first problem in the agent configuration.

    ``fields`` holds the values for the ``AgentConfig`` that is being built, and ``raw``
    holds the merged settings from flags and files. ``expect`` is the
    ``bootstrap_expect`` setting. ``max_files`` is the process's limit on open files, or
    0 if it is unknown.
    """
    for text in _problems(fields, raw, expect):
        raise ConfigError(text)
    max_conns: int = fields["limits"].http_max_conns_per_client
    if max_files and max_conns + SPARE_FILES > max_files:
        raise ConfigError(
            f"system allows a max of {max_files} file descriptors, but "
            f"limits.http_max_conns_per_client: {max_conns} needs at least "
            f"{max_conns + SPARE_FILES}"
        )


def _problems(fields: Fields, raw: Fields, expect: int) -> Iterator[str]:
    yield from _identity(fields)
    yield from _cluster(fields, raw, expect)
    yield from _settings(fields, raw)
    yield from _connect(fields, raw)
    yield from range_errors(raw)
    yield from tls_errors(raw)
    yield from _ports(fields)
    yield from unsupported_key_errors(raw)


def _identity(fields: Fields) -> Iterator[str]:
    data_dir: str = fields.get("data_dir") or ""
    if not data_dir and not fields["dev_mode"]:
        yield "data_dir cannot be empty"
    datacenter: str = fields["datacenter"]
    yield from _plain_name("datacenter", datacenter)
    if data_dir and os.path.exists(data_dir) and not os.path.isdir(data_dir):
        yield f'data_dir "{data_dir}" is not a directory'
    if not fields["node_name"]:
        yield "node_name cannot be empty"
    node_id: str = fields["node_id"]
    if node_id and _UUID.fullmatch(node_id) is None:
        yield (
            "failed to setup node ID: specified NodeID is invalid: "
            "uuid string is wrong length"
        )
    if _VERSION.fullmatch(version := fields["version"]) is None:
        yield f'version must be a version number such as "1.22.0", not "{version}"'
    yield from _plain_name("primary_datacenter", fields["primary_datacenter"])
    try:
        validate_meta(fields.get("node_meta"))
    except BadRequestError as error:
        yield f"node_meta invalid: {error}"


def _plain_name(key: str, name: str) -> Iterator[str]:
    if not name:
        yield f"{key} cannot be empty"
    if _DATACENTER.fullmatch(name) is None:
        yield (
            f"{key} can only contain lowercase alphanumeric, - or _ "
            f'characters. received: "{name}"'
        )


def _cluster(fields: Fields, raw: Fields, expect: int) -> Iterator[str]:
    server: bool = fields["server"]
    if expect < 0:
        yield (
            f"bootstrap_expect cannot be {expect}. "
            "Must be greater than or equal to zero"
        )
    if expect > 1 and fields["dev_mode"]:
        yield "'bootstrap_expect > 0' not allowed in dev mode"
    if expect > 0 and not server:
        yield "'bootstrap_expect > 0' requires 'server = true'"
    if raw.get("bootstrap") and not server:
        yield "'bootstrap = true' requires 'server = true'"
    if expect > 1 and raw.get("bootstrap"):
        yield "'bootstrap_expect > 0' and 'bootstrap = true' are mutually exclusive"
    multiplier: float = fields["performance"].raft_multiplier
    if not 1 <= multiplier <= 10:
        yield (
            f"performance.raft_multiplier cannot be {multiplier}. "
            "Must be between 1 and 10"
        )
    if raw.get("raft_protocol", 3) != 3:
        yield (
            f"raft_protocol version {raw['raft_protocol']} is not supported "
            "by this version of Consul"
        )
    yield from _segments(fields)
    yield from _areas(fields)
    yield from _key(str(raw.get("encrypt", "")))
    if server and fields.get("advertise_reconnect_timeout"):
        yield "advertise_reconnect_timeout can only be used on a client"
    for name in ("reconnect_timeout", "reconnect_timeout_wan"):
        if name in fields and fields[name] < 0:
            yield f"{name} cannot be negative"
    age = raw.get("server_rejoin_age_max")
    if age is not None and _nanoseconds(age) < REJOIN_AGE_MIN:
        yield "server_rejoin_age_max must be >= 6h0m0s"
    for name in ("serf_lan_allowed_cidrs", "serf_wan_allowed_cidrs"):
        bad = [text for text in raw.get(name, ()) if not is_cidr(text)]
        if bad:
            problems = multi_error([f"invalid cidr: {text}" for text in bad])
            yield f"{name}: " + problems.removesuffix("\n\n")
    for at, entry in enumerate(raw.get("config_entries", {}).get("bootstrap", ())):
        kind = _get_ignoring_case(entry, "kind")
        if kind not in KIND_NAMES:
            yield f"config_entries.bootstrap[{at}]: {invalid_kind_error(kind)}"


def _segments(fields: Fields) -> Iterator[str]:
    segments: Sequence[Segment] = fields["segments"]
    own: str = fields.get("segment", "")
    if segments and not fields["server"]:
        yield "'segments' requires 'server = true'; use 'segment' on a client agent"
    if own and fields["server"]:
        yield "'segment' is for client agents; use 'segments' on a server"
    if own and _SEGMENT.fullmatch(own) is None:
        yield f'segment {_SEGMENT_NAME_RULE}: "{own}"'
    names: set[str] = set()
    for at, segment in enumerate(segments):
        where = f"segments[{at}]"
        if _SEGMENT.fullmatch(segment.name) is None:
            yield f'{where}.name {_SEGMENT_NAME_RULE}: "{segment.name}"'
        if segment.name in names:
            yield f'{where}.name: duplicate segment name "{segment.name}"'
        names.add(segment.name)
        if not 0 < segment.port < 1 << 16:
            yield f"{where}.port must be between 1 and 65535, not {segment.port}"


def _areas(fields: Fields) -> Iterator[str]:
    areas: Sequence[DeclaredArea] = fields["areas"]
    if areas and not fields["server"]:
        yield "'areas' requires 'server = true'"
    peers: set[str] = set()
    for at, area in enumerate(areas):
        where, peer = f"areas[{at}].peer_datacenter", area.peer_datacenter
        if re.fullmatch(r"[a-z0-9_-]+", peer) is None:
            yield f'{where} must be a name of a-z, 0-9, - and _, not "{peer}"'
        elif peer == fields["datacenter"]:
            yield f'{where} must be another datacenter than "{peer}"'
        elif peer in peers:
            yield f'{where}: duplicate area with "{peer}"'
        peers.add(peer)
        # Such an entry can have credentials, so the error does not show it.
        if any(not text or {*"={ ,/"} & {*text} for text in area.retry_join):
            yield (
                f"areas[{at}].retry_join: each entry must be HOST or HOST:PORT; cloud "
                "auto-join and address templates are not supported"
            )


def _settings(fields: Fields, raw: Fields) -> Iterator[str]:
    level: str = fields["log_level"]
    if level not in LOG_LEVELS:
        yield (
            f"Invalid log level: {level}. "
            f"Valid log levels are: [{' '.join(LOG_LEVELS)}]"
        )
    for at, words in enumerate(raw.get("remote_exec_commands", ())):
        if not words or not words[0]:
            yield f'remote_exec_commands[{at}] must name a program, as in ["uptime"]'
    if raw.get("check_output_max_size", 1) < 1:
        yield (
            "check_output_max_size must be positive, to discard check output "
            "use the discard_check_output flag"
        )
    if (names := fields["acl_advice"].max_names) < 1000:
        yield f"acl.advice.max_names cannot be {names}. Must be at least 1000"
    if fields["acl_advice_shadow"] and not fields["acl_advice"].enabled:
        yield "acl.advice.shadow requires acl.advice.enabled = true"
    dns: Mapping[str, Any] = raw.get("dns_config", {})
    for name in ("udp_answer_limit", "a_record_limit"):
        if dns.get(name, 0) < 0:
            yield (
                f"dns_config.{name} cannot be {dns[name]}. "
                "Must be greater than or equal to zero"
            )
    yield from _names(fields)
    words = ("service", "connect", "node", "query", "addr", fields["datacenter"])
    if str(raw.get("alt_domain", "")).strip(".").split(".")[0] in words:
        yield f"alt_domain cannot start with {{{','.join(words)}}}"
    ui: Mapping[str, Any] = raw.get("ui_config", {})
    if (raw.get("ui") or ui.get("enabled")) and (raw.get("ui_dir") or ui.get("dir")):
        yield _BOTH_UIS
    path = str(ui.get("content_path") or raw.get("ui_content_path") or "")
    if path and _UI_PATH.fullmatch(path) is None:
        yield (
            "ui-content-path can only contain alphanumeric, -, _, or /. "
            f'received: "/{path.strip("/")}/"'
        )
    if _API_PATH.fullmatch(path.strip("/")) is not None:
        yield (
            f"ui-content-path cannot have 'v[0-9]'. received: \"/{path.strip('/')}/\""
        )
    trailing = fields["autopilot"].max_trailing_logs
    if trailing < 0:
        yield (
            f"autopilot.max_trailing_logs cannot be {trailing}. "
            "Must be greater than or equal to zero"
        )
    rate = raw.get("cache", {}).get("entry_fetch_rate")
    if rate is not None and rate <= 0:
        yield f"cache.entry_fetch_rate must be strictly positive, was: {rate:g}"
    burst = raw.get("cache", {}).get("entry_fetch_max_burst")
    if burst is not None and burst <= 0:
        yield f"cache.entry_fetch_max_burst must be strictly positive, was: {burst}"
    if fields["limits"].peering_import_bytes <= 0:
        yield "limits.peering_import_bytes must be strictly positive"
    mode: str = fields["limits"].request_limits_mode
    if mode not in ("disabled", "permissive", "enforcing"):
        yield (
            "limits.request_limits.mode must be one of [disabled, permissive, "
            f'enforcing], got "{mode}"'
        )


def _names(fields: Fields) -> Iterator[str]:
    """Yield an error for each invalid DNS domain or recursor address."""
    for key in ("domain", "alt_domain"):
        domain = str(fields.get(key) or "").rstrip(".")
        if domain and _DOMAIN.fullmatch(domain) is None:
            yield f'{key}: "{domain}" is not a valid domain name{_idna_hint(domain)}'
    for server in fields.get("recursors", ()):
        if not _is_host(split_host_port(server, 53)[0]):
            yield f'recursors: "{server}" must be ADDRESS or ADDRESS:PORT'


def _is_host(text: str) -> bool:
    return is_ip(text) or re.fullmatch("[0-9A-Za-z._-]+", text) is not None


def _idna_hint(domain: str) -> str:
    """Return a hint with the domain's IDNA encoding, or "" if it has none."""
    try:
        return f'; its IDNA encoding is "{domain.encode("idna").decode()}"'
    except UnicodeError:
        return ""


def _auto_config(raw: Fields, *, server: bool) -> Iterator[str]:
    settings: Mapping[str, Any] = raw.get("auto_config", {})
    if settings.get("authorization", {}).get("enabled") and not server:
        yield (
            "auto_config.authorization.enabled cannot be set to true for client agents"
        )
    if not settings.get("enabled"):
        return
    if server:
        yield "auto_config.enabled cannot be set to true for server agents."
    if raw.get("auto_encrypt", {}).get("tls"):
        yield "both auto_encrypt.tls and auto_config.enabled cannot be set to true."
    if not tls_settings(raw, "internal_rpc").verify_outgoing:
        yield (
            "auto_config.enabled cannot be set without configuring TLS for server "
            "communications"
        )
    if not (
        settings.get("intro_token")
        or settings.get("intro_token_file")
        or os.environ.get("CONSUL_INTRO_TOKEN")
    ):
        yield (
            "One of auto_config.intro_token, auto_config.intro_token_file or the "
            "CONSUL_INTRO_TOKEN environment variable must be set to enable auto_config"
        )
    if not settings.get("server_addresses"):
        yield "auto_config.enabled is set without providing a list of addresses"


def _connect(fields: Fields, raw: Fields) -> Iterator[str]:
    server: bool = fields["server"]
    signing: Mapping[str, Any] = raw.get("auto_encrypt", {})
    if signing.get("tls") and server:
        yield "auto_encrypt.tls can only be used on a client."
    if signing.get("allow_tls") and not server:
        yield "auto_encrypt.allow_tls can only be used on a server."
    yield from _auto_config(raw, server=server)
    connect: Mapping[str, Any] = raw.get("connect", {})
    provider = connect.get("ca_provider", "consul")
    if provider not in CA_PROVIDERS:
        yield f"{provider} is not a valid CA provider"
    if raw.get("primary_gateways"):
        if not server:
            yield "'primary_gateways' requires 'server = true'"
        if fields["primary_datacenter"] == fields["datacenter"]:
            yield (
                "'primary_gateways' should only be configured in a secondary datacenter"
            )
    if not connect.get("enable_mesh_gateway_wan_federation"):
        return
    prefix = "'connect.enable_mesh_gateway_wan_federation = true'"
    if not fields["connect_enabled"]:
        yield (
            "'connect.enable_mesh_gateway_wan_federation=true' requires "
            "'connect.enabled=true'"
        )
    if not server:
        yield f"{prefix} requires 'server = true'"
    if "/" in fields["node_name"]:
        yield f"{prefix} requires that 'node_name' not contain '/' characters"
    elif not re.fullmatch(r"[\w-]{1,63}", fields["node_name"], re.ASCII):
        yield (
            f"{prefix} requires a 'node_name' of at most 63 letters, digits, '-' and "
            "'_', because gateways route by it"
        )
    if fields["ports"].serf_wan <= 0:
        yield f"{prefix} requires 'ports.serf_wan'"
    for name in ("start_join_wan", "retry_join_wan"):
        if raw.get(name):
            yield f"'{name}' is incompatible with {prefix}"


def _key(key: str) -> Iterator[str]:
    if not key:
        return
    try:
        decode(key)
    except ValueError as error:
        yield f"encrypt has invalid key: {error}"


def is_cidr(text: str) -> bool:
    """Return whether ``text`` is a CIDR block, such as ``10.0.0.0/8``."""
    try:
        ipaddress.ip_network(text, strict=False)
    except ValueError:
        return False
    return "/" in text


def _nanoseconds(text: str) -> int:
    try:
        return parse_duration(text)
    except DurationError as error:
        raise ConfigError(
            "1 error occurred:\n\t* server_rejoin_age_max: invalid duration: "
            f'"{text}": {error}'
        ) from None


def _get_ignoring_case(entry: Any, name: str) -> str:
    if isinstance(entry, dict):
        for key, value in entry.items():  # pyright: ignore[reportUnknownVariableType]
            if str(key).lower() == name:  # pyright: ignore[reportUnknownArgumentType]
                return str(value)  # pyright: ignore[reportUnknownArgumentType]
    return ""


def _ports(fields: Fields) -> Iterator[str]:
    ports: Ports = fields["ports"]
    if ports.serf_lan <= 0:
        yield "ports.serf_lan must be greater than zero"
    for name in ("proxy", "sidecar", "expose"):
        low = getattr(ports, f"{name}_min_port")
        high = getattr(ports, f"{name}_max_port")
        if (low, high) != (-1, -1) and low >= high:
            yield (
                f"{name}_min_port must be less than {name}_max_port. "
                "To disable, set both to zero."
            )
    server = bool(fields.get("server"))
    bind = (fields["bind_addr"],)
    wanted = [
        ("DNS", fields["dns_addrs"], ports.dns),
        ("HTTP", fields["http_addrs"], ports.http),
        ("HTTPS", fields["https_addrs"], ports.https),
        ("RPC Advertise", bind, ports.server if server else -1),
        ("Serf Advertise LAN", bind, ports.serf_lan),
        ("Serf Advertise WAN", bind, ports.serf_wan if server else -1),
    ]
    segments: Sequence[Segment] = fields["segments"]
    wanted += [
        (f'Segment "{segment.name}"', (segment.bind,), segment.port)
        for segment in segments
    ]
    seen: dict[tuple[str, int], str] = {}
    for name, addresses, port in wanted:
        for address in addresses:
            if port <= 0 or address.startswith("unix://"):
                continue
            other = seen.setdefault((address, port), name)
            if other != name:
                yield f"{name} address {address}:{port} already configured for {other}"


def warnings(fields: Fields, raw: Fields, expect: int) -> Iterator[str]:
    """Yield warnings about risky or deprecated settings that do not prevent startup.

    ``fields`` holds the values for the ``AgentConfig`` that is being built, and ``raw``
    holds the merged settings from flags and files. ``expect`` is the
    ``bootstrap_expect`` setting.
    """
    if fields.get("bootstrap") and not fields["dev_mode"]:
        yield "bootstrap = true: do not enable unless necessary"
    for name in ("reconnect_timeout", "reconnect_timeout_wan"):
        # Consul documents this minimum, but starts with less (observed).
        if name in fields and fields[name] < RECONNECT_MIN:
            yield (
                f"{name} is below 8h: members that are cut off for longer do not "
                "reconnect automatically"
            )
    if expect > 1:
        yield f"bootstrap_expect > 0: expecting {expect} servers"
    if expect == 2:
        yield (
            "bootstrap_expect = 2: A cluster with 2 servers will provide no "
            "failure tolerance. See https://www.consul.io/docs/internals/"
            "consensus.html#deployment-table"
        )
    elif expect > 2 and expect % 2 == 0:
        yield (
            "bootstrap_expect is even number: A cluster with an even number of "
            "servers does not achieve optimum fault tolerance. See "
            "https://www.consul.io/docs/internals/consensus.html#deployment-table"
        )
    if raw.get("primary_gateways") and not fields["wan_through_gateways"]:
        yield (
            "primary_gateways has no effect without "
            "connect.enable_mesh_gateway_wan_federation"
        )
    for text in alternative_names(raw)[1]:
        if not is_ip(text):
            yield f"ip_san or ip_sans: {text!r} is not an IP address, and is skipped"
    name: str = fields["node_name"]
    if problem := dns_name_error(name):
        yield f'Node name "{name}" will not be discoverable via DNS {problem}'
    if "acl_datacenter" in raw:
        yield (
            "The 'acl_datacenter' field is deprecated. Use the 'primary_datacenter' "
            "field instead."
        )
    for suffix in ("", "_wan"):
        if raw.get(f"start_join{suffix}"):
            yield (
                f"The 'start_join{suffix}' field is deprecated. Use the "
                f"'retry_join{suffix}' field instead."
            )
    if "acl_enforce_version_8" in raw:
        yield 'config key "acl_enforce_version_8" is deprecated and should be removed'
    if raw.get("read_replica") and not fields["server"]:
        yield "read_replica has no effect without 'server = true'"
    elif raw.get("read_replica") and fields.get("bootstrap"):
        yield (
            "read_replica: a server that bootstraps a cluster votes until another "
            "server can replace it"
        )
    http: Mapping[str, Any] = raw.get("http_config", {})
    if (
        fields.get("enable_script_checks")
        and not fields["acl_enabled"]
        and not http.get("allow_write_http_from")
    ):
        yield (
            "using enable-script-checks without ACLs and without "
            "allow_write_http_from is DANGEROUS, use enable-local-script-checks "
            "instead, see https://www.hashicorp.com/blog/protecting-consul-from-rce-"
            "risk-in-specific-configurations/"
        )
