"""Access control and odd bytes, for as long as one likes: part of ``make soak``.

``DOORS_SEEDS`` seeds (100,000), beginning with ``DOORS_FIRST`` (0), for at most
``DOORS_SECONDS`` (no limit). First each is a token whose rights a model judges, too,
then one odd message for each reader of the network. What fails prints its seed; the
line that repeats it is::

    DOORS_FIRST=17 DOORS_SEEDS=1 PYTHONPATH=tests/support \\
        python tests/simulation/soak_doors.py
"""

from __future__ import annotations

import os
import sys
import time

import acl_model
import parser_table

REPORT_S = 10.0


def decide(seed: int) -> None:
    """Have a model judge the rights of a token, too."""
    acl_model.check(seed)


def read(seed: int) -> None:
    """Give each reader an odd message."""
    for name in parser_table.parsers():
        parser_table.check_mutation(name, seed)


def main() -> int:
    """Run seeds until they or the time are over: rights first, as they take less."""
    first = int(os.environ.get("DOORS_FIRST", "0"))
    count = int(os.environ.get("DOORS_SEEDS", "100000"))
    limit_s = float(os.environ.get("DOORS_SECONDS", "inf")) / 2
    for what, check in (("rights", decide), ("odd bytes", read)):
        began = told = time.monotonic()
        done = 0
        for seed in range(first, first + count):
            check(seed)
            done += 1
            now = time.monotonic()
            if now - told > REPORT_S:
                told = now
                print(f"{what}: {done:,} seeds", flush=True)
            if now - began > limit_s:
                break
        took = time.monotonic() - began
        print(f"{what}: {done:,} seeds in {took:.0f} s, none failed", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
