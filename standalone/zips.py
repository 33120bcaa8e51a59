"""Writes the single-file programs as zips, in the layout of HashiCorp's downloads."""

from __future__ import annotations

import stat
import time
import zipfile
from pathlib import Path
from typing import NamedTuple

from .common import CONSUL_VERSION, VERSION, sha256, write
from .single_file import Contents


class Product(NamedTuple):
    """A program of HashiCorp's, and the command that replaces it."""

    name: str
    command: str
    original_version: str
    title: str
    """The first word of the version output."""

    def version(self, revision: int) -> str:
        """Return a version that changes with each release and each rebuild of it."""
        rebuild = f"-{revision}" if revision != 1 else ""
        return f"{self.original_version}+py{VERSION}{rebuild}"


CONSUL = Product("consul", "pyconsul", CONSUL_VERSION, "Consul")
PRODUCTS = (
    CONSUL,
    Product("consul-template", "pyconsul-template", "0.43.1", "consul-template"),
    Product("envconsul", "envconsul", "0.14.1", "envconsul"),
    Product("consul-replicate", "pyconsul-replicate", "0.4.0", "consul-replicate"),
)


def pack(
    contents: Contents,
    product: Product,
    output: Path,
    revision: int,
    *,
    compress: bool = True,
) -> Path:
    """Write a product's zip below the directory ``output``, and return its path."""
    version = product.version(revision)
    name = f"{product.name}_{version}_linux_{contents.arch.name}.zip"
    target = output / product.name / version / name
    target.parent.mkdir(parents=True, exist_ok=True)
    member = zipfile.ZipInfo(product.name, time.gmtime()[:6])
    member.external_attr = (stat.S_IFREG | 0o755) << 16
    member.compress_type = zipfile.ZIP_DEFLATED if compress else zipfile.ZIP_STORED
    program = contents.program(product.command, f"{product.title} v{version}")
    with zipfile.ZipFile(target, "w") as archive:
        archive.writestr(member, program)
    return target


def write_checksums(output: Path, revision: int) -> None:
    """Write the checksum file of each product, including the zips of earlier runs."""
    for product in PRODUCTS:
        version = product.version(revision)
        if paths := sorted((output / product.name / version).glob("*.zip")):
            name = f"{product.name}_{version}_SHA256SUMS"
            lines = (f"{sha256(path)}  {path.name}\n" for path in paths)
            write(paths[0].with_name(name), "".join(lines))
