"""Install the wheel for Windows Python under Wine, and run the Windows tests.

The tests in `layer` run in Windows Python. `test_cluster.py` runs on Linux, and starts
Windows programs. Other arguments go to pytest.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import wine

PYTEST = ("-m", "pytest", "-q", "-p", "no:cacheprovider", "--timeout=600")


def run_layer(prefix, arguments):
    layer = wine.windows_path(wine.HERE / "layer")
    argv = [wine.program("python"), *PYTEST, f"--confcutdir={layer}", layer]
    with subprocess.Popen(
        [wine.WINE, *argv, *arguments],
        cwd=prefix / "drive_c",
        env=wine.environment(prefix),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as tests:
        try:
            for line in tests.stdout:
                print(line.decode(errors="replace").rstrip(), flush=True)
        except BaseException:
            wine.stop(prefix)
            raise
    return tests.returncode


def run_cluster(prefix, arguments):
    files = (f"--confcutdir={wine.HERE}", wine.HERE / "test_cluster.py")
    env = os.environ | {"WINEPREFIX": str(prefix)}
    return subprocess.call([sys.executable, *PYTEST, *files, *arguments], env=env)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--short", action="store_true", help="run only CI's part")
    options, arguments = parser.parse_known_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    wine.install()
    with tempfile.TemporaryDirectory(prefix="pyconsul-wine-") as directory:
        prefix = Path(directory, "prefix")
        wine.create_prefix(prefix)
        try:
            wine.start(prefix)
            wine.install_wheel(prefix)
            if options.short:
                return run_layer(prefix, ["-m", "not long", *arguments])
            return max(run_layer(prefix, arguments), run_cluster(prefix, arguments))
        finally:
            wine.stop(prefix)


if __name__ == "__main__":
    sys.exit(main())
