"""The signals, reloads and shutdown of the tools' shared lifecycle."""

import asyncio
import os
import signal

import jumping_time
import pytest

from pyconsul_client.errors import SettingsError
from pyconsul_support.runtime.daemon import Daemon
from pyconsul_support.runtime.exits import STOPPED
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_support.runtime.notify import Notifier
from pyconsul_support.runtime.status import StatusPage
from pyconsul_toolkit.common import Common
from pyconsul_toolkit.reloading import serve


def test_a_daemon_restarts_its_work_with_the_last_valid_settings(tmp_path, capfd):
    pid_file = tmp_path / "pid"
    keys = {"pid_file": str(pid_file), "reload_signal": signal.SIGUSR1}
    first, second = Common(keys), Common(keys)
    signals = [signal.SIGUSR1, signal.SIGUSR1, signal.SIGTERM]
    started = []

    class Work:
        page = StatusPage(list)

        def __init__(self, settings):
            started.append(settings)

        def summary(self):
            return "working"

        async def run(self):
            os.kill(int(pid_file.read_text()), signals.pop(0))
            await asyncio.Event().wait()

    def load():
        if len(started) > 1:
            raise SettingsError("invalid")
        return second

    assert asyncio.run(serve(first, load, Work, lambda _: "", ToolLogger())) == STOPPED
    assert started == [first, second, second]
    assert "reload: invalid; keeping the previous settings" in capfd.readouterr().err
    assert not pid_file.exists()


def test_a_second_stop_signal_cancels_the_cleanup_of_interruptible_work():
    async def main():
        daemon = Daemon()

        async def work():
            try:
                daemon.stop(signal.SIGTERM)
                await asyncio.Event().wait()
            finally:
                daemon.stop(signal.SIGINT)
                await asyncio.Event().wait()

        assert await daemon.run(work(), interruptible=True) is None
        assert daemon.stopped.result() == signal.SIGTERM

    asyncio.run(main())


@pytest.mark.parametrize(
    ("is_blocked", "is_working", "seconds"),
    [(True, False, 0), (False, False, 10), (False, True, 60)],
)
def test_a_reload_that_is_not_applied_ends(tmp_path, is_blocked, is_working, seconds):
    async def main():
        daemon = Daemon(systemd=Notifier({"NOTIFY_SOCKET": str(tmp_path / "unread")}))
        daemon.systemd.ready()
        with daemon.reloading():
            daemon.delay_readiness(lambda: is_blocked, lambda: is_working)
        await asyncio.sleep(max(seconds - 1, 0))
        assert not daemon.systemd.is_ready
        await asyncio.sleep(2)
        assert daemon.systemd.is_ready

    jumping_time.run(main)
