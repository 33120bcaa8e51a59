"""``pyconsul migrate hand-back``: convert a stopped server's data for Consul."""

from __future__ import annotations

import asyncio
import contextlib
import re
from pathlib import Path

from pyconsul.cli.base import command, require_arguments, required_flag
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line
from pyconsul.types.consul_versions import Version
from pyconsul.types.errors import ConsulError
from pyconsul_client.commandline import DIRECTORY, Flag, Flags
from pyconsul_support.system import file_types

OLDEST_HAND_BACK = (1, 20)


@command(
    "Usage: pyconsul migrate hand-back -data-dir=DIRECTORY [options]\n\n"
    "  Converts the Raft data of a stopped server for Consul 1.20 or later, and keeps\n"
    "  pyconsul's files as a backup. Run it on each server before you start Consul\n"
    "  there. If it is interrupted, run it again.\n\n"
    "  If Consul would lose or change any data, the command names that data, changes\n"
    "  nothing and exits with status 1.",
    Flag("data-dir", "Data directory of the stopped server. Required.", DIRECTORY),
    Flag(
        "consul-version",
        "Consul version that will run on the data, as MAJOR.MINOR[.PATCH].",
        default="1.20",
    ),
    Flag(
        "ignore",
        "With the value manual-virtual-ips, accept that Consul loses those addresses, "
        "and print them for 'pyconsul migrate restore-virtual-ips'.",
    ),
    client=False,
)
def _hand_back(flags: Flags) -> int:
    require_arguments(flags, 0)
    directory = Path(required_flag(flags, "data-dir"), "raft")
    version = _parse_version(flags.text("consul-version"))
    if (ignored := flags.text("ignore")) not in ("", "manual-virtual-ips"):
        raise CommandError("-ignore accepts only the value manual-virtual-ips")
    if not file_types.is_dir(directory):
        raise CommandError(
            f"{directory} does not exist. Pass the data_dir of a server; a client "
            "agent's needs no conversion"
        )
    try:
        line(asyncio.run(_convert(directory, version, ignored)))
    except ConsulError as error:
        raise CommandError(f"Cannot hand the data back to Consul: {error}") from None
    return 0


def _parse_version(text: str) -> Version:
    match = re.fullmatch(r"v?([0-9]{1,4})\.([0-9]{1,4})(?:\.([0-9]{1,9}))?", text)
    if match is None:
        raise CommandError(
            "-consul-version must have the form MAJOR.MINOR, such as 1.20"
        )
    if (version := (int(match[1]), int(match[2]))) < OLDEST_HAND_BACK:
        raise CommandError(
            "The hand-back supports Consul 1.20 and later. For an older version, roll "
            "back server by server, as 'pyconsul migrate status -rollback' directs"
        )
    return (*version, int(match[3])) if match[3] else version


async def _convert(directory: Path, version: Version, ignored: str) -> str:
    from pyconsul.agent.data_dir import lock_data_dir
    from pyconsul.cli.commands.migrate.exporter import export

    async with contextlib.AsyncExitStack() as closing:
        # A lock file that root has created would keep the server's user out.
        closing.callback(await lock_data_dir(str(directory.parent), closing, wait_s=0))
        return export(directory, version, [ignored])
