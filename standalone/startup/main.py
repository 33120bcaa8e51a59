"""Runs the command of a single-file program, or the watchdog of its child."""

import marshal
import sys

from .importer import ROOT, Finder, Loader, read

_WATCHDOG = f"{ROOT}/pyconsul_support/platform/watchdog.pyc"


def run() -> None:
    """Run the program with the arguments in ``sys.argv``, and exit."""
    # Without these standard finders, no module can come from the host.
    sys.meta_path[sys.meta_path.index(Finder) + 1 :] = []
    sys.path_hooks[:] = [Finder]  # pyright: ignore[reportCallIssue, reportArgumentType]
    sys.path_importer_cache.clear()

    # ``watchdog.command`` passes these arguments. No other script can be named.
    if sys.argv[1:4] == ["-I", "-S", _WATCHDOG]:
        del sys.argv[:3]
        exec(Loader(_WATCHDOG).get_code("__main__"), {"__name__": "__main__"})
        return

    command, entry_point, version_line = marshal.loads(read(f"{ROOT}/.program"))
    # Only envconsul has the same name in both projects.
    if command == "envconsul" or sys.argv[0].rpartition("/")[2] != command:
        from pyconsul_support import release

        release.version_line = version_line
    module, function = entry_point.split(":")
    sys.exit(getattr(__import__(module, fromlist=[function]), function)())
