"""The processor architectures, and the names that each tool has for them."""

from __future__ import annotations

import platform
import sys
from pathlib import Path
from typing import NamedTuple

from .common import BuildError


class Architecture(NamedTuple):
    """A target of the build."""

    name: str
    """The name that Debian and Consul's downloads use."""
    machine: str
    """The name that the kernel, RPM and wheels use."""
    conda: str
    elf_machine: int
    loader: str
    """The path of glibc's dynamic loader, which the ABI prescribes."""

    def tool(self, name: str) -> str:
        """Return the command of ``gcc`` or ``strip`` for this target."""
        if self != native():
            return f"{self.machine}-linux-gnu-{name}"
        return "cc" if name == "gcc" else name


AMD64 = Architecture("amd64", "x86_64", "linux-64", 62, "/lib64/ld-linux-x86-64.so.2")
ARM64 = Architecture(
    "arm64", "aarch64", "linux-aarch64", 183, "/lib/ld-linux-aarch64.so.1"
)
ARCHITECTURES = {one.name: one for one in (AMD64, ARM64)}


def native() -> Architecture:
    """Return the architecture of the build host."""
    for one in ARCHITECTURES.values():
        if (sys.platform, platform.machine()) == ("linux", one.machine):
            return one
    raise BuildError("the build needs Linux on x86-64 or arm64")


def of_binary(path: Path) -> Architecture:
    """Return the architecture in the header of an ELF file."""
    with path.open("rb") as file:
        elf_machine = int.from_bytes(file.read(20)[18:], "little")
    for one in ARCHITECTURES.values():
        if one.elf_machine == elf_machine:
            return one
    raise BuildError(f"{path} is for neither x86-64 nor arm64")
