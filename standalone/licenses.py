"""Collects the list of included components and their licence texts."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import partial
from importlib.metadata import PathDistribution
from pathlib import Path
from typing import NamedTuple

from . import embedded, glibc, holders, inputs, launchers
from .architectures import Architecture
from .cache import cached
from .common import FILES, HERE, ROOT, BuildError, copy, regular_files, write

# A wheel's SBOM lists the libraries that are compiled into it.
_NOTICE = re.compile(r"licen[cs]e|copying|notice|authors|sboms/", re.IGNORECASE)


class Component(NamedTuple):
    """An included package. ``texts`` maps relative names to its licence files."""

    name: str
    version: str
    license: str
    origin: str
    texts: dict[str, Path]


def collected(variant: str, arch: Architecture) -> Path:
    """Return a directory with what ``files/licenses.txt`` describes."""
    return cached(
        f"{arch.name}-{variant}-licenses",
        (path for path in regular_files(HERE) if path.suffix != ".pyc"),
        "Collecting the licences",
        partial(_collect, variant, arch),
    )


def _collect(variant: str, arch: Architecture, target: Path) -> None:
    wheels, notices = inputs.wheels(variant, arch), inputs.notice_packages()
    components = [*_conda_components(arch), *wheel_components(wheels)]
    crates = holders.by_crate(notices.glob("info/**/THIRDPARTY.yml"))
    libraries: list[embedded.Library] = []
    for component in components:
        if not (component.texts and component.license):
            raise BuildError(f"{component.name} has no licence text or licence name")
        for name, path in component.texts.items():
            copy(path, target / component.name / name)
        if source := inputs.NOTICES.get(component.name.lower()):
            for name, path in _conda_texts(notices, source).items():
                copy(path, target / component.name / "notices" / name)
        sboms = (target / component.name).glob("sboms/*.json")
        libraries += embedded.libraries(component.name, sboms, crates)
    embedded.write_standard_texts(libraries, inputs.build_tools(), target / "spdx")
    rows = [row[:4] for row in (Component._fields, *components)]
    _write_table(target / "components.tsv", rows)
    _write_table(target / "embedded.tsv", [embedded.Library._fields, *libraries])
    copy(FILES / "licenses.txt", target / "README.txt")
    copy(inputs.PINS / arch.name / "conda.txt", target / "conda-pins.txt")
    copy(inputs.PINS / arch.name / f"{variant}.txt", target / "wheel-pins.txt")
    _describe_glibc_source(arch, target / "glibc")


def wheel_components(site_packages: Path) -> Iterator[Component]:
    """Yield the installed Python packages."""
    for info in sorted(site_packages.glob("*.dist-info")):
        wheel = PathDistribution(info)
        is_compiled = "Root-Is-Purelib: true" not in (info / "WHEEL").read_text()
        if is_compiled and wheel.name.lower() not in embedded.DECLARED:
            raise BuildError(
                f"list the libraries in {wheel.name} in standalone/embedded.toml"
            )
        texts = {
            name.removeprefix("licenses/"): path
            for name, path in _files(info).items()
            if _NOTICE.search(name)
        }
        if not texts and re.fullmatch(r"Apache\D*2\.0", _license(wheel)):
            texts = {"LICENSE": ROOT / "LICENSE"}  # xds-protos omits the standard text.
        yield Component(wheel.name, wheel.version, _license(wheel), "PyPI", texts)


def _conda_components(arch: Architecture) -> Iterator[Component]:
    prefix, origin = inputs.conda_packages(arch), "conda-forge"
    records = inputs.conda_records(prefix)
    for name in ("python", *inputs.LIBRARIES):
        record, texts = records[name], _conda_texts(prefix, name)
        yield Component(name, record["version"], record["license"], origin, texts)
    texts = _files(glibc.sysroot(arch) / "usr/share/licenses/glibc")
    yield Component("glibc", glibc.source(arch)[0], "LGPL-2.1-or-later", origin, texts)


def _conda_texts(prefix: Path, package: str) -> dict[str, Path]:
    return _files(prefix / "info" / package / "licenses")


def _describe_glibc_source(arch: Architecture, target: Path) -> None:
    version, url = glibc.source(arch)
    macros = " ".join(f"'{macro}'" for macro in launchers.macros(arch, "pyconsul"))
    text = (FILES / "glibc-source.txt").read_text()
    write(target / "SOURCE.txt", text.format(version=version, url=url, macros=macros))
    copy(launchers.SOURCE, target / launchers.SOURCE.name)


def _write_table(path: Path, rows: Iterable[Iterable[str]]) -> None:
    write(path, "".join("\t".join(row) + "\n" for row in rows))


def _files(directory: Path) -> dict[str, Path]:
    return {str(path.relative_to(directory)): path for path in regular_files(directory)}


def _license(wheel: PathDistribution) -> str:
    for field in ("License-Expression", "License"):
        for value in wheel.metadata.get_all(field) or ():
            if "\n" not in value:
                return value
    classifiers: list[str] = wheel.metadata.get_all("Classifier") or []
    names = (c.split(" :: ")[-1] for c in classifiers if c.startswith("License ::"))
    return ", ".join(names)
