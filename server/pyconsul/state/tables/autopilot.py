"""The table of the autopilot configuration, which has a single record."""

from __future__ import annotations

from typing import Any

from pyconsul.state.commands import AUTOPILOT
from pyconsul.state.memdb.schema import (
    TRANSIENT_INDEX_PREFIX,
    Schema,
    Table,
    struct_reader,
)
from pyconsul.types.gomsgpack import from_plain
from pyconsul.types.operator import AutopilotConfig, AutopilotSetConfigRequest


def _apply(table: Table[AutopilotConfig], index: int, body: Any) -> bool:
    """Apply the Raft command that stores the autopilot configuration.

    If the command has ``cas`` set, the write happens only if the modify index matches.
    """
    request = from_plain(body, AutopilotSetConfigRequest)
    old = table.find("")
    if request.cas and (old is None or old.modify_index != request.config.modify_index):
        return False
    table.put(index, request.config)
    return True


SCHEMA = Schema(
    name=TRANSIENT_INDEX_PREFIX + "autopilot-config",
    number=AUTOPILOT,
    key=lambda _: "",
    read=struct_reader(AutopilotConfig),
    commands={AUTOPILOT: _apply},
)
