"""Reports the steps of the build, one line each, so that logs stay readable."""

from __future__ import annotations

import time

_STARTED = time.monotonic()


def report(text: str) -> None:
    """Print a line with the elapsed time. Any thread can call this."""
    minutes, seconds = divmod(int(time.monotonic() - _STARTED), 60)
    print(f"[{minutes:2}:{seconds:02}] {text}\n", end="", flush=True)
