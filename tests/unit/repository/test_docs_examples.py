"""Examples of the manual: those that no test runs are at least right in form.

Commands parse with today's flags, settings with today's keys. What is marked ``sh``
or ``python`` has to be run by a test; ``shown`` behind it says that it is not for
running, as does a block without a language.
"""

from __future__ import annotations

import configparser
import contextlib
import json
import re
import shlex
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from posixpath import normpath

import click
import pytest
import yaml
from jinja2 import Environment
from typed_docs import ROOT

from pyconsul.acl import rules
from pyconsul.cli.main import PYCONSUL
from pyconsul.config.sources import parse_text
from pyconsul.lib.timeslice import run_to_end
from pyconsul_envconsul.cli import ENVCONSUL
from pyconsul_envconsul.config import Settings
from pyconsul_replicate.cli import REPLICATE
from pyconsul_replicate.config import Keys
from pyconsul_support.settings import schema
from pyconsul_support.system.secret_sources import SOURCES, SecretReader
from pyconsul_template.cli import TEMPLATE
from pyconsul_template.settings.files import normalize_values
from pyconsul_template.settings.schema import FileConfig

PAGES = sorted(
    str(path.relative_to(ROOT))
    for path in (
        ROOT / "README.md",
        *ROOT.glob("UPGRADING*.md"),
        ROOT / "tests/README.md",
        *(ROOT / "contrib").glob("*.md"),
        *(ROOT / "docs").rglob("*.md"),
    )
)
PROGRAMS: dict[str, click.Command] = {
    "envconsul": ENVCONSUL,
    "pyconsul": PYCONSUL,
    "pyconsul-replicate": REPLICATE,
    "pyconsul-template": TEMPLATE,
}
FORMATS: dict[str, Callable[[str], object]] = {
    "ini": configparser.ConfigParser(strict=False).read_string,
    "json": json.loads,
    "toml": tomllib.loads,
    "yaml": lambda text: list(yaml.safe_load_all(text)),
}
NOT_DATA = ("", "sh", "powershell", "python", "text")


def sections_run_by(source: str) -> list[tuple[str, str]]:
    """Return the pages and sections whose examples a test module runs.

    A module passes them to ``blocks``, or passes sections of its ``PAGE`` to ``steps``.
    The host tests pass them to ``procedure`` or ``code``, relative to ``how-to``.
    """
    found = re.findall(r'blocks\(\s*"([^"]+)"(?:, "([^"]+)")?', source)
    guides = re.findall(r'\b(?:procedure|code)\(\s*"([^"]+)"(?:, "([^"]+)")?', source)
    found += [(normpath(f"docs/how-to/{page}"), section) for page, section in guides]
    if page := re.search(r'^PAGE = "(.+)"$', source, re.M):
        names = re.findall(r'(?:steps\(|blocks\(PAGE, )"([^"]+)"', source)
        found += [(page[1], name) for name in names]
    return found


RUN = {
    *(
        found
        for suite in ("e2e", "hosts", "interop", "pods", "support")
        for path in (ROOT / "tests" / suite).rglob("*.py")
        for found in sections_run_by(path.read_text("utf-8"))
    ),
    # test_api_reference.py runs the commands from which these pages are generated.
    *((page, "") for page in PAGES if "/http-api/" in page),
}
"""Pages and their sections that are run by tests; a whole page has none."""
_FENCED = re.compile(r"^```([^\n]*)\n(.*?)^```$", re.M | re.S)
_INDENTED = re.compile(r"(?<=\n\n)(?: {4}\S[^\n]*\n(?:\n(?= {4}))?)+")
_ENDS = re.compile(r"[|&;<>()]+")


def examples(page: str) -> Iterator[tuple[str, str, str]]:
    """Yield section, language with marks, and text of the examples of a page."""
    sections = re.split(r"^## (.*)\n", (ROOT / page).read_text("utf-8"), flags=re.M)
    for name, text in zip(["", *sections[1::2]], sections[::2], strict=True):
        for found in _FENCED.finditer(text):
            yield name, found[1], found[2]
        for found in _INDENTED.finditer(_FENCED.sub("", text)):
            yield name, "", re.sub("^ {4}", "", found[0], flags=re.M)


def commands(text: str) -> Iterator[list[str]]:
    """Yield the words of our programs in a text for a shell."""
    for line in text.replace("\\\n", " ").splitlines():
        lexer = shlex.shlex(line.removeprefix("$ "), posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        try:
            words = list(lexer)
        except ValueError:  # A quoted text of several lines.
            continue
        for at, word in enumerate(words):
            if word in PROGRAMS and (not at or _ENDS.fullmatch(words[at - 1])):
                rest = words[at:]
                ends = (i for i, one in enumerate(rest) if _ENDS.fullmatch(one))
                yield rest[: next(ends, None)]


@pytest.mark.parametrize("page", PAGES)
def test_commands_have_the_flags_of_today(page: str) -> None:
    for _, language, text in examples(page):
        if language.partition(" ")[0] not in ("", "sh", "powershell"):
            continue
        for name, *words in commands(text):
            if words == ["$@"]:  # A shell function passes its arguments on.
                continue
            command = PROGRAMS[name]
            while isinstance(command, click.Group) and words[:1] not in (["-h"], []):
                _, found, words = command.resolve_command(click.Context(command), words)
                assert found is not None, (name, words, text)
                command = found
            with contextlib.suppress(click.exceptions.Exit):  # of -help
                command.make_context(name, words)


@pytest.mark.parametrize("page", PAGES)
def test_data_has_the_keys_of_today(page: str, tmp_path: Path) -> None:
    for section, info, text in examples(page):
        language = info.partition(" ")[0]
        if language == "hcl" and section.startswith("ACL policy"):
            assert rules.parse(text)
            run_to_end(rules.check_enforceable(text))
        elif language == "hcl":
            settings_reader(page)(text, tmp_path / "settings.hcl")
        elif language == "jinja":
            Environment().parse(text)
        elif language not in NOT_DATA and (page, "") not in RUN:
            FORMATS[language](text)


class ExampleSecrets(SecretReader):
    """The variables and files in the manual's examples do not exist here."""

    def read(self, reference, *, as_path=False):
        (source,) = reference
        assert source in SOURCES
        return "example"


def settings_reader(page: str) -> Callable[[str, Path], object]:
    """Return what reads the settings that a page is about."""

    def of_tool(keys: schema.Schema) -> Callable[[str, Path], object]:
        def read(text: str, file: Path) -> object:
            file.write_text(text)
            return schema.read([str(file)], keys, normalize_values)

        return read

    if "template" in page:
        return of_tool(FileConfig.keys)
    tools = {
        "docs/how-to/tools/envconsul.md": Settings.keys,
        "docs/how-to/tools/rollouts.md": Settings.keys,
        "docs/how-to/tools/vault.md": Settings.keys,
        "docs/how-to/tools/login.md": Settings.keys,
        "docs/reference/envconsul.md": Settings.keys,
        "docs/reference/vault.md": Settings.keys,
        "docs/how-to/tools/replicate.md": Keys.keys,
    }
    if page in tools:
        return of_tool(tools[page])
    return lambda text, file: parse_text(
        text, "hcl", file.name, secrets=ExampleSecrets()
    )


def test_what_can_be_run_is_run_by_a_test() -> None:
    left = [
        (page, section, text)
        for page in PAGES
        for section, language, text in examples(page)
        if language in ("sh", "python") and not {(page, ""), (page, section)} & RUN
    ]
    assert left == []
