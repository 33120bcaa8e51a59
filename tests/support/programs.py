"""The project's programs as processes that need no start of Python.

``Popen`` is ``subprocess.Popen``, but a command line of the project is forked from
a process that has imported all of it: an agent is there after 0.05 s of work, not
after 0.5 s. It is a process like any other, with its signals, files and status.
``install`` puts it in the place of ``subprocess.Popen``, so that tests start
programs as everybody does.

Some things only a start of Python can give, and such a command line gets one: see
``_can_be_forked``. With ``PYCONSUL_TEST_FORKS=0`` in the environment all do.
"""

from __future__ import annotations

import importlib.metadata
import inspect
import json
import os
import runpy
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import log_tap

from pyconsul.testing.forks import NEEDS_EXEC, Forked, Forks

_DISTRIBUTION = "pyconsul-suite"
_OURS = ("conformance_cluster",)
"""Modules beside this one that are run as programs."""
_SERVER = Path(__file__).with_name("program_server.py")
_forks = Forks((str(_SERVER),))
_real = subprocess.Popen
_parameters = tuple(inspect.signature(_real._execute_child).parameters)[1:]
# What a process can only be given by the start of an interpreter.
_USUAL = {
    "preexec_fn": None,
    "shell": False,
    "gid": None,
    "gids": None,
    "uid": None,
    "umask": -1,
    "process_group": -1,
}


def _programs() -> dict[str, str]:
    """Return modules by the paths of the commands that call their ``main``."""
    folder = Path(sys.executable).parent
    scripts = importlib.metadata.distribution(_DISTRIBUTION).entry_points
    return {
        str(folder / script.name): script.module
        for script in scripts
        if script.group == "console_scripts"
    }


_PROGRAMS = _programs()
_MODULES = {*_PROGRAMS.values(), *_OURS}


def _namespaces(words: list[str]) -> list[str]:
    """Remove the leading commands that enter namespaces; return the namespace files."""
    paths = []
    if words[:3] == ["ip", "netns", "exec"]:
        paths.append(f"/var/run/netns/{words[3]}")
        del words[:4]
    if words[0] == "nsenter" and words[1].startswith("--mount=") and words[2] == "--":
        paths.append(words[1].removeprefix("--mount="))
        del words[:3]
    return paths


def _module(words: list[str]) -> tuple[str, int]:
    """Return the module that a command line runs, if it is ours, and its words."""
    if words[0] in _PROGRAMS:
        return _PROGRAMS[words[0]], 1
    if words[:2] == [sys.executable, "-m"] and words[2] in _MODULES:
        return words[2], 3
    return "", 0


def _can_be_forked(given: dict[str, Any], env: dict[str, str]) -> bool:
    """Tell whether nothing is wanted that only a start of Python can give."""
    return (
        os.environ.get("PYCONSUL_TEST_FORKS") != "0"
        and not NEEDS_EXEC
        and all(given[name] == usual for name, usual in _USUAL.items())
        and os.path.isdir(given["cwd"] or ".")
        and not any(os.isatty(file) for file in _files(given))
        # The linker and the interpreter have read these at their start.
        and not any(
            name.startswith(("LD_", "PYTHON")) and os.environ.get(name) != value
            for name, value in env.items()
        )
        # Without a locale, as in a container, Python has set our own LC_CTYPE.
        and (
            env.get("LC_ALL") == "C.UTF-8"
            or all(
                value == os.environ.get(name) == "C.UTF-8"
                for name, value in env.items()
                if name.startswith("LC_")
            )
        )
        and env.get("LANG", "C.UTF-8").upper().endswith(("UTF-8", "UTF8"))
    )


def _files(given: dict[str, Any]) -> list[int]:
    """Return the descriptors of stdin, stdout and stderr."""
    wanted = (given["p2cread"], given["c2pwrite"], given["errwrite"])
    return [own if file == -1 else file for own, file in enumerate(wanted)]


class Popen(_real):
    """``subprocess.Popen`` that forks what it can."""

    _forked: Forked | None = None

    def _execute_child(self, *values: Any) -> None:
        given = dict(zip(_parameters, values, strict=True))
        args = given["args"]
        words = [args] if isinstance(args, str | bytes | os.PathLike) else args
        words = [os.fsdecode(word) for word in words]
        env = os.environ if given["env"] is None else given["env"]
        env = {os.fsdecode(k): os.fsdecode(v) for k, v in env.items()}
        namespaces = _namespaces(words)
        module, at = _module(words)
        if not module or not _can_be_forked(given, env):
            log = _files(given)[1 if words[at : at + 1] == ["agent"] else 2]
            file = log_tap.open_log(log) if module else None
            try:
                super()._execute_child(*values)
            finally:
                if file is not None:
                    log_tap.followed.append((self.pid or os.getpid(), file))
            return
        order = {
            "module": module,
            "program": words[0] if at == 1 else "",
            "words": words[at:],
            "env": env,
            "namespaces": namespaces,
            "folder": os.path.abspath(given["cwd"] or "."),
            "session": given["start_new_session"],
            "files": [0, 1, 2, *given["pass_fds"]],
        }
        data = json.dumps(order).encode()
        files = [*_files(given), *given["pass_fds"]]
        self._forked = _forks.fork()
        with self._forked.orders as orders:
            socket.send_fds(orders, [len(data).to_bytes(4)], files)
            orders.sendall(data)
        self.pid = self._forked.pid
        self._child_created = True
        self._close_pipe_fds(
            *(given[name] for name in _parameters if name[:3] in ("p2c", "c2p", "err"))
        )

    def _internal_poll(self, _deadstate: Any = None, **_: Any) -> int | None:
        if self._forked is None:
            return super()._internal_poll(_deadstate)
        # Somebody may be waiting in another thread, who will know first.
        if self._waitpid_lock.acquire(blocking=False):
            try:
                self._learn(0)
            finally:
                self._waitpid_lock.release()
        return self.returncode

    def _wait(self, timeout: float | None) -> int | None:
        if self._forked is None:
            return super()._wait(timeout)
        with self._waitpid_lock:
            self._learn(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return self.returncode

    def _learn(self, seconds: float | None) -> None:
        """Set the status when it is told in time."""
        if self.returncode is None and self._forked is not None:
            self.returncode = self._forked.wait(seconds)
            if self.returncode is not None:
                self._forked.end()


def install() -> None:
    """Have ``subprocess`` start programs this way."""
    subprocess.Popen = Popen


if __name__ == "__main__":
    # Run a script whose programs are started this way.
    install()
    del sys.argv[0]
    sys.path[0] = str(Path(sys.argv[0]).parent)
    runpy.run_path(sys.argv[0], run_name="__main__")
