"""Measure the expensive inputs of ``parser_table.py`` under a memory cap.

``python tests/support/parser_costs.py [NAME...]`` prints one line for each input, and
exits with status 1 if one is too expensive or has the wrong outcome. Each input is
parsed in a forked process, so that its peak memory can be told from the others'.
With ``--untimed``, only the outcome and the memory are judged.
"""

from __future__ import annotations

import contextlib
import gc
import json
import logging
import math
import os
import re
import resource
import sys
from collections.abc import Generator
from itertools import pairwise
from pathlib import Path
from time import thread_time

from cpu_speed import slowdown
from parser_table import Parser, parse_all, parsers

STEP_S = 0.05
"""The longest time that a parser may block the event loop."""
MEMORY_CAP_BYTES = 256 << 20
ATTEMPTS = 4
"""Other processes on the same core inflate CPU time, so the best attempt counts."""


def _memory_kib(field: str) -> int:
    status = Path("/proc/self/status").read_text()
    return int(re.search(rf"{field}:\s*(\d+)", status)[1])


def _measure(parser: Parser, data: bytes, is_timed: bool) -> dict:
    cap = (_memory_kib("VmSize") << 10) + MEMORY_CAP_BYTES
    resource.setrlimit(resource.RLIMIT_AS, (cap, cap))
    resource.setrlimit(resource.RLIMIT_CPU, (60, 60))
    gc.disable()  # A collection's time depends on the rest of the process.
    calibrate = slowdown if is_timed else lambda: math.inf
    slowdown_before = calibrate()
    before, times, error, is_foreign = (
        _memory_kib("VmRSS"),
        [thread_time()],
        None,
        False,
    )
    try:
        result = parser.parse(data)
        if isinstance(result, Generator):
            times += (thread_time() for _ in result)
    except Exception as raised:
        error = f"{type(raised).__name__}: {str(raised)[-200:]}"
        is_foreign = not isinstance(raised, parser.errors)
    times.append(thread_time())
    return {
        "slowdown": max(slowdown_before, calibrate()),
        "cpu_s": times[-1] - times[0],
        "step_s": max(end - start for start, end in pairwise(times)),
        "memory_mib": (_memory_kib("VmHWM") - before) / 1024,
        "error": error,
        "is_foreign": is_foreign,
    }


def _measure_in_child(parser: Parser, data: bytes, is_timed: bool) -> dict:
    reader, writer = os.pipe()
    if not (child := os.fork()):
        try:
            os.write(writer, json.dumps(_measure(parser, data, is_timed)).encode())
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader, "rb") as pipe:
        output = pipe.read()
    _, status = os.waitpid(child, 0)
    if not output:
        raise RuntimeError(f"the parser's process ended with status {status}")
    return json.loads(output)


def _problem(parser: Parser, cost: dict, rejection: str | None) -> str:
    """Return what is wrong with a measurement; ``rejection`` is the expected error."""
    error = cost["error"]
    if cost["is_foreign"] or (error is not None and rejection is None):
        return f"unexpected {error}"
    if rejection is not None and not (error and re.search(rejection, error)):
        return f"expected an error with {rejection!r}, not {error}"
    if cost["memory_mib"] > parser.memory_mib:
        return f"more than {parser.memory_mib} MiB"
    if cost["cpu_s"] > parser.cpu_s * cost["slowdown"]:
        return f"more than {parser.cpu_s} s"
    if parser.is_on_loop and cost["step_s"] > STEP_S * cost["slowdown"]:
        return f"blocks the event loop for more than {STEP_S} s"
    return ""


def main(words: list[str]) -> int:
    """Measure the named parsers, or all of them."""
    names = [word for word in words if word != "--untimed"]
    is_timed = names == words
    logging.disable()
    failures = 0
    for name in names or parsers():
        parser = parsers()[name]
        with contextlib.suppress(*parser.errors):
            parse_all(parser, parser.samples[0])  # Imports are not part of the cost.
        cases = [(build, None) for build in parser.largest] + list(parser.beyond)
        for number, (build, rejection) in enumerate(cases):
            data = build()
            for _ in range(ATTEMPTS):
                cost = _measure_in_child(parser, data, is_timed)
                if not (problem := _problem(parser, cost, rejection)):
                    break
            failures += bool(problem)
            print(
                f"{name:26} {number} {'allowed' if rejection is None else 'beyond':7}"
                f" {len(data):9} bytes {cost['cpu_s'] * 1000:6.0f} ms, longest step"
                f" {cost['step_s'] * 1000:4.0f} ms {cost['memory_mib']:4.0f} MiB"
                f" slowdown {cost['slowdown']:.1f}"
                f" {problem and 'FAILED: ' + problem}",
                flush=True,
            )
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
