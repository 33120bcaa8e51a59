"""Follow a branch or tag of a Git URL in a private, shallow clone."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from pyconsul_support.platform import processes, signals

from . import git
from .directory import Directory, is_inside
from .selection import Selection
from .snapshot import Snapshot, SourceError

TIMEOUT_S = 300.0
_URL = re.compile(r"[A-Za-z][\w+.-]*://|[\w.-]+@[\w.-]+:")
_OBJECT_ID = re.compile(r"[0-9a-fA-F]{40}|[0-9a-fA-F]{64}")
_CREDENTIALS = re.compile(r"(?<=://)[^/\s]*@")
_CONFIGURATION = (
    "core.autocrlf=false",  # Values must not depend on the host that syncs them.
    "core.eol=lf",
    "core.symlinks=true",
    f"core.hooksPath={os.devnull}",
    "core.logAllRefUpdates=false",
    "gc.autoDetach=false",
    "maintenance.autoDetach=false",
)


def is_url(source: str) -> bool:
    """Return whether the command's first argument is a Git URL and not a directory."""
    return _URL.match(source) is not None and not os.path.exists(source)


class Remote:
    """The directory ``path`` at ``ref`` of a repository.

    ``clone`` is an empty directory that the caller deletes afterwards.
    """

    def __init__(
        self,
        url: str,
        selection: Selection,
        clone: str,
        *,
        ref: str,
        path: str,
        interval_s: float,
    ) -> None:
        self._url = os.path.abspath(url) if os.path.exists(url) else url
        self._name = _CREDENTIALS.sub("", url)
        self._selection = selection
        self._clone = os.path.realpath(clone)
        self._ref = ref or "HEAD"
        self._path = path
        self._interval_s = interval_s
        self._is_initialized = False
        self._last: Snapshot | None = None

    async def read(self) -> Snapshot:
        """Fetch the ref and return its keys; raise SourceError."""
        if not self._is_initialized:
            await self._initialize()
            # Relative URLs of submodules are resolved against this remote.
            await self._git("config", "--", "remote.origin.url", self._url)
            self._is_initialized = True
        await self._git_shallow("fetch", "--no-tags", "--", "origin", self._ref)
        commit = (await self._git("rev-parse", "FETCH_HEAD^{commit}")).strip()
        if self._last is None or self._last.commit != commit:
            await self._require_unambiguous()
            self._last = None
            await self._check_out(commit)
            self._last = replace(await self._directory(commit).read(), commit=commit)
        return self._last

    async def _initialize(self) -> None:
        """Create the clone with the hash algorithm of the remote repository."""
        listing = await self._git(
            "ls-remote",
            "--",
            self._url,
            "HEAD",
            self._ref,
            # A repository around the empty clone must not supply its configuration.
            GIT_CEILING_DIRECTORIES=os.path.dirname(self._clone),
        )
        if not (listing or _OBJECT_ID.fullmatch(self._ref)):
            raise SourceError(
                f'{self._name}: no branch or tag is named "{self._ref}"; check -ref'
            )
        is_sha256 = len((listing or self._ref).split()[0]) == 64
        # Unlike --object-format, the variable also works with Git before 2.29.
        algorithm = "sha256" if is_sha256 else "sha1"
        await self._git("init", "--quiet", "--template=", GIT_DEFAULT_HASH=algorithm)

    async def watch(self, changed: Callable[[], None]) -> None:
        """Call ``changed`` at each interval, because a remote reports no changes."""
        while True:
            await asyncio.sleep(self._interval_s)
            changed()

    async def _require_unambiguous(self) -> None:
        """Reject a name that Git resolved to a tag, if a branch also has it."""
        branch, tag = f"refs/heads/{self._ref}", f"refs/tags/{self._ref}"
        if self._ref == "HEAD" or self._ref.startswith("refs/"):
            return
        listing = await self._git("ls-remote", "--", "origin", branch, tag)
        if {branch, tag} <= set(listing.split()):
            raise SourceError(
                f'{self._name}: "{self._ref}" is both a branch and a tag; '
                f"use -ref={branch} or -ref={tag}"
            )

    def _directory(self, commit: str) -> Directory:
        name = os.path.join(f"{self._name}@{commit[:12]}", self._path).rstrip("/")
        root = os.path.realpath(os.path.join(self._clone, self._path))
        if not is_inside(root, self._clone):
            raise SourceError(f"{name}: -path leads out of the repository")
        return Directory(root, self._selection, name=name)

    async def _check_out(self, commit: str) -> None:
        await self._git("checkout", "--quiet", "--force", "--detach", commit)
        # A removed submodule leaves its files behind.
        await self._git("clean", "--quiet", "-ffdx")
        listing = await self._git("ls-files", "-z", "-t", "--stage")
        links = git.gitlinks(listing.split("\0"))
        if names := [name for name, _ in links if self._needs(name)]:
            await self._git("submodule", "sync", "--recursive")
            options = "--init", "--recursive", "--force", "--checkout"
            await self._git("submodule", "update", *options, "--", *names)
            await self._git("submodule", "foreach", "--recursive", "git clean -ffdx")

    def _needs(self, submodule: str) -> bool:
        """Return whether a submodule has files that are synced."""
        prefix = f"{self._path}/".lstrip("/")
        if submodule.startswith(prefix):
            return not self._selection.skips(submodule.removeprefix(prefix))
        return prefix.startswith(f"{submodule}/")

    async def _git_shallow(self, verb: str, *arguments: str) -> None:
        try:
            await self._git(verb, "--quiet", "--depth=1", *arguments)
        except SourceError as error:
            if "does not support shallow" not in str(error):  # A static web server.
                raise
            await self._git(verb, "--quiet", *arguments)

    async def _git(self, *arguments: str, **variables: str) -> str:
        settings = [word for setting in _CONFIGURATION for word in ("-c", setting)]
        try:
            # Unlike asyncio's subprocesses, this start cannot be cancelled halfway.
            process = processes.popen(
                ["git", "-C", self._clone, *settings, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=git.environment() | {"GIT_TERMINAL_PROMPT": "0"} | variables,
                group=True,  # So that SSH cannot wait for a password.
            )
        except FileNotFoundError:
            raise SourceError(f"{self._name}: install git to sync a URL") from None
        try:
            async with asyncio.timeout(TIMEOUT_S):
                output, errors = await asyncio.to_thread(process.communicate)
        except TimeoutError:
            raise SourceError(f"{self._name}: git {arguments[0]} timed out") from None
        finally:
            if process.returncode is None:
                processes.signal_child(process, signals.SIGKILL, group=True)
                process.wait()
                self._remove_locks()
            processes.release(process.pid)
        if process.returncode:
            reason = _CREDENTIALS.sub("", " ".join(os.fsdecode(errors).split()))
            if "remote ref" in reason:
                reason = f'no branch or tag is named "{self._ref}"; check -ref'
            elif "transport 'file' not allowed" in reason:
                reason = (
                    "Git does not clone submodules from local paths; if you trust the "
                    "repository, set GIT_ALLOW_PROTOCOL=file:https:ssh"
                )
            elif "terminal prompts disabled" in reason:
                reason += "; configure a Git credential helper or use an SSH key"
            raise SourceError(f"{self._name}: git {arguments[0]}: {reason}")
        return os.fsdecode(output)

    def _remove_locks(self) -> None:
        """Delete the lock files of a killed Git process, which would block the next."""
        for lock in Path(self._clone, ".git").rglob("*.lock"):
            lock.unlink(missing_ok=True)
