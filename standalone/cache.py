"""Keeps the results of slow steps until their inputs change."""

from __future__ import annotations

import hashlib
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path

from .common import HERE, ROOT, remove, sha256
from .progress import report

DIRECTORY = ROOT / "build/standalone"
_SHARED_CODE = (HERE / "architectures.py", HERE / "common.py")


def cached(
    name: str, inputs: Iterable[Path | str], title: str, build: Callable[[Path], object]
) -> Path:
    """Return the directory that ``build`` creates, and delete its outdated versions.

    An input is a file, including the step's own code, or another step's directory.
    """
    paths = map(Path, (*_SHARED_CODE, *inputs))
    key = " ".join(path.name if path.is_dir() else sha256(path) for path in paths)
    result = DIRECTORY / f"{name}.{hashlib.sha256(key.encode()).hexdigest()[:12]}"
    if not result.exists():
        report(title)
        DIRECTORY.mkdir(parents=True, exist_ok=True)
        remove(DIRECTORY.glob(f"{name}.*"))
        with tempfile.TemporaryDirectory(dir=DIRECTORY) as scratch:
            build(Path(scratch, name))
            Path(scratch, name).rename(result)
    return result
