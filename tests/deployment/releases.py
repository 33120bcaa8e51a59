"""The programs under test, and the release from which a deployment is upgraded."""

import fcntl
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
PREVIOUS = "b698270b"


@dataclass(frozen=True)
class Programs:
    """A directory that contains ``pyconsul`` and the tools."""

    directory: Path = Path(sys.executable).parent

    def command(self, words):
        program = self.directory.absolute() / words[0]
        if words[0] == "python" and not program.exists():
            # A self-contained build keeps its interpreter out of PATH.
            program = program.parents[1] / "runtimes/current/bin/python3"
        return [str(program), *map(str, words[1:])]


def has_previous():
    """Return whether the Git history has the release. A shallow clone lacks it."""
    words = ["git", "cat-file", "-e", PREVIOUS]
    return subprocess.run(words, cwd=ROOT, capture_output=True).returncode == 0


def previous():
    return install(PREVIOUS)


def install(commit):
    """Install a commit from the Git history, once for each checkout."""
    target = ROOT / "build" / f"release-{commit}"
    target.mkdir(parents=True, exist_ok=True)
    with open(target / "lock", "w") as lock, tempfile.TemporaryDirectory() as scratch:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (target / "installed").exists():
            archive = f"{scratch}/source.tar"
            for words in (
                ["git", "archive", "--prefix=source/", "-o", archive, commit],
                [sys.executable, "-m", "venv", target],
                [target / "bin/python", "-m", "pip", "install", "--quiet", archive],
            ):
                subprocess.run(words, cwd=ROOT, check=True)
            (target / "installed").touch()
    return Programs(target / "bin")
