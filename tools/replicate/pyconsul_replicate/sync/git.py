"""Run Git, and find out which paths of a checkout it has left out or is changing."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from pyconsul_support.platform.paths import IGNORES_CASE, with_slashes
from pyconsul_support.platform.processes import find_program
from pyconsul_support.system import file_types
from pyconsul_support.system.file_watcher import Stamp, stamp

from .snapshot import BusyError, Severity, Unknown

TIMEOUT_S = 60.0
_HOOK_VARIABLES = ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE", "GIT_COMMON_DIR")
"""Git sets these for a hook, relative to another directory or repository."""
_SUBMODULE_PATH = re.compile(r'^\s*path\s*=\s*"?(.*?)"?\s*$', re.MULTILINE)
_UPDATE = "run git submodule update --init --recursive"
_SPARSE = Unknown("is outside the sparse checkout")
_NO_SUBMODULE = Unknown(
    f"is a submodule that is not checked out; {_UPDATE}", Severity.WARNING
)
_OTHER_COMMIT = Unknown(
    f"is a submodule at another commit than the recorded one; {_UPDATE}",
    Severity.WARNING,
)
_NO_INDEX = Unknown("is a clone without a checkout; run git checkout", Severity.WARNING)
_UNLISTED = Unknown(
    "is a sparse checkout, and Git is not available to list it", Severity.WARNING
)


PROBE = "\x01"
"""A file name that only a pattern for all files of a type matches."""


class _NoGitError(Exception):
    """Git is not installed, or a work tree is mounted without its repository."""


def environment() -> dict[str, str]:
    """Return the environment variables for a Git process."""
    names = os.environ.keys() - _HOOK_VARIABLES
    return {name: os.environ[name] for name in names} | {"LC_ALL": "C"}


def _normal(path: str) -> str:
    return with_slashes(os.path.normpath(path))


def gitlinks(listing: list[str]) -> Iterator[tuple[str, str]]:
    """Yield each submodule's path and commit from ``git ls-files -t --stage``."""
    for row in listing:
        if row.startswith("160000 ", 2):
            head, _, name = row.partition("\t")
            yield name, head.split()[2]


class Checkout:
    """The part of a Git work tree that lies in ``directory``. All paths are absolute.

    ``top`` is the directory that has ``.git``, or only ``.gitmodules`` in an archive.
    """

    def __init__(self, top: str, directory: str) -> None:
        self._top = top
        self._directory = directory
        self._git_dir = Path(top, ".git")
        if file_types.is_file(self._git_dir):  # A submodule or a linked work tree
            with suppress(_NoGitError, ValueError):  # ``inspect`` reports the error.
                found = self._git("rev-parse", "--absolute-git-dir")
                self._git_dir = Path("".join(found).removesuffix("\n"))
        names = "index", "HEAD", "reftable/tables.list"
        self.state_files = tuple(self._git_dir / name for name in names)
        """The files that Git replaces at the end of a change; they are never read."""
        self._stamps = self._current_stamps()
        self.ignored: set[str] = set()
        self.unknown: dict[str, Unknown] = {}
        self.false_links: set[str] = set()
        """The symlinks that Git wrote as files that contain the target's name."""
        self.tracked: set[str] = set()
        """The files in Git's spelling, where the file system ignores case."""
        self.converted: set[str] = set()
        """The files whose LF became CRLF only because they are checked out here."""
        self.has_git = True
        """Whether Git could list the checkout."""
        self._has_ignore_rules = False

    @classmethod
    def around(cls, directory: str) -> Checkout | None:
        """Return the checkout that contains a directory, if there is one."""
        for marker in (".git", ".gitmodules"):
            for top in (Path(directory), *Path(directory).parents):
                if os.path.exists(top / marker):
                    return cls(with_slashes(str(top)), directory)
        return None

    def inspect(self) -> None:
        """Fill ``ignored`` and ``unknown``; raise BusyError or ValueError."""
        self.require_idle()
        try:
            if not os.path.exists(f"{self._top}/.git"):
                raise _NoGitError
            self._list_index()
            self._list_ignored()
            if os.linesep != "\n":
                self._list_converted()
        except _NoGitError:
            self._inspect_without_git()

    def require_idle(self) -> None:
        """Raise BusyError if Git is busy, or has changed the files since the start."""
        lock = self._git_dir / "index.lock"
        # `git commit` holds the lock while its hooks run, and changes no file.
        hook_index = os.environ.get("GIT_INDEX_FILE")
        is_own = (
            hook_index and Path(hook_index).resolve().parent == self._git_dir.resolve()
        )
        if os.path.exists(lock) and not is_own:
            raise BusyError(
                f"Git is changing {self._top}; if no Git process is running, "
                f"delete {lock}"
            )
        if self._is_rebasing():
            raise BusyError(f"{self._top} is in a rebase; finish or abort the rebase")
        if self._current_stamps() != self._stamps:
            raise BusyError(f"Git changed {self._top} while it was being read")

    def contains(self, path: str) -> bool:
        """Return whether a path is below the directory."""
        return path.startswith(f"{self._directory}/")

    def would_ignore(
        self, paths: Collection[str], suffixes: Collection[str]
    ) -> set[str]:
        """Return the missing paths that Git ignores; raise BusyError or ValueError.

        A pattern for all files, or for all with one of the ``suffixes``, does not
        count, because it would protect every key.
        """
        if not (paths and self._has_ignore_rules):
            return set()
        probes = [f"./{PROBE}{suffix}" for suffix in ("", *suffixes)]
        names = [*probes, *(f".{path[len(self._directory) :]}" for path in paths)]
        options = "--no-index", "--verbose", "-z", "--stdin"
        try:
            fields = self._git("check-ignore", *options, text="\0".join(names))
        except _NoGitError:
            raise ValueError("the checkout has disappeared") from None
        self.require_idle()
        # Each match has four fields: the rule's file, line and pattern, and the path.
        rules = {
            fields[at + 3]: (fields[at], fields[at + 1])
            for at in range(0, len(fields), 4)
            if not fields[at + 2].startswith("!")
        }
        general = {rules.get(probe) for probe in probes}
        return {self._directory + n[1:] for n, r in rules.items() if r not in general}

    def commit(self) -> str:
        """Return the ID of ``HEAD``, with ``-dirty`` if the files differ from it."""
        with suppress(_NoGitError):
            if head := self._head(self._directory):
                options = "--porcelain", "--untracked-files=normal", "-z", "."
                return head + ("-dirty" if self._git("status", *options) else "")
        return ""

    def _current_stamps(self) -> list[Stamp]:
        return [stamp(path) for path in self.state_files]

    def _is_rebasing(self) -> bool:
        # HEAD is a branch again when the post-rewrite hook runs.
        names = ("rebase-merge", "rebase-apply")
        if not any(os.path.exists(self._git_dir / name) for name in names):
            return False
        try:
            return not self._git("symbolic-ref", "--quiet", "HEAD")
        except _NoGitError, ValueError:
            return True

    def _list_index(self) -> None:
        listing = self._git("ls-files", "-z", "-t", "--stage")
        if IGNORES_CASE:
            names = (row.partition("\t")[2] for row in listing)
            self.tracked = {f"{self._directory}/{name}" for name in names}
        for row in listing:
            if row[0] == "H":
                continue
            name = row.partition("\t")[2]
            if row[0] == "M":
                raise ValueError(f"{name} has an unresolved merge conflict")
            if row[0] == "S" and not os.path.lexists(f"{self._directory}/{name}"):
                self.unknown[f"{self._directory}/{name}"] = _SPARSE
        links = (
            row.partition("\t")[2] for row in listing if row.startswith("120000", 2)
        )
        paths = (f"{self._directory}/{name}" for name in links)
        files = {path for path in paths if not os.path.islink(path)}
        if files and self._git("config", "-z", "--bool", "core.symlinks") == ["false"]:
            self.false_links = files
        for name, commit in gitlinks(listing):
            path = _normal(f"{self._directory}/{name}")
            if not os.path.exists(f"{path}/.git"):
                self.unknown.setdefault(path, _NO_SUBMODULE)
            elif self._head(path) != commit:
                self.unknown[path] = _OTHER_COMMIT
        if self._stamps[0] is None and self._head(self._directory):
            self.unknown[self._directory] = _NO_INDEX

    def _list_converted(self) -> None:
        for row in self._git("ls-files", "-z", "--eol"):
            head, _, name = row.partition("\t")
            # With the attribute eol=crlf, a checkout on Linux also has CRLF.
            if head.split()[:2] == ["i/lf", "w/crlf"] and "eol=crlf" not in head:
                self.converted.add(f"{self._directory}/{name}")

    def _list_ignored(self) -> None:
        # If the directory itself is ignored, the user chose generated files.
        if self._directory in self.unknown or self._git("check-ignore", "."):
            return
        self._has_ignore_rules = True
        options = "-z", "--others", "--ignored", "--exclude-standard", "--directory"
        names = {name.rstrip("/") for name in self._git("ls-files", *options)}
        # Git also lists a directory that is not ignored if all of its files are.
        names -= {os.path.dirname(name) for name in names}
        self.ignored = {f"{self._directory}/{name}" for name in names}

    def _inspect_without_git(self) -> None:
        self.has_git = False
        if os.path.exists(self._git_dir / "info/sparse-checkout"):
            self.unknown[self._directory] = _UNLISTED
        with suppress(FileNotFoundError):
            text = os.fsdecode(Path(self._top, ".gitmodules").read_bytes())
            for name in _SUBMODULE_PATH.findall(text):
                path = _normal(f"{self._top}/{name}")
                if not (os.path.isdir(path) and set(os.listdir(path)) - {".git"}):
                    self.unknown[path] = _NO_SUBMODULE

    def _head(self, directory: str) -> str:
        with suppress(_NoGitError):
            words = "-C", directory, "rev-parse", "--quiet", "--verify", "HEAD"
            return "".join(self._git(*words)).strip()
        return ""

    def _git(self, *arguments: str, text: str = "") -> list[str]:
        try:
            git = find_program("git")  # Windows would prefer the checkout's git.exe.
            result = subprocess.run(
                [git, "--no-optional-locks", "-C", self._directory, *arguments],
                input=os.fsencode(text),
                capture_output=True,
                env=environment(),
                timeout=TIMEOUT_S,
            )
        except FileNotFoundError:
            raise _NoGitError from None
        except subprocess.TimeoutExpired:
            raise ValueError("Git timed out while listing the checkout") from None
        if result.returncode in (0, 1):
            return [name for name in os.fsdecode(result.stdout).split("\0") if name]
        reason = " ".join(os.fsdecode(result.stderr).split())
        if "not a git repository" in reason:
            raise _NoGitError
        if "safe.directory" in reason:
            # The repository's configuration can run commands, so the user must decide.
            named = re.search(r"repository (?:at |\()'(.*?)'", reason)
            top = shlex.quote(named[1] if named else self._top)
            raise ValueError(
                "the checkout belongs to another user; if you trust it, run: "
                f"git config --global --add safe.directory {top}"
            )
        raise ValueError(f"Git cannot list the checkout: {reason}")
