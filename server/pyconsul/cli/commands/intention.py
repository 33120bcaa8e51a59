"""``pyconsul intention``: who may connect to whom."""

from __future__ import annotations

from typing import cast

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import Command, wants_json
from pyconsul.cli.errors import BadFlagError, CommandError
from pyconsul.cli.input_files import read_text
from pyconsul.cli.output import go_json, line, print_json, table
from pyconsul_client.commandline import BOOL, PAIR, SERVICE, Flag

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import NoReturn

    import click

    from pyconsul.cli.agent_client import Record
    from pyconsul_client.commandline import Flags

_PATH = "/v1/connect/intentions"
_EXACT = f"{_PATH}/exact"
_IS_ENTRY = "after editing them via a service-intentions config entry"
_REPLACE = "With -replace the intention becomes a part of that config entry."


class _NoAnswerError(CommandError):
    """There is no answer; for ``check``, 1 already says that it is "denied"."""

    exit_code = 2


class _NoQuestionError(BadFlagError):
    exit_code = 2


def _ends(intention: Record) -> tuple[str, str]:
    return str(intention.get("SourceName")), str(intention.get("DestinationName"))


def _between(source: str, destination: str) -> dict[str, str]:
    return {"source": source, "destination": destination}


def _shown(intention: Record) -> str:
    """Return an intention in a line."""
    permissions = cast("list[object]", intention.get("Permissions") or [])
    said = str(intention.get("Action") or "")
    if permissions:
        said = f"{len(permissions)} permission{'s' * (len(permissions) > 1)}"
    ends = (name.removeprefix("default/") for name in _ends(intention))
    return f"{' => '.join(ends)} ({said})"


def _find(client: AgentClient, names: list[str], failing: str) -> Record | None:
    """Return the intention between two names, or of an id; ``None``: none."""
    if len(names) == 1:
        answer = client.get(f"{_PATH}/{names[0]}", failing=failing, absent_ok=True)
    else:
        query = _between(*names)
        answer = client.get(_EXACT, query, failing=failing, absent_ok=True)
    return answer.record() if answer.status != 404 else None


# -- create


def _create(flags: Flags) -> int:
    client = AgentClient(flags)
    for given in _given(flags):
        failing = f'Error creating intention "{_shown(given)}"'
        held = None
        if flags.switch("replace"):
            held = _find(client, [*_ends(given)], failing)
        body = go_json(given, 0).encode()
        if held is None:
            try:
                client.send("POST", _PATH, {}, body, failing=failing)
            except CommandError as error:
                if _IS_ENTRY not in error.message:
                    raise
                if not flags.switch("replace"):
                    raise CommandError(error.message, _REPLACE) from None
                _into_entry(client, given, failing)
            line(f"Created: {_shown(given)}")
        elif held.get("ID"):
            client.put(f"{_PATH}/{held['ID']}", {}, body, failing=failing)
        else:
            # The metadata is that of all intentions of this destination.
            body = go_json({**given, "Meta": held.get("Meta")}, 0).encode()
            client.put(_EXACT, _between(*_ends(given)), body, failing=failing)
    return 0


def _into_entry(client: AgentClient, given: Record, failing: str) -> None:
    """Add an intention where a config entry has those of its destination."""
    path = f"/v1/config/service-intentions/{_ends(given)[1]}"
    entry = client.get(path, failing=failing).record() or {}
    body = go_json({**given, "Meta": entry.get("Meta")}, 0).encode()
    client.put(_EXACT, _between(*_ends(given)), body, failing=failing)


def _given(flags: Flags) -> list[Record]:
    """Return the intentions to write: that of the arguments, or of files."""
    if flags.switch("allow") and flags.switch("deny"):
        raise CommandError("Only one of -allow or -deny may be specified.")
    if flags.switch("file"):
        if not flags.operands:
            raise CommandError("Error: -file needs the names of files")
        return [_loaded(path) for path in flags.operands]
    if len(flags.operands) != 2:
        raise CommandError("Error: Must specify two arguments: source and destination")
    source, destination = flags.operands
    return [
        {
            "SourceName": source,
            "DestinationName": destination,
            "SourceType": "consul",
            "Action": "deny" if flags.switch("deny") else "allow",
            "Meta": flags.mapping("meta"),
        }
    ]


def _loaded(path: str) -> Record:
    from pyconsul.config.json_text import JsonTextError, loads

    try:
        given: object = loads(read_text(path, "Error: "))
    except JsonTextError as error:
        raise CommandError(f'Error: "{path}" is no JSON: {error}') from None
    if not isinstance(given, dict):
        raise CommandError(f'Error: "{path}" has no intention, which is an object')
    return cast("Record", given)


# -- questions


def _check(flags: Flags) -> int:
    if len(flags.operands) != 2:
        raise _NoAnswerError(
            "Error: command requires exactly two arguments: src and dst"
        )
    query = _between(*flags.operands)
    try:
        client = AgentClient(flags)
        failing = "Error checking the connection"
        answer = client.get(f"{_PATH}/check", query, failing=failing).record() or {}
    except CommandError as error:
        raise _NoAnswerError(error.message, error.advice) from None
    line("Allowed" if answer.get("Allowed") else "Denied")
    return 0 if answer.get("Allowed") else 1


def _match(flags: Flags) -> int:
    if flags.switch("source") and flags.switch("destination"):
        raise CommandError(
            "Error: only one of -source or -destination may be specified"
        )
    if len(flags.operands) != 1:
        raise CommandError("Error: command requires exactly one argument: src or dst")
    [name] = flags.operands
    query = {"by": "source" if flags.switch("source") else "destination", "name": name}
    failing = "Error matching the connection"
    answer = AgentClient(flags).get(f"{_PATH}/match", query, failing=failing)
    found = cast("list[Record]", (answer.record() or {}).get(name) or [])
    if wants_json(flags):
        return print_json(found)
    for one in found:
        line(_shown(one))
    return 0


def _list(flags: Flags) -> int:
    found = (
        AgentClient(flags)
        .get(_PATH, failing="Failed to retrieve the intentions list")
        .records()
    )
    if wants_json(flags):
        return print_json(found)
    if not found:
        raise _NoAnswerError("There are no intentions.")
    fields = ("ID", "SourceName", "Action", "DestinationName", "Precedence")
    rows = [tuple(str(one.get(field) or "") for field in fields) for one in found]
    table([("ID", "Source", "Action", "Destination", "Precedence"), *rows])
    return 0


# -- one intention


def _names(flags: Flags) -> list[str]:
    if len(flags.operands) not in (1, 2):
        raise CommandError("command requires exactly 1 or 2 arguments")
    return flags.operands


def _get(flags: Flags) -> int:
    names = _names(flags)
    failing = "Error reading the intention"
    found = _find(AgentClient(flags), names, failing)
    if found is None and len(names) == 1:
        raise CommandError(f'Intention not found with ID "{names[0]}"')
    if found is None:
        source, destination = names
        raise CommandError(
            f'Intention not found with source "{source}" and destination'
            f' "{destination}"'
        )
    if wants_json(flags):
        return print_json(found)
    source, destination = _ends(found)
    shown = {
        "Source": source,
        "Destination": destination,
        "Action": found.get("Action"),
        "ID": found.get("ID"),
        "Description": found.get("Description"),
    }
    meta = cast("dict[str, str]", found.get("Meta") or {})
    shown |= {f"Meta[{key}]": meta[key] for key in sorted(meta)}
    shown["Created At"] = _day(str(found.get("CreatedAt") or ""))
    for title, value in shown.items():
        if value:
            line(f"{title + ':':14}{value}")
    if found.get("Permissions"):
        line("Permissions:")
        print_json(found["Permissions"], 2)
    return 0


def _day(text: str) -> str:
    """Return a time as people write it; only intentions with an id have one."""
    from datetime import datetime

    if not text:
        return "-"
    whole = text.partition(".")[0].removesuffix("Z")
    return datetime.fromisoformat(whole).strftime("%A, %d-%b-%y %H:%M:%S UTC")


def _delete(flags: Flags) -> int:
    names, client = _names(flags), AgentClient(flags)
    failing = "Error deleting the intention"
    if len(names) == 1:
        client.delete(f"{_PATH}/{names[0]}", {}, failing=failing)
    else:
        client.delete(_EXACT, _between(*names), failing=failing)
    line("Intention deleted.")
    return 0


CREATE = Command(
    "Usage: pyconsul intention create [options] SOURCE DESTINATION\n"
    "       pyconsul intention create [options] -file FILE...\n\n"
    "  Allows or denies the connections of a service to another; * stands for all.\n\n"
    "      $ pyconsul intention create -deny web db",
    _create,
    (
        Flag("allow", "Allow the connections, which is the default.", BOOL),
        Flag("deny", "Deny the connections.", BOOL),
        Flag("file", "The arguments are files with an intention each, as JSON.", BOOL),
        Flag("meta", "Metadata; repeatable.", PAIR, multiple=True),
        Flag(
            "replace", "Replace the intention between the two, if there is one.", BOOL
        ),
    ),
    server=True,
    namespaced=True,
    operand=SERVICE,
)


class _Question(Command):
    def refuse(self, ctx: click.Context, text: str, hint: str = "") -> NoReturn:
        """Raise the error for wrong flags, whose status is not that of an answer."""
        raise _NoQuestionError(text, ctx, hint)


CHECK = _Question(
    "Usage: pyconsul intention check [options] SOURCE DESTINATION\n\n"
    "  Tells whether a service may connect to another. The exit status is 0 if it\n"
    "  may, 1 if not, and 2 if that could not be found out.",
    _check,
    server=True,
    namespaced=True,
    operand=SERVICE,
)
MATCH = _Question(
    "Usage: pyconsul intention match [options] SERVICE\n\n"
    "  Prints the intentions that may apply to a service. The first one that fits a\n"
    "  connection decides.",
    _match,
    (
        Flag("destination", "The service is connected to, which is the default.", BOOL),
        Flag("source", "The service connects to others.", BOOL),
    ),
    server=True,
    listing=True,
    namespaced=True,
    operand=SERVICE,
)
GET = Command(
    "Usage: pyconsul intention get [options] SOURCE DESTINATION\n"
    "       pyconsul intention get [options] ID\n\n"
    "  Prints an intention.",
    _get,
    server=True,
    listing=True,
    namespaced=True,
    operand=SERVICE,
)
LIST = Command(
    "Usage: pyconsul intention list [options]\n\n"
    "  Lists the intentions, the most precise first. The exit status is 2 if there\n"
    "  are none.",
    _list,
    server=True,
    listing=True,
    namespaced=True,
)
DELETE = Command(
    "Usage: pyconsul intention delete [options] SOURCE DESTINATION\n"
    "       pyconsul intention delete [options] ID\n\n"
    "  Deletes an intention.",
    _delete,
    server=True,
    namespaced=True,
    operand=SERVICE,
)
