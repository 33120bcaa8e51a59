"""Validate and resolve the ``atomic_dir`` and ``env_template`` blocks."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from pyconsul_support.platform.paths import CAN_REPLACE_LINKS
from pyconsul_template.errors import ConfigError
from pyconsul_template.settings.commands import health, parse_check, parse_command
from pyconsul_template.settings.plans import AtomicDirPlan, TemplatePlan
from pyconsul_template.settings.schema import (
    EnvTemplateBlock,
    FileConfig,
    SourceBlock,
    TemplateBlock,
)

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_SET_LEVEL_KEYS = (
    *("command", "command_timeout", "exec", "check", "notify", "haproxy_socket"),
    *("on_command_error", "healthy", "run_at_start", "servers_before_check"),
    *("backup", "atomic", "symlinks", "create_dest_dirs", "command_only_reloads"),
)
"""The ``template`` keys that are not allowed for a member of an ``atomic_dir``.

They either belong in the ``atomic_dir`` block or do not apply to it.
"""
_DEFAULTS = TemplateBlock()


def resolve_destination(
    file: FileConfig, where: str, block: TemplateBlock
) -> TemplateBlock:
    """Return a template block with its ``atomic_dir`` path prefixed to its destination.

    A block that belongs to no ``atomic_dir`` is returned unchanged.
    """
    if not block.atomic_dir:
        return block
    directory = file.atomic_dir.get(block.atomic_dir)
    if directory is None:
        raise ConfigError(f"{where}: there is no atomic_dir {block.atomic_dir!r}")
    for key in _SET_LEVEL_KEYS:
        if getattr(block, key) != getattr(_DEFAULTS, key):
            text = f"{key} is not allowed in a template of an atomic_dir"
            raise ConfigError(f"{where}: {text}; see the atomic_dir block")
    if not block.destination:
        raise ConfigError(f"{where}: destination is missing")
    try:
        folder = _path(block.atomic_dir, directory.path)
        return block.with_changes(destination=_inside(folder, block.destination))
    except ValueError as error:
        raise ConfigError(f"{where}: {error}") from error


def _inside(folder: Path, destination: str) -> str:
    """Join a destination to its directory; raise ``ValueError`` if it lies outside."""
    given = Path(destination)
    if given.is_absolute() or ".." in given.parts:
        raise ValueError(f"destination {destination!r} is not relative to {folder}")
    return str(folder / destination)


def _path(name: str, path: str) -> Path:
    if not CAN_REPLACE_LINKS:
        raise ConfigError(
            f"atomic_dir {name!r}: Windows cannot replace a directory atomically; give "
            "the templates the same notify group, so that one command follows them all"
        )
    link = Path(path).absolute()
    if not path or path.endswith("/") or ".." in link.parts or not link.name:
        raise ConfigError(
            f"atomic_dir {name!r}: path {path!r} is not a valid link path"
        )
    return link


def atomic_dir_plans(
    file: FileConfig, plans: Sequence[TemplatePlan]
) -> tuple[AtomicDirPlan, ...]:
    """Validate the ``atomic_dir`` blocks and return their settings.

    Raises ConfigError if a block is invalid or no template refers to it.

    """
    root = Path(file.destination_root).absolute() if file.destination_root else None
    swaps: list[AtomicDirPlan] = []
    for name, block in file.atomic_dir.items():
        where = f"atomic_dir {name!r}"
        if not any(plan.atomic_dir == name for plan in plans):
            raise ConfigError(f"{where}: no template has atomic_dir = {name!r}")
        if not 0 <= block.keep <= 1000:
            raise ConfigError(f"{where}: keep {block.keep} is not from 0 to 1000")
        timeout_s = block.command_timeout
        on_error = block.on_command_error or file.on_command_error
        swaps.append(
            AtomicDirPlan(
                name=name,
                path=_path(name, block.path),
                keep=block.keep,
                mode=block.perms,
                window_s=block.window,
                command=parse_command(block.command, timeout_s),
                check=parse_check(block.check, timeout_s),
                command_error_fatal=on_error == "exit",
                rolls_back=on_error == "rollback",
                health=health(where, block.healthy),
                root=root,
            )
        )
    paths = [swap.path for swap in swaps]
    if len(set(paths)) < len(paths):
        raise ConfigError("atomic_dir: two blocks have the same path")
    return tuple(swaps)


def with_commands(
    plans: Sequence[TemplatePlan], swaps: Sequence[AtomicDirPlan]
) -> tuple[TemplatePlan, ...]:
    """Return the template settings ``plans`` with ``atomic_dir`` commands filled in.

    ``swaps`` holds the settings of the ``atomic_dir`` blocks. Each template that
    belongs to such a block gets the block's command, so that the status report can show
    a command for the template.
    """
    commands = {swap.name: swap.command for swap in swaps}
    return tuple(
        replace(plan, command=commands[plan.atomic_dir]) if plan.atomic_dir else plan
        for plan in plans
    )


def variables(file: FileConfig) -> list[tuple[str, str, TemplateBlock]]:
    """Validate the ``env_template`` blocks and convert them to template blocks.

    Each result holds the block's location for error messages, the variable's name and
    the template block. Raises ConfigError if a block is invalid.
    """
    blocks: list[tuple[str, str, TemplateBlock]] = []
    for name, block in file.env_template.items():
        where = f"env_template.{name}"
        if not _NAME.fullmatch(name):
            raise ConfigError(f"env_template: {name!r} is not a valid variable name")
        _check_children(file, where, name, block)
        blocks.append((where, name, _as_template(block)))
    return blocks


def _check_children(
    file: FileConfig, where: str, name: str, block: EnvTemplateBlock
) -> None:
    children = {"": file.exec, **file.execs}
    there = {own: child for own, child in children.items() if child is not None}
    if not there:
        raise ConfigError(f"{where}: there is no exec to give it to")
    for own in block.children:
        if own not in there:
            raise ConfigError(f"{where}: children: there is no exec {own!r}")
    for own in block.children or there:
        custom = (item.partition("=")[0] for item in there[own].env.custom)
        if name in custom:
            raise ConfigError(f"{where}: exec.env.custom has {name} as well")


def _as_template(block: EnvTemplateBlock) -> TemplateBlock:
    own = {name: getattr(block, name) for name in SourceBlock.keys}
    return TemplateBlock().with_changes(**own)
