"""Replace the envconsul process with the user's command, for ``-watch=false``."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from pyconsul_client.errors import reason_of
from pyconsul_support.platform import processes
from pyconsul_support.runtime import exits
from pyconsul_support.runtime.exits import ToolError
from pyconsul_toolkit.supervised_child import Program


def exec_command(
    program: Program, environment: Mapping[bytes, bytes], ready: Callable[[], None]
) -> None:
    """Replace this process with the program. This function never returns.

    The callback ``ready`` is called just before the replacement. Raises ToolError (exit
    status 14) if the program cannot be executed.
    """
    argv = program.argv
    # Search envconsul's own PATH, as for a child; the new environment might have none.
    try:
        path = program.executable or processes.find_program(argv[0])
    except FileNotFoundError as error:
        text = f'exec: "{argv[0]}": executable file not found in $PATH'
        raise ToolError(exits.FAILED, text) from error
    ready()
    try:
        processes.become(path, argv, environment)
    except (OSError, ValueError) as error:
        reason = reason_of(error) if isinstance(error, OSError) else error
        raise ToolError(exits.FAILED, f'exec: "{argv[0]}": {reason}') from error
