"""The programs under test, and the earlier releases that tests install."""

import fcntl
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
RELEASES = {
    "0.3": "b698270b",
    "0.4": "1ea88dd4",
    "0.5": "36b156e8",
    "0.6": "a8da3de7",
    "0.7": "ae46102d",
    "0.8": "f30d29cf",
    "0.9": "da07a6f6",
    "0.10": "90861731",
    "0.11": "f6e2e2aa",
    "0.12": "36a24550e",
    "0.13": "b04ad65d3",
}
"""The commit of each release, oldest first."""
PREVIOUS = list(RELEASES)[-1]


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


def is_in_history(version):
    """Return whether the Git history has the release. A shallow clone lacks it."""
    words = ["git", "cat-file", "-e", RELEASES[version]]
    return subprocess.run(words, cwd=ROOT, capture_output=True).returncode == 0


def programs_of(version):
    return install(RELEASES[version])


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
