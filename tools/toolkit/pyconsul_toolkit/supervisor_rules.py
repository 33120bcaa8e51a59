"""Sans-IO state machine that decides when to start, signal and restart a child.

The caller reports each event, such as the child's exit or an expired timer, by calling
a method of ``Supervision``. The method returns a list of actions, which the caller must
perform in order before it reports the next event.

Times are seconds on any monotonic clock. The behaviour follows observations of
consul-template's exec mode.
"""

from __future__ import annotations

import signal
from typing import NamedTuple

from pyconsul_client.backoff import backoff_delay
from pyconsul_support.platform.signals import SIGKILL
from pyconsul_support.runtime.exits import KILLED, STOPPED

SPAWN = "spawn"
"""Action: start the child with the latest environment."""
SEND = "send"
"""The action that sends the child a signal. Its argument is the signal number."""
KILL_GROUP = "sweep"
"""Action: stop the processes that the child has left, before any later action."""
RUN = "run"
"""The action that runs the configured command to notify the child of changed data."""
DRAIN = "drain"
"""Action: take the child out of rotation, wait, and then call ``drained``."""
EXIT = "leave"
"""The action that makes the supervisor exit. Its argument is the exit status."""

RESTART_S = 1.0
"""Initial delay in seconds before restarting a child that exited; it then doubles."""
RESTART_MAX_S = 60.0
STEADY_S = 60.0
"""Seconds of uptime after which a child's restart backoff is reset."""

Action = tuple[str, int]


class ChildRules(NamedTuple):
    """Settings for stopping, reloading and restarting a child; times are in seconds."""

    kill_signal: int = signal.SIGINT
    kill_timeout: float = 30.0
    """The time between the kill signal and SIGKILL."""
    splay: float = 0.0
    """The maximum random delay before a restart."""
    reload_signal: int | None = None
    """The signal to send on a change; 0 sends none, and ``None`` restarts the child."""
    restart: str = "never"
    """Whether to restart a child that exits: ``never``, ``on-failure`` or ``always``.

    If it is not restarted, the supervisor exits with the child's status.
    """
    runs_command: bool = False
    """Whether to run a command on a change, instead of restarting the child."""
    drains: bool = False
    """Whether the child is drained before it is stopped or restarted."""
    cleans_up_failure: bool = False
    """Whether the processes that a failed child leaves are stopped before the exit."""

    @property
    def restarts_on_change(self) -> bool:
        """Whether a change restarts the child, instead of reloading it."""
        return self.reload_signal is None and not self.runs_command


class Supervision:
    """The state machine that decides when to start, signal and restart a child.

    Each event method returns the list of actions that the caller must perform.
    """

    def __init__(self, rules: ChildRules) -> None:
        self.rules = rules
        self.running = False
        self.restarts = 0
        self.deadline: float | None = None
        """The time at which ``tick`` must be called next, if any."""
        self.trial_exit: int | None = None
        """The status with which the child exited during a trial, until it restarts."""
        self._on_trial = False
        self._after_drain: int | None = None
        """During a drain, the signal to send afterwards."""
        self._stopping = False
        self._splaying = False
        self._exit_status: int | None = None
        """The status to exit with once the child has exited."""
        self._terminating = False
        self._in_backoff = False
        self._backoff_count = 0
        self._started_at = 0.0

    def start(self, now: float = 0.0) -> list[Action]:
        """Return the actions that start the child."""
        self.running, self.trial_exit = True, None
        self._started_at = now
        return [(SPAWN, 0)]

    @property
    def is_settled(self) -> bool:
        """Whether the child is running, and no restart, reload or stop is pending."""
        return self.running and self.deadline is None and not self.is_ending

    @property
    def is_ending(self) -> bool:
        """Whether the child is being drained or stopped."""
        return self._stopping or self._terminating

    @property
    def is_quitting(self) -> bool:
        """Whether the supervisor has been told to stop the child and exit."""
        return self._exit_status is not None

    def is_stop_signal(self, number: int) -> bool:
        """Return whether sending this signal now is meant to stop the child."""
        return self.is_ending and number in (self.rules.kill_signal, signal.SIGTERM)

    def begin_trial(self) -> None:
        """Keep supervising if the child exits, so that a rollback can restart it."""
        self._on_trial = True

    def end_trial(self, now: float) -> list[Action]:
        """Return the actions for an exit that the trial has left unhandled."""
        status, self.trial_exit, self._on_trial = self.trial_exit, None, False
        return [] if status is None else self.exited(status, now)

    def drained(self, now: float) -> list[Action]:
        """Return the actions that stop the child after its drain period."""
        number, self._after_drain = self._after_drain, None
        if number is None:
            return []
        if self._stopping:
            self.deadline = now + self.rules.kill_timeout
        return [(SEND, number)]

    def changed(
        self, now: float, chance: float, *, force: bool = False
    ) -> list[Action]:
        """Return the actions to perform after the child's environment has changed.

        The child is reloaded or restarted after a random delay. That delay is the
        ``splay`` setting multiplied by ``chance``, a random number from 0 to 1. If
        ``force`` is true, the child is restarted immediately, even if a reload signal
        is configured.
        """
        if self.trial_exit is not None:
            self.restarts += 1
            return self.start(now)
        if not self.running or self._stopping or self._terminating:
            return []  # The next start uses the latest environment.
        if self._splaying and not force:
            return []
        if self.rules.splay and not force:
            self._splaying = True
            self.deadline = now + self.rules.splay * chance
            return []
        return self._act(now, restart=force)

    def forward_signal(self, number: int, now: float = 0.0) -> list[Action]:
        """Return the actions that forward the signal ``number`` to the child.

        If SIGTERM arrives while the supervisor is waiting to restart the child, the
        supervisor exits instead.
        """
        if not self.running:
            is_waiting = self._in_backoff or self.trial_exit is not None
            if is_waiting and number == signal.SIGTERM:
                return [(EXIT, STOPPED)]
            return []
        if number == signal.SIGTERM:
            # SIGTERM is a request to shut down, so do not restart the child.
            is_repeated, self._terminating = self._terminating, True
            self._splaying = False
            if not self._stopping:
                self.deadline = None
            if self._after_drain is not None:
                self._after_drain = number
                return self.drained(now) if is_repeated else []
            if not (is_repeated or self._stopping):
                return self._stop_with(number, now)
        return [(SEND, number)]

    def quit(self, now: float, status: int = STOPPED) -> list[Action]:
        """Return the actions that stop the child and then exit with ``status``.

        The child is stopped immediately, without the random delay that the ``splay``
        setting adds to reloads. A second call ends a drain early.
        """
        is_repeated, self._exit_status = self._exit_status is not None, status
        if not self.running:
            return [(EXIT, status)]
        if self._stopping:
            return self.drained(now) if is_repeated else []
        return self._act(now, restart=True)

    def exited(self, status: int, now: float = 0.0) -> list[Action]:
        """Return the actions to perform after the child has exited.

        ``status`` is negative if a signal killed the child. ``now`` is needed only for
        the restart backoff.
        """
        self.running = False
        self.deadline = None
        self._after_drain = None
        stopping, self._stopping = self._stopping, False
        self._splaying = False
        if self._exit_status is not None:
            return [(KILL_GROUP, 0), (EXIT, self._exit_status)]
        if stopping and not self._terminating:
            self.restarts += 1
            return [(KILL_GROUP, 0), *self.start(now)]
        if self._on_trial and not self._terminating:
            self.trial_exit = status
            return [(KILL_GROUP, 0)]
        again = self.rules.restart == "always" or (
            self.rules.restart == "on-failure" and status
        )
        if again and not self._terminating:
            if now - self._started_at >= STEADY_S:
                self._backoff_count = 0
            self._in_backoff = True
            self._backoff_count += 1
            delay = backoff_delay(self._backoff_count, RESTART_S, RESTART_MAX_S)
            self.deadline = now + delay
            return [(KILL_GROUP, 0)]
        cleanup = [(KILL_GROUP, 0)] if status and self.rules.cleans_up_failure else []
        return [*cleanup, (EXIT, KILLED if status < 0 else status)]

    def tick(self, now: float) -> list[Action]:
        """Return the actions to perform if the pending timer has expired by ``now``.

        The list is empty if no timer has expired. There are three timers:

        - After the restart backoff, the child is started again.
        - After the random delay that follows a change, the child is reloaded or
          restarted.
        - After the kill timeout, the child is sent SIGKILL.
        """
        if self.deadline is None or now < self.deadline:
            return []
        self.deadline = None
        if self._in_backoff:
            self._in_backoff = False
            self.restarts += 1
            return self.start(now)
        if self._splaying:
            self._splaying = False
            return self._act(now, restart=False)
        if self._stopping:
            return [(SEND, SIGKILL)]
        return []

    def _act(self, now: float, *, restart: bool) -> list[Action]:
        if self.rules.reload_signal and not restart:
            return [(SEND, self.rules.reload_signal)]
        if self.rules.runs_command and not restart:
            return [(RUN, 0)]
        if not (restart or self.rules.restarts_on_change):
            return []
        self._splaying = False
        self._stopping = True
        self.deadline = None
        return self._stop_with(self.rules.kill_signal, now)

    def _stop_with(self, number: int, now: float) -> list[Action]:
        is_draining, self._after_drain = self._after_drain is not None, number
        if not self.rules.drains:
            return self.drained(now)
        return [] if is_draining else [(DRAIN, 0)]
