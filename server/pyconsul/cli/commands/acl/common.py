"""Helpers shared by the ``acl`` commands: record lookup, links and formatting."""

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

META = Flag("meta", "Also show the hash and the Raft indexes.", BOOL)
POLICIES = (
    Flag("policy-id", "ID or unique ID prefix of a policy to attach.", multiple=True),
    Flag("policy-name", "Name of a policy to attach.", multiple=True),
)
IDENTITIES = (
    Flag(
        "service-identity",
        "Service identity to attach, as NAME or NAME:DC1,DC2.",
        multiple=True,
    ),
    Flag(
        "node-identity",
        "Node identity to attach, as NAME:DC.",
        multiple=True,
    ),
)


class RecordType:
    """A type of ACL record (such as policy or role) and its HTTP API paths."""

    def __init__(self, what: str, path: str, listing: str, key: str = "ID") -> None:
        self.noun = what
        self.path = path
        self.list_path = listing
        self.key = key

    def find(self, client: AgentClient, given: str) -> str:
        """Return the full ID of the ACL record whose ID starts with ``given``.

        Raise ``CommandError`` unless exactly one record matches. A full-length ID is
        returned without a lookup.
        """
        if len(given) == ID_LENGTH:
            return given
        failing = f"Error determining {self.noun} ID"
        found = [str(one.get(self.key)) for one in self._all(client, failing)]
        found = [one for one in found if one.startswith(given)]
        if not found:
            raise CommandError(
                f"{failing}: No such {self.noun.split()[-1]} ID with prefix: {given}"
            )
        if len(found) > 1:
            raise CommandError(f"{failing}: Partial {self.noun} ID is not unique")
        return found[0]

    def id_by_name(self, client: AgentClient, name: str) -> str:
        """Return the ID of the record with this name, ignoring case."""
        failing = f"Error determining {self.noun} ID"
        for one in self._all(client, failing):
            if str(one.get("Name")).lower() == name.lower():
                return str(one.get(self.key))
        raise CommandError(f"{failing}: No such {self.noun} with name {name}")

    def selected_id(self, client: AgentClient, flags: Flags) -> str:
        """Return the ID of the record selected by ``-id`` or ``-name``."""
        if flags.text("id"):
            return self.find(client, flags.text("id"))
        return self.id_by_name(client, flags.text("name"))

    def _all(self, client: AgentClient, failing: str) -> list[Record]:
        return client.get(self.list_path, failing=failing).records()

    def read(
        self, client: AgentClient, wanted: str, *, by_name: bool = False
    ) -> Record:
        """Fetch an ACL record from the agent, or raise ``CommandError`` if it is
        missing.

        ``wanted`` is the record's name if ``by_name`` is true, and its ID otherwise.
        """
        failing = f'Error reading {self.noun} "{wanted}"'
        path = f"{self.path}/name/{wanted}" if by_name else f"{self.path}/{wanted}"
        response = client.get(path, failing=failing, absent_ok=True)
        found = None if response.status == 404 else response.record()
        if not found:
            key = "name" if by_name or self.key == "Name" else "ID"
            what = self.noun.capitalize()
            raise CommandError(f'{what} not found with {key} "{wanted}"')
        return found

    def write(
        self, client: AgentClient, record: Record, failing: str, at: str = ""
    ) -> Record:
        """Create or update an ACL record through the HTTP API and return the result.

        ``at`` is the ID of the record to update, or ``""`` to create a record.
        ``failing`` is the prefix of the error message if the request fails.
        """
        import json

        body = json.dumps(record).encode()
        path = f"{self.path}/{at}" if at else self.path
        return client.put(path, {}, body, failing=failing).record() or {}

    def delete(self, client: AgentClient, wanted: str) -> int:
        """Delete the ACL record with the ID ``wanted``, print a confirmation and return
        0.
        """
        failing = f'Error deleting {self.noun} "{wanted}"'
        client.delete(f"{self.path}/{wanted}", {}, failing=failing)
        line(f'{self.noun.capitalize()} "{wanted}" deleted successfully')
        return 0


POLICY = RecordType("policy", "/v1/acl/policy", "/v1/acl/policies")
ROLE = RecordType("role", "/v1/acl/role", "/v1/acl/roles")
METHOD = RecordType(
    "auth method", "/v1/acl/auth-method", "/v1/acl/auth-methods", "Name"
)
RULE = RecordType("binding rule", "/v1/acl/binding-rule", "/v1/acl/binding-rules")
TOKEN = RecordType("token", "/v1/acl/token", "/v1/acl/tokens", "AccessorID")


def argument(given: str, failing: str) -> str:
    """Return the text that the command-line argument ``given`` stands for.

    ``@PATH`` stands for the contents of that file, ``-`` for standard input, and any
    other argument for itself. ``failing`` is the prefix of the error message if the
    text cannot be read.
    """
    try:
        return decoded(read_data(given))
    except CommandError as error:
        reason = error.message.removeprefix("Error! ")
        raise CommandError(f"{failing}{reason}") from None
    except ValueError as error:
        raise CommandError(f"{failing}{error}") from None


# -- links and identities


def links(
    client: AgentClient, flags: Flags, kind: RecordType, prefix: str = ""
) -> list[Record]:
    """Return the references to policies or roles that the command-line flags specify.

    ``kind`` selects the flags: ``-policy-name`` and ``-policy-id``, or ``-role-name``
    and ``-role-id``. ``prefix`` is the start of the flag names, such as ``append-``.
    """
    names: list[Record] = [
        {"Name": one} for one in flags.many(f"{prefix}{kind.noun}-name")
    ]
    ids: list[Record] = [
        {"ID": kind.find(client, one)} for one in flags.many(f"{prefix}{kind.noun}-id")
    ]
    return names + ids


def services(flags: Flags, prefix: str = "") -> list[Record]:
    """Parse the ``-service-identity`` flags into service identities."""
    found: list[Record] = []
    for one in flags.many(f"{prefix}service-identity"):
        name, colon, datacenters = one.partition(":")
        if (
            not name
            or (colon and not all(datacenters.split(",")))
            or ":" in datacenters
        ):
            raise CommandError(
                f'Malformed -{prefix}service-identity argument: "{one}": give NAME or '
                "NAME:DC1,DC2"
            )
        identity: Record = {"ServiceName": name}
        if colon:
            identity["Datacenters"] = datacenters.split(",")
        found.append(identity)
    return found


def nodes(flags: Flags, prefix: str = "") -> list[Record]:
    """Parse the ``-node-identity`` flags into node identities."""
    found: list[Record] = []
    for one in flags.many(f"{prefix}node-identity"):
        name, _, datacenter = one.partition(":")
        if not name or not datacenter or ":" in datacenter:
            raise CommandError(f'Malformed -{prefix}node-identity argument: "{one}"')
        found.append({"NodeName": name, "Datacenter": datacenter})
    return found


def merge_links(current: object, more: list[Record]) -> list[Record]:
    """Merge two lists of the policies, roles or identities of an ACL token or role.

    The result has the items of ``current`` followed by the items of ``more``. If both
    lists refer to the same policy, role, service or node, only the item in ``more`` is
    kept.
    """
    known = cast("list[Record] | None", current) or []
    return [
        one for one in known if not any(_same_target(one, new) for new in more)
    ] + more


def _same_target(one: Record, other: Record) -> bool:
    keys = ("ID", "Name", "ServiceName")
    return one == other or any(
        key in one and key in other and one[key] == other[key] for key in keys
    )


# -- output


def show(flags: Flags, record: Record, pretty: Callable[[Record, bool], None]) -> int:
    """Print an ACL record and return the command's exit status.

    The record is printed as JSON if ``-format=json`` was given. Otherwise the function
    ``pretty`` prints it in human-readable form.
    """
    if wants_json(flags):
        return print_json(record)
    pretty(record, flags.switch("meta"))
    return 0


def field(label: str, value: object, width: int, indent: str = "") -> None:
    """Print a ``label: value`` line, padding the label to ``width`` columns."""
    if isinstance(value, bool):
        value = str(value).lower()
    line(f"{indent}{label + ':':<{width}}{value or ''}")


def meta(record: Record, width: int, indent: str = "") -> None:
    """Print a record's hash and Raft indexes, as requested by ``-meta``."""
    if "Hash" in record:
        from base64 import b64decode

        field("Hash", b64decode(str(record["Hash"] or "")).hex(), width, indent)
    field("Create Index", record.get("CreateIndex"), width, indent)
    field("Modify Index", record.get("ModifyIndex"), width, indent)


def references(record: Record, indent: str = "") -> None:
    """Print the policies, roles and identities that are attached to a token or role."""
    _section(record, "Policies", "Policies", _link, indent)
    _section(record, "Roles", "Roles", _link, indent)
    _section(record, "Service Identities", "ServiceIdentities", _service, indent)
    _section(record, "Node Identities", "NodeIdentities", _node, indent)
    templated = cast("list[Record] | None", record.get("TemplatedPolicies"))
    if templated:
        line(f"{indent}Templated Policies:")
    for policy in templated or ():
        line(f"{indent}   {policy.get('TemplateName')}")
        if variables := cast("Record | None", policy.get("TemplateVariables")):
            line(f"{indent}      Name: {variables.get('name')}")
        line(f"{indent}      Datacenters: {_datacenters(policy)}")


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


def _datacenters(record: Record) -> str:
    return ", ".join(cast("list[str] | None", record.get("Datacenters")) or ["all"])


def _service(identity: Record) -> str:
    return f"{identity.get('ServiceName')} (Datacenters: {_datacenters(identity)})"


def _node(identity: Record) -> str:
    return f"{identity.get('NodeName')} (Datacenter: {identity.get('Datacenter')})"


def end_list(records: list[Record]) -> None:
    """Print the empty line that Consul prints after a non-empty list."""
    if records:
        line("")


def rules(text: object) -> None:
    """Print ACL rules verbatim under a ``Rules:`` heading."""
    line("Rules:")
    for one in str(text or "").split("\n"):
        line(one)
