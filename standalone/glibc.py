"""The oldest supported glibc, which the build includes for hosts that lack one."""

from __future__ import annotations

import re
from pathlib import Path

from . import inputs
from .architectures import Architecture
from .common import GLIBC_MINOR, BuildError, copy, run

LIBRARIES = (
    "libc.so.6",
    "libdl.so.2",
    "libm.so.6",
    "libpthread.so.0",
    "librt.so.1",
    "libutil.so.1",
)
"""The parts that the binaries link to. A host's glibc is used only if it has all."""
_NAME_SERVICES = ("libnss_dns.so.2", "libnss_files.so.2", "libresolv.so.2")
LOADER = "ld.so"


def sysroot(arch: Architecture) -> Path:
    """Return the directory with glibc's libraries and headers."""
    return inputs.conda_packages(arch) / f"{arch.machine}-conda-linux-gnu/sysroot"


def compiler_options(arch: Architecture) -> list[str]:
    """Return the options with which GCC uses this glibc instead of the host's."""
    root = sysroot(arch)
    # A cross compiler searches its own glibc before the sysroot.
    paths = (
        f"-isystem{root}/usr/include",
        f"-B{root}/usr/lib64",
        f"-L{root}/usr/lib64",
    )
    return [f"--sysroot={root}", *paths]


def source(arch: Architecture) -> tuple[str, str]:
    """Return the exact version, and the URL of its source package."""
    recipe = inputs.conda_packages(arch) / f"info/sysroot_{arch.conda}/recipe"
    text = "".join(path.read_text() for path in recipe.glob("*.yaml"))
    rpm = rf"(https://\S+almalinux\S+/BaseOS)/\S+/glibc-(2\S+)\.{arch.machine}\.rpm"
    if not (match := re.search(rpm, text)):
        raise BuildError(f"{recipe} does not name the AlmaLinux package of glibc")
    repository, version = match.groups()
    return version, f"{repository}/Source/Packages/glibc-{version}.src.rpm"


def copy_libraries(arch: Architecture, target: Path) -> None:
    """Copy the loader and the libraries into one directory."""
    source = sysroot(arch) / "lib64"
    copy(source / f"ld-2.{GLIBC_MINOR}.so", target / LOADER)
    for name in (*LIBRARIES, *_NAME_SERVICES):
        copy((source / name).resolve(), target / name)


def check(binary: Path, arch: Architecture, bundled: set[str]) -> None:
    """Reject a binary that needs more than this glibc and the ``bundled`` libraries."""
    headers = run("readelf", "--version-info", binary)
    versions = re.findall(r"Name: GLIBC_2\.(\d+)", headers)
    if (minor := max(map(int, versions), default=0)) > GLIBC_MINOR:
        raise BuildError(f"{binary} needs glibc 2.{minor}, not 2.{GLIBC_MINOR}")
    if missing := sorted(other_libraries(binary, arch) - bundled):
        raise BuildError(f"{binary} needs {', '.join(missing)}, which the build lacks")


def other_libraries(binary: Path, arch: Architecture) -> set[str]:
    """Return the names of the libraries that a binary needs in addition to glibc."""
    needed = re.findall(
        r"Shared library: \[(.+)\]", run("readelf", "--dynamic", binary)
    )
    return set(needed) - {*LIBRARIES, Path(arch.loader).name}
