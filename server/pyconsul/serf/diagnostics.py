"""The report that each agent returns to the Serf query behind ``pyconsul doctor``.

The field names are both the MessagePack keys between agents and the JSON keys of
``/v1/operator/diagnostics``. Consul agents ignore the query.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from zlib import crc32

import msgspec
from msgspec.structs import replace

QUERY_NAME = "pyconsul:diagnostics"
REPORT_BYTES = 840
"""The maximum size of a report. Serf's response limit is 1,024 bytes in total, which
includes a node name of up to 128 bytes.
"""
ELECTIONS_WINDOW_S = 1800
CRASHES_WINDOW_S = 1800
_DETAIL_CHARS = 200
_NAMES_KEPT = 3
_SHORT_ERROR_CHARS = 120
Entry = tuple[str, str]
"""``service`` or ``check``, and an ID."""


class Failure(msgspec.Struct, frozen=True, rename="pascal"):
    """A failed self-test of an agent. ``doctor/self_tests.py`` explains each cause."""

    test: str
    cause: str
    detail: str = ""


class BrokenPath(msgspec.Struct, frozen=True, rename="pascal"):
    """A failed connection to ``node``. ``doctor/connections.py`` explains each kind."""

    kind: str
    node: str
    detail: str = ""


class FailingOperation(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="pascal"
):
    """A recurring operation that keeps failing. ``lib/operations`` records them."""

    name: str
    subject: str = ""
    error: str = ""
    failures: int
    """The number of consecutive failures."""
    age: int
    """The seconds since the first of those failures."""
    last_success_age: int | None = None
    reveals: str = ""
    """The ACL resources that a token must read to see ``subject`` and ``error``."""
    is_redacted: bool = False
    """Whether ACLs hid ``subject`` and ``error``."""


class AgentReport(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="pascal"
):
    """The facts about one agent that are not visible in the catalog or in gossip.

    pyconsul 0.2 sends only the fields that have no default.
    """

    acl: str = msgspec.field(name="ACL")
    """``disabled``, or the default policy: ``allow`` or ``deny``."""
    gossip: str
    """``encrypted``, ``optional`` while plaintext is still used, or ``plaintext``."""
    tls_missing: list[str] = msgspec.field(name="TLSMissing")
    """The missing TLS settings, such as ``verify_outgoing``."""
    cert_expiry: int | None
    """The Unix time at which the first of the certificate and CA files expires."""
    limits: dict[str, tuple[int, int]]
    """The usage and the maximum of the limits that are closest to being reached."""
    suspected: list[str]
    """The members that recently failed this agent's probes, most recent first."""
    entries: bytes | None
    """The fingerprints of the local services and checks, or ``None`` if omitted."""
    digest: tuple[int, int] | None = None
    """The number and a checksum of the local services and checks. Unlike ``entries``,
    it always fits.
    """
    failures: tuple[Failure, ...] = ()
    operations: tuple[FailingOperation, ...] = ()
    more_operations: int = 0
    """The number of failing operations that did not fit in the report."""
    paths: tuple[BrokenPath, ...] = ()
    server_errors: tuple[FailingOperation, ...] = ()
    """The HTTP routes that often return status 500. Successes can lie between."""
    elections: int = 0
    """The unplanned leader elections that a voter saw in ``ELECTIONS_WINDOW_S``."""
    crashes: int = 0
    """How often the agent has restarted after a crash in ``CRASHES_WINDOW_S``."""
    tcp_only: tuple[str, ...] = msgspec.field(name="TCPOnly", default=())
    """The members that responded to this agent's latest probe only over TCP."""
    applied_index: int = 0
    """The index of the last Raft log entry that a server has applied."""
    openssl: str = msgspec.field(name="OpenSSL", default="")
    """The TLS library of a server, such as ``OpenSSL 3.0.17``."""
    lacks_wan_join: bool = msgspec.field(name="LacksWANJoin", default=False)
    """Whether a server of a federated primary datacenter has no ``retry_join_wan``."""
    keep_leases: bool = False
    """Whether a server has the setting ``keep_leases``."""
    cannot_sign: bool = False
    """Whether this is the leader, and it cannot sign with the mesh CA's active root."""
    has_stalled: bool = False
    """Whether the event loop has recently run a timer much too late."""
    time: int = 0
    """The agent's clock as a Unix time."""
    clock_jump: tuple[int, int] | None = None
    """The size and the age in seconds of the last step of a server's clock."""
    clock_offset: int = 0
    """The seconds by which ``time`` is at least ahead of the collecting agent's clock,
    or behind it if negative. The collecting agent sets this field.
    """


def _hash(kind: str, entry_id: str) -> int:
    return crc32(f"{kind}:{entry_id}".encode("utf-8", "surrogatepass"))


def fingerprint(kind: str, entry_id: str) -> bytes:
    """Return a two-byte hash (fingerprint) of a service ID or check ID.

    ``kind`` is ``service`` or ``check``. Agents report fingerprints because their full
    IDs would not fit in a Serf query response. A hash collision can make a missing
    service or check appear to be registered, but never the reverse.
    """
    return (_hash(kind, entry_id) & 0xFFFF).to_bytes(2, "big")


def synced_entries(services: Iterable[str], checks: Iterable[str]) -> set[Entry]:
    """Return the given service and check IDs, without those that the leader manages."""
    entries = {("service", service_id) for service_id in services}
    entries |= {("check", check_id) for check_id in checks}
    return entries - {("service", "consul"), ("check", "serfHealth")}


def join_fingerprints(entries: Iterable[Entry]) -> bytes:
    """Return the value for ``AgentReport.entries``."""
    return b"".join(sorted({fingerprint(*entry) for entry in entries}))


def digest(entries: Collection[Entry]) -> tuple[int, int]:
    """Return the value for ``AgentReport.digest``."""
    return len(entries), sum(_hash(*entry) for entry in entries) & 0xFFFFFFFF


def split_fingerprints(entries: bytes) -> set[bytes]:
    """Split ``AgentReport.entries`` into two-byte hashes of service and check IDs."""
    return {entries[at : at + 2] for at in range(0, len(entries), 2)}


def encode_report(report: AgentReport) -> bytes:
    """Encode a report, and shorten it to ``REPORT_BYTES`` if necessary."""
    failures = (
        replace(failure, detail=failure.detail[:_DETAIL_CHARS])
        for failure in report.failures
    )
    report = replace(report, failures=tuple(failures))
    while len(data := msgspec.msgpack.encode(report)) > REPORT_BYTES:
        report = _shortened(report)
    return data


def _shortened(report: AgentReport) -> AgentReport:
    """Return the report without its least important item."""
    for kept in (_NAMES_KEPT, 0):
        if len(report.suspected) > kept:
            return replace(report, suspected=report.suspected[:-1])
        if len(report.tcp_only) > kept:
            return replace(report, tcp_only=report.tcp_only[:-1])
        if report.entries:
            return replace(report, entries=None)
        if len(report.paths) > _NAMES_KEPT:
            return replace(report, paths=report.paths[:-1])
        if len(report.server_errors) > 1:
            return replace(report, server_errors=report.server_errors[:-1])
    if report.server_errors:  # The other items are more likely to show the cause.
        (row,) = report.server_errors
        shorter = (replace(row, error=""),) if row.error else ()
        return replace(report, server_errors=shorter)
    if report.operations:
        return _with_shorter_operations(report)
    if report.paths:
        return replace(report, paths=report.paths[:-1])
    assert report.failures, "the fixed fields must fit"
    return replace(report, failures=report.failures[:-1])


def _with_shorter_operations(report: AgentReport) -> AgentReport:
    """Give up long errors, repeated names, the later errors and then the last name."""
    rows = list(report.operations)
    longest = max(range(len(rows)), key=lambda at: len(rows[at].error))
    described = [at for at, row in enumerate(rows) if row.error]
    if len(error := rows[longest].error) > _SHORT_ERROR_CHARS:
        half = _SHORT_ERROR_CHARS // 2 - 2  # The cause is often at the end.
        rows[longest] = replace(
            rows[longest], error=f"{error[:half]}...{error[-half:]}"
        )
    elif described and all(row.name != rows[-1].name for row in rows[:-1]):
        rows[described[-1]] = replace(rows[described[-1]], error="")
    else:
        rows.pop()
    more = report.more_operations + len(report.operations) - len(rows)
    return replace(report, operations=tuple(rows), more_operations=more)


def decode_report(data: bytes) -> AgentReport | None:
    """Decode a report; return ``None`` if it is empty or invalid."""
    try:
        return msgspec.msgpack.decode(data, type=AgentReport)
    except msgspec.DecodeError, ValueError, RecursionError:
        return None
