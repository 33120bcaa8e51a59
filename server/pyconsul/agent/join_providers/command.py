"""``provider=exec command="prog arg"``: reads addresses from a program's output.

The command is split with shell quoting rules but runs without a shell. Its process
group is killed after ``timeout`` (default 10 seconds).
"""

from __future__ import annotations

from pyconsul.agent.join_providers import (
    DiscoverError,
    Settings,
    read_timeout_s,
    reject_unknown_settings,
)
from pyconsul.agent.join_providers.file import addresses
from pyconsul_client.process import Tail, run
from pyconsul_support.platform import shell

MAX_BYTES = 64 << 10
STDERR_MAX = 200
TIMEOUT_S = 10.0


def validate(settings: Settings) -> None:
    """Raise ``DiscoverError`` if the settings are invalid."""
    reject_unknown_settings("exec", settings, "command", "timeout")
    try:
        argv = shell.split(settings.get("command", ""))
    except ValueError as error:
        raise DiscoverError(f"discover-exec: command: {error}") from None
    if not argv:
        raise DiscoverError("discover-exec: command is missing")


async def find(settings: Settings) -> list[str]:
    """Run the command and return the addresses it prints; raises ``DiscoverError``."""
    argv = shell.split(settings["command"])
    limit = read_timeout_s("exec", settings, TIMEOUT_S)
    out, stderr = Tail(MAX_BYTES), Tail(STDERR_MAX)
    outcome = await run(argv, within=limit, output=out, errors=stderr)
    if outcome.timed_out:
        raise DiscoverError(f"discover-exec: {argv[0]}: timed out after {limit:g}s")
    if outcome.code is None:
        raise DiscoverError(f"discover-exec: {outcome.reason}")
    if outcome.code != 0:
        reason = stderr.data.decode(errors="replace").strip()
        raise DiscoverError(f"discover-exec: {argv[0]}: {outcome}: {reason}")
    if out.total > MAX_BYTES:
        text = f"discover-exec: {argv[0]}: printed more than {MAX_BYTES} bytes"
        raise DiscoverError(text)
    return addresses(out.data.decode(errors="replace"))
