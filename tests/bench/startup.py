"""Measures the CPU time of short commands.

    python tests/bench/startup.py [ROUNDS]

Each round runs every command once against a ``-dev`` agent with 100 keys. The templates
read one key and one service. The times include child processes, such as the watchdog of
``pyconsul lock``. A ratio is the median of the rounds' ratios to importing Jinja2 with
the same interpreter, so it depends little on the machine's speed.
"""

from __future__ import annotations

import os
import resource
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from harness import BIN, PYTHON, agent

KEYS = 100
ROUNDS = 25
BASELINE = "`python -c 'import jinja2'`"
TEMPLATES = {
    "in.ctmpl": '{{ key "bench/key0" }}{{ range service "consul" }}{{ .Port }}{{end}}',
    "in.j2": '{{ key("bench/key0") }}'
    '{% for one in service("consul") %}{{ one.port }}{% endfor %}',
}
_ONCE = [BIN / "pyconsul-template", "-once"]
_ENVCONSUL = [BIN / "envconsul", "-prefix=bench"]
COMMANDS = {
    BASELINE: [PYTHON, "-c", "import jinja2"],
    "`pyconsul kv get`": [BIN / "pyconsul", "kv", "get", "bench/key0"],
    "`envconsul -once`": [*_ENVCONSUL, "-once", "true"],
    "`envconsul`": [*_ENVCONSUL, "true"],
    "`pyconsul lock`": [BIN / "pyconsul", "lock", "locks/bench", "true"],
    "`pyconsul-template -once`, Go": [*_ONCE, "-template=in.ctmpl:out"],
    "`pyconsul-template -once`, Jinja2": [*_ONCE, "-template=in.j2:out"],
}


def children_cpu_ms() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (usage.ru_utime + usage.ru_stime) * 1000


def run_round(directory: str) -> dict[str, float]:
    """Return the CPU time of each command, in milliseconds."""
    times: dict[str, float] = {}
    for name, command in COMMANDS.items():
        Path(directory, "out").unlink(missing_ok=True)
        before = children_cpu_ms()
        subprocess.run(command, cwd=directory, stdout=subprocess.DEVNULL, check=True)
        times[name] = children_cpu_ms() - before
    return times


def main() -> None:
    count = int(sys.argv[1]) if len(sys.argv) > 1 else ROUNDS
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # An installation has bytecode.
    with agent(pin=False) as server, tempfile.TemporaryDirectory() as directory:
        os.environ["CONSUL_HTTP_ADDR"] = f"127.0.0.1:{server.http_port}"
        for number in range(KEYS):
            server.http("PUT", f"/v1/kv/bench/key{number}", b"x" * 20)
        for name, text in TEMPLATES.items():
            Path(directory, name).write_text(text)
        run_round(directory)  # This warms the caches.
        rounds = [run_round(directory) for _ in range(count)]
    print("| Command | CPU time | Relative to the first row |\n|---|--:|--:|")
    for name in COMMANDS:
        cpu_ms = statistics.median(times[name] for times in rounds)
        ratio = statistics.median(times[name] / times[BASELINE] for times in rounds)
        print(f"| {name} | {cpu_ms:.0f} ms | {ratio:.2f}× |")


if __name__ == "__main__":
    main()
