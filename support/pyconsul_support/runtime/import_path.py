"""Keeps an application's ``PYTHONPATH`` from replacing a command's own libraries.

A command's package calls this before it imports any library. The variable itself is not
changed, so child processes still get it.
"""

import os
import sys


def prefer_own_libraries() -> None:
    """Search the directories of ``PYTHONPATH`` last, where plugins can still be found.

    If pyconsul itself is installed in one of them, its libraries can be in any of them.
    They then keep their precedence, and pyconsul's directory comes first.
    """
    variable = os.environ.get("PYTHONPATH")
    if not variable or sys.flags.ignore_environment:
        return
    given = {_normalized(entry) for entry in variable.split(os.pathsep)}
    own = _normalized(os.path.join(__file__, os.pardir, os.pardir, os.pardir))
    if own in given:
        sys.path.sort(key=lambda entry: _normalized(entry) != own)
    else:
        sys.path.sort(key=lambda entry: _normalized(entry) in given)


def _normalized(path: str) -> str:
    return os.path.normcase(os.path.abspath(path))
