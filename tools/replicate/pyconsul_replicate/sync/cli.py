"""The ``pyconsul kv sync`` command."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from pyconsul_client.advice import CLI_SETTINGS, OmissionWarnings
from pyconsul_client.commandline import (
    BOOL,
    CLIENT_FLAGS,
    DIRECTORY,
    DURATION,
    FILE,
    KEY,
    SERVER_FLAGS,
    UINT,
    Command,
    Flag,
    Flags,
    WrongUsageError,
)
from pyconsul_client.errors import ClientError, OptionsError
from pyconsul_client.options import from_flags
from pyconsul_support.system.terminal import printable

if TYPE_CHECKING:
    from .job import SyncJob
    from .selection import Selection
    from .snapshot import Snapshot, Source

USAGE = """\
Usage: pyconsul kv sync [options] DIR|URL PREFIX

  Makes the keys under PREFIX equal to the files in DIR, or in a branch or tag
  of a Git URL. Each file becomes one key. Hidden files, editor backups and
  files that Git ignores are skipped. The command prints its plan, and writes
  only the keys that differ.

      $ pyconsul kv sync -check -expand -prune config apps
      $ pyconsul kv sync -watch -expand -prune config apps
      $ pyconsul kv sync -watch -ref=main https://example.com/config.git apps
      $ pyconsul kv sync -undo apps

  To pass an ACL token, use -token-file=PATH or set CONSUL_HTTP_TOKEN."""
BUSY_WAIT_S = 10.0
"""How long a single run waits for Git to finish changing the files."""
DRIFT = 2
"""The exit status of ``-check`` if the prefix differs from the directory."""
WAIT_TIMEOUT_S = 1800.0
"""The default time for which a command waits for a rollout."""
_CONFLICTS = (("watch", "check"), ("watch", "undo"))
_FLAGS = (
    Flag(
        "allow-mass-delete",
        "Allow -prune to delete any number of keys, without asking.",
        BOOL,
    ),
    Flag(
        "check",
        "Print the plan without applying it, and exit with status 2 if it has changes.",
        BOOL,
    ),
    Flag("diff", "Show the changed lines of each value in the plan.", BOOL),
    Flag(
        "exclude",
        "Glob, or re: and a regular expression, of the files and keys to leave "
        "alone, relative to DIR and PREFIX. In a glob, * also matches /, **/ matches "
        "any number of directories or none, and {a,b} matches either word. A regular "
        "expression matches from the start of the path.",
        multiple=True,
        placeholder="pattern",
    ),
    Flag(
        "expand",
        "Store each field of a .json, .yaml or .yml file as a key. The field port of "
        "web.yaml becomes PREFIX/web/port.",
        BOOL,
    ),
    Flag(
        "expand-properties",
        "Store each property of a Java .properties file as a key. The property "
        "db.host of web.properties becomes PREFIX/web/db.host. Java's escapes apply, "
        "and quotes are part of the value.",
        BOOL,
    ),
    Flag("include-backups", "Also sync files such as *.bak, *.orig and *.rej.", BOOL),
    Flag(
        "keep-suffix",
        "Keep the suffix of an expanded file in its keys, as in PREFIX/web.yaml/port.",
        BOOL,
    ),
    Flag("force", "With -undo, also restore keys that changed after the run.", BOOL),
    Flag(
        "max-deletes",
        "Maximum number of keys that -prune can delete. The default is 100 or a tenth "
        "of the prefix, whichever is larger. Without this flag, deleting more than "
        "half of the prefix also needs a confirmation on a terminal.",
        UINT,
    ),
    Flag("prune", "Delete the keys that have no file.", BOOL),
    Flag(
        "trim",
        "Store text files as UTF-8 with LF line endings, without a byte-order mark or "
        "final line endings. By default, a value has the exact bytes of its file.",
        BOOL,
    ),
    Flag(
        "undo",
        "Restore the values from before the last run that changed PREFIX. DIR is "
        "optional. Keys get their earlier flags and a new TTL period, and created "
        "keys are deleted. Keys that match -exclude are skipped.",
        BOOL,
    ),
    Flag(
        "undo-file",
        "File for the previous values, or an empty string for none. The default is in "
        "~/.local/state/pyconsul/kv-sync.",
        FILE,
    ),
    Flag(
        "wait-rollout",
        "KV prefix of a rollout. Wait until its hosts run the synced keys, with the "
        "exit statuses of 'pyconsul rollout wait'.",
        KEY,
        multiple=True,
    ),
    Flag(
        "wait-timeout",
        "Maximum time for -wait-rollout, or 0 for no limit.",
        DURATION,
        WAIT_TIMEOUT_S,
    ),
    Flag(
        "watch",
        "Keep running, and sync whenever a file or a key changes. SIGINT or SIGTERM "
        "lets a run finish its writes, and a second signal interrupts it.",
        BOOL,
    ),
    Flag(
        "commit-key",
        "Key in which to record the synced commit, or an empty string for none. The "
        "default is service/kv-sync/PREFIX/commit for a URL, and none for a "
        "directory. Uncommitted changes add -dirty. -check ignores this key.",
        KEY,
    ),
    Flag(
        "interval",
        "Time between fetches of the URL with -watch. SIGHUP fetches immediately.",
        DURATION,
        60.0,
    ),
    Flag(
        "path",
        "Directory of the URL's repository to sync.",
    ),
    Flag(
        "ref",
        "Branch or tag of the URL. With this flag, the URL can also be the path of a "
        "repository. The default is the repository's default branch. If a branch and "
        "a tag share a name, write refs/heads/NAME or refs/tags/NAME.",
    ),
    *CLIENT_FLAGS,
    *SERVER_FLAGS,
)


def _run(flags: Flags) -> int:
    operands = flags.operands
    if len(operands) not in ((1, 2) if flags.switch("undo") else (2,)):
        raise WrongUsageError("Expected DIR and PREFIX, after all flags")
    for first, second in _CONFLICTS:
        if flags.switch(first) and flags.switch(second):
            raise WrongUsageError(f"-{first} cannot be combined with -{second}")
    if flags.switch("force") and not flags.switch("undo"):
        raise WrongUsageError("-force needs -undo")
    if "" in operands:
        # An unset shell variable must not select everything.
        raise WrongUsageError("DIR and PREFIX cannot be empty; / is the whole KV store")
    _check_git_flags(flags)
    _check_wait_flags(flags)
    import asyncio

    try:
        return asyncio.run(_run_job(flags))
    except ClientError as error:
        _print_error(f"Error: {error}")
    except KeyboardInterrupt, asyncio.CancelledError:
        pass
    return 1


def _is_remote(flags: Flags) -> bool:
    from .remote import is_url

    return "ref" in flags.given or is_url(flags.operands[0])


def _check_git_flags(flags: Flags) -> None:
    for name in ("interval", "path"):
        if name in flags.given and not _is_remote(flags):
            raise WrongUsageError(f"-{name} needs a Git URL or -ref")
    if "interval" in flags.given and not flags.switch("watch"):
        raise WrongUsageError("-interval needs -watch")
    if flags.seconds("interval") < 1:
        raise WrongUsageError("-interval must be at least 1s")
    ref = flags.text("ref")
    # Git would read these as an option or as a refspec with several refs.
    is_name = ref[:1] not in ("", "-", "+", "^") and not set(ref) & {":", "*"}
    if "ref" in flags.given and not is_name:
        raise WrongUsageError("-ref must be the name of a branch or tag")
    if "path" in flags.given and not flags.text("path"):
        raise WrongUsageError("-path cannot be empty; . is the whole repository")


def _check_wait_flags(flags: Flags) -> None:
    prefixes = flags.many("wait-rollout")
    if not all(prefix.strip("/") for prefix in prefixes):
        raise WrongUsageError("-wait-rollout cannot be empty")
    for name in ("check", "watch"):
        if prefixes and flags.switch(name):
            raise WrongUsageError(f"-wait-rollout cannot be combined with -{name}")
    if "wait-timeout" in flags.given and not prefixes:
        raise WrongUsageError("-wait-timeout needs -wait-rollout")
    if flags.seconds("wait-timeout") < 0:
        raise WrongUsageError("-wait-timeout cannot be negative")


async def _wait_for_rollouts(flags: Flags, job: SyncJob) -> int:
    from base64 import b64decode

    from pyconsul_client.client import Client
    from pyconsul_toolkit.rollout.shared.waiting import wait_for_change

    from .rollouts import report

    async with Client(options=from_flags(flags)) as client:
        # A run without changes can be the retry of one whose rollout has failed.
        outcome = await wait_for_change(
            client,
            [prefix.strip("/") for prefix in flags.many("wait-rollout")],
            lambda text: print(printable(text), flush=True),
            paths=[job.settings.prefix],
            written={
                key: None if value is None else b64decode(value)
                for key, value in job.written.items()
            },
            timeout_s=flags.seconds("wait-timeout"),
        )
    return report(outcome)


async def _run_job(flags: Flags) -> int:
    job = _job(flags)
    try:
        is_equal = await _run_mode(flags, job)
    except ClientError as error:
        if not job.applied:
            raise
        advice = "run the command again to finish"
        if job.settings.undo_file and not flags.switch("undo"):
            advice += ", or with -undo to revert"
        raise ClientError(
            f"{error}; {job.applied} keys were already changed, so {advice}"
        ) from error
    finally:
        await job.store.agent.aclose()
    if is_equal:
        return await _wait_for_rollouts(flags, job) if flags.many("wait-rollout") else 0
    if flags.switch("check"):
        return DRIFT
    from .job import LOCKED

    raise ClientError(LOCKED)


async def _run_mode(flags: Flags, job: SyncJob) -> bool:
    from . import undo

    settings = job.settings
    if flags.switch("undo"):
        if settings.undo_file is None:
            raise OptionsError("-undo needs an undo file, but -undo-file is empty")
        record = undo.load(settings.undo_file, settings.prefix)
        return await job.undo(record, force=flags.switch("force"))
    with ExitStack() as cleanup:
        source = _source(flags, job, cleanup)
        if not settings.watch:
            return await job.sync(await _read_when_idle(source))
        from pyconsul_client.client import Client
        from pyconsul_support.runtime.logger import LEVELS, ToolLogger

        from .presence import Presence
        from .watch import SyncWatch

        logger = ToolLogger(LEVELS["info"], "sync")
        async with Client(options=from_flags(flags)) as client:
            presence = Presence(client, job, logger.info)
            watch = SyncWatch(job, source, logger)
            await watch.run(presence, reads_on_sighup=_is_remote(flags))
    return True


async def _read_when_idle(source: Source) -> Snapshot:
    import asyncio
    import time

    from .snapshot import BusyError

    deadline = time.monotonic() + BUSY_WAIT_S
    while True:
        try:
            return await source.read()
        except BusyError:
            if time.monotonic() >= deadline:
                raise
        await asyncio.sleep(0.2)


def _source(flags: Flags, job: SyncJob, cleanup: ExitStack) -> Source:
    import asyncio
    import signal
    from posixpath import normpath
    from tempfile import TemporaryDirectory

    from pyconsul_support.platform.paths import with_slashes
    from pyconsul_support.platform.signals import add_handler

    from .directory import Directory
    from .remote import Remote

    selection = job.settings.selection
    if _is_remote(flags):
        # Stop Git and delete the clone, also if a CI job is cancelled.
        if task := asyncio.current_task():
            add_handler(task.get_loop(), signal.SIGTERM, task.cancel)
        return Remote(
            flags.operands[0],
            selection,
            cleanup.enter_context(TemporaryDirectory(prefix="pyconsul-kv-sync-")),
            ref=flags.text("ref"),
            path=normpath("/" + with_slashes(flags.text("path"))).strip("/"),
            interval_s=flags.seconds("interval"),
        )
    settings = job.settings
    directory = Directory(
        flags.operands[0], selection, needs_commit=bool(settings.commit_key)
    )
    if settings.undo_file and directory.contains(settings.undo_file):
        raise OptionsError(
            f"the undo file {settings.undo_file} would become a key; "
            "set -undo-file to a hidden file or a path outside DIR"
        )
    return directory


def _selection(flags: Flags) -> Selection:
    from .selection import Selection

    is_undo = flags.switch("undo")  # The run to undo might have expanded files.
    directories = [str(Path(name).absolute()) for name in flags.operands[:-1]]
    try:
        return Selection(
            expand=flags.switch("expand") or is_undo,
            expand_properties=flags.switch("expand-properties") or is_undo,
            keep_suffix=flags.switch("keep-suffix"),
            trim=flags.switch("trim"),
            excludes=flags.many("exclude"),
            backups=flags.switch("include-backups"),
            roots=[*flags.operands, *directories, flags.text("path")],
        )
    except ValueError as error:
        raise OptionsError(f"-exclude: {error}") from error


def _job(flags: Flags) -> SyncJob:
    from ..agent_client import Agent
    from ..model import Rules, as_directory
    from ..store import Store
    from .commit_key import default_key
    from .job import Settings, SyncJob
    from .selection import is_valid_key
    from .terminal import Terminal
    from .undo import default_path

    prefix = as_directory(flags.operands[-1].removeprefix("/"))
    if prefix and not is_valid_key(prefix[:-1]):
        raise OptionsError(f'the prefix "{prefix}" has an empty or invalid part')
    commit_key = flags.text("commit-key")
    if commit_key and not is_valid_key(commit_key):
        raise OptionsError(f'-commit-key "{commit_key}" has an empty or invalid part')
    if "commit-key" not in flags.given and _is_remote(flags):
        commit_key = default_key(prefix)
    options = from_flags(flags)
    undo_file = default_path(options, prefix)
    if "undo-file" in flags.given:
        undo_file = Path(flags.text("undo-file")) if flags.text("undo-file") else None
    has_limit = "max-deletes" in flags.given
    settings = Settings(
        prefix=prefix,
        rules=Rules(
            delete=flags.switch("prune"),
            max_deletes=flags.number("max-deletes") if has_limit else None,
            allow_mass_delete=flags.switch("allow-mass-delete"),
        ),
        undo_file=undo_file,
        selection=_selection(flags),
        check=flags.switch("check"),
        watch=flags.switch("watch"),
        diff=flags.switch("diff"),
        stale=options.stale,
        commit_key=commit_key,
    )
    terminal = Terminal()
    omissions = OmissionWarnings(terminal.warn)
    agent = Agent(
        options, options.datacenter, settings=CLI_SETTINGS, omissions=omissions
    )
    store = Store(agent, max_stale=float("inf") if options.stale else 0.0)
    return SyncJob(store, settings, terminal)


def _print_error(text: str) -> None:
    print(printable(text), file=sys.stderr, flush=True)


SYNC = Command(USAGE, _run, _FLAGS, operand=DIRECTORY)
