"""What happened during a day, and a clock that allows for a slow machine."""

import contextlib
import math
import threading
import time
import traceback
from dataclasses import dataclass

EVERYTHING = "everything"
TICK_S = 0.1
STALL_S = 0.8
"""After a longer stall of the machine, a health check can time out."""


@dataclass
class Period:
    labels: tuple
    start: float
    end: float = math.inf


def covered_share(periods, start, end):
    """Return the share of a time span that lies within ordered periods."""
    covered, position = 0.0, start
    for period in periods:
        covered += max(min(period.end, end) - max(period.start, position), 0)
        position = max(position, period.end)
    return covered / (end - start)


class Journal:
    def __init__(self):
        self.findings = []
        self.actions, self.excuses = [], []
        self.stalls = []
        self.completed_steps = 0
        self.is_over = threading.Event()
        self._started, self._lost = time.monotonic(), 0.0
        self.every(0, self._tick)

    def now(self):
        return time.monotonic() - self._started

    def clock(self):
        """Return the time without the periods in which threads waited for a CPU."""
        return self.now() - self._lost

    def _tick(self):
        before = self.now()
        time.sleep(TICK_S)
        late = self.now() - before - TICK_S
        self._lost += late
        if late > STALL_S:
            self.log(f"the machine stalled for {late:.1f} s")
            self.stalls.append(Period((EVERYTHING,), before, self.now() + 10))

    def sleep(self, seconds):
        self.wait(lambda: False, seconds)

    def wait(self, condition, seconds):
        """Return the first true result, or None after a time limit."""
        deadline = self.clock() + seconds
        while True:
            is_last = self.clock() > deadline
            with contextlib.suppress(OSError):
                if result := condition():
                    return result
            if is_last:
                return None
            time.sleep(0.3)

    def spawn(self, function, *arguments):
        def run():
            try:
                function(*arguments)
            except Exception as error:
                self.log(traceback.format_exc())
                self.report("test", f"{function.__name__} raised {error!r}")

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def every(self, seconds, function, *arguments):
        def repeat():
            while not self.is_over.wait(seconds):
                function(*arguments)

        return self.spawn(repeat)

    def log(self, text):
        print(f"{time.strftime('%T')} {self.now():6.1f} {text}\n", end="", flush=True)

    def report(self, rule, text, at=None):
        """Record a violation of a rule, with the actions that were in progress."""
        at = self.now() if at is None else at
        active = [p.labels[0] for p in self.actions if p.start <= at <= p.end]
        finding = f"{rule}: {' '.join(text.split())} [{' + '.join(active)}]"
        if finding not in self.findings:
            self.findings.append(finding)
            self.log(f"FINDING at {at:.1f} {finding}")

    def has_reported(self, text):
        return any(text in finding for finding in self.findings)

    def has_overlapped(self, name, since):
        return any(p.labels == (name,) and p.end > since for p in self.actions)

    @contextlib.contextmanager
    def _period(self, periods, labels, linger, since=None):
        periods.append(period := Period(labels, since or self.now()))
        try:
            yield
        finally:
            period.end = self.now() + linger

    def action(self, name):
        self.log(f"== {name}")
        return self._period(self.actions, (name,), 0)

    def excuse(self, *labels, linger=3, since=None):
        """Explain the failures with these labels, during a block and shortly after."""
        return self._period(self.excuses, labels, linger, since)

    def is_excused(self, labels, start, end):
        return any(
            period.start <= end and start <= period.end
            for period in self.excuses + self.stalls
            if {EVERYTHING, *labels} & set(period.labels)
        )
