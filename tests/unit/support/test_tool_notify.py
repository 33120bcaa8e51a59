"""What a service manager is told."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from pyconsul_support.runtime.notify import Notifier


def test_a_manager_that_is_not_there() -> None:
    nobody = Notifier({})
    assert not nobody.active
    nobody.ready()
    nobody.alive("x")
    for where in ("/nonexistent/socket", "@nobody-listens-here", "relative", "/a\0b"):
        Notifier({"NOTIFY_SOCKET": where}).ready()
    pause = Notifier({"NOTIFY_SOCKET": "/x", "WATCHDOG_USEC": "3000000"}).interval_s
    assert pause == 1.5
    strange = Notifier({"WATCHDOG_USEC": "x", "WATCHDOG_PID": "1"})
    assert strange.interval_s == 5.0


LIFE = b"STATUS=waits\nWATCHDOG=1"


@pytest.mark.parametrize(
    ("patience_s", "said"),
    [(60, [LIFE, LIFE, LIFE]), (0, [LIFE, b"READY=1", LIFE])],
)
def test_a_start_that_waits_for_others_is_over_some_day(
    tmp_path: Path, patience_s: float, said: list[bytes]
) -> None:
    path = str(tmp_path / "notify")
    notifier = Notifier({"NOTIFY_SOCKET": path, "WATCHDOG_USEC": "20000"})

    async def main() -> None:
        telling = notifier.send_heartbeats(lambda: "waits", patience_s)
        task = asyncio.ensure_future(telling)
        loop = asyncio.get_running_loop()
        assert [await loop.sock_recv(manager, 100) for _ in said] == said
        task.cancel()

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.setblocking(False)
        manager.bind(path)
        asyncio.run(main())
