"""``pyconsul kv get``: print a key's value, or the keys under a prefix.

Avoid slow imports here, because this command's startup time is benchmarked.
"""

from __future__ import annotations

from collections.abc import Callable

from pyconsul.cli.agent_client import AgentClient, AgentResponse, Record
from pyconsul.cli.base import command, optional_argument, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import align_columns, line, print_json
from pyconsul_client.commandline import BOOL, KEY, UINT, Flag, Flags
from pyconsul_support.system.terminal import hint, write

QUERY_ERROR = "Error querying Consul agent"
_FIELD_WIDTH = 17


@command(
    "Usage: pyconsul kv get [options] [KEY_OR_PREFIX]\n\n"
    "  Prints the value of a key, followed by a newline. With -recurse or -keys, the\n"
    "  argument is a prefix, and all keys that begin with it are printed.\n\n"
    "      $ pyconsul kv get config/db\n"
    "      $ pyconsul kv get -recurse config/",
    Flag("after", "With -limit, start after this key.", placeholder="key"),
    Flag(
        "at",
        "Print the values of this point in the KV history: a Raft index, an RFC 3339 "
        "time, or a duration such as 10m for ten minutes ago.",
        placeholder="point",
    ),
    Flag("base64", "Print values in base64.", BOOL),
    Flag("detailed", "Also print the key's indexes, flags and session.", BOOL),
    Flag(
        "keys",
        "Print only the key names under the prefix. Each name is truncated at the "
        "next -separator. Add -recurse for full names.",
        BOOL,
    ),
    Flag("limit", "With -keys or -recurse, print at most this many keys.", UINT),
    Flag("recurse", "Print all keys under the prefix, with their values.", BOOL),
    Flag(
        "separator",
        "Separator at which -keys truncates names. Use an empty string for full names.",
        default="/",
        placeholder="string",
    ),
    server=True,
    namespaced=True,
    listing=True,
    operand=KEY,
)
def _get(flags: Flags) -> int:
    many = flags.switch("keys") or flags.switch("recurse")
    key = optional_argument(flags).removeprefix("/")
    if not key and not many:
        raise CommandError("Error! Missing KEY argument")
    if "limit" in flags.given and ("at" in flags.given or not many):
        raise CommandError("Error! -limit requires -keys or -recurse, without -at")
    if "after" in flags.given and "limit" not in flags.given:
        raise CommandError("Error! -after requires -limit")
    client = AgentClient(flags)
    if "at" in flags.given:
        return _get_earlier(client, key, flags)
    if flags.switch("keys"):
        return _list_keys(client, key, flags)
    if flags.switch("recurse"):
        return _get_prefix(client, key, flags)
    return _get_key(client, key, flags)


def _separator(flags: Flags) -> str:
    is_whole_tree = flags.switch("recurse") and "separator" not in flags.given
    return "" if is_whole_tree else flags.text("separator")


def _get_earlier(client: AgentClient, key: str, flags: Flags) -> int:
    from pyconsul.cli.commands.kv.history import earlier_entries

    many = flags.switch("keys") or flags.switch("recurse")
    entries = earlier_entries(client, key, many, flags.text("at"))
    if flags.switch("keys"):
        separator, names = _separator(flags), dict[str, None]()
        for name in (str(entry["Key"]) for entry in entries):
            cut = name.find(separator, len(key)) if separator else -1
            names[name if cut < 0 else name[: cut + len(separator)]] = None
        return _print_names([*names], key, flags)
    if many:
        return _print_entries(entries, key, flags)
    if not entries:
        raise CommandError(f"Error! No key existed at that point: {key}")
    if wants_json(flags):
        return print_json(entries[0])
    if flags.switch("detailed"):
        _show(entries[0], flags.switch("base64"))
    else:
        write(_value(entries[0], flags.switch("base64")) + b"\n")
    return 0


def _listing[T](
    client: AgentClient,
    prefix: str,
    query: dict[str, str],
    flags: Flags,
    decode: Callable[[AgentResponse], list[T]],
    key_of: Callable[[T], str],
) -> list[T]:
    """Return a whole listing, or the page that -limit and -after select."""
    limit, after = flags.number("limit"), flags.text("after")
    if "limit" in flags.given:
        query = {**query, "limit": str(limit), "after": after}
    path = f"/v1/kv/{prefix}"
    response = client.get(path, query, failing=QUERY_ERROR, absent_ok=True)
    items = decode(response) if response.status == 200 else []
    if not limit:
        return items
    # A Consul agent ignores both parameters.
    items = [item for item in items if key_of(item) > after]
    if cursor := key_of(items[limit - 1]) if len(items) > limit else response.cursor:
        hint(f"More keys follow. Continue with -after={cursor!r}.")
    return items[:limit]


def _list_keys(client: AgentClient, prefix: str, flags: Flags) -> int:
    query = {"keys": "", "separator": _separator(flags)}
    names = _listing(client, prefix, query, flags, AgentResponse.strings, str)
    return _print_names(names, prefix, flags)


def _print_names(names: list[str], prefix: str, flags: Flags) -> int:
    if wants_json(flags):
        return print_json(names)
    if not names:
        hint(f"No key begins with {prefix!r}.")
    for name in names:
        line(name)
    return 0


def _get_prefix(client: AgentClient, prefix: str, flags: Flags) -> int:
    query, decode = {"recurse": ""}, AgentResponse.records
    entries = _listing(client, prefix, query, flags, decode, lambda e: str(e["Key"]))
    return _print_entries(entries, prefix, flags)


def _print_entries(entries: list[Record], prefix: str, flags: Flags) -> int:
    if wants_json(flags):
        return print_json(entries)
    if not entries:
        hint(f"No key begins with {prefix!r}.")
    base64 = flags.switch("base64")
    for at, entry in enumerate(entries):
        if flags.switch("detailed"):
            if at:
                line("")
            _show(entry, base64)
        else:
            name = str(entry["Key"]).encode("utf-8", "surrogateescape")
            line(name + b":" + _value(entry, base64))
    return 0


def _get_key(client: AgentClient, key: str, flags: Flags) -> int:
    base64, detailed = flags.switch("base64"), flags.switch("detailed")
    # ?raw avoids JSON decoding.
    query = {} if detailed or wants_json(flags) else {"raw": ""}
    response = client.get(f"/v1/kv/{key}", query, failing=QUERY_ERROR, absent_ok=True)
    if response.status == 404:
        advice = (
            f"Use 'kv get -recurse {key}' to print the keys under this prefix."
            * key.endswith("/")
        )
        raise CommandError(f"Error! No key exists at: {key}", advice)
    if wants_json(flags):
        return print_json(response.records()[0])
    if detailed:
        _show(response.records()[0], base64)
    elif base64:
        from binascii import b2a_base64

        write(b2a_base64(response.body))
    else:
        write(response.body + b"\n")
    return 0


def _show(entry: Record, base64: bool) -> None:
    for name in ("CreateIndex", "Flags", "Key", "LockIndex", "ModifyIndex"):
        line(f"{name:<{_FIELD_WIDTH}}{entry[name]}")
    line(f"{'Session':<{_FIELD_WIDTH}}{entry.get('Session') or '-'}")
    for name in ("Partition", "Namespace", "TTL", "ExpiresAt"):
        if entry.get(name):
            line(f"{name:<{_FIELD_WIDTH}}{entry[name]}")
    value = _value(entry, base64)
    if any(mark in value for mark in (b"\t", b"\v", b"\f")):
        # Consul prints through a tabwriter, so tabs in the value become columns.
        text = value.decode("utf-8", "surrogateescape")
        line(align_columns(f"CreateIndex\t\nValue\t{text}").partition("\n")[2])
        return
    head = b"Value".ljust(_FIELD_WIDTH) if value else b"Value"
    line(head + value)


def _value(entry: Record, base64: bool) -> bytes:
    from binascii import a2b_base64

    text = str(entry.get("Value") or "")
    return text.encode() if base64 else a2b_base64(text)
