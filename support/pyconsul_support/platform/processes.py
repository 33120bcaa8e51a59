"""Start, signal and reap child processes, without an event loop.

A child's *group* is its process group on Unix, and its job object on Windows. There,
SIGKILL terminates the group, and every other signal is sent as Ctrl+Break.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from subprocess import Popen
    from typing import IO, Any, NoReturn

    Process = Popen[bytes]

_STACK_FOR_ARGUMENTS_MAX = 24 * 1024 * 1024  # Source: execve(2).
CAN_EXEC = sys.platform != "win32"
"""Whether another program can replace this process."""
LEAVES_ORPHANS = sys.platform != "win32"
"""Whether children keep running when this process is killed."""


def environment_bytes() -> dict[bytes, bytes]:
    """Return a copy of this process's environment."""
    if sys.platform == "win32":
        return {os.fsencode(k): os.fsencode(v) for k, v in os.environ.items()}
    else:
        return dict(os.environb)


def can_pass(argv: Sequence[str], environment: Mapping[bytes, bytes]) -> bool:
    """Return whether the kernel's limit for their total size lets a program start."""
    if sys.platform == "win32":
        return True
    else:
        import resource

        # Linux allows a quarter of the stack, of which musl's sysconf knows nothing.
        stack = resource.getrlimit(resource.RLIMIT_STACK)[0]
        if not 0 <= stack <= _STACK_FOR_ARGUMENTS_MAX:
            stack = _STACK_FOR_ARGUMENTS_MAX
        limit = max(os.sysconf("SC_ARG_MAX"), stack // 4)
        sizes = [len(os.fsencode(word)) for word in argv]
        sizes += (len(name) + 1 + len(value) for name, value in environment.items())
        # Each string also has a terminator and a pointer.
        return sum(sizes) + 9 * len(sizes) < limit


def is_in_foreground() -> bool:
    """Return whether only this process's group can read the terminal at stdin."""
    if sys.platform == "win32":
        return False  # Every process of a console can read it.
    else:
        try:
            return os.isatty(0) and os.tcgetpgrp(0) == os.getpgrp()
        except OSError:
            return False


def popen(
    argv: Sequence[str],
    *,
    group: bool = True,
    keeps_terminal: bool = False,
    **options: Any,
) -> Popen[bytes]:
    """Start a child like ``subprocess.Popen``; call ``release`` once it has exited.

    ``group`` gives it its own session, or with ``keeps_terminal`` only a process group.
    On Windows, it always gets a job object, which the system terminates if this process
    dies.
    """
    if sys.platform == "win32":
        from . import windows_jobs

        return windows_jobs.start(argv, **options).process
    else:
        from subprocess import Popen

        if group and keeps_terminal:
            group, options["process_group"] = False, 0
        child: Popen[Any] = Popen(list(argv), start_new_session=group, **options)
        return child


class _Adopted:
    """The part of ``Popen`` that this module uses, for a child that exists already."""

    stdin = stderr = None

    def __init__(self, pid: int, stdout: IO[bytes], status: int | None) -> None:
        self.pid, self.stdout, self.returncode = pid, stdout, status
        if status is not None:
            reap(pid)

    def poll(self) -> int | None:
        if self.returncode is None and (ended := reap(self.pid)):
            self.returncode = ended[1]
        return self.returncode

    def wait(self) -> None:
        with suppress(ChildProcessError):
            os.waitpid(self.pid, 0)


def adopt(pid: int, stdout: IO[bytes], status: int | None) -> Popen[bytes]:
    """Return a child that this process has started before it called ``become``.

    ``status`` is the result of ``peek_status`` at that time.
    """
    from typing import cast

    return cast("Popen[bytes]", _Adopted(pid, stdout, status))


def own_children() -> list[int]:
    """Return the children of this process, if the system lists them."""
    found: list[int] = []
    with suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            with open(f"/proc/self/task/{thread}/children", "rb") as file:
                found += map(int, file.read().split())
    return found


def start_watchdog(pid: int, grace_s: float, *, whole_tree: bool = False) -> Process:
    """Start the watchdog of a child, which outlives this process; raise OSError."""
    from subprocess import PIPE, Popen

    from .watchdog import command

    argv, flags = command(pid, grace_s, whole_tree=whole_tree)
    return Popen(argv, 0, stdin=PIPE, creationflags=flags, start_new_session=True)


def extend_watchdog(watchdog: Process, seconds: float) -> None:
    """Let the child run for some seconds from now, even if this process stalls."""
    from .watchdog import clock

    _tell(watchdog, f"{clock() + seconds:.3f}")


def stop_watchdog(watchdog: Process) -> None:
    """End a watchdog without any effect on the child, and reap it."""
    with watchdog:
        # On Windows, killing a launcher might leave the interpreter running.
        _tell(watchdog, "done")
        watchdog.kill()


def _tell(watchdog: Process, line: str) -> None:
    assert watchdog.stdin is not None
    with suppress(OSError):  # The watchdog has just exited.
        watchdog.stdin.write(f"{line}\n".encode())


def peek_status(child: Popen[bytes]) -> int | None:
    """Return a child's exit status, or -N after signal N, or ``None`` if it runs.

    Its group can still be signalled, until ``release``.
    """
    if sys.platform == "win32":
        from .windows_jobs import status_of

        return status_of(child)
    else:
        if child.returncode is not None:
            return child.returncode
        try:
            info = os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT | os.WNOHANG)
        except ChildProcessError:
            return child.poll()  # Another waiter has reaped it.
        if info is None or info.si_code == os.CLD_STOPPED:
            return None
        return info.si_status * (1 if info.si_code == os.CLD_EXITED else -1)


def take_stop_signal(pid: int) -> int:
    """Return the signal that has stopped a child since the last call, or else 0.

    Raises ChildProcessError if the child has been reaped.
    """
    if sys.platform == "win32":
        return 0
    else:
        info = os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOHANG)
        return info.si_status if info else 0


def has_exited(pid: int) -> bool:
    """Return whether a PID is certainly unused. On Windows, that is never known."""
    if sys.platform != "win32":
        try:
            os.kill(pid, 0)
        except OSError as error:
            return isinstance(error, ProcessLookupError)
    return False


def pid_scope() -> str:
    """Return the names of the host and the PID namespace, in which a PID is valid."""
    import socket

    with suppress(OSError):
        return f"{socket.gethostname()} {os.readlink('/proc/self/ns/pid')}"
    return socket.gethostname()


def signal_child(child: Popen[bytes], number: int, *, group: bool) -> None:
    """Send a signal to a child from ``popen``, unless its PID might be reused."""
    if sys.platform == "win32":
        from .windows_jobs import job_of

        if (job := job_of(child.pid)) is not None and job.process is child:
            job.send(number)
    elif child.returncode is None:
        send_signal(child.pid, number, group=group)


def send_signal(pid: int, number: int, *, group: bool) -> None:
    """Send a signal to a child or its group; do nothing if it no longer exists."""
    if sys.platform == "win32":
        from .windows_jobs import job_of

        if (job := job_of(pid)) is not None:
            job.send(number)
    else:
        try:
            (os.killpg if group else os.kill)(pid, number)
        except ProcessLookupError, PermissionError:
            pass  # The process has exited, or (on macOS) is a zombie.


def suspend_group(pid: int) -> bool:
    """Suspend a child's group until SIGCONT; return whether this system can do so."""
    if sys.platform == "win32":
        return False
    else:
        send_signal(pid, signal.SIGSTOP, group=True)
        return True


def has_group_members(pid: int) -> bool:
    """Return whether a reaped child's group has processes that can be signalled."""
    if sys.platform == "win32":
        return False  # The child's job has been released.
    else:
        try:
            os.killpg(pid, 0)
        except ProcessLookupError, PermissionError:
            return False
        return True


def release(pid: int) -> None:
    """Let the processes that an exited child has left behind outlive this process."""
    if sys.platform == "win32":
        from .windows_jobs import job_of

        if (job := job_of(pid)) is not None:
            job.release()


def spawn(
    argv: list[str],
    env: Mapping[bytes, bytes],
    *,
    group: bool,
    exited: Callable[[], None] | None = None,
) -> int:
    """Start a child that inherits the standard streams; return its PID for ``reap``.

    Unix reports its exit with SIGCHLD, and Windows by calling ``exited`` in a thread.
    Raises OSError or ValueError.
    """
    if sys.platform == "win32":
        from . import windows_jobs

        job = windows_jobs.start(argv, env=env)
        if exited is not None:
            job.notify(exited)
        return job.process.pid
    else:
        reset = (signal.SIGPIPE, signal.SIGXFSZ)
        if group:
            return os.posix_spawnp(
                argv[0], argv, env, setpgroup=0, setsigmask=(), setsigdef=reset
            )
        return os.posix_spawnp(argv[0], argv, env, setsigmask=(), setsigdef=reset)


def spawn_like_shell(
    path: str, argv: list[str], env: Mapping[bytes, bytes], *, group: bool
) -> tuple[int, int]:
    """Start a Unix program as ``sh -c`` would; return its PID and its group's ID.

    The program does not lead its new group, because a leader cannot call ``setsid``.
    The leader exits immediately, and reserves the group's ID until the caller reaps it.
    Without ``group``, both IDs are the PID. Raises OSError or ValueError.
    """
    if sys.platform == "win32":
        raise OSError("Windows has no process groups")
    else:
        reset = (signal.SIGPIPE, signal.SIGXFSZ)
        if not group:
            pid = os.posix_spawn(path, argv, env, setsigmask=(), setsigdef=reset)
            return pid, pid
        leader = spawn(["/bin/sh", "-c", ":"], {}, group=True)
        try:
            pid = os.posix_spawn(
                path, argv, env, setpgroup=leader, setsigmask=(), setsigdef=reset
            )
        except BaseException:
            reap_leader(leader)
            raise
        return pid, leader


def reap_leader(leader: int) -> None:
    """Reap the group leader that ``spawn_like_shell`` has started."""
    if sys.platform != "win32" and not reap(leader):
        with suppress(OSError):
            os.kill(leader, signal.SIGKILL)  # The program could have stopped it.
            os.waitpid(leader, 0)


def reap(pid: int) -> tuple[int, int] | None:
    """Return the PID and status of a child that has exited, or else ``None``.

    On Unix, the ``pid`` -1 selects any child.
    """
    if sys.platform == "win32":
        from .windows_jobs import job_of, status_of

        if (job := job_of(pid)) is None or (status := status_of(job.process)) is None:
            return None
        job.release()
        return pid, status
    else:
        try:
            pid, raw = os.waitpid(pid, os.WNOHANG)
        except ChildProcessError:
            return None
        return (pid, os.waitstatus_to_exitcode(raw)) if pid else None


def find_program(name: str) -> str:
    """Return a program's path, looked up in PATH; raise FileNotFoundError."""
    if sys.platform == "win32":
        from .windows_command_lines import find_program

        return find_program(name)
    else:
        if "/" in name:
            return name
        for directory in os.get_exec_path():
            path = os.path.join(directory, name)
            if os.path.isfile(path) and os.access(path, os.X_OK):
                return path
        raise FileNotFoundError(name)


def become(path: str, argv: list[str], env: Mapping[bytes, bytes]) -> NoReturn:
    """Replace this process with a program; raise OSError or ValueError.

    On Windows, this process waits for the program, forwards stop requests to it, and
    raises SystemExit with its status.
    """
    if sys.platform == "win32":
        from . import signals

        wakeup = signals.Wakeup()
        signal.set_wakeup_fd(wakeup.fileno())
        for number in signals.forwarded():
            signals.set_handler(number, lambda *_: None)  # pyright: ignore[reportUnknownLambdaType]
        pid = spawn([path, *argv[1:]], env, group=True, exited=wakeup.wake)
        while (ended := reap(pid)) is None:
            for number in filter(None, wakeup.wait(None)):
                send_signal(pid, number, group=True)
        raise SystemExit(ended[1] if ended[1] >= 0 else 128 - ended[1])
    else:
        for number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, signal.SIG_DFL)
        os.execve(path, argv, env)


def fill_fifo_later(path: str, text: str, timeout_s: int) -> None:
    """Create a named pipe, and fork a detached process that writes ``text`` to it.

    That process then removes the pipe and its directory. This requires ``CAN_EXEC``.
    """
    if sys.platform == "win32":
        raise NotImplementedError
    else:
        os.mkfifo(path, 0o600)
        if child := os.fork():
            os.waitpid(child, 0)
            return
        if os.fork():
            os._exit(0)
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(timeout_s)
            with open(path, "w", encoding="utf-8") as pipe:
                pipe.write(text)
        finally:
            os.unlink(path)
            os.rmdir(os.path.dirname(path))
            os._exit(0)


def remove_after_exit(path: str) -> None:
    """Have a file removed when this process exits, is killed or calls ``become``.

    This requires ``CAN_EXEC``. Raises OSError.
    """
    from subprocess import DEVNULL, call

    # The writer stays open, so the shell's input ends only with this program.
    reader, _writer = os.pipe()
    script = 'exec 3<&0; (read -r line <&3; command -p rm -f -- "$0") &'
    argv = ["/bin/sh", "-c", script, path]
    try:
        call(argv, stdin=reader, stdout=DEVNULL, stderr=DEVNULL, start_new_session=True)
    finally:
        os.close(reader)
