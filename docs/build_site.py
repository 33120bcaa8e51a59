"""Build the manual as a searchable site in ``build/docs-site``: ``make docs-site``.

The pages are written for reading in the repository, and some link to files outside
``docs/``. This script therefore copies the pages and every file that they link to, in
the repository's layout, and runs Zensical on the copy. A broken link or anchor fails
the build.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
INDEX = "docs/README.md"
DESIGN_INDEX = "docs/design/contents.md"
"""A ``README.md`` there would have the same address as ``docs/design.md``."""
_LINK = re.compile(r"\[([^\]]*)\]\((?![a-z]+:)([^)#\s]+)[^)\s]*\)")
_CODE = re.compile(r"^ *```.*?^ *```$", re.M | re.S)


def links(page: Path, text: str) -> Iterator[tuple[str, Path]]:
    """Yield the label and target file of each relative link in a page's ``text``."""
    for label, target in _LINK.findall(_CODE.sub("", text)):
        yield label.replace("`", ""), (page.parent / target).resolve()


def for_zensical(text: str) -> str:
    """Convert the parts of a page that Zensical would render differently."""
    # The "shown" mark is for the tests, and would break the code block.
    text = re.sub(r"(```\w+) shown\n", r"\1\n", text)

    def unescape_code(row: re.Match[str]) -> str:
        return re.sub("`[^`]*`", lambda code: code[0].replace(r"\|", "|"), row[0])

    # In a table's inline code, the backslash before a "|" would be visible.
    return re.sub(r"^\|.*", unescape_code, text, flags=re.M)


def copy_sources(root: Path, destination: Path) -> list[str]:
    """Copy the pages and their link targets, and return the links to missing files."""
    pending = [root / "README.md", *(root / "docs").rglob("*.md")]
    seen, broken = set(pending), list[str]()
    while pending:
        path = pending.pop()
        copy = destination / path.relative_to(root)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix != ".md":
            shutil.copyfile(path, copy)
            continue
        text = path.read_text("utf-8")
        copy.write_text(for_zensical(text), "utf-8")
        for _, target in links(path, text):
            if not (target.is_file() and target.is_relative_to(root)):
                broken.append(f"{path.relative_to(root)}: {target} is not a file")
            elif target not in seen:
                seen.add(target)
                pending.append(target)
    return broken


def navigation(root: Path) -> list[dict[str, Any]]:
    """Return the site's menu, which follows the sections of the manual's index."""
    index = root / INDEX
    listed = {root / "README.md"}

    def entries(page: Path, text: str) -> Iterator[dict[str, Any]]:
        for label, target in links(page, text):
            if target in listed or target.suffix != ".md":
                continue
            listed.add(target)
            path = target.relative_to(root).as_posix()
            is_index = target.name == "README.md" or path == DESIGN_INDEX
            if is_index and target.is_relative_to(index.parent):
                rows = re.findall(r"^\| \[.*?\)", target.read_text("utf-8"), re.M)
                yield {label: [path, *entries(target, "\n".join(rows))]}
            else:
                yield {label: path}

    _, *sections = re.split(r"^## (.*)\n", index.read_text("utf-8"), flags=re.M)
    menu: list[dict[str, Any]] = [{"Home": "README.md"}, {"Contents": INDEX}]
    for title, text in zip(sections[::2], sections[1::2], strict=True):
        menu.append({title: [*entries(index, text)]})
    if (root / DESIGN_INDEX).exists():
        menu += entries(root / "README.md", f"[Design]({DESIGN_INDEX})")
    return menu


def build(root: Path, output: Path) -> int:
    """Build the site of the repository at ``root``, and return an exit status."""
    with tempfile.TemporaryDirectory() as name:
        project = Path(name)
        if broken := copy_sources(root, project / "pages"):
            print("broken links:", *sorted(broken), sep="\n  ", file=sys.stderr)
            return 1
        shutil.copy(ROOT / "docs/site.css", project / "pages")
        settings = (ROOT / "docs/site.yml").read_text("utf-8")
        config = project / "mkdocs.yml"
        config.write_text(f"{settings}nav: {json.dumps(navigation(root))}\n", "utf-8")
        command = [sys.executable, "-m", "zensical", "build", "--strict", "-f", config]
        status = subprocess.run(command, cwd=project, check=False).returncode
        if status == 0:
            shutil.rmtree(output, ignore_errors=True)
            shutil.copytree(project / "site", output)
            print(f"To read it: python3 -m http.server -b 127.0.0.1 -d {output}")
        return status


if __name__ == "__main__":
    sys.exit(build(ROOT, ROOT / "build/docs-site"))
