"""The checked configuration as the other modules read it."""

from __future__ import annotations

import fnmatch
import logging
import shlex
import signal
from collections.abc import Collection, Mapping
from pathlib import Path

from msgspec import Struct, field

from pyconsul_client.options import Options
from pyconsul_client.tool.common import Syslog
from pyconsul_template.settings.output_checks import Shape
from pyconsul_template.settings.schema import LogFileBlock, TelemetryBlock

SYNTAXES = {
    "auto": None,
    **dict.fromkeys(("jinja2", "jinja"), False),
    **dict.fromkeys(("gotemplate", "go", "ctmpl"), True),
}
"""Values of the ``syntax`` option; whether that is Go's."""

DEFAULT_TIMEOUT_S = 30.0

NONE, RELOAD, RESTART = "none", "reload", "restart"
"""What a change of a file does to the supervised children."""


def strongest(actions: Collection[str]) -> str:
    """Return what several changes together do to the children."""
    return RESTART if RESTART in actions else RELOAD if RELOAD in actions else NONE


class Target(Struct, frozen=True, kw_only=True):
    """Where a template's text goes."""

    path: Path
    mode: int | None = None
    """Permission bits; ``None`` keeps the file's, 0644 for a new one."""
    user_id: int | None = None
    group_id: int | None = None
    keep_backup: bool = False
    """Keep the previous file as ``<path>.bak``."""
    create_directories: bool = True
    replaces_links: bool = False
    """Replace a symbolic link, instead of the file it points to."""
    root: Path | None = None
    """The folder the file has to be in, links followed; ``None`` for no limit."""
    atomic: str = "prefer"
    """Whether it is replaced in one step: ``require``, ``prefer`` or ``never``."""


class TemplateSource(Struct, frozen=True, kw_only=True):
    """Where a template's text is and how to read it."""

    path: Path | None = None
    """The file; ``None`` when ``contents`` has the text."""
    contents: str = ""
    name: str = ""
    """What errors call a template that is no file."""
    left_delimiter: str = "{{"
    right_delimiter: str = "}}"
    error_on_missing_key: bool = False
    denied: tuple[str, ...] = ()
    """Function names or patterns that the template may not use."""
    syntax: str = "auto"
    """The language, a key of ``SYNTAXES``; ``auto`` goes by the suffix."""
    is_dry: bool = False
    """Whether nothing may be written, by ``writeToFile`` either."""
    file_root: Path | None = None
    """The directory ``file`` may not leave; ``None`` for no limit."""
    include_path: tuple[Path, ...] = ()
    """Folders that ``include`` looks in after the template's own."""
    for_each: str = ""
    """An expression whose items make a file each; empty for one file."""
    pattern: str = ""
    """With ``for_each``, the template of the files' names."""

    @property
    def is_many(self) -> bool:
        """Whether it makes any number of files."""
        return bool(self.for_each)


def fixed_folder(pattern: str) -> Path:
    """Return the folder that all files of a ``for_each`` are in, absolute.

    Raises ``ValueError`` when the pattern names the same file for every item.
    """
    marks = [at for mark in ("{{", "{%") if (at := pattern.find(mark)) >= 0]
    if not marks:
        raise ValueError("for_each: destination needs a {{ item }}")
    folder = pattern[: min(marks)].rpartition("/")[0]
    return Path(folder or ("/" if pattern.startswith("/") else ".")).absolute()


class Filter(Struct, frozen=True):
    """What of our environment a program gets: deny beats allow, custom both."""

    pristine: bool = False
    custom: tuple[str, ...] = ()
    allowed: tuple[str, ...] = ()
    denied: tuple[str, ...] = ()

    def __call__(self, given: Mapping[str, str]) -> dict[str, str]:
        """Return the program's variables."""
        found: dict[str, str] = {}
        if not self.pristine:
            found = {
                name: value
                for name, value in given.items()
                if (not self.allowed or _matches(name, self.allowed))
                and not _matches(name, self.denied)
            }
        for item in self.custom:
            name, _, value = item.partition("=")
            found[name] = value
        return found


def _matches(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)


class Command(Struct, frozen=True):
    """A command to run; equal commands run once a pass. Times in seconds."""

    argv: tuple[str, ...]
    timeout_s: float = DEFAULT_TIMEOUT_S
    kill_signal: int = 0
    """Sent when the time is over, before SIGKILL; 0: SIGKILL at once."""
    kill_timeout_s: float = DEFAULT_TIMEOUT_S
    """From the kill signal to SIGKILL."""
    splay_s: float = 0.0
    """The longest random wait before the command."""
    environment: Filter = Filter()

    def __str__(self) -> str:
        if self.argv[:2] == ("/bin/sh", "-c"):
            return self.argv[2]
        return shlex.join(self.argv)


class Wait(Struct, frozen=True):
    """Quiescence of a template, in seconds; ``min_s`` 0 renders at once."""

    min_s: float
    max_s: float


class HealthPlan(Struct, frozen=True, kw_only=True):
    """What has to pass before the next reload; times in seconds."""

    service: str
    """A service of the local agent, by name or ID."""
    check: str
    """Or the ID of a check there."""
    timeout_s: float
    """After this long reloads go on."""
    stable_s: float
    """How long it has to pass without a break."""

    @property
    def name(self) -> str:
        """It for people."""
        return f"check {self.check}" if self.check else f"service {self.service}"


class TemplatePlan(Struct, frozen=True, kw_only=True):
    """One template, resolved."""

    source: TemplateSource
    target: Target | None
    """Where the text goes; ``None`` only in a dry run."""
    wait: Wait | None
    command: Command | None
    check: Command | None
    """Run on the new file before it replaces the old; ``{{tmp}}`` names it."""
    error_fatal: bool
    command_error_fatal: bool
    rolls_back: bool = False
    """Whether a failed command puts the old file back."""
    shape: Shape = Shape()
    group: str = ""
    """The notify group, empty for none."""
    runs_at_start: bool = False
    """Whether the command runs once though the file was right already."""
    haproxy: str = ""
    """The stats socket to set servers by instead of running the command."""
    health: HealthPlan | None = None
    """What has to pass after the command, before another one runs."""
    child_action: str = RELOAD
    """What a change does to the children: ``none``, ``reload`` or ``restart``."""
    variable: str = ""
    """The variable of the children's environment that it makes, no file."""
    children: tuple[str, ...] = ()
    """Names of the children that get the variable; all when empty."""
    folder: str = ""
    """The set of files it is part of."""

    @property
    def name(self) -> str:
        """The template's file, or the name of its ``contents``."""
        return str(self.source.path) if self.source.path else self.source.name

    @property
    def destination(self) -> str:
        """Where the text goes: a file, or ``$NAME`` of a variable."""
        if self.variable:
            return f"${self.variable}"
        return "" if self.target is None else str(self.target.path)


class GroupPlan(Struct, frozen=True, kw_only=True):
    """Templates whose commands run together, once all are written."""

    name: str
    members: tuple[int, ...]
    window_s: float
    """From the last write to the commands."""
    limit_s: float
    """From the first write to the commands, at most."""
    all_first: bool
    """Whether each member has to be rendered once before."""


class SwapPlan(Struct, frozen=True, kw_only=True):
    """A set of files behind one link."""

    name: str
    path: Path
    """The link."""
    keep: int
    """Folders of earlier sets that stay."""
    mode: int
    """Of the folders."""
    window_s: float
    """From the last change to the switch."""
    command: Command | None
    check: Command | None
    command_error_fatal: bool
    rolls_back: bool
    health: HealthPlan | None
    root: Path | None
    """The folder that it has to be in; ``None`` for no limit."""


class FolderPlan(Struct, frozen=True, kw_only=True):
    """A folder whose files are templates."""

    path: Path
    exclude: tuple[str, ...]
    found: frozenset[str]
    """The files there were, relative."""


class ChildPlan(Struct, frozen=True, kw_only=True):
    """The supervised child of exec mode; times in seconds."""

    command: Command
    kill_signal: int
    kill_timeout_s: float
    reload_signal: int
    """0: the child is restarted instead."""
    splay_s: float
    timeout_s: float
    """After this long the child is stopped; 0 for never."""
    pristine: bool = False
    custom: tuple[str, ...] = ()
    allowed: tuple[str, ...] = ()
    denied: tuple[str, ...] = ()
    name: str = ""
    restart: str = "never"
    """Or ``on-failure``, ``always``."""
    reload_command: Command | None = None
    health: HealthPlan | None = None
    """What has to pass after a start or reload, before another reload."""


class DedupPlan(Struct, frozen=True, kw_only=True):
    """De-duplication among instances with the same templates."""

    prefix: str
    ttl_s: float


class Settings(Struct, frozen=True, kw_only=True):
    """Everything a run needs."""

    templates: tuple[TemplatePlan, ...]
    consul: Options
    max_stale_s: float
    query_wait_s: float
    backoff_s: float
    backoff_max_s: float
    attempts: int = 0
    """Failures in a row of one query that end the run; 0 for no limit."""
    connections: int = 0
    """Questions held by the agent at most; 0 for what the agent allows."""
    once: bool = False
    dry: bool = False
    explain: bool = False
    once_timeout_s: float = 0.0
    """After this long ``once`` gives up; 0 waits for ever."""
    missing_timeout_s: float = 0.0
    """A template held this long by missing data ends the run; 0 for never."""
    fail_on_missing: bool = False
    """A key that does not exist ends the run instead of being waited for."""
    log_level: int = logging.WARNING
    log_file: LogFileBlock | None = None
    syslog: Syslog | None = None
    pid_file: Path | None = None
    children: tuple[ChildPlan, ...] = ()
    groups: tuple[GroupPlan, ...] = ()
    folders: tuple[FolderPlan, ...] = ()
    swaps: tuple[SwapPlan, ...] = ()
    dedup: DedupPlan | None = None
    stop_signals: Mapping[int, int] = field(default_factory=lambda: {signal.SIGINT: 0})
    """Signals that stop us, with the exit status; so does SIGTERM without a child."""
    reload_signal: int = signal.SIGHUP
    status_addr: str = ""
    shows_renders: str = "no"
    """Whom ``/render`` of the status shows the texts: ``no``, ``local``, ``all``."""
    telemetry: TelemetryBlock | None = None
    watch_config: bool = False
    config_paths: tuple[str, ...] = ()
    """What ``-config`` named."""
    dies_on_reload_error: bool = False
    data: Path | None = None
    """Has all keys, services and nodes; ``None`` when an agent is asked."""
    warnings: tuple[str, ...] = ()
    """What to tell once the log is set up."""
    watch_templates: bool = True
