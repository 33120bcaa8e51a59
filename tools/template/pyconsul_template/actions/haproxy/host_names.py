"""Find the certificates whose runtime update would differ from a reload.

A commit puts a certificate's host names last, so another certificate with one of them
wins. HAProxy 2.6 also applies a listener's TLS options, such as ``verify required``,
only to a committed certificate that some host name selects (haproxy#2900).
"""

from __future__ import annotations

import re
from typing import NamedTuple

from pyconsul_template.actions.haproxy.connection import Worker, escape
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError

CERTIFICATES_PER_STEP = 50
"""The number of certificates that are read before other tasks can run."""
_ANY_NAME = "*"
_FIELD = re.compile(r"^([^:\n]+): (.*)$", re.MULTILINE)
_DEFAULT = re.compile(r"^([^\t\n]+)\t\*\t[^\t]*\t[^\t]*\t([^\t]+)", re.MULTILINE)
_OPTIONS = re.compile(r"\[(.*)\]")


class _Entry(NamedTuple):
    """A line of a ``crt-list``, a file of a directory, or a default certificate."""

    source: str
    file: str
    filters: list[str]
    options: str = ""

    @property
    def names(self) -> set[str]:
        return {name for name in self.filters if not name.startswith("!")}


class HostNames(NamedTuple):
    """The host names of each loaded certificate, and the entries of all lists."""

    names: dict[str, set[str]]
    entries: list[_Entry]
    has_defaults: bool
    """Whether the entries include each listener's default certificates."""

    def missing_name(self, file: str, new: set[str]) -> str:
        """Return why no host name might select ``file`` with the ``new`` names."""
        if not new - {_ANY_NAME}:
            return "the certificate has no host name"
        for entry in self.entries:
            if entry.file == file and entry.filters and not entry.names - {_ANY_NAME}:
                return f"the certificate has no positive filter in {entry.source}"
        return ""

    def nameless_uses(self, file: str, new: set[str]) -> list[tuple[str, str]]:
        """Return each list or file, with its options, that gives ``file`` no name."""
        uses = (*self.entries, _Entry(file, file, []))
        return [
            (use.source, use.options)
            for use in uses
            if use.file == file and {*(use.filters or new)} <= {"*", "!*"}
        ]

    def shared_name(self, file: str, new: set[str]) -> str:
        """Return what competes with ``file`` if it gets the ``new`` names, if any."""
        listed: dict[str, set[str]] = {}
        for entry in self.entries:
            if entry.file == file:
                earlier = listed.setdefault(entry.source, set())
                if earlier & (names := entry.names or new):
                    return f"a host name has several entries in {entry.source}"
                earlier |= names
        own = new.union(*listed.values())
        if not self.has_defaults:
            own.add(_ANY_NAME)  # A listener's first certificate has it implicitly.
        filters = ((entry.file, entry.names) for entry in self.entries)
        for other, names in (*self.names.items(), *filters):
            if other != file and own & names:
                return f"the certificate shares a host name with {other}"
        return ""


async def read_host_names(worker: Worker, files: list[str]) -> HostNames:
    """Ask HAProxy which host names select each of its certificate ``files``."""
    names: dict[str, set[str]] = {}
    for start in range(0, len(files), CERTIFICATES_PER_STEP):
        names |= await names_of(worker, files[start : start + CERTIFICATES_PER_STEP])
    entries: list[_Entry] = []
    for source in filter(None, (await worker.send(["show ssl crt-list"])).split("\n")):
        reply = await worker.send([f"show ssl crt-list {escape(source)}"])
        if not reply.startswith("# "):
            raise _not_shown(source)
        for line in filter(None, reply.split("\n")[1:]):
            # Only the name of a file in a directory can have spaces.
            file, _, rest = (line, "", "") if line in names else line.partition(" ")
            filters = _OPTIONS.sub("", rest).lower().split()
            entries.append(
                _Entry(source, file, filters, "".join(_OPTIONS.findall(rest)))
            )
    if has_defaults := worker.version >= (3, 2):
        for listener, file in _DEFAULT.findall(await worker.send(["show ssl sni"])):
            entries.append(_Entry(listener, file, [f"{_ANY_NAME} at {listener}"]))
    return HostNames(names, entries, has_defaults)


async def names_of(worker: Worker, files: list[str]) -> dict[str, set[str]]:
    """Return the common and alternative names of certificates or of a transaction."""
    reply = await worker.send(f"show ssl cert {escape(file)}" for file in files)
    found: dict[str, set[str]] = {}
    for text in re.split(r"(?m)^(?=Filename: )", reply):
        fields: dict[str, str] = dict(_FIELD.findall(text))
        # The output ends early if the names do not fit into HAProxy's buffer.
        # For an Ed25519 key, it ends after the alternative names (observed).
        if "\nAlgorithm:" in text or fields.get("Status") == "Empty":
            alternatives = fields.get("Subject Alternative Name", "")
            names = re.findall(r"DNS:([^,]+)", alternatives)
            names += re.findall(r"/CN=([^/]+)", fields.get("Subject", ""))
            found[fields.get("Filename", "")] = {name.lower() for name in names}
    for file in files:
        if file not in found:
            if len(files) == 1:
                raise _not_shown(file)
            found |= await names_of(worker, [file])  # Another client had the lock.
    return found


def _not_shown(name: str) -> ReloadRequiredError:
    text = f"HAProxy does not show the host names of {name}"
    return ReloadRequiredError("certificate", text)
