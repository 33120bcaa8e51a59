"""``pyconsul config``: write, read, list and delete config entries.

Entry files are HCL 1 or JSON, with CamelCase or snake_case keys. They are validated
before they are sent, so that errors can show the invalid key.
"""

from __future__ import annotations

import contextlib
import sys
from typing import TYPE_CHECKING, cast

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, query_of, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.input_files import read_text
from pyconsul.cli.output import line, print_json
from pyconsul.entry_kinds import KIND_NAMES
from pyconsul_client.commandline import BOOL, FILE, UINT, Flag, Flags, words

if TYPE_CHECKING:
    from pyconsul.types.config_entries import ConfigEntry
    from pyconsul.types.wire_fields import Field

_LOADING = "Failed to load data: Failed to read file: "


@command(
    "Usage: pyconsul config write [options] FILE\n\n"
    "  Writes a config entry from an HCL or JSON file. Use - for standard input.\n\n"
    "      $ pyconsul config write web-defaults.hcl",
    Flag(
        "cas",
        "Check-and-set: write only if the entry's ModifyIndex equals -modify-index.",
        BOOL,
    ),
    Flag(
        "modify-index",
        "Expected ModifyIndex for -cas. 0 means that the entry must not exist.",
        UINT,
    ),
    server=True,
    namespaced=True,
    operand=FILE,
)
def _write(flags: Flags) -> int:
    if len(flags.operands) != 1:
        raise CommandError(
            "Must provide exactly one positional argument to specify the config "
            "entry to write"
        )
    body, entry = _decoded(read_text(flags.operands[0], _LOADING))
    name = _qualified_name(entry)
    query = {"cas": str(flags.number("modify-index"))} if flags.switch("cas") else {}
    failing = f"Error writing config entry {name}"
    response = AgentClient(flags).put("/v1/config", query, body, failing=failing)
    if response.body.strip() != b"true":
        raise CommandError(f"Config entry not updated: {name}")
    line(f"Config entry written: {name}")
    _warn_of_unused_settings(entry, AgentClient(flags))
    return 0


def _warn_of_unused_settings(entry: ConfigEntry, client: AgentClient) -> None:
    from pyconsul.mesh.unused_settings import warnings

    texts = [*warnings(entry.kind, entry.fields)]
    restricting = "EnvoyExtensions", "RateLimits", "Listeners", "Rules"
    if any(map(entry.fields.get, restricting)):
        from pyconsul.mesh import guards

        kinds = [entry.kind] if entry.kind == "http-route" else guards.CONTEXT_KINDS
        # The entry is written, so a failed read is not an error.
        found = guards.unapplied(entry.kind, entry.fields)
        with contextlib.suppress(CommandError):
            entries = {
                (kind, str(other.get("Name"))): other
                for kind in kinds
                for other in client.get(f"/v1/config/{kind}", failing="").records()
            }
            entries.pop((entry.kind, entry.name), None)
            earlier = {*guards.unapplied_in(entries)}
            entries[entry.kind, entry.name] = entry.fields
            added = (one for one in guards.unapplied_in(entries) if one not in earlier)
            found = [guard for guard, _ in added]
        texts += map(str, dict.fromkeys(found))
    for text in texts:
        print(f"Warning: {text}", file=sys.stderr)


def _qualified_name(entry: ConfigEntry) -> str:
    from pyconsul.entry_kinds.registry import stored_name

    return f"{entry.kind}/{entry.name or stored_name(entry)}"


def _decoded(text: str) -> tuple[bytes, ConfigEntry]:
    """Parse an HCL or JSON config entry; return the request body and the entry."""
    import msgspec

    from pyconsul.config.hcl import parse_hcl
    from pyconsul.config.json_text import JsonTextError, loads
    from pyconsul.entry_kinds.registry import kind_named
    from pyconsul.http.bodies.decoding import DecodeError
    from pyconsul.http.routes.config_entries import decode_entry
    from pyconsul.types.errors import ConsulError

    try:
        body = text.encode()
        if text.lstrip().startswith("{"):
            # Reject trailing data here, because agents read only the first JSON value.
            loads(text)
        else:
            given = cast("dict[str, object]", parse_hcl(text, "config entry"))
            kind = kind_named(str(given.get("Kind", given.get("kind"))))
            body = msgspec.json.encode(_collapsed(kind.definitions(), given))
        return body, decode_entry(body)
    except (DecodeError, JsonTextError, ConsulError) as error:
        raise CommandError(f"Failed to decode config entry input: {error}") from None


def _collapsed(fields: tuple[Field, ...], given: dict[str, object]) -> object:
    """Remove the extra lists that the HCL 1 parser puts around objects.

    The parser wraps every object in a one-item list. This function returns a copy of
    the parsed config entry ``given`` without those lists. A field stays a list if the
    entry's schema, ``fields``, declares it as a list.
    """
    by_name = {field.name.lower(): field for field in fields}
    result: dict[str, object] = {}
    for key, value in given.items():
        field = by_name.get(key.lower().replace("_", ""))
        result[key] = _collapsed_value(field, value)
    return result


def _collapsed_value(field: Field | None, value: object) -> object:
    if field is None or field.form != "list":
        value = _unwrap(value)
    if isinstance(value, list):
        return [_collapsed_value(field, item) for item in cast("list[object]", value)]
    if not isinstance(value, dict):
        return value
    mapping = cast("dict[str, object]", value)
    within = field.of if field is not None and isinstance(field.of, tuple) else ()
    if field is None or field.form != "map":
        return _collapsed(within, mapping)
    members = {key: _unwrap(member) for key, member in mapping.items()}
    return {
        key: _collapsed(within, cast("dict[str, object]", member))
        if isinstance(member, dict)
        else member
        for key, member in members.items()
    }


def _unwrap(value: object) -> object:
    """Unwrap a list that contains exactly one object; return other values as is."""
    items = cast("list[object]", value) if isinstance(value, list) else []
    return items[0] if len(items) == 1 and isinstance(items[0], dict) else value  # pyright: ignore[reportUnknownVariableType]


_KIND_FLAGS = (
    Flag(
        "kind",
        "Kind of config entry, such as service-defaults.",
        words(*sorted(KIND_NAMES)),
    ),
)


_KIND_NAME_FLAGS = (
    *_KIND_FLAGS,
    Flag("name", "Name of the config entry."),
)


def _kind(flags: Flags) -> str:
    if not flags.text("kind"):
        raise CommandError("Must specify the -kind parameter")
    return flags.text("kind")


def _kind_name(flags: Flags) -> str:
    kind = _kind(flags)
    if not flags.text("name"):
        raise CommandError("Must specify the -name parameter")
    return f"{kind}/{flags.text('name')}"


@command(
    "Usage: pyconsul config read [options] -kind KIND -name NAME\n\n"
    "  Prints a config entry as JSON.",
    *_KIND_NAME_FLAGS,
    server=True,
    namespaced=True,
)
def _read(flags: Flags) -> int:

    name = _kind_name(flags)
    failing = f"Error reading config entry {name}"
    entry = AgentClient(flags).get(f"/v1/config/{name}", failing=failing).record()
    return print_json(entry and _without_hash(entry))


def _without_hash(entry: Record) -> Record:
    """Return a config entry as Consul's CLI prints it."""
    return {name: value for name, value in entry.items() if name != "Hash"}


@command(
    "Usage: pyconsul config list [options] -kind KIND\n\n"
    "  Prints the names of the config entries of a kind.",
    Flag("filter", "Filter expression that selects entries by their fields."),
    *_KIND_FLAGS,
    server=True,
    listing=True,
    namespaced=True,
)
def _list(flags: Flags) -> int:
    kind = _kind(flags)
    failing = f'Error listing config entries for kind "{kind}"'
    query = query_of(flags, "filter")
    path = f"/v1/config/{kind}"
    entries = AgentClient(flags).get(path, query, failing=failing).records()
    if wants_json(flags):
        return print_json([*map(_without_hash, entries)])
    for entry in entries:
        line(str(entry.get("Name") or entry["Kind"]))  # The "mesh" entry has no name.
    return 0


@command(
    "Usage: pyconsul config delete [options] -kind KIND -name NAME\n\n"
    "  Deletes a config entry. It is not an error if the entry does not exist.\n\n"
    "      $ pyconsul config delete -filename=web-defaults.hcl",
    Flag(
        "cas",
        "Check-and-set: delete only if the entry's ModifyIndex equals -modify-index.",
        BOOL,
    ),
    Flag("modify-index", "Expected ModifyIndex for -cas.", UINT),
    Flag(
        "filename",
        "File that contains the entry to delete, instead of -kind and -name.",
        FILE,
    ),
    *_KIND_NAME_FLAGS,
    server=True,
    namespaced=True,
)
def _delete(flags: Flags) -> int:
    path = flags.text("filename")
    if path and (flags.text("kind") or flags.text("name")):
        raise CommandError("Must specify either -filename or -kind and -name")
    if path:
        _, entry = _decoded(read_text(path, _LOADING))
        name = _qualified_name(entry)
    else:
        name = _kind_name(flags)
    index = flags.number("modify-index")
    if flags.switch("cas") and not index:
        raise CommandError("Must specify a -modify-index greater than 0 with -cas")
    if index and not flags.switch("cas"):
        raise CommandError("Cannot specify -modify-index without -cas")
    query = {"cas": str(index)} if index else {}
    failing = f"Error deleting config entry {name}"
    response = AgentClient(flags).delete(f"/v1/config/{name}", query, failing=failing)
    if response.body.strip() == b"false":
        raise CommandError(f"Config entry not deleted: {name}")
    line(f"Config entry deleted: {name}")
    return 0
