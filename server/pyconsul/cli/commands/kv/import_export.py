"""``pyconsul kv export`` and ``kv import``: dump and load KV trees."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from pyconsul.cli.agent_client import AgentClient, AgentResponse
from pyconsul.cli.base import command, optional_argument
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json
from pyconsul_client.commandline import KEY, Flag, Flags
from pyconsul_support.system.terminal import printable

from .get import QUERY_ERROR
from .put_delete import read_data

if TYPE_CHECKING:
    from pyconsul_client.blocking.trust import Reply, Request

_WRITE_ERROR = "Error! Failed writing data for key"


@command(
    "Usage: pyconsul kv export [options] [PREFIX]\n\n"
    "  Prints all keys under the prefix as JSON, with base64-encoded values. A key\n"
    "  with a TTL also has a ttl field. The command fails if ACLs hide all keys and\n"
    "  deny the prefix.",
    server=True,
    namespaced=True,
    operand=KEY,
)
def _export(flags: Flags) -> int:
    prefix = optional_argument(flags).removeprefix("/")
    client, path = AgentClient(flags), f"/v1/kv/{prefix}"
    response = client.get(path, {"recurse": ""}, failing=QUERY_ERROR, absent_ok=True)
    entries = response.records() if response.status == 200 else []
    if not entries:
        _require_readable(client, path, response)
    exported = [
        {
            "key": entry["Key"],
            "flags": entry["Flags"],
            "value": entry.get("Value") or "",
            **({"ttl": entry["TTL"]} if entry.get("TTL") else {}),
        }
        for entry in entries
    ]
    return print_json(exported, "\t")


def _require_readable(client: AgentClient, path: str, empty: AgentResponse) -> None:
    """Raise ``CommandError`` if a list of keys is empty because ACLs deny it."""
    from pyconsul_client.advice import read_permission
    from pyconsul_client.blocking.trust import require_readable
    from pyconsul_client.errors import HiddenError
    from pyconsul_client.oneshot import without_loop

    async def probe(request: Request) -> Reply:
        try:
            reply = client.get(request[0], failing=QUERY_ERROR, absent_ok=True)
        except CommandError as error:
            if error.status != 403:
                raise
            return 403, {}, b""
        return reply.status, reply.headers, reply.body

    listed = path, (("recurse", ""),)
    result = empty.status, empty.headers, empty.body
    try:
        # With this argument, the agent reports whether the request has a token.
        without_loop(require_readable(listed, result, probe, has_token=False))
    except HiddenError as error:
        raise CommandError(
            f"{QUERY_ERROR}: {error}",
            f"Pass a token that has {read_permission(path)}, or export a prefix that "
            "the token can read.",
        ) from None


@command(
    "Usage: pyconsul kv import [options] DATA\n\n"
    "  Imports keys from the output of 'kv export', or from a JSON or YAML map in\n"
    "  which nested maps become key prefixes. DATA is a string, @FILE, or - for\n"
    "  standard input.\n\n"
    "      $ pyconsul kv import @backup.json\n"
    "      $ pyconsul kv import -prefix=app @settings.yaml",
    Flag(
        "prefix",
        "Prefix to add to every key. A slash separates the prefix from the key.",
        KEY,
    ),
    server=True,
    namespaced=True,
)
def _import(flags: Flags) -> int:
    operands = flags.operands
    if len(operands) > 1:
        raise CommandError(
            f"Error! Too many arguments (expected 1, got {len(operands)})"
        )
    if not operands:
        raise CommandError("Error! Missing DATA argument")
    data = read_data(operands[0])
    from pyconsul.config.kv_files import entries

    try:
        imported = entries(data)
    except ValueError as error:
        raise CommandError(str(error)) from None
    names = _names(flags.text("prefix"), [entry.key for entry in imported])
    client = AgentClient(flags)
    permanent: list[str] = []
    for name, entry in zip(names, imported, strict=True):
        query = {"flags": str(entry.flags)} if entry.flags else {}
        if entry.ttl:
            query["ttl"] = entry.ttl
        response = client.put(
            f"/v1/kv/{name}", query, entry.value, failing=f"{_WRITE_ERROR} {name}"
        )
        if entry.ttl and "x-consul-ttl-supported" not in response.headers:
            permanent.append(name)
        line(f"Imported: {name}")
    if permanent:
        more = f" and {len(permanent) - 1} more" if permanent[1:] else ""
        text = f"the agent has no TTLs, so key {permanent[0]}{more} will not expire"
        print(f"Warning: {printable(text)}", file=sys.stderr)
    return 0


def _names(prefix: str, keys: list[str]) -> list[str]:
    """Return the name to write for each key, or reject all before the first write."""
    names = [_joined(prefix, key) for key in keys]
    origins: dict[str, str] = {}
    root = _joined(prefix, "")
    for name, key in zip(names, keys, strict=True):
        if name.startswith("/"):
            raise CommandError(
                f"{_WRITE_ERROR} {name}: Invalid key. "
                f"Key must not begin with a '/': {name}"
            )
        if root and not f"{name}/".startswith(f"{root}/"):
            raise CommandError(
                f"Error! Key {key} leads out of the prefix; remove its '..' parts"
            )
        # The agent would redirect such a request instead of writing the key.
        if "//" in name or not {".", ".."}.isdisjoint(name.split("/")):
            raise CommandError(
                f"Error! Key {name} has an empty, '.' or '..' part; rename it"
            )
        if origins.setdefault(name, key) != key:
            raise CommandError(
                f"Error! With -prefix, keys {origins[name]} and {key} both become "
                f"{name}; rename one of them"
            )
    return names


def _joined(prefix: str, key: str) -> str:
    """Join a prefix and a key like a path, resolving empty, ``.`` and ``..`` parts.

    Without a prefix, the key is unchanged, so that an export can be imported exactly.
    """
    if not prefix:
        return key
    parts: list[str] = []
    for part in f"{prefix}/{key}".split("/"):
        if part == "..":
            del parts[-1:]
        elif part not in ("", "."):
            parts.append(part)
    is_folder = key.endswith("/") and parts
    return "/".join(parts) + ("/" if is_folder else "")
