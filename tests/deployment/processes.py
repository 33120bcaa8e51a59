"""The deployment's processes, which are supervised as systemd would supervise them."""

import contextlib
import os
import signal
import subprocess
import threading

import psutil

from pyconsul.testing import Agent
from pyconsul.testing.settings import Spec

STOP_S = 90


class Process:
    """A program with its own directory, which holds its ``log`` and its ``token``."""

    def __init__(self, directory, words, environ, programs, agent):
        self.name = directory.name
        self.directory = directory
        self.words = words
        self.environ = environ
        self.programs = programs
        self.agent = agent
        """The name of the agent on the same machine."""
        self.running = False
        """Whether the process was started, and was neither stopped nor paused."""
        self.exits = []
        """The statuses with which the process has exited by itself."""
        self._popen = None
        self._descendants = []
        self._lock = threading.RLock()

    def start(self):
        with self._lock, open(self.directory / "log", "ab") as log:
            self.close()
            self._popen = subprocess.Popen(
                self.programs.command(self.words),
                cwd=self.directory,
                env=self.environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            self.running = True

    def restart_if_exited(self):
        with self._lock:
            if self.running and self._popen.poll() is not None:
                self.exits.append(self._popen.returncode)
                self.start()

    def stop(self, number=signal.SIGTERM):
        """Signal only the main process, which is responsible for its children."""
        with self._lock:
            self.running = False
        if self._popen.poll() is None:
            with contextlib.suppress(psutil.Error):
                self._descendants = psutil.Process(self._popen.pid).children(True)
            self._popen.send_signal(number)
            self._popen.wait(STOP_S)

    def restart(self):
        self.stop()
        self.start()

    def reload(self):
        self._popen.send_signal(signal.SIGHUP)

    def pause(self):
        with self._lock:
            self.running = False
            self._popen.send_signal(signal.SIGSTOP)

    def resume(self):
        self._popen.send_signal(signal.SIGCONT)
        self.running = True

    def problem(self, _name):
        """Tell ``pyconsul.testing`` why the process has stopped, if it has."""
        return "" if self.running else "it was stopped"

    def close(self):
        """Kill the process and everything that it has left behind."""
        if self._popen is None:
            return
        self.stop(signal.SIGKILL)
        for pid in psutil.pids():
            with contextlib.suppress(OSError, psutil.Error):
                if os.getsid(pid) == self._popen.pid:
                    self._descendants.append(psutil.Process(pid))
        for descendant in self._descendants:
            with contextlib.suppress(psutil.Error):
                descendant.kill()
        self._popen, self._descendants = None, []


class Node(Agent):
    """A handle to an agent that has its own address and the default ports."""

    def __init__(self, process, ip, *, server, token):
        log = str(process.directory / "log")
        spec = Spec(name=process.name, flags=(), ports={}, log=log, election_s=0)
        super().__init__(process, spec, server=server, token=token)
        self.process = process
        self.ip = ip
        self.config = process.directory / "config"

    @property
    def address(self):
        return f"{self.ip}:8500"

    @property
    def running(self):
        return self._host.running

    @running.setter
    def running(self, value):
        self._host.running = value
