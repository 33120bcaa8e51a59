"""Validate the settings of child processes, template commands and notify groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pyconsul_support.platform import shell
from pyconsul_template.errors import ConfigError
from pyconsul_template.settings.plans import (
    DEFAULT_TIMEOUT_S,
    ChildPlan,
    Command,
    GroupPlan,
    HealthPlan,
    TemplatePlan,
)
from pyconsul_template.settings.schema import (
    ChildBlock,
    FileConfig,
    HealthyBlock,
    NotifyBlock,
)
from pyconsul_toolkit.common import Child
from pyconsul_toolkit.environ import EnvironmentFilter
from pyconsul_toolkit.supervised_child import has_arguments


def children(file: FileConfig) -> tuple[ChildPlan, ...]:
    """Return the validated settings of each supervised child process.

    The child of the unnamed ``exec`` block comes first.
    """
    blocks = {"": file.exec, **file.execs}
    plans = (child(name, block) for name, block in blocks.items())
    return tuple(plan for plan in plans if plan is not None)


def child(name: str, block: ChildBlock | None) -> ChildPlan | None:
    """Validate an ``exec`` block and return the settings of its child process.

    Returns ``None`` if the block is disabled or has no command.
    """
    command = block and exec_command(block, once=False)
    if block is None or command is None:
        return None
    reload_command = parse_command(block.reload_command)
    if reload_command is not None and block.reload_signal:
        raise ConfigError("exec: give either reload_signal or reload_command")
    return ChildPlan(
        name=name,
        restart=block.restart,
        reload_command=reload_command,
        health=health("exec", block.healthy),
        command=command,
        reload_signal=block.reload_signal,
        signal_target=block.signal_target,
        has_arguments=has_arguments(block.command),
    )


def health(where: str, block: HealthyBlock | None) -> HealthPlan | None:
    """Validate a ``healthy`` configuration block and return its settings.

    The block names a service or health check that must be passing between reloads.
    Returns ``None`` if ``block`` is ``None``. Raises ``ConfigError`` if the block is
    invalid; the message starts with ``where``, the block's location.
    """
    if block is None:
        return None
    if bool(block.service) == bool(block.check):
        raise ConfigError(f"{where}: healthy: give either service or check")
    plan = HealthPlan(
        service=block.service,
        check=block.check,
        timeout_s=block.timeout,
        stable_s=block.stable,
    )
    if plan.timeout_s <= plan.stable_s:
        raise ConfigError(f"{where}: healthy: timeout must be greater than stable")
    return plan


def _filter(block: Child) -> EnvironmentFilter:
    for item in block.env.custom:
        if not item.partition("=")[0] or "=" not in item:
            raise ConfigError(f"exec.env.custom: {item.partition('=')[0]!r} has no =")
    return block.env.filter()


def exec_command(block: Child, *, once: bool) -> Command | None:
    """Build the command of an ``exec`` block.

    Returns ``None`` if the block is disabled or has no command.
    """
    command = parse_command(block.command)
    if command is None or not block.enabled:
        return None
    return Command(
        command.argv,
        block.timeout,
        block.kill_signal,
        block.kill_timeout,
        0.0 if once else block.splay,
        _filter(block),
    )


def groups(
    blocks: Mapping[str, NotifyBlock], plans: Sequence[TemplatePlan]
) -> tuple[GroupPlan, ...]:
    """Return the settings of each notify group that the templates refer to.

    Raises ``ConfigError`` if no template refers to a configured ``notify`` block.
    """
    members: dict[str, dict[int, TemplatePlan]] = {}
    for index, plan in enumerate(plans):
        if plan.group:
            members.setdefault(plan.group, {})[index] = plan
    if unused := sorted(set(blocks) - set(members)):
        raise ConfigError(f"notify: no template has notify = {unused[0]!r}")
    return tuple(
        _group(name, templates, blocks.get(name, NotifyBlock()))
        for name, templates in members.items()
    )


def _group(
    name: str, members: dict[int, TemplatePlan], block: NotifyBlock
) -> GroupPlan:
    return GroupPlan(name, members, block.window, block.all_rendered_first)


def parse_command(
    value: str | Sequence[str], timeout_s: float = DEFAULT_TIMEOUT_S
) -> Command | None:
    """Parse a configured command; return ``None`` if it is empty.

    A list of two or more strings is an argv. A single string runs in a shell if it uses
    shell syntax.
    """
    words = [value] if isinstance(value, str) else list(value)
    if not any(word.strip() for word in words):
        return None
    if len(words) > 1:
        return Command(tuple(words), timeout_s)
    return Command(tuple(shell.command_argv(words[0].strip())), timeout_s)


def parse_check(value: str | list[str], timeout_s: float) -> Command | None:
    """Parse a ``check`` command, which validates a new file before it is installed.

    The command can contain a placeholder such as ``{{ path }}`` for the file's path. In
    a shell command, the placeholder is replaced by ``"$CHECK_FILE"``, so that the shell
    never interprets a file name.
    """
    if not isinstance(value, str) and len(value) > 1:
        return parse_command(
            [_replace_placeholders(word, CHECK_FILE) for word in value], timeout_s
        )
    text = value if isinstance(value, str) else "".join(value)
    command = parse_command(_replace_placeholders(text, _MARK), timeout_s)
    if command is None or shell.command_of(command.argv) is not None:
        for quote in "'\"":
            for mark in _MARKS:
                text = text.replace(f"{quote}{mark}{quote}", mark)
        variable = shell.quoted_variable("CHECK_FILE")
        return parse_command(_replace_placeholders(text, variable), timeout_s)
    return Command(
        tuple(word.replace(_MARK, CHECK_FILE) for word in command.argv), timeout_s
    )


def names_new_file(check: Command) -> bool:
    """Return whether a parsed ``check`` command refers to a staged file."""
    names = CHECK_FILE, "CHECK_FILE", "CHECK_EXTRA_FILES"
    return any(name in word for word in check.argv for name in names)


CHECK_FILE = "{{ path }}"
"""The placeholder for the new file's path in a check command's arguments."""
_MARKS = ("{{tmp}}", "{{ tmp }}", "{{path}}", "{{ path }}")
_MARK = "_NEW_FILE_"


def _replace_placeholders(word: str, name: str) -> str:
    for mark in _MARKS:
        word = word.replace(mark, name)
    return word
