"""Collects the list of included components and their licence texts."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from importlib.metadata import PathDistribution
from pathlib import Path
from typing import Any, NamedTuple

from .common import ROOT, BuildError, copy, regular_files, write
from .inputs import GPL_TEXT_PACKAGE, LIBRARIES

# A wheel's SBOM lists the libraries that are compiled into it.
_NOTICE = re.compile(r"licen[cs]e|copying|notice|authors|sboms/", re.IGNORECASE)


class Component(NamedTuple):
    """An included package. ``texts`` maps relative names to its licence files."""

    name: str
    version: str
    license: str
    origin: str
    texts: dict[str, Path]


def conda_components(records: dict[str, Any]) -> Iterator[Component]:
    """Yield Python and the shared libraries."""

    def texts_of(name: str) -> dict[str, Path]:
        package = Path(records[name]["extracted_package_dir"])
        return _files(package / "info/licenses") | _files(package / "share/licenses")

    for name in ("python", *LIBRARIES):
        record, texts = records[name], texts_of(name)
        if record["license"].startswith("GPL-3.0"):
            texts |= texts_of(GPL_TEXT_PACKAGE)
        yield Component(
            name, record["version"], record["license"], "conda-forge", texts
        )


def wheel_components(site_packages: Path) -> Iterator[Component]:
    """Yield the installed Python packages."""
    for info in sorted(site_packages.glob("*.dist-info")):
        wheel = PathDistribution(info)
        texts = {
            name.removeprefix("licenses/"): path
            for name, path in _files(info).items()
            if _NOTICE.search(name)
        }
        if not texts and re.fullmatch(r"Apache\D*2\.0", _license(wheel)):
            texts = {"LICENSE": ROOT / "LICENSE"}  # xds-protos omits the standard text.
        yield Component(wheel.name, wheel.version, _license(wheel), "PyPI", texts)


def collect(components: Iterable[Component], target: Path) -> None:
    """Write ``components.tsv``, and a directory of texts for each component."""
    rows = ["name\tversion\tlicense\torigin\n"]
    for component in components:
        if not (component.texts and component.license):
            raise BuildError(f"{component.name} has no licence text or licence name")
        for name, path in component.texts.items():
            copy(path, target / component.name / name)
        rows.append("\t".join(component[:4]) + "\n")
    write(target / "components.tsv", "".join(rows))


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
