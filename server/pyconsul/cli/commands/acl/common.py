"""What the groups of ``acl`` share: finding records, their links, how they look."""

from __future__ import annotations

from typing import cast

from pyconsul.cli.base import wants_json
from pyconsul.cli.commands.kv.put_delete import read_data
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json
from pyconsul_client.commandline import BOOL, Flag
from pyconsul_client.system.text_file import decoded

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from pyconsul.cli.agent_client import AgentClient, Record
    from pyconsul_client.commandline import Flags

ID_LENGTH = 36

META = Flag("meta", "Show hash and indexes, too.", BOOL)
POLICIES = (
    Flag("policy-id", "ID of a policy to have, or how it begins.", multiple=True),
    Flag("policy-name", "Name of a policy to have.", multiple=True),
)
IDENTITIES = (
    Flag(
        "service-identity",
        "Have what this service needs, as NAME or NAME:DC1,DC2.",
        multiple=True,
    ),
    Flag(
        "node-identity",
        "Have what the agent of this node needs, as NAME:DC.",
        multiple=True,
    ),
)


class Kind:
    """One kind of record, and where the API has it."""

    def __init__(self, what: str, path: str, listing: str, key: str = "ID") -> None:
        self.what = what
        self.path = path
        self.listing = listing
        self.key = key

    def find(self, client: AgentClient, given: str) -> str:
        """Return the whole ID of the one record whose ID begins so."""
        if len(given) == ID_LENGTH:
            return given
        failing = f"Error determining {self.what} ID"
        found = [str(one.get(self.key)) for one in self._all(client, failing)]
        found = [one for one in found if one.startswith(given)]
        if not found:
            raise CommandError(
                f"{failing}: No such {self.what.split()[-1]} ID with prefix: {given}"
            )
        if len(found) > 1:
            raise CommandError(f"{failing}: Partial {self.what} ID is not unique")
        return found[0]

    def named(self, client: AgentClient, name: str) -> str:
        """Return the ID of the record with a name."""
        failing = f"Error determining {self.what} ID"
        for one in self._all(client, failing):
            if str(one.get("Name")).lower() == name.lower():
                return str(one.get(self.key))
        raise CommandError(f"{failing}: No such {self.what} with name {name}")

    def chosen(self, client: AgentClient, flags: Flags) -> str:
        """Return the ID of the record that ``-id`` or ``-name`` says."""
        if flags.text("id"):
            return self.find(client, flags.text("id"))
        return self.named(client, flags.text("name"))

    def _all(self, client: AgentClient, failing: str) -> list[Record]:
        return client.get(self.listing, failing=failing).records()

    def read(
        self, client: AgentClient, wanted: str, *, by_name: bool = False
    ) -> Record:
        """Return the record with this ID, or name."""
        failing = f'Error reading {self.what} "{wanted}"'
        path = f"{self.path}/name/{wanted}" if by_name else f"{self.path}/{wanted}"
        answer = client.get(path, failing=failing, absent_ok=True)
        found = None if answer.status == 404 else answer.record()
        if not found:
            key = "name" if by_name or self.key == "Name" else "ID"
            what = self.what.capitalize()
            raise CommandError(f'{what} not found with {key} "{wanted}"')
        return found

    def write(
        self, client: AgentClient, record: Record, failing: str, at: str = ""
    ) -> Record:
        """Write a record, a new one unless ``at`` says which; return how it is."""
        import json

        body = json.dumps(record).encode()
        path = f"{self.path}/{at}" if at else self.path
        return client.put(path, {}, body, failing=failing).record() or {}

    def delete(self, client: AgentClient, wanted: str) -> int:
        """Delete a record."""
        failing = f'Error deleting {self.what} "{wanted}"'
        client.delete(f"{self.path}/{wanted}", {}, failing=failing)
        line(f'{self.what.capitalize()} "{wanted}" deleted successfully')
        return 0


POLICY = Kind("policy", "/v1/acl/policy", "/v1/acl/policies")
ROLE = Kind("role", "/v1/acl/role", "/v1/acl/roles")
METHOD = Kind("auth method", "/v1/acl/auth-method", "/v1/acl/auth-methods", "Name")
RULE = Kind("binding rule", "/v1/acl/binding-rule", "/v1/acl/binding-rules")
TOKEN = Kind("token", "/v1/acl/token", "/v1/acl/tokens", "AccessorID")


def argument(given: str, failing: str) -> str:
    """Return what an argument stands for: ``@file``, ``-`` for stdin, or itself."""
    try:
        return decoded(read_data(given))
    except CommandError as error:
        reason = error.message.removeprefix("Error! ")
        raise CommandError(f"{failing}{reason}") from None
    except ValueError as error:
        raise CommandError(f"{failing}{error}") from None


# -- what a record refers to


def links(client: AgentClient, flags: Flags, kind: Kind) -> list[Record]:
    """Return the links to policies or roles that the flags ask for."""
    names: list[Record] = [{"Name": one} for one in flags.many(f"{kind.what}-name")]
    ids: list[Record] = [
        {"ID": kind.find(client, one)} for one in flags.many(f"{kind.what}-id")
    ]
    return names + ids


def services(flags: Flags) -> list[Record]:
    """Return the service identities that the flags ask for."""
    found: list[Record] = []
    for one in flags.many("service-identity"):
        name, colon, datacenters = one.partition(":")
        if (
            not name
            or (colon and not all(datacenters.split(",")))
            or ":" in datacenters
        ):
            raise CommandError(
                f'Malformed -service-identity argument: "{one}": give NAME or '
                "NAME:DC1,DC2"
            )
        identity: Record = {"ServiceName": name}
        if colon:
            identity["Datacenters"] = datacenters.split(",")
        found.append(identity)
    return found


def nodes(flags: Flags) -> list[Record]:
    """Return the node identities that the flags ask for."""
    found: list[Record] = []
    for one in flags.many("node-identity"):
        name, _, datacenter = one.partition(":")
        if not name or not datacenter or ":" in datacenter:
            raise CommandError(f'Malformed -node-identity argument: "{one}"')
        found.append({"NodeName": name, "Datacenter": datacenter})
    return found


def merged(held: object, more: list[Record]) -> list[Record]:
    """Return what a record has with what is given, which replaces its like."""
    known = cast("list[Record] | None", held) or []
    return [one for one in known if not any(_alike(one, new) for new in more)] + more


def _alike(one: Record, other: Record) -> bool:
    keys = ("ID", "Name", "ServiceName")
    return one == other or any(
        key in one and key in other and one[key] == other[key] for key in keys
    )


# -- how records look


def show(flags: Flags, record: Record, pretty: Callable[[Record, bool], None]) -> int:
    """Print one record."""
    if wants_json(flags):
        return print_json(record)
    pretty(record, flags.switch("meta"))
    return 0


def field(label: str, value: object, width: int, indent: str = "") -> None:
    """Print one field of a record; values stand in a column."""
    if isinstance(value, bool):
        value = str(value).lower()
    line(f"{indent}{label + ':':<{width}}{value or ''}")


def meta(record: Record, width: int, indent: str = "") -> None:
    """Print what ``-meta`` asks for."""
    if "Hash" in record:
        from base64 import b64decode

        field("Hash", b64decode(str(record["Hash"] or "")).hex(), width, indent)
    field("Create Index", record.get("CreateIndex"), width, indent)
    field("Modify Index", record.get("ModifyIndex"), width, indent)


def references(record: Record, indent: str = "") -> None:
    """Print the policies, roles and identities of a record, if it has any."""
    _section(record, "Policies", "Policies", _link, indent)
    _section(record, "Roles", "Roles", _link, indent)
    _section(record, "Service Identities", "ServiceIdentities", _service, indent)
    _section(record, "Node Identities", "NodeIdentities", _node, indent)


def _section(
    record: Record, label: str, name: str, text: Callable[[Record], str], indent: str
) -> None:
    found = cast("Iterable[Record] | None", record.get(name))
    if found:
        line(f"{indent}{label}:")
        for one in found:
            line(f"{indent}   {text(one)}")


def _link(link: Record) -> str:
    return f"{link.get('ID')} - {link.get('Name')}"


def _service(identity: Record) -> str:
    datacenters = cast("list[str] | None", identity.get("Datacenters"))
    shown = ", ".join(datacenters) if datacenters else "all"
    return f"{identity.get('ServiceName')} (Datacenters: {shown})"


def _node(identity: Record) -> str:
    return f"{identity.get('NodeName')} (Datacenter: {identity.get('Datacenter')})"


def end_list(records: list[Record]) -> None:
    """End a list as Consul does, with an empty line unless it has nothing."""
    if records:
        line("")


def rules(text: object) -> None:
    """Print rules as they were written."""
    line("Rules:")
    for one in str(text or "").split("\n"):
        line(one)
