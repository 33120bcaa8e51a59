"""The examples of a page of the manual, as a reader would type them.

A fenced block is typed into a shell (``sh``), saved under the name in its first
line (``# NAME``), or run by Python (``python``). Blocks without a language, or with
``shown`` behind it, show something and are not typed.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
_BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.M | re.S)
_FILE = re.compile(r"# (\S+\.\w+)\n")


def blocks(page: str, section: str = "") -> list[tuple[str, str]]:
    """Return language and text of the blocks of a page, or of one section."""
    text = (ROOT / page).read_text(encoding="utf-8")
    if section:
        text = text.split(f"\n## {section}\n")[1].split("\n## ")[0]
    return [(found[1], found[2]) for found in _BLOCK.finditer(text)]


def script(found: list[tuple[str, str]]) -> Iterator[str]:
    """Yield what to type for blocks, those that are files or Python included."""
    for language, text in found:
        file = _FILE.match(text)
        if language == "sh":
            yield text
        elif file is not None:
            yield f"cat > {file[1]} <<'END'\n{text.removeprefix(file[0])}END\n"
        elif language == "python":
            yield f"python3 - <<'END'\n{text}END\n"


def typed(
    folder: Path, text: str, timeout_s: float = 100, *, is_isolated: bool = False
) -> subprocess.CompletedProcess[str]:
    """Run a script in a new network namespace, stopping at the first failure.

    ``is_isolated`` says that this process already has its own namespace.
    """
    head = """
        set -e
        trap 'kill $(jobs -p) 2> /dev/null || true; wait' EXIT
        ip link set lo up
        until_ok() {
            for attempt in $(seq 100); do
                if "$@" > /dev/null 2>&1; then return; fi
                sleep 0.3
            done
            echo "never worked: $*" >&2
            return 1
        }
    """
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    # The developer's CONSUL_* variables might point to a real cluster.
    plain = {name: value for name, value in os.environ.items() if "CONSUL" not in name}
    with subprocess.Popen(
        [*([] if is_isolated else ["unshare", "--net"]), "bash", "-c", head + text],
        cwd=folder,
        env={**plain, "PATH": path},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as shell:
        try:
            output = shell.communicate(timeout=timeout_s)
        finally:
            # A killed shell does not run its trap, so its agents would keep running.
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    return subprocess.CompletedProcess(shell.args, shell.returncode, *output)
