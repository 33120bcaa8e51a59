"""Run the conformance cases of the areas built so far against a local agent.

Against an agent of a cluster (``--agent``) some steps cannot pass, as there are
more nodes and servers: ``conformance_cluster.txt`` lists them with the reason, and
``conformance_client.txt`` what is so for a client agent alone.
With ``--consul`` HashiCorp's program takes the part of one of ours, and
``conformance_consul_server.txt`` or ``conformance_consul_command.txt`` lists what its
version 1.7.3 answers otherwise than the recorded one.

The areas are listed in ``conformance_areas.txt``, and where we differ on purpose in
``conformance_differences.txt``. Cases of a newer copy of the kit
(``--newer DIR``) that differ from the copy here are run as well.
"""

from __future__ import annotations

import argparse
import itertools
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from fnmatch import fnmatch
from pathlib import Path

HERE = Path(__file__).parent
ROOT = HERE.parent
CASES = HERE / "conformance" / "cases"
NEWER = ROOT.parent / "shared" / "conformance" / "cases-1.20"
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
KIT += [str(HERE / "conformance_exceptions.py"), "-v"]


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


def differing(folder: Path, than: Path) -> list[Path]:
    """Return the case files of a folder that another lacks or has otherwise."""
    return [
        path
        for path in sorted(folder.glob("*.json"))
        if not (than / path.name).is_file()
        or (than / path.name).read_bytes() != path.read_bytes()
    ]


def expected_differences(listing: str) -> set[tuple[str, int]]:
    """Return (case, step) of a listing of what cannot be equal in a cluster."""
    found: set[tuple[str, int]] = set()
    for line in listing.splitlines():
        head, _, _ = line.partition("#")
        case, *steps = head.split() or [""]
        found |= {(case, int(step)) for step in steps}
    return found


def shown(
    lines: Iterable[str], count: int, expected: set[tuple[str, int]]
) -> Iterator[str]:
    """Yield what to show of the kit's output, which lists all cases and steps.

    That is a line for each of ``count`` cases, the failed steps that were not
    ``expected``, and, as the last two, what passed and failed by that measure.
    """
    case, done, passed, failed = "", 0, 0, 0
    surprising = False
    for line in lines:
        state, _, rest = line.strip().partition(" ")
        if state not in ("ok", "FAIL"):
            if surprising and line.startswith(" " * 11):
                yield line
        elif line[0] != " ":
            done += 1
            case = rest.split(":")[0].strip()
            seconds = rest.rpartition("(")[2].rstrip(")")
            yield f"[{done * 100 // count:3} %] {case} {seconds}"
        else:
            step = int(rest.split()[0])
            surprising = state == "FAIL" and (case, step) not in expected
            passed += not surprising
            failed += surprising
            if surprising:
                yield f"FAIL {case} {rest.strip()}"
    if done < count:
        yield f"FAIL: {count - done} cases were not run"
        failed += 1
    yield ""
    yield f"{passed} passed, {failed} failed"


def copy_with_own_addresses(folder: Path, names: list[str], target: Path) -> None:
    """Copy cases, and give each that starts agents on fixed ports its own subnet."""
    subnets = itertools.count(100)
    for name in names:
        text = (folder / f"{name}.json").read_text()
        if SUBNET in text:
            text = text.replace(SUBNET, f"127.0.{next(subnets)}.")
        (target / f"{name}.json").write_text(text)


def run(folder: Path, names: list[str], options: argparse.Namespace) -> bool:
    """Run the kit on some cases; tell whether all is as it should be."""
    start, cli, listings = f"{PYCONSUL} {START}", str(PYCONSUL), ["differences"]
    if options.agent:
        start = IN_CLUSTER.replace("AGENT", options.agent)
        listings.append("cluster")
        listings += ["client"] * (options.agent == "client")
    if options.consul:
        listings.append(f"consul_{options.consul}")
    if options.consul == "server":
        start = f"consul {START}"
    elif options.consul == "command":
        cli = "consul"
    expected = {
        step
        for name in listings
        for step in expected_differences((HERE / f"conformance_{name}.txt").read_text())
    }
    command = [*KIT, "--start", start, "--cli", cli]
    last = ""
    with tempfile.TemporaryDirectory() as cases:
        copy_with_own_addresses(folder, names, Path(cases))
        command += ["--cases", cases, "--jobs", str(options.jobs)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as kit:
            assert kit.stdout is not None
            for line in shown(kit.stdout, len(names), expected):
                print(line, flush=True)
                last = line
    return last.endswith(" 0 failed")


def main() -> int:
    """Run what is selected; 1 when a step failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=4, help="cases at the same time")
    parser.add_argument("--newer", type=Path, default=NEWER, metavar="DIR")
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
    options = parser.parse_args()
    listing = (HERE / "conformance_areas.txt").read_text(encoding="utf-8")
    areas, left_out = selected(listing)
    if options.area:
        areas = set(options.area)
        known = {json.loads(path.read_bytes())["area"] for path in CASES.glob("*.json")}
        if areas - known:
            parser.error(f"no such area: {', '.join(sorted(areas - known))}")

    def wanted(folder: Path) -> list[str]:
        return [
            name
            for name in chosen(folder, areas, left_out, alone=bool(options.agent))
            if any(fnmatch(name, pattern) for pattern in options.only or ["*"])
        ]

    if not (names := wanted(CASES)):
        parser.error("no case matches")
    passed = run(CASES, names, options)
    changed = differing(options.newer, CASES) if options.newer.is_dir() else []
    with tempfile.TemporaryDirectory() as folder:
        for path in changed:
            shutil.copy(path, folder)
        if names := wanted(Path(folder)):
            print(f"\nfrom {options.newer}:", flush=True)
            passed = run(Path(folder), names, options) and passed
    return not passed


if __name__ == "__main__":
    sys.exit(main())
