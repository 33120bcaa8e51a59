"""Build the self-contained archives and packages of the working copy."""

from __future__ import annotations

import argparse
import os
import platform
import shutil
import sys
from pathlib import Path

from . import packages, tree
from .common import ROOT, VERSION, BuildError, sha256, write
from .inputs import EXTRAS

_FORMATS = {"tree": "cc", "archive": "xz", "deb": "dpkg-deb", "rpm": "rpmbuild"}
"""The program that each output format needs."""


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m standalone", description=__doc__)
    add = parser.add_argument
    add("--output", type=Path, default=ROOT / "dist", help="directory (default: dist)")
    add(
        "--variant",
        choices=EXTRAS,
        help="default: both, with the full one in the .deb and the .rpm",
    )
    add(
        "--formats",
        nargs="+",
        choices=_FORMATS,
        default=list(_FORMATS),
        help="default: all; the unpacked tree is OUTPUT/VARIANT/pyconsul",
    )
    add("--revision", type=int, default=1, help="revision of the packages (default: 1)")
    return parser.parse_args()


def _check_host(formats: list[str]) -> None:
    if (sys.platform, platform.machine()) != ("linux", "x86_64"):
        raise BuildError("the build needs Linux on x86-64")
    needed = {"micromamba", "cc", "readelf", "strip", *(_FORMATS[f] for f in formats)}
    if missing := sorted(name for name in needed if not shutil.which(name)):
        raise BuildError(f"install these programs first: {', '.join(missing)}")


def _build(
    output: Path, variants: list[str], formats: list[str], revision: int
) -> None:
    results: list[Path] = []
    trees = [output / variant / "pyconsul" for variant in variants]
    for variant, directory in zip(variants, trees, strict=True):
        print(f"Building {directory}", flush=True)
        tree.build(variant, directory)
        if "archive" in formats:
            name = "pyconsul" if variant == "basic" else f"pyconsul-{variant}"
            results.append(output / f"{name}-{VERSION}-linux-amd64.tar.xz")
            packages.archive(directory, results[-1])
    if "deb" in formats:
        results.append(packages.deb(trees[-1], output, revision))
    if "rpm" in formats:
        results.append(packages.rpm(trees[-1], output, revision))
    if results:
        write(
            output / "SHA256SUMS", "".join(f"{sha256(p)}  {p.name}\n" for p in results)
        )
    for path in results:
        print(f"{path.stat().st_size / 1e6:5.1f} MB  {path}")


def main() -> None:
    """Run the command line."""
    options = _parse_arguments()
    variants = [options.variant] if options.variant else list(EXTRAS)
    os.umask(0o022)
    try:
        _check_host(options.formats)
        _build(options.output.resolve(), variants, options.formats, options.revision)
    except BuildError as error:
        sys.exit(f"Error: {error}")


if __name__ == "__main__":
    main()
