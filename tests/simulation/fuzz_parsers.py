"""Fuzz the parsers of ``parser_table.py`` with atheris: part of ``make soak``.

    PYTHONPATH=tests/support python tests/simulation/fuzz_parsers.py [NAME...]

This script runs atheris on each named parser, or on all of them, for ``FUZZ_SECONDS``
each (default 60). An input fails if it raises an exception that is not the parser's
own, takes more than 10 s or allocates more than 1 GiB. Failing inputs are kept in a
directory whose name is printed.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import sys
import tempfile
import warnings
from pathlib import Path
from typing import NoReturn

import atheris

PACKAGES = [
    "pyconsul",
    "pyconsul_client",
    "pyconsul_support",
    "pyconsul_template",
    "pyconsul_toolkit",
]
with atheris.instrument_imports(include=PACKAGES, enable_loader_override=False):
    from parser_table import Parser, parse_all, parsers


def fuzz(parser: Parser, directory: Path, seconds: int) -> NoReturn:
    """Fuzz one parser and exit; libFuzzer can run only once in a process."""
    corpus = directory / "corpus"
    corpus.mkdir()
    for number, sample in enumerate(parser.samples):
        (corpus / str(number)).write_bytes(sample)
    log = os.open(directory / "log", os.O_WRONLY | os.O_CREAT)
    os.dup2(log, 1)
    os.dup2(log, 2)

    def parse(data: bytes) -> None:
        with contextlib.suppress(*parser.errors):
            parse_all(parser, data)

    options = [f"-max_total_time={seconds}", "-timeout=10", "-rss_limit_mb=1024"]
    options += [f"-artifact_prefix={directory}/", "-print_final_stats=1"]
    try:
        atheris.Setup([sys.argv[0], *options, str(corpus)], parse)
        atheris.Fuzz()
    except SystemExit as end:
        sys.stdout.flush()
        os._exit(1 if end.code else 0)
    finally:
        os._exit(1)


def main(names: list[str]) -> int:
    """Fuzz the parsers one after another; return 1 if any of them failed."""
    logging.disable()
    warnings.simplefilter("ignore")
    seconds = int(os.environ.get("FUZZ_SECONDS", "60"))
    failures = 0
    for name in names or parsers():
        parser, directory = parsers()[name], Path(tempfile.mkdtemp(prefix="fuzz-"))
        if not (child := os.fork()):
            fuzz(parser, directory, seconds)
        _, status = os.waitpid(child, 0)
        log = (directory / "log").read_text(errors="replace").splitlines()
        if status:
            failures += 1
            print(f"{name}: FAILED, see {directory}", *log[-40:], sep="\n", flush=True)
        else:
            summary = next(line for line in log if line.startswith("Done "))
            print(f"{name}: {summary}", flush=True)
            shutil.rmtree(directory)
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
