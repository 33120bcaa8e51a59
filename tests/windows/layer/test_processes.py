"""Child processes on Windows: jobs, graceful stops, pipes and command lines."""

import asyncio
import json
import os
import random
import shutil
import signal
import subprocess
import sys
from threading import Timer

import polling
import psutil
import pytest

from pyconsul_client.process import Child, StartError, Tail, run, shell_argv
from pyconsul_support.platform import processes, shell, signals, watchdog
from pyconsul_support.platform.event_loop import new_event_loop

PYTHON = [sys._base_executable, "-I", "-S", "-c"]
ECHO = "import sys, json; print(json.dumps(sys.argv[1:]))"
# Prints its own PID and that of a grandchild.
FAMILY = """
import _winapi, os, sys, time
class Startup:
    dwFlags = wShowWindow = 0
    hStdInput = hStdOutput = hStdError = lpAttributeList = None
line = 'python -I -S -c "import time; time.sleep(90)"'
pid = _winapi.CreateProcess(
    sys.executable, line, None, None, False, 0, None, None, Startup
)[2]
print(os.getpid(), pid, flush=True)
time.sleep(float(sys.argv[1]))
"""


def output_of(argv, **options):
    output = Tail(1 << 22)
    outcome = asyncio.run(run(argv, output=output, within=60, **options))
    assert outcome.ok, (outcome, output.data)
    return output.data


def wait_until_gone(pids):
    def alive():
        return [pid for pid in pids if psutil.pid_exists(pid)]

    polling.until(lambda: not alive(), alive, 30, pause=0.1)


async def start_family(seconds):
    child = Child([*PYTHON, FAMILY, str(seconds)], stdout=subprocess.PIPE)
    line = b""
    while not line.endswith(b"\n"):
        data = await child.read()
        assert data
        line += data
    return child, [int(word) for word in line.split()]


def test_a_killed_tool_leaves_no_descendant():
    tool = (
        "import sys, time; from pyconsul_support.platform import processes;"
        "processes.popen(sys.argv[1:]); time.sleep(90)"
    )
    argv = [sys.executable, "-c", f"import os; print(os.getpid(), flush=True); {tool}"]
    with subprocess.Popen(
        [*argv, *PYTHON, FAMILY, "90"], stdout=subprocess.PIPE
    ) as launcher:
        pid = int(launcher.stdout.readline())
        family = [int(word) for word in launcher.stdout.readline().split()]
        assert [psutil.pid_exists(member) for member in family] == [True, True]
        os.kill(pid, signal.SIGTERM)  # TerminateProcess
        wait_until_gone(family)


def test_a_kill_ends_the_descendants():
    async def scenario():
        child, family = await start_family(90)
        assert await child.stop(grace=0) == -signals.SIGKILL
        wait_until_gone(family)

    asyncio.run(scenario())


def test_a_daemon_outlives_its_command_until_the_group_is_killed():
    async def scenario():
        child, (_, daemon) = await start_family(0)
        assert await child.wait() == 0
        await child.close()
        output = Tail()
        assert (await run(shell_argv("exit 0"), output=output)).ok
        assert psutil.pid_exists(daemon)
        processes.send_signal(child.pid, signals.SIGKILL, group=True)
        wait_until_gone([daemon])

    asyncio.run(scenario())


def test_the_watchdog_kills_the_child_of_a_stalled_lock_holder():
    child, family = asyncio.run(start_family(90))
    argv, flags = watchdog.command(child.pid, 5)
    with subprocess.Popen(argv, stdin=subprocess.PIPE, creationflags=flags) as dog:
        dog.stdin.write(f"{watchdog.clock() - 1}\n".encode())
        dog.stdin.flush()
        assert dog.wait(60) == 0
    assert asyncio.run(child.wait()) == -signals.SIGKILL
    asyncio.run(child.close())
    wait_until_gone(family)


def test_a_stop_lets_the_child_clean_up():
    script = (
        "import signal, sys, time\n"
        "for number in signal.SIGBREAK, signal.SIGINT:\n"
        "    signal.signal(number, lambda *_: sys.exit(7))\n"
        "print(flush=True)\n"
        "for _ in range(900): time.sleep(0.1)"
    )

    async def scenario():
        child = Child([sys.executable, "-c", script], stdout=subprocess.PIPE)
        await child.read()
        return await child.stop(signal.SIGINT, grace=30)

    assert asyncio.run(scenario()) == 7


@pytest.mark.long
def test_powershell_is_terminated_after_its_application_has_stopped(tmp_path):
    """Wine has no PowerShell, so a Python with that name ignores the event."""
    import win32ts

    win32ts.ProcessIdToSessionId(os.getpid())  # Lets psutil read names under Wine.
    powershell = shutil.copy(sys._base_executable, tmp_path / "powershell.exe")
    handle = (
        "import os, signal, subprocess, sys, time\n"
        "stops = []\n"
        "for number in signal.SIGBREAK, signal.SIGINT:\n"
        "    signal.signal(number, lambda *_: stops.append(1))\n"
    )
    script = "subprocess.Popen(sys.argv[1:], stdout=1)\n"
    script += "for _ in range(900): time.sleep(0.1)"
    application = (
        "print(flush=True)\n"
        "while not stops: time.sleep(0.1)\n"
        "time.sleep(2); os.mkdir(sys.argv[1])"
    )
    argv = [str(powershell), "-S", "-c", handle + script]
    argv += [sys.executable, "-c", handle + application, str(tmp_path / "drained")]
    path = f"{sys.base_prefix};{os.environ['PATH']}"

    async def scenario():
        env = os.environ | {"PATH": path, "PYTHONHOME": sys.base_prefix}
        child = Child(argv, stdout=subprocess.PIPE, env=env)
        assert await child.read()
        async with asyncio.timeout(40):
            return await child.stop(signal.SIGINT, grace=80)

    assert asyncio.run(scenario()) == -signals.SIGKILL
    assert (tmp_path / "drained").exists()


def test_pipes_carry_every_byte_unchanged():
    data = b"\r\n\n\x1a" + random.Random(1).randbytes(200_000)
    script = "import sys; sys.stdout.buffer.write(sys.stdin.buffer.read())"
    assert output_of([*PYTHON, script], stdin=data) == data


def test_a_timeout_stops_a_child_that_does_not_read_its_input():
    argv = [*PYTHON, "import time; time.sleep(90)"]
    assert asyncio.run(run(argv, stdin=bytes(1 << 21), within=0.3)).timed_out


def test_arguments_arrive_unchanged():
    choose = random.Random(2).choices
    words = ["".join(choose(' "\\a&%^é\n', k=size % 7)) for size in range(200)]
    assert json.loads(output_of([*PYTHON, ECHO, *words])) == words


def test_the_shell_gets_the_command_as_typed(tmp_path):
    script = tmp_path / "my script.bat"
    script.write_bytes(b"@echo [%~1] [%NAME%]\r\n")
    argv = shell_argv(f'"{script}" "a b" && echo done')
    assert output_of(argv, env={"name": "x"}).split(b"\r\n")[:2] == [
        b"[a b] [x]",
        b"done",
    ]
    assert output_of(["cmd", "/C", f'"{script}" "e f"']).startswith(b"[e f]")
    assert output_of([str(script.with_suffix("")), "c d"]).startswith(b"[c d]")


def test_joined_operands_keep_their_spaces(tmp_path):
    script = tmp_path / "my script.bat"
    script.write_bytes(b"@echo [%~1]\r\n")
    for first in (str(script), f'call "{script}"'):
        command = shell.join_operands([first, r"C:\My App\a.py", "&&", "echo", "done"])
        assert output_of(shell_argv(command)) == b"[C:\\My App\\a.py]\r\ndone\r\n"


@pytest.mark.parametrize("word", ['a"&calc', "%PATH%", "a\nb"])
def test_data_cannot_become_a_command_of_a_batch_file(tmp_path, word):
    (tmp_path / "plugin.cmd").write_text("@echo %1")
    with pytest.raises(StartError, match="cannot safely get an argument"):
        Child([str(tmp_path / "plugin.cmd"), word])


def test_a_command_of_several_lines_is_rejected():
    with pytest.raises(StartError, match="join the lines with &&"):
        Child(shell_argv("echo a\necho b"))


def test_a_program_in_the_current_directory_needs_a_path(tmp_path, monkeypatch):
    (tmp_path / "local.bat").write_text("@echo found")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(StartError, match="not found in"):
        Child(["local"])
    assert output_of(["./local"]).strip() == b"found"


@pytest.mark.parametrize(
    ("command", "words"),
    [
        (r"C:\app\app.exe -s reload", [r"C:\app\app.exe", "-s", "reload"]),
        (r'"C:\My App\a.exe" it\'s', [r"C:\My App\a.exe", r"it\'s"]),
        ('app NAME="a b"', None),
        ("COPY a b", None),
        ("app %HOME%", None),
        ("a && b", None),
    ],
)
def test_only_commands_that_need_the_shell_get_it(command, words):
    assert shell.command_argv(command) == (words or shell.system_argv(command))


@pytest.mark.parametrize("make_loop", [asyncio.new_event_loop, new_event_loop])
@pytest.mark.parametrize(
    ("raised", "handled"),
    [(signal.SIGINT, signal.SIGINT), (signal.SIGBREAK, signal.SIGTERM)],
)
def test_a_signal_from_another_thread_wakes_an_idle_loop(make_loop, raised, handled):
    async def scenario():
        loop, arrived = asyncio.get_running_loop(), asyncio.Event()
        signals.add_handler(loop, handled, arrived.set)
        try:
            Timer(0.1, signal.raise_signal, [raised]).start()
            begun = loop.time()
            await asyncio.wait_for(arrived.wait(), 40)
            assert loop.time() - begun < 30
        finally:
            signals.remove_handler(loop, handled)

    with asyncio.Runner(loop_factory=make_loop) as runner:
        runner.run(scenario())
