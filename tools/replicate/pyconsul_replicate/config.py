"""Settings of the replicator: flags over environment over files."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from pyconsul_client.commandline import BOOL, KEY, Flag
from pyconsul_client.errors import FlagError, SettingsError
from pyconsul_client.options import Options
from pyconsul_client.tool import common, schema
from pyconsul_client.tool.commandline import STATUS_FORMAT, setting_flags
from pyconsul_client.tool.schema import (
    Block,
    boolean,
    duration,
    field,
    many,
    maybe,
    maybe_one,
    number,
    one,
    one_of,
    text,
)

from .content import Content
from .election import Election, default_key
from .model import LOCK_POLICIES, Pair, Rules, make_pair, overlap, parse_pair
from .report import Settings
from .twoway.merge import POLICIES

if TYPE_CHECKING:
    from pyconsul_client.tool.commandline import Call
    from pyconsul_client.tool.schema import Values

DEFAULT_STATUS_DIR = "service/consul-replicate/statuses"
ATTEMPTS = 12
"""Tries of a run that ends, as everywhere."""
GROUP = "Replication Options"
SAFETY = "Safety Options"


class SideBlock(Block):
    """``source``, and the base of ``destination``: an agent."""

    address = field(text, "", flag="")
    token = field(text, "")
    token_file = field(text, "")
    auth = maybe_one(common.Auth, flag="")
    ssl = one(common.Tls, flag="")


class SourceBlock(SideBlock):
    """``source``: the agent to read from."""

    address = field(
        text, "", "Agent to read from, where it is not reached through the "
        "destination's.", flag="source-addr")  # fmt: skip
    token = field(text, "", "ACL token of the source.")
    token_file = field(text, "", "File with that token.", offers="files")


class DestinationBlock(SideBlock):
    """``destination``: an agent to write to."""

    datacenter = field(text, "")


class ExcludeBlock(Block):
    """``exclude``."""

    source = field(text, "")


class ExcludeMatchBlock(Block):
    """``exclude_matches``."""

    pattern = field(text, "")


class LeaderBlock(Block):
    """``leader``: one of several instances works."""

    enabled = maybe(
        boolean,
        "Work only while leading among the instances with the same prefixes.",
        flag="leader",
    )
    key = field(
        text, "", "Key to compete for; switches -leader on. The default follows from "
        "the prefixes.", offers="keys")  # fmt: skip
    ttl = field(duration, "10s", "TTL of the leader's session.")


class PrefixBlock(Block):
    """``prefix``: a tree to copy, or with ``key`` a single key."""

    source = field(text, "")
    datacenter = maybe(text)
    destination = field(text, "")
    key = field(boolean, False)


class RewriteBlock(Block):
    """``rewrite``: what changes in values."""

    match = field(text, "")
    replace = field(text, "")


class Keys(common.Common, group=GROUP):
    """All keys of a settings file."""

    allow_loop = field(
        boolean,
        False,
        "Copy although the source is itself copied from the destination.",
        group=SAFETY,
    )
    allow_mass_delete = field(
        boolean,
        False,
        "Carry out deletes that are refused otherwise: an empty source, too many, "
        "a source whose index went back.",
        group=SAFETY,
    )
    conflict = maybe(
        one_of(*POLICIES),
        "Copy in both directions. Of a key that changed at both sides: refuse leaves "
        "both alone; the version of source, of destination, or the one seen last wins.",
    )
    delete = field(boolean, True, flag="")
    delete_after = field(
        duration,
        "0s",
        "How long a key must be gone before it is deleted.",
        group=SAFETY,
    )
    destination = many(DestinationBlock)
    dry_run = field(
        boolean, False,
        "Show what would change, change nothing. Exit status 2: something would.",
    )  # fmt: skip
    exclude = many(ExcludeBlock)
    exclude_matches = many(ExcludeMatchBlock)
    filter = field(
        text, "", "Expression over Key, Value and Flags that pairs must fulfil."
    )
    leader = maybe_one(LeaderBlock)
    locks = field(
        one_of(*LOCK_POLICIES),
        "skip",
        "Keys of locks and semaphores: skip, warn (copy, and say so) or copy.",
        group=SAFETY,
    )
    max_deletes = maybe(
        number,
        "Most deletes in one pass. The default is 100, or a tenth of the keys there.",
        group=SAFETY,
    )
    max_stale = field(
        duration, "0s", "Age of an answer that is believed; 0 asks the leader."
    )
    once = field(boolean, False, "Copy once and end; wait for all prefixes.")
    origin = field(
        boolean, False,
        "Mark copies in the high bits of their flags with the datacenter they come "
        "from; copy and change only what is each datacenter's own.",
    )  # fmt: skip
    prefix = many(PrefixBlock)
    push = field(
        boolean, False,
        "Read from the agent of -consul-addr, write to those of -dest-addr.",
    )  # fmt: skip
    reconcile_interval = field(duration, "60s", "Time between full comparisons.")
    rewrite = many(RewriteBlock)
    source = maybe_one(SourceBlock)
    status_addr = field(
        text, "", "HOST:PORT or unix:PATH for /metrics, /status and /health."
    )
    status_dir = field(
        text, DEFAULT_STATUS_DIR, "Folder of the status keys.", offers="keys"
    )
    verify = field(
        boolean, False,
        "Compare with what the leaders say and end; with -once, after the copy. "
        "Exit status 2: they differ.",
    )  # fmt: skip


KEYS = Keys.keys
_LISTS = {
    "exclude": ("exclude", "source"),
    "exclude-match": ("exclude_matches", "pattern"),
    "dest-addr": ("destination", "address"),
}
"""Flags for one key of a block each, by their names."""
FLAGS = [
    *setting_flags(KEYS, {"source-ca-cert": "source.ssl.ca_cert"}),
    STATUS_FORMAT,
    Flag(
        "prefix", "SRC@DC[:DST], or key:KEY@DC[:DST].", KEY, multiple=True, group=GROUP
    ),
    Flag(
        "exclude",
        "Text prefix of source keys to leave out.",
        KEY,
        multiple=True,
        group=GROUP,
    ),
    Flag(
        "exclude-match",
        "Glob, or re:REGEX, of source keys to leave out.",
        multiple=True,
        group=GROUP,
    ),
    Flag(
        "dest-addr", "Agent to write to; may be repeated.", multiple=True, group=GROUP
    ),
    Flag("no-delete", "Never delete anything.", BOOL, group=SAFETY),
]


class Side(msgspec.Struct, frozen=True):
    """An agent and the datacenter asked for through it."""

    options: Options
    datacenter: str = ""


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """Everything a run needs."""

    values: Values
    pairs: list[Pair]
    rules: Rules
    source: Side | None
    destinations: list[Side]
    job: Settings
    once: bool
    status_addr: str
    max_stale: float
    election: Election | None
    conflict: str
    """Who wins where both sides are written; ``""``: one direction."""

    @property
    def attempts_given(self) -> bool:
        """Whether the user limited the tries."""
        return schema.get(self.values, "consul.retry.attempts") is not None


def load(call: Call, environ: Mapping[str, str]) -> Config:
    """Return the settings; raises FlagError, SettingsError or OptionsError."""
    values = common.load(call.many("config"), environ, _given(call), KEYS)
    for layer in (values.get("source", {}), *values.get("destination", [])):
        if "ssl" in layer:
            layer["ssl"].setdefault("enabled", True)
    given = Keys(values)
    addressed = bool(given.source and given.source.address)
    if given.push:
        _check_push(values, addressed)
        addressed = True
    pairs = [_file_pair(block, addressed) for block in given.prefix]
    pairs += [_flag_pair(word, addressed) for word in call.many("prefix")]
    _check_overlaps(pairs)
    copies, dry_run, verify = given.once, given.dry_run, given.verify
    election = _election(given, pairs)
    status_dir = given.status_dir or DEFAULT_STATUS_DIR
    rules = Rules(
        excludes=tuple(one.source for one in given.exclude if one.source),
        patterns=tuple(one.pattern for one in given.exclude_matches),
        own=status_dir,
        max_deletes=given.max_deletes,
        allow_mass_delete=given.allow_mass_delete,
        delete=given.delete,
        own_key=election.key if election else "",
        locks=given.locks,
        select=given.filter,
        rewrites=tuple((one.match, one.replace) for one in given.rewrite),
        delete_after=given.delete_after,
        origin=given.origin,
    )
    _check_directions(given, pairs, rules)
    try:
        rules.matcher()
    except ValueError as error:
        raise SettingsError(f"exclude_matches: {error}") from error
    try:
        Content(rules)
    except ValueError as error:
        raise SettingsError(f"filter, rewrite: {error}") from error
    source = None
    if addressed:
        of_source = values.get("consul", {}) if given.push else values["source"]
        source = Side(_connect(of_source))
    once = copies or dry_run or verify
    looks = dry_run or (verify and not copies)
    if once and rules.delete_after and not looks:
        raise SettingsError("delete_after: a run with -once cannot wait; a daemon can")
    return Config(
        values=values,
        pairs=pairs,
        rules=rules,
        source=source,
        destinations=_destinations(values, push=given.push),
        job=Settings(
            status_dir=status_dir,
            dry_run=dry_run,
            verify=verify,
            look_only=looks,
            allow_loop=given.allow_loop,
            addressed=addressed,
            reconcile_s=given.reconcile_interval or 1e9,
            block_s=max(1, int(given.block_query_wait)),
            settle=(0.0, 0.0) if once else given.wait,
        ),
        once=once,
        status_addr=given.status_addr,
        max_stale=given.max_stale,
        election=None if looks else election,
        conflict=given.conflict or "",
    )


def _given(call: Call) -> Values:
    values = call.settings()
    for name, (path, key) in _LISTS.items():
        if name in call.given:
            values[path] = [{key: word} for word in call.many(name)]
    if "no-delete" in call.given:
        values["delete"] = not call.switch("no-delete")
    return values


def _flag_pair(word: str, addressed: bool) -> Pair:
    try:
        pair = parse_pair(word)
    except ValueError as error:
        raise FlagError(f'invalid value "{word}" for flag -prefix: {error}') from error
    if not pair.datacenter and not addressed:
        raise FlagError(f'invalid value "{word}" for flag -prefix: missing datacenter')
    return pair


def _file_pair(block: PrefixBlock, addressed: bool) -> Pair:
    datacenter = block.datacenter
    try:
        # The source may hold the short form of the flag.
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


def _check_overlaps(pairs: list[Pair]) -> None:
    """Refuse two prefixes that would delete each other's keys."""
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


def _check_directions(given: Keys, pairs: list[Pair], rules: Rules) -> None:
    """Refuse what has no meaning when keys are written at both sides."""
    if rules.origin and (given.conflict or rules.locks != "skip"):
        raise SettingsError('origin: not with conflict, and only with locks = "skip"')
    if not given.conflict:
        return
    if rules.select or rules.rewrites or rules.locks != "skip":
        raise SettingsError(
            'conflict: not with filter or rewrite, and only with locks = "skip"'
        )
    if len(given.destination) > 1:
        raise SettingsError("conflict: one destination, not several")
    for at, left in enumerate(pairs):
        for right in pairs[:at]:
            if overlap(left.source, right.source):
                raise SettingsError(
                    f'conflict: the sources "{right.source}" and "{left.source}" '
                    "overlap, and are written, too"
                )


def _check_push(values: Values, addressed: bool) -> None:
    blocks = values.get("destination", [])
    if addressed:
        raise SettingsError("push: the source is the agent of consul {}, not source {}")
    if not blocks or any(not ({"address", "datacenter"} & {*b}) for b in blocks):
        raise SettingsError("push: each destination needs an address or a datacenter")


def _election(given: Keys, pairs: list[Pair]) -> Election | None:
    """Return how a leader is chosen, ``None`` where none is."""
    leader, retry = given.leader, given.consul.retry
    if leader is None or leader.enabled is False:
        return None
    if not 10 <= leader.ttl <= 86400:
        raise SettingsError("leader.ttl: 10s to 24h")
    retries = None
    if not retry.enabled:
        retries = 0
    elif retry.attempts is not None or given.once:
        retries = (ATTEMPTS if retry.attempts is None else retry.attempts) or None
    key = leader.key or default_key(pairs)
    return Election(key=key, ttl=leader.ttl, retries=retries)


def _destinations(values: Values, *, push: bool) -> list[Side]:
    blocks = values.get("destination", [])
    if not blocks:
        return [Side(common.connection(values))]
    sides: list[Side] = []
    consul = values.get("consul", {})
    for block in blocks:
        where = {key: value for key, value in block.items() if key != "datacenter"}
        if "address" not in where or (len(blocks) == 1 and not push):
            # The same agent, or the only one: the common settings hold, too.
            where = schema.merge(consul, where, common.Consul.keys)
        sides.append(Side(_connect(where), block.get("datacenter", "")))
    return sides


def _connect(consul: Values) -> Options:
    return common.connection({"consul": consul})
