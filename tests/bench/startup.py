"""Measures the time of short commands, beside the original programs.

    python tests/bench/startup.py [ROUNDS] [--previous DIR]

Each round runs every command once against a ``-dev`` agent. A command reads one key,
and one template also looks up 1,000 services with three instances each. The result is
the median of the elapsed times.

``CONSUL_NEW``, ``CONSUL_TEMPLATE`` and ``CONSUL_ENVCONSUL`` name the originals, and
``--previous`` is the ``bin`` directory of another installation of pyconsul. A missing
program leaves its column empty.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from harness import BIN, Agent, agent

SERVICES, INSTANCES, BATCH = 1000, 3, 20
TEMPLATES = {
    "key.ctmpl": '{{ key "bench/key" }}',
    "key.j2": '{{ key("bench/key") }}',
    "all.ctmpl": "{{ range services }}{{ range service .Name }}{{ .Port }}\n"
    "{{ end }}{{ end }}",
}
ORIGINALS = {
    "pyconsul": "CONSUL_NEW",
    "pyconsul-template": "CONSUL_TEMPLATE",
    "envconsul": "CONSUL_ENVCONSUL",
}
COMMANDS = {
    "`pyconsul kv get`": "pyconsul kv get bench/key",
    "`envconsul -once`": "envconsul -once -prefix=bench true",
    "`pyconsul lock NAME true`": "pyconsul lock locks/bench true",
    "`pyconsul watch -once`, with a handler": (
        "pyconsul watch -once -type=key -key=bench/key true"
    ),
    "`pyconsul-template -once`, Go": "pyconsul-template -once -template=key.ctmpl:out",
    "`pyconsul-template -once`, Jinja2": "pyconsul-template -once -template=key.j2:out",
    "`pyconsul-template -once`, Go, 1,000 services": (
        "pyconsul-template -once -template=all.ctmpl:out"
    ),
}


def fill(server: Agent) -> None:
    server.http("PUT", "/v1/kv/bench/key", b"x" * 20)
    node = {"Node": "services", "Address": "127.0.0.1"}
    server.http("PUT", "/v1/catalog/register", node)
    for start in range(0, SERVICES, BATCH):
        services = [
            {"ID": f"s{number}-{port}", "Service": f"s{number}", "Port": port}
            for number in range(start, start + BATCH)
            for port in range(1, INSTANCES + 1)
        ]
        writes = [{"Verb": "set", "Node": "services", "Service": s} for s in services]
        server.http("PUT", "/v1/txn", [{"Service": write} for write in writes])


def variants(line: str, previous: Path | None) -> dict[str, list[str]]:
    """Return the arguments of a command for each program that can run it."""
    name, *words = line.split()
    # Consul's watch has no -once, and consul-template has no Jinja2.
    is_comparable = "watch" not in words and ".j2" not in line
    programs = {
        "pyconsul": BIN / name,
        "Original": is_comparable and os.environ.get(ORIGINALS[name]),
        "Previous": previous and previous / name,
    }
    return {column: [str(path), *words] for column, path in programs.items() if path}


def elapsed_ms(argv: list[str], directory: str) -> float:
    Path(directory, "out").unlink(missing_ok=True)
    started_at = time.perf_counter()
    subprocess.run(argv, cwd=directory, capture_output=True, check=True)
    return (time.perf_counter() - started_at) * 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rounds", type=int, nargs="?", default=15)
    parser.add_argument("--previous", type=lambda path: Path(path).absolute())
    args = parser.parse_args()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # An installation has bytecode.
    times: defaultdict[tuple[str, str], list[float]] = defaultdict(list)
    limit = "-hcl=limits { http_max_conns_per_client = 5000 }"
    with agent(limit, pin=False) as server, tempfile.TemporaryDirectory() as directory:
        os.environ["CONSUL_HTTP_ADDR"] = f"127.0.0.1:{server.http_port}"
        fill(server)
        for name, text in TEMPLATES.items():
            Path(directory, name).write_text(text)
        for _ in range(args.rounds + 1):  # The first round warms the caches.
            for row, line in COMMANDS.items():
                for column, argv in variants(line, args.previous).items():
                    times[row, column].append(elapsed_ms(argv, directory))
    columns = ["pyconsul", "Original", *(["Previous"] if args.previous else [])]
    print(f"| Command | {' | '.join(columns)} |\n|---|{'--:|' * len(columns)}")
    for row in COMMANDS:
        measured = (times[row, column][1:] for column in columns)
        cells = (f"{statistics.median(ms):,.0f} ms" if ms else "" for ms in measured)
        print(f"| {row} | {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
