"""The registry of an agent's failing operations, and the retry loop that updates it.

Every recurring operation reports each attempt to its ``Operation``. The log, the
metrics, ``pyconsul doctor`` and the UI all read that record, so a new operation needs
no change in any of them. ``tests/unit/doctor/test_retry_loops.py`` finds the loops
that do not report.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import threading
import time
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextvars import ContextVar
from typing import Literal

from pyconsul.lib.operations.redaction import hide_credentials, hide_uuids
from pyconsul.types.errors import ConsulError
from pyconsul_support.limits import Limit

Errors = type[Exception] | tuple[type[Exception], ...]
RETRYABLE = (ConsulError, OSError)
"""The errors that must not end a loop. Even an import can run out of descriptors."""
Lifetime = Literal["task", "owner", "idle"]
"""When a failure is forgotten without a success: when the task that reported it ends,
when the owner calls ``forget``, or after ``IDLE_S`` without another attempt.
"""

FAILING_MAX = Limit(512, "failing_operations")
"""Failing operations that an agent reports to `pyconsul doctor`; additional ones are
only logged.

One kind of operation can use 16 entries, so that many failing proxies cannot hide
another failure.
"""
SUBJECTS_MAX = 16
ERROR_CHARS = 300
SUBJECT_CHARS = 160
BURST_S = 3.0
"""Seconds for which even many failures count as transient, as during an election."""
SLOW_S = 10.0
"""The seconds between two failures that make a third one unnecessary for a finding."""
IDLE_S = 600.0
_LOG_CHANGED_S, _LOG_REPEATED_S = 1.0, 60.0
EVERYTHING = "node service key acl"
_log = logging.getLogger("agent")


class Registry:
    """The operations of one agent or tool whose latest attempt failed."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.clock = clock
        self._failed: dict[str, list[Operation]] = {}
        self._metered: set[str] = set()
        self._lock = threading.RLock()  # Disk writers and xDS have their own threads.

    def install(self) -> None:
        """Make this the registry of the current task and of the tasks that it starts.

        It is a context variable because a test process can run several agents. A thread
        that schedules callbacks on the event loop must therefore pass the context on.
        """
        _current.set(self)

    def add(self, operation: Operation) -> None:
        """List an operation, if there is space."""
        with self._lock:
            alike = self._failed.get(operation.name, ())
            if operation in alike:
                return
            if len(alike) >= SUBJECTS_MAX:
                FAILING_MAX.reached()
            elif not FAILING_MAX.is_full(sum(map(len, self._failed.values()))):
                self._failed.setdefault(operation.name, []).append(operation)

    def remove(self, operation: Operation) -> None:
        """Remove an operation, if it is listed."""
        with self._lock:
            if operation in (alike := self._failed.get(operation.name, [])):
                alike.remove(operation)
                if not alike:
                    del self._failed[operation.name]

    def failing(self) -> list[Operation]:
        """Return the operations that keep failing, starting with one of each name."""
        ranked: list[tuple[int, str, Operation]] = []
        with self._lock:
            for name, alike in list(self._failed.items()):
                for operation in [each for each in alike if each.is_outdated]:
                    operation.forget()
                persistent = (each for each in alike if each.keeps_failing)
                ranked += ((at, name, each) for at, each in enumerate(persistent))
        return [row[2] for row in sorted(ranked, key=lambda row: row[:2])]

    def gauges(self) -> tuple[int, dict[str, int]]:
        """Return how many operations keep failing, and the most failures by name.

        A name that has recovered stays in the result with 0.
        """
        with self._lock:
            failing = self.failing()
            self._metered.update(each.name for each in failing)
            return len(failing), {
                name: max((op.failures for op in failing if op.name == name), default=0)
                for name in sorted(self._metered)
            }


_current: ContextVar[Registry] = ContextVar("operations")


def current_registry() -> Registry:
    """Return the agent's registry, or a private one outside an agent."""
    return _current.get(None) or Registry()


class Operation:
    """The last success, consecutive failures and error of one recurring operation.

    - ``name`` is a constant, because it is a metric label that needs no permission.
    - ``message`` starts the log line of a failure. Without it, only an operation that
      keeps failing is logged.
    - ``subject`` tells instances apart, as in ``service=web``.
    - ``reveals`` lists the ACL resources that the subject or an error can name. A token
      sees both only if it can read all of those resources.
    """

    def __init__(
        self,
        name: str,
        message: str = "",
        subject: str = "",
        *,
        reveals: str = EVERYTHING,
        lifetime: Lifetime = "task",
        log: logging.Logger = _log,
        level: int = logging.WARNING,
        registry: Registry | None = None,
    ) -> None:
        self.name, self.reveals = name, reveals
        self.subject = subject[:SUBJECT_CHARS]
        self.failures = 0
        self.error = ""
        self.last_success: float | None = None
        self.first_failure = self.last_failure = 0.0
        self._message, self._lifetime = message, lifetime
        self._log, self._level = log, level
        self._registry = registry or current_registry()
        self._clock = self._registry.clock
        self._is_final = self._is_logged = False
        self._logged_error: str = ""
        self._logged_at = -math.inf
        self._task: asyncio.Task[object] | None = None

    @property
    def keeps_failing(self) -> bool:
        """Whether the failures are more than a transient error."""
        return (
            self._is_final
            or (self.failures >= 3 and self._clock() - self.first_failure >= BURST_S)
            or (self.failures >= 2 and self.last_failure - self.first_failure >= SLOW_S)
        )

    @property
    def is_outdated(self) -> bool:
        """Whether requests trigger the operation, and none has done so recently."""
        return self._lifetime == "idle" and self._clock() - self.last_failure > IDLE_S

    def succeeded(self) -> None:
        """Record a success, which clears the failures."""
        self.last_success = self._clock()
        if self.failures:
            if self._is_logged:
                text = "operation recovered: operation=%s %sfailures=%d"
                self._log.info(text, self.name, self._fields(), self.failures)
            self.forget()

    def failed(self, error: BaseException | str, *, is_final: bool = False) -> None:
        """Record and log a failure.

        ``is_final`` makes it a finding immediately. Use it if nothing retries the
        operation, or if the cause is known to last.
        """
        if self.is_outdated:
            self.forget()
        self.last_failure = now = self._clock()
        if not self.failures:
            self.first_failure = now
            if self._lifetime == "task":
                self._follow_task()
        self.failures += 1
        self._is_final = is_final
        text = hide_credentials(str(error) or type(error).__name__)
        self.error = " ".join(hide_uuids(text).split())[:ERROR_CHARS]
        self._registry.add(self)
        pause_s = _LOG_REPEATED_S if text == self._logged_error else _LOG_CHANGED_S
        is_due = is_final or now - self._logged_at >= pause_s
        if is_due and (self._message or self.keeps_failing):
            self._is_logged, self._logged_error, self._logged_at = True, text, now
            self._log.log(
                self._level,
                '%s: %serror="%s"%s',
                self._message or f"{self.name} keeps failing",
                self._fields(),
                text,
                f" failures={self.failures}" if self.failures > 1 else "",
            )

    def forget(self, _: object = None) -> None:
        """Clear the failures, because the operation is no longer needed."""
        if self._task is not None:
            self._task.remove_done_callback(self.forget)
        self.failures, self.error, self._task = 0, "", None
        self._is_final = self._is_logged = False
        self._registry.remove(self)

    @contextlib.contextmanager
    def attempt(self, errors: Errors = RETRYABLE) -> Generator[None]:
        """Record the outcome of a block in a periodic loop, and suppress ``errors``."""
        try:
            yield
        except errors as error:
            self.failed(error)
        else:
            self.succeeded()

    async def retry[T](
        self,
        work: Callable[[], Awaitable[T]],
        delay_s: Callable[[int], float],
        errors: Errors = RETRYABLE,
    ) -> T:
        """Call ``work`` until it succeeds, and return its result.

        ``delay_s`` returns the delay after a number of consecutive failures.
        """
        while True:
            with self.attempt(errors):
                return await work()
            await asyncio.sleep(delay_s(self.failures))

    def _fields(self) -> str:
        return f"{self.subject} " if self.subject else ""

    def _follow_task(self) -> None:
        self._task = asyncio.current_task()
        if self._task is not None:
            self._task.add_done_callback(self.forget)


class OperationGroup:
    """One operation with changing subjects, such as servers or directories.

    It keeps a subject only while that subject fails. The arguments are those of
    ``Operation``, and ``label`` is the subjects' field name in the log.
    """

    def __init__(
        self,
        name: str,
        message: str,
        label: str,
        *,
        reveals: str = EVERYTHING,
        lifetime: Lifetime = "task",
        log: logging.Logger = _log,
        level: int = logging.WARNING,
        registry: Registry | None = None,
    ) -> None:
        registry = registry or current_registry()
        self._create: Callable[[str], Operation] = lambda subject: Operation(
            name,
            message,
            f"{label}={subject}",
            reveals=reveals,
            lifetime=lifetime,
            log=log,
            level=level,
            registry=registry,
        )
        self._failed: dict[str, Operation] = {}

    def __bool__(self) -> bool:
        return bool(self._failed)

    def failed(
        self, subject: str, error: BaseException | str, *, is_final: bool = False
    ) -> None:
        """Record and log a failure for one subject."""
        if subject not in self._failed:
            if FAILING_MAX.is_full(len(self._failed)):
                self._failed.pop(next(reversed(self._failed))).forget()
            self._failed[subject] = self._create(subject)
        self._failed[subject].failed(error, is_final=is_final)

    def succeeded(self, subject: str) -> None:
        """Record a success for one subject."""
        if (operation := self._failed.pop(subject, None)) is not None:
            operation.succeeded()

    def report_round(
        self, errors: Mapping[str, str], *, is_final: bool = False
    ) -> None:
        """Record a round in which all subjects but those in ``errors`` succeeded."""
        for subject in self._failed.keys() - errors.keys():
            self.succeeded(subject)
        for subject, error in errors.items():
            self.failed(subject, error, is_final=is_final)

    def retain(self, is_needed: Callable[[str], bool]) -> None:
        """Forget the failures of the subjects that are no longer needed."""
        for subject in [each for each in self._failed if not is_needed(each)]:
            self._failed.pop(subject).forget()

    def forget(self) -> None:
        """Forget the failures of all subjects."""
        self.retain(lambda _: False)
