"""Find the data that Consul would lose or change if it got a server's Raft data.

Consul loads a snapshot as it is, but it applies the later entries by its own rules.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from pyconsul.cli.commands.migrate.comparison import differences_of, hash_records
from pyconsul.cli.commands.migrate.finding import listed
from pyconsul.cli.commands.migrate.rollback import rollback_limits
from pyconsul.cli.commands.migrate.routes import unbound_by_consul
from pyconsul.cli.commands.migrate.stopped_server import StoppedServer, commands_in
from pyconsul.endpoints.leader import intention_format
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults
from pyconsul.state import commands, consul_commands
from pyconsul.state.consul_limits import check_nested_headers
from pyconsul.state.features import Feature, all_features, restored, stored_features
from pyconsul.state.rules.versions import DEFAULT
from pyconsul.state.snapshot import MALFORMED_ERRORS, Snapshot
from pyconsul.state.store import StateStore
from pyconsul.state.tables.config_entries import CONFIG_ENTRY, decode_record
from pyconsul.state.tables.declared import INTENTIONS, SYSTEM_METADATA
from pyconsul.types.consul_versions import Version
from pyconsul.types.errors import CommandError
from pyconsul.types.gomsgpack import unpack

MANUAL_IPS = "manual-virtual-ips"
"""The loss that ``-ignore`` can accept. Consul has it whenever it loads a snapshot."""
_OWN_COMMANDS = {
    commands.KV_HISTORY: "a change of the KV history",
    commands.VIRTUAL_IPS: "an assignment of virtual IPs",
    commands.LOG_RULES: "a change of the log rules",
}
_REPLAY_REMEDY = (
    "Start the pyconsul servers, wait for a leader, and stop them with SIGTERM. The "
    "hand-back then puts these writes into a snapshot"
)


def find_losses(
    server: StoppedServer,
    state: StateStore,
    committed: Snapshot,
    version: Version,
    ignored: Collection[str] = (),
) -> list[str]:
    """Describe each loss. ``state`` has the committed state, and gets the rest."""
    datacenter = _datacenter(state, server.node_id)
    # Consul can exit at a config entry that it lacks, even if that is deleted later.
    misread = [
        f.loss for f in _lacking(stored_features(state), version) if f.replicated
    ]
    has_own_rules = False
    for index, command in commands_in(server.later_entries(), state):
        is_by_consul = is_applied_as_by_consul(state, index, command)
        has_own_rules |= not is_by_consul
        try:
            if problem := _problem(state, command, is_by_consul, datacenter, version):
                misread.append(problem)
            state.apply(index, command)
        except (CommandError, *MALFORMED_ERRORS):
            misread.append(f"the unreadable log entry {index}")
    if losses := [*state_losses(state, datacenter, version, ignored)]:
        return losses
    if has_own_rules and not misread:
        misread += _changed_by_consul(server, state, committed)
    if misread:
        text = f"Consul would misread the latest writes: {listed([*{*misread}], 20)}"
        return [f"{text}. {_REPLAY_REMEDY}"]
    return []


def is_applied_as_by_consul(state: StateStore, index: int, command: bytes) -> bool:
    """Return whether a command has the same effect in both programs by design."""
    kind = command[0] & ~commands.IGNORE_UNKNOWN if command else 0
    is_from_consul = consul_commands.IS_FROM_CONSUL.get(kind)
    if is_from_consul is None or not command:
        return True
    if kind == CONFIG_ENTRY and consul_commands.is_consul_entry(command):
        return index >= state.consul_entries_since
    is_marked = command[0] != kind
    return index >= state.consul_rules_since and (is_marked or is_from_consul(command))


def _datacenter(state: StateStore, node_id: str) -> str:
    nodes = (row.record for row in state.nodes().value)
    return next((node.datacenter for node in nodes if node.id == node_id), "")


def _lacking(features: Iterable[Feature], version: Version) -> list[Feature]:
    return [f for f in features if f.consul_since is None or f.consul_since > version]


def state_losses(
    state: StateStore, datacenter: str, version: Version, ignored: Collection[str] = ()
) -> Iterator[str]:
    """Describe what Consul would lose if it loaded a snapshot of ``state``."""
    rollback = rollback_limits(state.snapshot().chunks, datacenter)
    for loss in rollback.losses:
        yield f"Consul would lose {loss}{_examples(state, loss)}. Remove that data"
    if rollback.version > version:
        needed = ".".join(map(str, rollback.version))
        yield (
            f"Only Consul {needed} or later keeps {listed(rollback.needed_by)}. If you "
            f"will run that version, pass -consul-version={needed}"
        ) + (f". {rollback.remedy}" if rollback.remedy else "")
    for record in rollback.unacceptable:
        yield f"Consul cannot use the {record}"
    for (kind, name), reason in unbound_by_consul(state, datacenter).items():
        yield f'Consul cannot use the {kind} "{name}": {reason}'
    addresses = state.virtual_ips.by_key.values()
    if rollback.loses_virtual_ips and (names := [one.name for one in addresses]):
        yield (
            f"Consul would change the virtual IPs of {listed(names)}. Roll back server "
            "by server, which keeps them"
        )
    manual = [one.name for one in addresses if one.manual]
    if manual and MANUAL_IPS not in ignored:
        yield (
            f"Consul would lose the manual virtual IPs of {listed(manual)}. Remove "
            f"them or pass -ignore={MANUAL_IPS}, and set them again in Consul"
        )
    if state.rules.version < DEFAULT.version:
        yield "Consul would merge the IDs that differ only by case. Rename one of each"


def _examples(state: StateStore, loss: str) -> str:
    """Name the keys with a TTL, which an operator cannot list with one command."""
    keys = state.expiring_keys.first_keys("", 20) if "the TTLs" in loss else []
    return f", such as {listed(keys)}" if keys else ""


def _problem(
    state: StateStore,
    command: bytes,
    is_by_consul: bool,
    datacenter: str,
    version: Version,
) -> str:
    """Name a command that Consul would skip or reject, or at which it would exit."""
    kind = command[0] & ~commands.IGNORE_UNKNOWN
    if kind == INTENTIONS.number:
        is_skipped = state.table(SYSTEM_METADATA).find(intention_format.KEY) is None
        is_change = as_map(unpack(command[1:])).get("Mutation") is not None
        return "a change of an intention" if is_skipped and is_change else ""
    if kind != CONFIG_ENTRY or consul_commands.is_consul_entry(command):
        return _OWN_COMMANDS.get(kind, "")
    request = decode_record(unpack(command[1:]), restrict=False)
    entry, is_deletion = request.entry, request.op.startswith("delete")
    name = f"{entry.kind} entry {entry.name}"
    for feature in _lacking(all_features(), version):
        is_used = feature.is_used_by.get("ConfigEntry.Apply")
        if is_used is not None and is_used(request):
            return name
    if is_by_consul:
        return ""
    if entry.kind == ProxyDefaults.KIND and not is_deletion:
        return name  # The command lacks the field from which Consul reads the protocol.
    try:
        state.entries_in_consul(datacenter).check_change(entry, gone=is_deletion)
        if not is_deletion:
            check_nested_headers(state, entry)
    except CommandError:
        return name
    return ""


def _changed_by_consul(
    server: StoppedServer, state: StateStore, committed: Snapshot
) -> list[str]:
    """Apply the later entries by Consul's rules, and name the records that differ."""
    with restored(committed.chunks()) as consul:
        for index, command in commands_in(server.later_entries(), consul):
            consul.apply(index, consul_commands.marked(command))
        both = [hash_records(0, one.snapshot().chunks()) for one in (state, consul)]
    return [f"{item.kind} {item.name}" for item in differences_of(both)]
