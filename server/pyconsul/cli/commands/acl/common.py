"""Helpers shared by the ``acl`` commands: record lookup, links and formatting."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from functools import partial
from typing import cast

from pyconsul.acl import kinds
from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import Command, command, wants_json
from pyconsul.cli.commands.kv.put_delete import read_data
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json, without_secret
from pyconsul_client.commandline import BOOL, Flag, Flags
from pyconsul_support.redaction import HIDDEN
from pyconsul_support.system.text_file import decoded

Printer = Callable[[Record, bool], None]

ID_LENGTH = 36
_SHOWN_PREFIX_MAX = 8
"""A longer text that matches no ID of a token might be a token's secret."""

META = Flag("meta", "Also show the hash and the Raft indexes.", BOOL)
INDEXES = Flag("meta", "Also show the Raft indexes.", BOOL)
NO_MERGE = Flag("no-merge", "Clear the fields that are not specified.", BOOL)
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
    """A type of ACL record (such as policy or role) and its commands."""

    def __init__(self, kind: kinds.AclKind) -> None:
        self.kind = kind
        self.noun, self.key = kind.noun, kind.key
        self.path = f"/v1/acl/{kind.path}"
        self.list_path = f"/v1/acl/{kind.plural_path}"

    def find(self, client: AgentClient, given: str) -> str:
        """Return the full ID of the ACL record whose ID starts with ``given``.

        Raise ``CommandError`` unless exactly one record matches. A full-length ID is
        returned without a lookup.
        """
        if len(given) == ID_LENGTH:
            return given
        failing = f"Error determining {self.noun} ID"
        keys = [str(record.get(self.key)) for record in self._all(client, failing)]
        matches = [key for key in keys if given and key.startswith(given)]
        if not matches:
            if self.kind is kinds.TOKEN and len(given) > _SHOWN_PREFIX_MAX:
                given = HIDDEN
            raise CommandError(
                f"{failing}: No such {self.noun.split()[-1]} ID with prefix: {given}"
            )
        if len(matches) > 1:
            raise CommandError(f"{failing}: Partial {self.noun} ID is not unique")
        return matches[0]

    def id_by_name(self, client: AgentClient, name: str, missing: str = "") -> str:
        """Return the ID of the record with this name, ignoring case.

        ``missing`` replaces the error message for an unknown name.
        """
        failing = f"Error determining {self.noun} ID"
        for record in self._all(client, failing):
            if str(record.get("Name")).lower() == name.lower():
                return str(record.get(self.key))
        raise CommandError(
            missing or f"{failing}: No such {self.noun} with name {name}"
        )

    def selected_id(self, client: AgentClient, flags: Flags, missing: str = "") -> str:
        """Return the ID of the record selected by ``-id`` or ``-name``."""
        if self.kind.is_keyed_by_name:
            return flags.text("name")
        if flags.text("id"):
            return self.find(client, flags.text("id"))
        return self.id_by_name(client, flags.text("name"), missing)

    def _all(self, client: AgentClient, failing: str) -> list[Record]:
        return client.get(self.list_path, failing=failing).records()

    def read(
        self, client: AgentClient, wanted: str, *, by_name: bool = False
    ) -> Record:
        """Fetch an ACL record from the agent; raise ``CommandError`` if it is missing.

        ``wanted`` is the record's name if ``by_name`` is true, and its ID otherwise.
        """
        failing = f'Error reading {self.noun} "{wanted}"'
        path = f"{self.path}/name/{wanted}" if by_name else f"{self.path}/{wanted}"
        response = client.get(path, failing=failing, absent_ok=True)
        record = None if response.status == 404 else response.record()
        if not record:
            key = "name" if by_name or self.key == "Name" else "ID"
            what = self.noun.capitalize()
            raise CommandError(f'{what} not found with {key} "{wanted}"')
        return record

    def fetch(self, client: AgentClient, wanted: str, failing: str = "") -> Record:
        """Fetch a record by its ID, and report a missing one with the agent's error."""
        failing = failing or f'Error reading {self.noun} "{wanted}"'
        return client.get(f"{self.path}/{wanted}", failing=failing).record() or {}

    def write(
        self, client: AgentClient, record: Record, at: str = "", failing: str = ""
    ) -> Record:
        """Update the record with the ID ``at``, or create one, and return the result.

        ``failing`` replaces the prefix of the error message if the request fails.
        """
        path, prefix = self.path, f"Failed to create new {self.noun}"
        if at:
            path, prefix = f"{path}/{at}", f'Error updating {self.noun} "{at}"'
        body = json.dumps(record).encode()
        return client.put(path, {}, body, failing=failing or prefix).record() or {}

    def delete(self, client: AgentClient, wanted: str) -> int:
        """Delete the record with the ID ``wanted``; fail if there is none."""
        try:
            failing = f'Error deleting {self.noun} "{wanted}"'
            client.delete(f"{self.path}/{wanted}", {}, failing=failing)
        except CommandError as error:
            advice, key = error.advice, self.key.replace("Name", "name")
            if error.status == 404:
                advice = f"Check the {key} and -datacenter."
            raise CommandError(without_secret(error.message, wanted), advice) from None
        line(f'{self.noun.capitalize()} "{wanted}" deleted successfully')
        return 0

    def read_command(
        self,
        description: str,
        selectors: tuple[Flag, ...],
        meta: Flag,
        pretty: Printer,
        fetch: Callable[[AgentClient, Flags], Record] | None = None,
    ) -> Command:
        """Return the command that prints the record that one of ``selectors`` selects.

        ``fetch`` replaces the function that reads the selected record.
        """

        def run(flags: Flags) -> int:
            require_selector(flags, selectors)
            client = AgentClient(flags)
            if fetch is not None:
                return show(flags, fetch(client, flags), pretty)
            record = self.read(client, self.selected_id(client, flags))
            return show(flags, record, pretty)

        usage = self._usage("read", description, selectors[-1].name)
        return acl_command(usage, *selectors, meta)(run)

    def list_command(
        self,
        description: str,
        options: tuple[Flag, ...],
        pretty: Printer,
        query: Callable[[Flags], dict[str, str]] = lambda flags: {},
    ) -> Command:
        """Return the command that prints every record with ``pretty``."""

        def run(flags: Flags) -> int:
            failing = f"Failed to retrieve the {self.noun} list"
            client = AgentClient(flags)
            records = client.get(
                self.list_path, query(flags), failing=failing
            ).records()
            if wants_json(flags):
                return print_json(records)
            for number, record in enumerate(records, 1):
                pretty(record, flags.switch("meta"))
                # Consul prints an empty line after a list, and also between tokens.
                if number == len(records) or self.kind is kinds.TOKEN:
                    line("")
            return 0

        return acl_command(self._usage("list", description), *options)(run)

    def delete_command(
        self, description: str, selectors: tuple[Flag, ...], missing: str = ""
    ) -> Command:
        """Return the command that deletes the record that ``selectors`` select."""

        def run(flags: Flags) -> int:
            require_selector(flags, selectors, missing)
            client = AgentClient(flags)
            return self.delete(client, self.selected_id(client, flags))

        usage = self._usage("delete", description, selectors[-1].name)
        return acl_command(usage, *selectors, listing=False)(run)

    def _usage(self, verb: str, description: str, selector: str = "") -> str:
        usage = f"Usage: pyconsul acl {self.kind.path} {verb} [options]"
        if selector:
            usage += f" -{selector} {selector.upper()}"
        return f"{usage}\n\n  {description}"


POLICY, ROLE = RecordType(kinds.POLICY), RecordType(kinds.ROLE)
METHOD, RULE = RecordType(kinds.AUTH_METHOD), RecordType(kinds.BINDING_RULE)
TOKEN = RecordType(kinds.TOKEN)

acl_command = partial(command, server=True, namespaced=True, listing=True)
"""Declares a command that has the flags that all commands for ACL records share."""


def require_selector(
    flags: Flags, selectors: tuple[Flag, ...], message: str = ""
) -> None:
    """Raise ``CommandError`` unless one of the flags ``selectors`` is set."""
    if not any(flags.text(flag.name) for flag in selectors):
        names = " or ".join(f"-{flag.name}" for flag in selectors)
        wanted = (
            f"either the {names} parameters"
            if selectors[1:]
            else f"the {names} parameter"
        )
        raise CommandError(message or f"Must specify {wanted}")


def reject_emptying(flags: Flags, flag: str, given: str, current: object) -> None:
    """Fail if an update would keep the value ``current`` for an empty flag.

    Consul clears the field, but an empty value is often an unset variable.
    """
    if flag in flags.given and current and not given:
        raise CommandError(
            f"Nothing was changed, because -{flag} is empty. To clear the {flag}, pass "
            "-no-merge and the fields to keep. Otherwise, omit the flag."
        )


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
        {"Name": given} for given in flags.many(f"{prefix}{kind.noun}-name")
    ]
    ids: list[Record] = [
        {"ID": kind.find(client, given)}
        for given in flags.many(f"{prefix}{kind.noun}-id")
    ]
    return names + ids


def services(flags: Flags, prefix: str = "") -> list[Record]:
    """Parse the ``-service-identity`` flags into service identities."""
    identities: list[Record] = []
    for given in flags.many(f"{prefix}service-identity"):
        name, colon, datacenters = given.partition(":")
        if (
            not name
            or (colon and not all(datacenters.split(",")))
            or ":" in datacenters
        ):
            raise CommandError(
                f'Malformed -{prefix}service-identity argument: "{given}": give NAME '
                "or NAME:DC1,DC2"
            )
        identity: Record = {"ServiceName": name}
        if colon:
            identity["Datacenters"] = datacenters.split(",")
        identities.append(identity)
    return identities


def nodes(flags: Flags, prefix: str = "") -> list[Record]:
    """Parse the ``-node-identity`` flags into node identities."""
    identities: list[Record] = []
    for given in flags.many(f"{prefix}node-identity"):
        name, _, datacenter = given.partition(":")
        if not name or not datacenter or ":" in datacenter:
            raise CommandError(f'Malformed -{prefix}node-identity argument: "{given}"')
        identities.append({"NodeName": name, "Datacenter": datacenter})
    return identities


def merge_links(current: object, more: list[Record]) -> list[Record]:
    """Merge two lists of the policies, roles or identities of an ACL token or role.

    The result has the items of ``current`` followed by the items of ``more``. If both
    lists refer to the same policy, role, service or node, only the item in ``more`` is
    kept.
    """
    known = cast("list[Record] | None", current) or []
    return [
        link for link in known if not any(_same_target(link, new) for new in more)
    ] + more


def _same_target(link: Record, other: Record) -> bool:
    keys = ("ID", "Name", "ServiceName")
    return link == other or any(
        key in link and key in other and link[key] == other[key] for key in keys
    )


# -- output


def show(flags: Flags, record: Record, pretty: Printer) -> int:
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
    items = cast("Iterable[Record] | None", record.get(name))
    if items:
        line(f"{indent}{label}:")
        for item in items:
            line(f"{indent}   {text(item)}")


def _link(link: Record) -> str:
    return f"{link.get('ID')} - {link.get('Name')}"


def _datacenters(record: Record) -> str:
    return ", ".join(cast("list[str] | None", record.get("Datacenters")) or ["all"])


def _service(identity: Record) -> str:
    return f"{identity.get('ServiceName')} (Datacenters: {_datacenters(identity)})"


def _node(identity: Record) -> str:
    return f"{identity.get('NodeName')} (Datacenter: {identity.get('Datacenter')})"


def rules(text: object) -> None:
    """Print ACL rules verbatim under a ``Rules:`` heading."""
    line("Rules:")
    for text_line in str(text or "").split("\n"):
        line(text_line)
