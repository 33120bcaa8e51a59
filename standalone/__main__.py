"""Build the self-contained archives, packages and zips of the working copy."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path

from . import packages, single_file, tree, zips
from .architectures import ARCHITECTURES, Architecture, native
from .common import ROOT, VERSION, BuildError, sha256, write
from .inputs import EXTRAS
from .progress import report

_FORMATS = {
    "tree": "readelf",
    "archive": "xz",
    "deb": "dpkg-deb",
    "rpm": "rpmbuild",
    "zip": "readelf",
}
"""The program that each output format needs."""
_REPORT_INTERVAL_S = 15


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m standalone", description=__doc__)
    add = parser.add_argument
    add("--output", type=Path, default=ROOT / "dist", help="directory (default: dist)")
    add(
        "--arch",
        nargs="+",
        choices=ARCHITECTURES,
        help="default: the architecture of this host",
    )
    add(
        "--variant",
        choices=EXTRAS,
        help="default: both, with the full one in the .deb, the .rpm and the zips",
    )
    add(
        "--formats",
        nargs="+",
        choices=_FORMATS,
        default=list(_FORMATS),
        help="default: all; the unpacked tree is OUTPUT/VARIANT/pyconsul, or "
        "OUTPUT/VARIANT-ARCH/pyconsul for another architecture than the host's",
    )
    add(
        "--revision",
        type=int,
        default=1,
        help="revision of the packages and the zips (default: 1)",
    )
    return parser.parse_args()


def _check_programs(targets: list[Architecture], formats: list[str]) -> None:
    needed = {"micromamba", *(_FORMATS[name] for name in ("tree", *formats))}
    needed |= {arch.tool(name) for arch in targets for name in ("gcc", "strip")}
    if missing := sorted(name for name in needed if not shutil.which(name)):
        raise BuildError(
            f"install these programs first: {', '.join(missing)}. "
            "docs/getting-started/install.md lists their Debian packages."
        )


def _build_trees(
    arch: Architecture, output: Path, options: argparse.Namespace
) -> Iterator[Callable[[], Path]]:
    """Build the trees, and yield a function for each file to pack from them."""
    variants: list[str] = [options.variant] if options.variant else list(EXTRAS)
    suffix = "" if arch == native() else f"-{arch.name}"
    trees = [output / f"{variant}{suffix}/pyconsul" for variant in variants]
    for variant, directory in zip(variants, trees, strict=True):
        tree.build(variant, directory, arch)
        if "archive" in options.formats:
            name = "pyconsul" if variant == "basic" else f"pyconsul-{variant}"
            target = output / f"{name}-{VERSION}-linux-{arch.name}.tar.xz"
            yield partial(packages.archive, directory, target)
    for name, pack in (("deb", packages.deb), ("rpm", packages.rpm)):
        if name in options.formats:
            yield partial(pack, trees[-1], output, options.revision)
    if "zip" in options.formats:
        contents = single_file.Contents(trees[-1])
        for product in zips.PRODUCTS:
            yield partial(zips.pack, contents, product, output, options.revision)


def _compress(jobs: list[Callable[[], Path]], output: Path) -> None:
    started = time.time()
    # xz gives each block of 24 MiB one thread, so one file occupies only a few cores.
    pool = ThreadPoolExecutor(os.cpu_count())
    try:
        pending = {pool.submit(job) for job in jobs}
        while pending:
            paths = (*_packed_files(output), *output.glob("*/*/*.zip"))
            files = (path.stat() for path in paths)
            size = sum(file.st_size for file in files if file.st_mtime >= started)
            count = f"{len(jobs) - len(pending)} of {len(jobs)}"
            report(f"Compressing: {count} files done, {size / 1e6:.0f} MB written")
            done, pending = wait(pending, _REPORT_INTERVAL_S, FIRST_COMPLETED)
            for path in (future.result() for future in done):
                report(f"{path.stat().st_size / 1e6:5.1f} MB  {path}")
    finally:
        pool.shutdown(cancel_futures=True)


def _packed_files(output: Path) -> list[Path]:
    """Return this version's files, including those of earlier runs."""
    return sorted(p for p in output.glob(f"pyconsul*[-_]{VERSION}-*") if p.is_file())


def _write_checksums(output: Path) -> None:
    if paths := _packed_files(output):
        lines = (f"{sha256(path)}  {path.name}\n" for path in paths)
        write(output / "SHA256SUMS", "".join(lines))


def _build(options: argparse.Namespace) -> None:
    names: list[str] = options.arch or [native().name]
    targets = [arch for arch in ARCHITECTURES.values() if arch.name in names]
    _check_programs(targets, options.formats)
    output: Path = options.output.resolve()
    if jobs := [job for arch in targets for job in _build_trees(arch, output, options)]:
        _compress(jobs, output)
        _write_checksums(output)
        zips.write_checksums(output, options.revision)
    report("Done")


def main() -> None:
    """Run the command line."""
    options = _parse_arguments()
    os.umask(0o022)
    try:
        _build(options)
    except BuildError as error:
        sys.exit(f"Error: {error}")


if __name__ == "__main__":
    main()
