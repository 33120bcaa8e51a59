"""The replicator's settings. Flags override the environment, which overrides files."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from pyconsul_client.advice import TOOL_SETTINGS, block_settings
from pyconsul_client.commandline import BOOL, KEY, Flag
from pyconsul_client.errors import FlagError, SettingsError
from pyconsul_client.options import Options
from pyconsul_replicate.model import compile_patterns
from pyconsul_support.secrecy import Secrecy
from pyconsul_support.settings import schema
from pyconsul_support.settings.meanings import NO_LIMIT, UNSET
from pyconsul_support.settings.schema import (
    Block,
    boolean,
    duration,
    field,
    many,
    maybe,
    maybe_nested,
    nested,
    number,
    one_of,
    text,
)
from pyconsul_toolkit import common, precedence
from pyconsul_toolkit.commandline import STATUS_FORMAT, setting_flags
from pyconsul_toolkit.vault_settings import VaultKeys, VaultSettings, vault_settings

from .content import Content
from .election import Election, default_key
from .model import (
    LOCK_POLICIES,
    PrefixMapping,
    Rules,
    key_path,
    make_pair,
    overlap,
    parse_pair,
)
from .report import JobSettings
from .twoway.merge import POLICIES

if TYPE_CHECKING:
    from pyconsul_support.settings.schema import Values
    from pyconsul_toolkit.commandline import ToolArguments

DEFAULT_STATUS_DIR = "service/consul-replicate/statuses"
GROUP = "Replication Options"
SAFETY = "Safety Options"


class SideBlock(Block):
    """The agent connection keys that ``source`` and ``destination`` blocks share."""

    address = field(text, "", flag="", secrecy=Secrecy.URL)
    token = field(text, "", secrecy=Secrecy.SECRET)
    token_file = field(text, "")
    login = maybe_nested(common.Login, flag="")
    vault_path = field(text, "", flag="")
    auth = maybe_nested(common.Auth, flag="")
    ssl = nested(common.Tls, flag="")


class SourceBlock(SideBlock):
    """The ``source`` block, which configures the agent that keys are read from."""

    address = field(
        text,
        "",
        "Address of an agent in the source cluster. Use it if the destination's "
        "agent cannot reach the source datacenter.",
        flag="source-addr",
        secrecy=Secrecy.URL,
    )
    token = field(text, "", "ACL token of the source.", secrecy=Secrecy.SECRET)
    token_file = field(
        text, "", "File that contains the source's ACL token.", offers="files"
    )


class DestinationBlock(SideBlock):
    """A ``destination`` block, which configures an agent that keys are written to."""

    datacenter = field(text, "")


class ExcludeBlock(Block):
    """An ``exclude`` block: a prefix of source keys that are not replicated."""

    source = field(text, "")


class ExcludeMatchBlock(Block):
    """An ``exclude_matches`` block: a pattern of source keys to skip."""

    pattern = field(text, "")


class LeaderBlock(Block):
    """The ``leader`` block, which configures leader election among replicators."""

    enabled = maybe(
        boolean,
        "Elect a leader among the instances with the same prefixes, and replicate "
        "only as the leader.",
        flag="leader",
    )
    key = field(
        text, "", "Lock key for the leader election; implies -leader. The default is "
"derived from the prefixes.", offers="keys")  # fmt: skip
    ttl = field(duration, "10s", "TTL of the leader's session.")


class PrefixBlock(Block):
    """A ``prefix`` block, which names a KV prefix to replicate.

    If ``key`` is true, the block names a single key instead.
    """

    source = field(text, "")
    datacenter = maybe(text)
    destination = field(text, "")
    key = field(boolean, False)


class RewriteBlock(Block):
    """A ``rewrite`` block: a regex replacement that is applied to values."""

    match = field(text, "")
    replace = field(text, "")


class Keys(VaultKeys, group=GROUP):
    """The top-level keys of the replicator's configuration file."""

    vault = nested(VaultSettings, flag="")  # Only ``vault_path`` uses it.
    allow_loop = field(
        boolean,
        False,
        "Replicate even if the source is itself replicated from the destination. The "
        "check reads the source's status keys at startup, after the first pass and "
        "during every full comparison.",
        group=SAFETY,
    )
    allow_mass_delete = field(
        boolean,
        False,
        "Turn off delete protection. By default, the tool blocks deletes if the "
        "source was emptied, restored or replaced, or if the number of deletes "
        "exceeds -max-deletes. To release one block, use accept-deletes instead.",
        group=SAFETY,
    )
    conflict = maybe(
        one_of(*POLICIES),
        "Replicate in both directions with this conflict policy. If a key changed on "
        "both sides, 'source' or 'destination' keeps that side's version, 'last' "
        "keeps the later edit, and 'refuse' changes neither side.",
    )
    delete = field(boolean, True, flag="")
    delete_after = field(
        duration,
        "0s",
        "How long a key must be missing from the source before it is deleted. A "
        "restart resets the timer.",
        group=SAFETY,
    )
    destination = many(DestinationBlock)
    dry_run = field(
        boolean, False,
        "Print the changes without applying them; exit status 2 if there are any.",
    )  # fmt: skip
    exclude = many(ExcludeBlock)
    exclude_matches = many(ExcludeMatchBlock)
    filter = field(
        text,
        "",
        "Replicate only the keys that match this filter expression. The expression "
        "can test Key, Value and Flags.",
    )
    leader = maybe_nested(LeaderBlock)
    locks = field(
        one_of(*LOCK_POLICIES),
        "skip",
        "How to treat lock and semaphore keys: skip, warn (copy with a warning) or "
        "copy.",
        group=SAFETY,
    )
    max_deletes = maybe(
        number,
        "Maximum number of deletes per pass and per minute. The default is 100 or a "
        "tenth of the destination's keys, whichever is larger.",
        group=SAFETY,
    )
    max_stale = field(
        duration,
        "0s",
        "Maximum staleness of a response. Use 0 to always read from the leader.",
    )
    once = field(boolean, False, "Replicate all prefixes once and exit.")
    origin = field(
        boolean, False,
        "Tag replicated keys with their source datacenter in the high bits of their "
        "flags. A tagged key is never replicated again, which prevents loops. "
        "Untagged keys in the destination are never changed.",
    )  # fmt: skip
    prefix = many(PrefixBlock)
    push = field(
        boolean, False,
        "Read from the agent at -consul-addr and write to the agents at -dest-addr.",
    )  # fmt: skip
    reconcile_interval = field(
        duration,
        "60s",
        "Time between full comparisons. Use 0 to disable them.",
        zero=NO_LIMIT,
    )
    rewrite = many(RewriteBlock)
    source = maybe_nested(SourceBlock)
    status_addr = field(
        text, "", "HOST:PORT or unix:PATH for /metrics, /status and /health."
    )
    status_dir = field(
        text,
        DEFAULT_STATUS_DIR,
        "KV prefix of the keys in which the tool records its replication status.",
        offers="keys",
        zero=UNSET,
    )
    verify = field(
        boolean, False,
        "Compare the source and the destination with consistent reads, and exit. The "
        "exit status is 2 if they differ or ACLs hide keys. "
        "With -once, replicate before comparing.",
    )  # fmt: skip


KEYS = Keys.keys
_SOURCE = block_settings("source", "-source-addr")
_DESTINATION = block_settings("destination", "-dest-addr")
_LOGINS = {"login", "vault_path"}
_LISTS = {
    "exclude": ("exclude", "source"),
    "exclude-match": ("exclude_matches", "pattern"),
    "dest-addr": ("destination", "address"),
}
"""Maps repeatable flags to the block and key that each value sets."""
FLAGS = [
    *setting_flags(KEYS, {"source-ca-cert": "source.ssl.ca_cert"}),
    STATUS_FORMAT,
    Flag(
        "prefix",
        "Prefix or key to replicate, as SRC@DC[:DST] or key:KEY@DC[:DST].",
        KEY,
        multiple=True,
        group=GROUP,
    ),
    Flag(
        "exclude",
        "Skip the source keys that start with this string.",
        KEY,
        multiple=True,
        group=GROUP,
    ),
    Flag(
        "exclude-match",
        "Skip the source keys that match this glob pattern, or a regular expression "
        "written as re:REGEX.",
        multiple=True,
        group=GROUP,
    ),
    Flag(
        "dest-addr", "Agent to write to; may be repeated.", multiple=True, group=GROUP
    ),
    Flag("no-delete", "Never delete anything.", BOOL, group=SAFETY),
    Flag(
        "yes",
        "With accept-deletes, delete the keys without asking.",
        BOOL,
        group=SAFETY,
    ),
]


class Side(msgspec.Struct, frozen=True):
    """The agent and datacenter of a replication source or destination."""

    options: Options
    datacenter: str = ""
    settings: Mapping[str, str] = msgspec.field(default_factory=lambda: TOOL_SETTINGS)
    """The flag or key of each connection option, for use in error messages."""


class Config(Keys):
    """The validated settings: the keys, and what ``load`` derives from them."""

    values: Values
    pairs: list[PrefixMapping]
    rules: Rules
    source_side: Side | None = None
    destinations: list[Side]
    job: JobSettings
    election: Election | None


def load(call: ToolArguments, environ: Mapping[str, str]) -> Config:
    """Load the settings from files, the environment and the command line.

    Raises FlagError, SettingsError or OptionsError if they are invalid.
    """
    values = common.load(call.many("config"), environ, _flag_values(call), KEYS)
    for layer in (values.get("source", {}), *values.get("destination", [])):
        tls = layer.get("ssl")
        if tls == {} or common.Tls(tls).given:
            layer["ssl"].setdefault("enabled", True)
    config = Config(values)
    config.vault = vault_settings(values, environ)
    addressed = bool(config.source and config.source.address)
    if config.push:
        _check_push(values, addressed)
        addressed = True
    pairs = [_file_pair(block, addressed) for block in config.prefix]
    pairs += [_flag_pair(word, addressed) for word in call.many("prefix")]
    _check_overlaps(pairs)
    election = _election(config, pairs)
    rules = Rules(
        excludes=tuple(filter(None, (key_path(r.source) for r in config.exclude))),
        patterns=tuple(
            key_path(rule.pattern, is_pattern=True) for rule in config.exclude_matches
        ),
        status_dir=config.status_dir,
        max_deletes=config.max_deletes,
        allow_mass_delete=config.allow_mass_delete,
        delete=config.delete,
        election_key=election.key if election else "",
        locks=config.locks,
        select=config.filter,
        rewrites=tuple((rule.match, rule.replace) for rule in config.rewrite),
        delete_after=config.delete_after,
        origin=config.origin,
    )
    _check_directions(config, pairs, rules)
    try:
        compile_patterns(rules.patterns)
    except ValueError as error:
        raise SettingsError(f"exclude_matches: {error}") from error
    try:
        Content(rules)
    except ValueError as error:
        raise SettingsError(f"filter, rewrite: {error}") from error
    if addressed:
        block = "consul" if config.push else "source"
        config.source_side = _side(values.get(block, {}), _SOURCE, block)
    compare_only = config.dry_run or (config.verify and not config.once)
    config.once = config.once or compare_only
    if compare_only:
        config.pid_file = ""  # It belongs to the daemon with the same configuration.
    if config.once and rules.delete_after and not compare_only:
        raise SettingsError("delete_after: cannot be used with -once")
    config.values, config.pairs, config.rules = values, pairs, rules
    config.destinations = _destinations(values, environ, push=config.push)
    config.election = None if compare_only else election
    config.job = JobSettings(
        status_dir=config.status_dir,
        dry_run=config.dry_run,
        verify=config.verify,
        compare_only=compare_only,
        allow_loop=config.allow_loop,
        addressed=addressed,
        reconcile_s=config.reconcile_interval,
        block_s=max(1, int(config.block_query_wait)),
        has_default_intervals=config.given.isdisjoint(
            ("reconcile_interval", "block_query_wait")
        ),
        settle=(0.0, 0.0) if config.once else config.wait,
    )
    return config


def _flag_values(call: ToolArguments) -> Values:
    values = call.settings()
    for name, (path, key) in _LISTS.items():
        if name in call.given:
            values[path] = [{key: word} for word in call.many(name)]
    if destinations := values.pop("destination", None):
        values["destination"] = [block for block in destinations if block["address"]]
    if "no-delete" in call.given:
        values["delete"] = not call.switch("no-delete")
    return values


def _flag_pair(word: str, addressed: bool) -> PrefixMapping:
    try:
        pair = parse_pair(word)
    except ValueError as error:
        raise FlagError(f'invalid value "{word}" for flag -prefix: {error}') from error
    if not pair.datacenter and not addressed:
        raise FlagError(f'invalid value "{word}" for flag -prefix: missing datacenter')
    return pair


def _file_pair(block: PrefixBlock, addressed: bool) -> PrefixMapping:
    datacenter = block.datacenter
    try:
        # ``source`` can use the flag's ``SRC@DC[:DST]`` syntax.
        if "@" in block.source and datacenter is None:
            pair = parse_pair(block.source)
        else:
            pair = make_pair(
                block.source, block.destination, datacenter or "", only_key=block.key
            )
    except ValueError as error:
        raise SettingsError(f"prefix: {error}") from error
    if not pair.datacenter and not addressed:
        raise SettingsError(f'prefix "{block.source}": missing datacenter')
    return pair


def _check_overlaps(pairs: list[PrefixMapping]) -> None:
    """Raise SettingsError if the destinations of two prefixes overlap.

    The jobs of such prefixes would delete each other's keys.
    """
    for at, left in enumerate(pairs):
        for right in pairs[:at]:
            if left.only_key and right.only_key:
                clash = left.destination == right.destination
            else:
                clash = overlap(left.destination, right.destination)
            if clash:
                raise SettingsError(
                    f'prefix: the destinations "{right.destination}" and '
                    f'"{left.destination}" overlap: each would delete the other\'s keys'
                )


def _check_directions(given: Keys, pairs: list[PrefixMapping], rules: Rules) -> None:
    """Raise SettingsError if two-way replication or ``origin`` is combined with a
    setting that it does not support.

    For example, two-way replication supports only one destination, and cannot be
    combined with ``origin``.
    """
    if rules.origin and (given.conflict or rules.locks != "skip"):
        raise SettingsError('origin: not with conflict, and only with locks = "skip"')
    if not given.conflict:
        return
    if rules.select or rules.rewrites or rules.locks != "skip":
        raise SettingsError(
            'conflict: not with filter or rewrite, and only with locks = "skip"'
        )
    if len(given.destination) > 1:
        raise SettingsError(
            "conflict: two-way replication supports only one destination"
        )
    for at, left in enumerate(pairs):
        for right in pairs[:at]:
            if overlap(left.source, right.source):
                raise SettingsError(
                    f'conflict: the sources "{right.source}" and "{left.source}" '
                    "overlap, and two-way replication writes to both"
                )


def _check_push(values: Values, addressed: bool) -> None:
    blocks = values.get("destination", [])
    if addressed:
        raise SettingsError("push: the source is the agent of consul {}, not source {}")
    if not blocks or not all(b.get("address") or b.get("datacenter") for b in blocks):
        raise SettingsError("push: each destination needs an address or a datacenter")


def _election(given: Keys, pairs: list[PrefixMapping]) -> Election | None:
    """Return the leader election settings, or ``None`` if election is disabled."""
    leader = given.leader
    if leader is None or leader.enabled is False:
        return None
    if not 10 <= leader.ttl <= 86400:
        raise SettingsError("leader.ttl: 10s to 24h")
    retries = given.consul.retry.max_retries(once=given.once)
    key = key_path(leader.key) or default_key(pairs)
    return Election(key=key, ttl=leader.ttl, retries=retries)


def _destinations(
    values: common.LoadedValues, environ: Mapping[str, str], *, push: bool
) -> list[Side]:
    blocks = values.get("destination", [])
    if not blocks:
        return [Side(common.connection(values))]
    sides: list[Side] = []
    consul = values.get("consul", {})
    for block in blocks:
        where = {key: value for key, value in block.items() if key != "datacenter"}
        where = schema.without_unset(where, common.Consul.keys)
        if "address" not in where or (len(blocks) == 1 and not push):
            # Inherit the ``consul`` settings for the same agent or a sole destination.
            own = {"consul": where}
            kept = precedence.without_overridden({"consul": consul}, own)
            inherited = kept.get("consul", {})
            if block not in values.flags.get("destination", ()):
                values.warnings += tuple(
                    common.override_warning(key.replace("consul", "destination"), name)
                    for name, key in common.overriding_keys(environ, own).items()
                    if name not in values.overridden
                )
            if where.keys() & {"token", "token_file", *_LOGINS}:
                inherited = {k: v for k, v in inherited.items() if k not in _LOGINS}
            where = schema.merge(inherited, where, common.Consul.keys)
        names = _DESTINATION if "address" in block else TOOL_SETTINGS
        login_block = "destination" if block.keys() & _LOGINS else "consul"
        sides.append(_side(where, names, login_block, block.get("datacenter", "")))
    return sides


def _side(
    consul: Values, names: Mapping[str, str], login_block: str, datacenter: str = ""
) -> Side:
    options = common.connection({"consul": consul}, names, login_block)
    return Side(options, datacenter, names)
