"""Validate the merged configuration values and build ``Settings`` from them."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from pyconsul_client.errors import OptionsError
from pyconsul_client.options import Options
from pyconsul_support.platform.paths import partition_path
from pyconsul_support.settings import schema
from pyconsul_template.errors import ConfigError
from pyconsul_template.settings.addresses import (
    PREFIX,
    check_address,
    normalize_address,
    render_visibility,
)
from pyconsul_template.settings.commands import (
    children,
    exec_command,
    groups,
    health,
    names_new_file,
    parse_check,
)
from pyconsul_template.settings.directories import expand, is_directory
from pyconsul_template.settings.nomad import nomad_settings
from pyconsul_template.settings.output_checks import OutputRules, check_encoding
from pyconsul_template.settings.plans import (
    DEFAULT_TIMEOUT_S,
    SYNTAXES,
    Command,
    DirectoryPlan,
    Settings,
    Target,
    TemplatePlan,
    TemplateSource,
    Wait,
    fixed_directory,
)
from pyconsul_template.settings.schema import (
    AtomicDirBlock,
    DecimalMode,
    ExecBlock,
    FileConfig,
    TemplateBlock,
    is_plausible_mode,
)
from pyconsul_template.settings.sets_and_variables import (
    atomic_dir_plans,
    resolve_destination,
    variables,
    with_commands,
)
from pyconsul_toolkit import common

if TYPE_CHECKING:
    from pyconsul_support.settings.schema import Values

    _Located = Sequence[tuple[str, TemplateBlock | AtomicDirBlock]]
    """Blocks with their locations in the configuration, for messages."""


def build(
    values: Values,
    *,
    dry: bool = False,
    explain: bool = False,
    error_fatal: bool | None = None,
    needs_template: bool = True,
    environ: Mapping[str, str] = os.environ,
) -> Settings:
    """Build the tool's ``Settings`` from configuration values that match the schema.

    Raises ``ConfigError`` if the configuration is invalid. If ``error_fatal`` is not
    ``None``, it overrides the setting of the same name in every template block, as
    consul-template's flag does.
    """
    if values.get("exit_after_auth"):
        values.setdefault("once", True)
    settings = Settings(values, environ)
    has_work = (
        settings.template or settings.exec or settings.execs or settings.env_template
    )
    if needs_template and not (has_work or settings.vault.sinks):
        raise ConfigError("no template: give -template or a template block")
    settings.dry, settings.explain = dry, explain
    settings.error_fatal = error_fatal
    is_dry = dry or explain
    blocks, settings.directories = _expanded(settings)
    plans = [_plan(settings, where, block) for where, block in blocks]
    plans += _variables(settings)
    settings.atomic_dirs = atomic_dir_plans(settings, plans)
    settings.templates = plans = with_commands(plans, settings.atomic_dirs)
    settings.options = _options(values)
    settings.nomad = nomad_settings(values, environ)
    if not is_dry:
        settings.children = children(settings)
        if settings.register and len(settings.children) != 1:
            raise ConfigError("register: needs exactly one exec block")
    settings.groups = groups(settings.notify, plans)
    dedup = settings.deduplicate
    if dedup and dedup.enabled is not False and not (settings.once or is_dry):
        if not 10 <= dedup.ttl <= 86400:
            raise ConfigError(f"deduplicate.ttl: {dedup.ttl:g}s is not from 10s to 24h")
        settings.dedup = dedup
    address = settings.status_addr
    settings.status_addr = normalize_address(address)
    settings.render_visibility = render_visibility(address, settings.status_render)
    sets = ((f"atomic_dir {name!r}", own) for name, own in settings.atomic_dir.items())
    located = [*blocks, *sets]
    settings.warnings = (
        *common.warnings_of(values),
        *(
            f'{key}: {time:g} is taken as seconds; write "{time:g}s"'
            for key, time in schema.bare_numbers(values)
        ),
        *_empty_reload_signals(settings),
        *_decimal_modes(located),
        *_blind_checks(located),
        *_shared_files(blocks, plans),
    )
    return settings


def _empty_reload_signals(file: FileConfig) -> Iterator[str]:
    """Yield a warning for each child that consul-template would not restart."""
    for name, block in {"": file.exec, **file.execs}.items():
        if block is None or not block.command or block.reload_command:
            continue
        if "reload_signal" in block.given and block.reload_signal is None:
            where = f"exec {name!r}" if name else "exec"
            yield (
                f'{where}: reload_signal = "" restarts the child after each change; '
                'write "SIGNULL" to leave it running, as consul-template does, or '
                "remove the key"
            )


def _decimal_modes(blocks: _Located) -> Iterator[str]:
    """Yield a warning for each ``perms`` that is read as a decimal number."""
    for where, perms in dict.fromkeys(
        (where, block.perms)
        for where, block in blocks
        if isinstance(block.perms, DecimalMode)
    ):
        digits = f"{perms:d}"
        quoted = f"0{digits}" if is_plausible_mode(digits) else f"{perms:04o}"
        yield (
            f"{where}: perms = {digits} is a decimal number, which is "
            f'{perms:04o} in octal; write "{quoted}"'
        )


def _blind_checks(blocks: _Located) -> Iterator[str]:
    """Yield a warning for each distinct ``check`` that does not name the new file."""
    seen: set[Command] = set()
    for where, block in blocks:
        check = parse_check(block.check, DEFAULT_TIMEOUT_S)
        if check is not None and check not in seen and not names_new_file(check):
            seen.add(check)
            yield (
                f"{where}: check does not name the new file, and runs while the old "
                "file is still installed; pass {{ path }} or $CHECK_FILE to it, or "
                'move the test to command and set on_command_error = "rollback"'
            )


def _shared_files(
    blocks: Sequence[tuple[str, TemplateBlock]], plans: Sequence[TemplatePlan]
) -> Iterator[str]:
    """Yield a warning for each template that repeats an earlier destination."""
    writers: dict[Path, str] = {}
    for (where, _), plan in zip(blocks, plans, strict=False):
        if plan.target is not None and not plan.atomic_dir:
            first = writers.setdefault(plan.target.path, where)
            if first != where:
                yield f"{where}: {first} also writes {plan.target.path}"


def _expanded(
    file: FileConfig,
) -> tuple[list[tuple[str, TemplateBlock]], tuple[DirectoryPlan, ...]]:
    """Return a list of all template blocks, and the settings of each template
    directory.

    A block whose source is a directory is expanded to one block per file. Each list
    item is a pair of a location, such as ``template[0]``, and a block. Error messages
    use the location.
    """
    located: list[tuple[str, TemplateBlock]] = []
    folders: list[DirectoryPlan] = []
    for index, given in enumerate(file.template):
        where = f"template[{index}]"
        block = resolve_destination(file, where, given)
        if is_directory(block):
            folder, blocks = expand(where, block)
            folders.append(folder)
            located += [(where, member) for member in blocks]
        else:
            located.append((where, block))
    return located, tuple(folders)


def _variables(file: Settings) -> Iterator[TemplatePlan]:
    """Yield the validated settings of each ``env_template`` block."""
    for where, name, block in variables(file):
        plan = _plan(file, where, block, is_file=False)
        yield replace(
            plan, variable=name, children=tuple(file.env_template[name].children)
        )


def _plan(
    file: Settings, where: str, block: TemplateBlock, *, is_file: bool = True
) -> TemplatePlan:
    dry = file.dry or file.explain
    if block.contents if block.source else block.contents is None:
        raise ConfigError(f"{where}: give either source or contents")
    if not block.destination and not dry and is_file:
        raise ConfigError(f"{where}: destination is missing")
    if block.keep_last_good and (block.for_each or block.atomic_dir):
        other = "for_each" if block.for_each else "atomic_dir"
        raise ConfigError(f"{where}: give either keep_last_good or {other}")
    fatal = file.error_fatal, block.error_fatal, file.template_error_fatal
    run = (block.exec or ExecBlock()).with_defaults(
        command=block.command, timeout=block.command_timeout
    )
    notify, haproxy = _notify_targets(where, block)
    group = file.notify.get(notify)
    if group is not None and not run.command:
        run = ExecBlock().with_changes(
            command=group.command, timeout=group.command_timeout
        )
    syntax = block.syntax or block.engine or file.syntax
    if syntax not in SYNTAXES:
        raise ConfigError(f"{where}: syntax {syntax!r} is not one of {list(SYNTAXES)}")
    root = Path(file.destination_root).absolute() if file.destination_root else None
    source = TemplateSource(
        path=Path(block.source).absolute() if block.source else None,
        contents=block.contents or "",
        name=f"{where}.contents",
        left_delimiter=block.left_delimiter or file.default_delimiters.left,
        right_delimiter=block.right_delimiter or file.default_delimiters.right,
        error_on_missing_key=block.error_on_missing_key,
        denied=(*block.function_denylist, *block.function_blacklist),
        syntax=syntax,
        is_dry=dry,
        file_root=Path(block.sandbox_path) if block.sandbox_path else None,
        include_path=tuple(Path(folder).absolute() for folder in file.template_path),
        destination_root=root,
        destination="" if block.for_each else block.destination,
        tool_environment=_tool_environment(file.consul),
        for_each=block.for_each,
        pattern=block.destination if block.for_each else "",
    )
    wait = file.wait if block.wait is None else block.wait
    on_error = block.on_command_error or file.on_command_error
    return TemplatePlan(
        source=source,
        target=_target(where, block, root) if block.destination else None,
        wait=Wait(*wait) if wait[0] and not file.once else None,
        command=exec_command(run, once=file.once),
        check=parse_check(block.check, run.timeout),
        error_fatal=file.once or next((own for own in fatal if own is not None), None),
        command_error_fatal=on_error == "exit",
        rolls_back=on_error == "rollback",
        output_rules=_shape(where, block),
        group=notify,
        haproxy=haproxy,
        servers_before_check=block.servers_before_check and not file.once,
        keeps_last_good=bool(block.keep_last_good) and not (file.once or dry),
        holds_together=block.keep_last_good == "together",
        command_only_reloads=block.command_only_reloads,
        runs_at_start=block.run_at_start == "always",
        health=health(where, block.healthy or (group.healthy if group else None)),
        child_action=block.on_change,
        atomic_dir=block.atomic_dir,
    )


def _tool_environment(consul: common.Consul) -> tuple[tuple[str, str], ...]:
    uses_tls = consul.ssl.enabled or consul.address.startswith("https://")
    variables = (
        ("CONSUL_HTTP_ADDR", consul.address),
        ("CONSUL_HTTP_SSL", str(uses_tls).lower()),
        ("CONSUL_HTTP_SSL_VERIFY", str(consul.ssl.verify).lower()),
        ("CONSUL_NAMESPACE", consul.namespace),
    )
    return tuple((name, value) for name, value in variables if value)


def _notify_targets(where: str, block: TemplateBlock) -> tuple[str, str]:
    """Return the notify group and the HAProxy socket address that a template sets.

    ``block`` is the template's configuration block, and ``where`` is its location, for
    error messages.
    """
    group, socket = block.notify, block.haproxy_socket
    if group.startswith(PREFIX):
        if socket:
            raise ConfigError(f"{where}: haproxy_socket is given twice")
        group, socket = "", group.removeprefix(PREFIX)
        if not socket:
            raise ConfigError(f"{where}: notify: {PREFIX} needs an address")
    if socket:
        check_address(where, socket)
    needs_socket = f"needs haproxy_socket or notify = {PREFIX}ADDRESS"
    if block.servers_before_check and not socket:
        raise ConfigError(f"{where}: servers_before_check {needs_socket}")
    if block.command_only_reloads and not socket:
        raise ConfigError(f"{where}: command_only_reloads {needs_socket}")
    if block.servers_before_check and block.for_each:
        raise ConfigError(f"{where}: give either servers_before_check or for_each")
    return group, socket


def _shape(where: str, block: TemplateBlock) -> OutputRules:
    if not check_encoding(block.encoding):
        raise ConfigError(f"{where}: encoding {block.encoding!r} is not known")
    return OutputRules(
        block.encoding, block.newline == "crlf", block.on_empty, block.min_ratio
    )


def _target(where: str, block: TemplateBlock, root: Path | None) -> Target:
    if block.for_each:
        try:
            fixed_directory(block.destination)
        except ValueError as error:
            raise ConfigError(f"{where}: {error}") from error
    return Target(
        path=Path(block.destination).absolute(),
        mode=block.perms,
        user_id=block.uid if block.user is None else block.user,
        group_id=block.gid if block.group is None else block.group,
        keep_backup=block.backup,
        create_directories=block.create_dest_dirs,
        replaces_links=block.symlinks == "replace",
        root=root,
        atomic=block.atomic,
    )


def _options(values: Values) -> Options:
    try:
        options = common.connection(values)
    except OptionsError as error:
        raise ConfigError(f"consul: {error}") from error
    if options.ca_data:
        from pyconsul_template.settings.ca_file import write_ca_file

        # Commands get the CA through an environment variable, which needs a file path.
        options.ca_file, options.ca_data = write_ca_file(options.ca_data), ""
    return options


def parse_template_flag(text: str) -> dict[str, Any]:
    """Parse the ``-template`` value ``IN[:OUT[:COMMAND]]`` into a template block.

    The command can contain colons, and on Windows each path can have a drive letter.
    """
    source, rest = partition_path(text)
    destination, command = partition_path(rest)
    if not source:
        raise ConfigError(f"-template {text!r}: the source is missing")
    return {"source": source, "destination": destination, "command": command}
