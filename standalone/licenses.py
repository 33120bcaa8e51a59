"""Collects the list of included components and their licence texts."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from importlib.metadata import PathDistribution
from pathlib import Path
from typing import Any, NamedTuple

from . import embedded
from .common import FILES, ROOT, BuildError, copy, regular_files, write
from .inputs import LIBRARIES, NOTICES

# A wheel's SBOM lists the libraries that are compiled into it.
_NOTICE = re.compile(r"licen[cs]e|copying|notice|authors|sboms/", re.IGNORECASE)


class Component(NamedTuple):
    """An included package. ``texts`` maps relative names to its licence files."""

    name: str
    version: str
    license: str
    origin: str
    texts: dict[str, Path]


def collect(
    records: dict[str, Any], site_packages: Path, build_tools: Path, target: Path
) -> None:
    """Write the lists and the texts that ``files/licenses.txt`` describes."""
    components = [*_conda_components(records), *wheel_components(site_packages)]
    libraries: list[embedded.Library] = []
    for component in components:
        if not (component.texts and component.license):
            raise BuildError(f"{component.name} has no licence text or licence name")
        for name, path in component.texts.items():
            copy(path, target / component.name / name)
        if source := NOTICES.get(component.name.lower()):
            for name, path in _conda_texts(records[source]).items():
                copy(path, target / component.name / "notices" / name)
        sboms = (target / component.name).glob("sboms/*.json")
        libraries += embedded.libraries(component.name, sboms)
    embedded.write_standard_texts(libraries, build_tools, target / "spdx")
    rows = [row[:4] for row in (Component._fields, *components)]
    _write_table(target / "components.tsv", rows)
    _write_table(target / "embedded.tsv", [embedded.Library._fields, *libraries])
    copy(FILES / "licenses.txt", target / "README.txt")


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


def _conda_components(records: dict[str, Any]) -> Iterator[Component]:
    for name in ("python", *LIBRARIES):
        record, texts = records[name], _conda_texts(records[name])
        yield Component(
            name, record["version"], record["license"], "conda-forge", texts
        )


def _conda_texts(record: dict[str, Any]) -> dict[str, Path]:
    package = Path(record["extracted_package_dir"])
    return _files(package / "info/licenses") | _files(package / "share/licenses")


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
