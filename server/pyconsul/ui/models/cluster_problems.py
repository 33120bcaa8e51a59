"""Lost servers and ``pyconsul doctor``'s findings, as the UI shows them."""

from __future__ import annotations

from dataclasses import dataclass

from pyconsul.doctor.findings import SEVERITIES, Finding
from pyconsul.doctor.lost_servers import KEY, FailedServer, decode, peer_names
from pyconsul.types.internal import RaftConfiguration
from pyconsul.types.messages import Row
from pyconsul.ui.diagnoses import Diagnosis
from pyconsul.ui.page import PageRequest

MAX_PROMINENT = 6


async def lost_servers(visit: PageRequest) -> list[FailedServer]:
    """Return the lost servers, or none if the token lacks ``operator:read``."""
    row: Row | None = await visit.read_or(None, "KVS.Get", key=KEY)
    if row is None:
        return []
    raft: RaftConfiguration | None = await visit.read_or(
        None, "Operator.RaftGetConfiguration", follow=False
    )
    return [] if raft is None else decode(row).lost(peer_names(raft))


@dataclass(frozen=True, slots=True)
class FindingRows:
    """The findings as ``(check, finding)`` rows, worst first."""

    prominent: list[tuple[str, Finding]]
    collapsed: list[tuple[str, Finding]]
    critical: int
    at: float


def finding_rows(diagnosis: Diagnosis) -> FindingRows:
    """Sort the findings, and choose those to show without a click."""
    rows = [
        (check, finding)
        for check, findings in diagnosis.findings.items()
        for finding in findings
        if finding.severity != "ok"
    ]
    rows.sort(key=lambda row: (SEVERITIES.index(row[1].severity), row[1].is_advice))
    urgent = sum(
        finding.severity != "unknown" and not finding.is_advice for _, finding in rows
    )
    shown = min(urgent, MAX_PROMINENT)
    return FindingRows(
        rows[:shown],
        rows[shown:],
        sum(finding.severity == "critical" for _, finding in rows),
        diagnosis.at,
    )
