"""Run the conformance cases of the areas built so far against a local agent.

The areas are listed in ``conformance_setup/areas.txt``. These ``.txt`` files in that
directory say what may differ from the recordings, in the format of ``exemptions.py``:

- ``differences``: what pyconsul does differently on purpose.
- ``cluster``, ``client`` and ``follower``: what differs with ``--agent``.
- ``consul_server`` and ``consul_command``: what differs with ``--consul`` (1.7.3).
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from fnmatch import fnmatch
from pathlib import Path

HERE = Path(__file__).parent
CASES = HERE / "conformance" / "cases"
SETUP = HERE / "conformance_setup"
SUBNET = "127.0.16."
PORTS = (
    " -http-port={http} -dns-port={dns} -serf-lan-port={serf}"
    " -serf-wan-port={serf_wan} -server-port={server} -grpc-port={grpc}"
)
PYCONSUL = Path(sys.executable).parent / "pyconsul"
START = f"agent -dev -node=node1 -datacenter=dc1 -bind=127.0.0.1{PORTS}"
IN_CLUSTER = f"{sys.executable} -m conformance_cluster AGENT {{data}}{PORTS}"
# Its programs are forked, not started: there are 500 in a run.
KIT = [sys.executable, str(HERE / "support" / "programs.py")]
KIT += [str(SETUP / "exceptions.py")]
PATIENCE_S = 60
BEFORE_WAIT_ENDS_S = 15
"""A blocking query waits for 20 s, so an earlier response was not a timeout."""
RACING = {"session-lock-delay", "session-ttl"}
"""These cases must send a request before a one-second timer of the agent expires."""
FAST = {
    "agent-service",
    "blocking-catalog",
    "catalog-services",
    "cli-kv-cas",
    "config-entries",
    "connect-authorize",
    "dns-service",
    "filter-health",
    "health-checks",
    "http-errors",
    "kv-basic",
    "query-crud",
    "session-create",
    "snapshot",
    "txn-kv",
}
"""The cases of ``make test``."""


def selected(listing: str) -> tuple[set[str], set[str]]:
    """Return the areas to run and the cases to leave out, of a listing's text."""
    areas: set[str] = set()
    left_out: set[str] = set()
    for line in listing.splitlines():
        words = line.split()
        if not words or words[0] == "#":
            continue
        if words[0] == "-":
            left_out.add(words[1])
        else:
            areas.add(words[0])
    return areas, left_out


def chosen(
    folder: Path, areas: set[str], left_out: set[str], *, alone: bool = False
) -> list[str]:
    """Return the names of the cases in a folder that are to run.

    ``alone``: only those that start no agents of their own.
    """
    found = {
        path.stem: json.loads(path.read_bytes())
        for path in sorted(folder.glob("*.json"))
        if path.stem not in left_out
    }
    return [
        name
        for name, case in found.items()
        if case["area"] in areas and not (alone and "agents" in case)
    ]


def sample(folder: Path, names: list[str], part: slice) -> list[str]:
    """Return a slice of the cases of each area, and those in ``RACING``."""
    areas: dict[str, list[str]] = {}
    for name in names:
        case = json.loads((folder / f"{name}.json").read_bytes())
        areas.setdefault(case["area"], []).append(name)
    kept = RACING.union(*(cases[part] for cases in areas.values()))
    return [name for name in names if name in kept]


def differing(folder: Path, than: Path) -> list[Path]:
    """Return the case files of a folder that another lacks or has otherwise."""
    return [
        path
        for path in sorted(folder.glob("*.json"))
        if not (than / path.name).is_file()
        or (than / path.name).read_bytes() != path.read_bytes()
    ]


def shown(lines: Iterable[str], count: int) -> Iterator[str]:
    """Yield a line for each of ``count`` cases, the failed steps and the totals."""
    case, done, passed, failed = "", 0, 0, 0
    has_failed = False
    for line in lines:
        state, _, rest = line.strip().partition(" ")
        if state not in ("ok", "FAIL"):
            if has_failed and line.startswith(" " * 11):
                yield line.rstrip()
        elif line[0] != " ":
            done += 1
            case = rest.split(":")[0].strip()
            seconds = rest.rpartition("(")[2].rstrip(")")
            yield f"[{done * 100 // count:3} %] {case} {seconds}"
        else:
            has_failed = state == "FAIL"
            passed += not has_failed
            failed += has_failed
            if has_failed:
                yield f"FAIL {case} {rest.strip()}"
    if done < count:
        yield f"FAIL: {count - done} cases were not run"
        failed += 1
    yield ""
    yield f"{passed} passed, {failed} failed"


def without_time_limits(case: dict) -> dict:
    """Relax the limits of a case that only a fast machine is sure to meet."""
    for step in case["steps"]:
        if "eventually" in step:
            step["eventually"] = PATIENCE_S
        if "cli" in step or "end" in step:
            step["timeout"] = PATIENCE_S
        if "watch" in step:
            step["within"] = BEFORE_WAIT_ENDS_S
        if "took" in step.get("expect", {}):
            step["expect"]["took"][1] = BEFORE_WAIT_ENDS_S
    return case


def copy_cases(folder: Path, names: list[str], target: Path, *, is_timed: bool) -> None:
    """Copy cases, and give each that starts agents on fixed ports its own subnet."""
    subnets = itertools.count(100)
    for name in names:
        text = (folder / f"{name}.json").read_text()
        if SUBNET in text:
            text = text.replace(SUBNET, f"127.0.{next(subnets)}.")
        # Without -bind, an agent needs a host with exactly one private IPv4 address.
        text = re.sub(r'("cli": "agent( -server)?)"', r'\1 -bind=127.0.0.1"', text)
        if not is_timed:
            text = json.dumps(without_time_limits(json.loads(text)))
        (target / f"{name}.json").write_text(text)


def without_other_addresses(folder: Path, names: list[str]) -> list[str]:
    """Skip the cases that bind more than 127.0.0.1, if the system has nothing else."""
    with contextlib.suppress(OSError), socket.socket() as probe:
        probe.bind((f"{SUBNET}1", 0))
        return names
    kept = [n for n in names if SUBNET not in (folder / f"{n}.json").read_text()]
    print(f"SKIPPED {len(names) - len(kept)} cases: this system lacks {SUBNET}0/24")
    return kept


def run(folder: Path, names: list[str], options: argparse.Namespace) -> bool:
    """Run the kit on some cases; tell whether all is as it should be."""
    start, cli, listings = f"{PYCONSUL} {START}", str(PYCONSUL), ["differences"]
    environment = dict(os.environ)
    if options.agent:
        start = IN_CLUSTER.replace("AGENT", options.agent)
        # A cluster that cannot be forked must find its module.
        paths = str(HERE / "support"), os.environ.get("PYTHONPATH")
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        listings += ["cluster", options.agent]
    if options.consul:
        listings.append(f"consul_{options.consul}")
    if options.consul == "server":
        start = f"consul {START}"
    elif options.consul == "command":
        cli = "consul"
    command = [*KIT, ",".join(listings), "-v", "--start", start, "--cli", cli]
    last = ""
    with tempfile.TemporaryDirectory() as cases:
        is_timed = options.thorough or bool(options.agent)
        copy_cases(folder, names, Path(cases), is_timed=is_timed)
        command += ["--cases", cases, "--jobs", str(options.jobs)]
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, text=True, env=environment
        ) as kit:
            assert kit.stdout is not None
            for line in shown(kit.stdout, len(names)):
                print(line, flush=True)
                last = line
    return last.endswith(" 0 failed")


def main() -> int:
    """Run what is selected; 1 when a step failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=4, help="cases at the same time")
    parser.add_argument(
        "--newer",
        type=Path,
        metavar="DIR",
        help="also run the cases of this directory that differ from ours",
    )
    parser.add_argument("--area", action="append", help="only this area; repeatable")
    parser.add_argument(
        "--only", action="append", metavar="PATTERN", help="only cases such as 'kv-*'"
    )
    parser.add_argument(
        "--agent",
        choices=("follower", "client"),
        help="against such an agent of three servers",
    )
    parser.add_argument(
        "--consul",
        choices=("server", "command"),
        help="with HashiCorp's consul as the agent, or as the command",
    )
    parser.add_argument(
        "--thorough",
        action="store_true",
        help="check the response times, and ignore --every",
    )
    parser.add_argument(
        "--every", type=int, default=1, metavar="N", help="only every Nth case"
    )
    parser.add_argument("--offset", type=int, default=0, help="where --every starts")
    parser.add_argument(
        "--part",
        choices=("fast", "rest"),
        help="only the cases of `make test`, or only the others",
    )
    options = parser.parse_args()
    listing = (SETUP / "areas.txt").read_text(encoding="utf-8")
    areas, left_out = selected(listing)
    if options.area:
        areas = set(options.area)
        known = {json.loads(path.read_bytes())["area"] for path in CASES.glob("*.json")}
        if areas - known:
            parser.error(f"no such area: {', '.join(sorted(areas - known))}")

    def wanted(folder: Path) -> list[str]:
        names = [
            name
            for name in chosen(folder, areas, left_out, alone=bool(options.agent))
            if any(fnmatch(name, pattern) for pattern in options.only or ["*"])
        ]
        if options.thorough or options.only:
            return names
        names = sample(folder, names, slice(options.offset, None, options.every))
        return [name for name in names if options.agent or name not in RACING]

    if options.newer and not options.newer.is_dir():
        parser.error(f"--newer: {options.newer} is not a directory")
    names = wanted(CASES)
    if options.part:
        names = [name for name in names if (name in FAST) == (options.part == "fast")]
    if not names:
        parser.error("no case matches")
    passed = run(CASES, without_other_addresses(CASES, names), options)
    changed = differing(options.newer, CASES) if options.newer else []
    with tempfile.TemporaryDirectory() as folder:
        for path in changed:
            shutil.copy(path, folder)
        if names := wanted(Path(folder)):
            print(f"\nfrom {options.newer}:", flush=True)
            passed = run(Path(folder), names, options) and passed
    return not passed


if __name__ == "__main__":
    sys.exit(main())
