"""The names that Consul 1.20 accepts or emits, and those that the manual excepts."""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]


def inventory(file, table):
    """Return the names in each row of a table, with its groups expanded."""
    path = ROOT / f"tests/data/consul-1.20/names/{file}.toml"
    data = tomllib.loads(path.read_text("utf-8"))

    def expand(text):
        for word in text.split():
            prefix, _, group = word.partition("@")
            for name in expand(data["groups"][group]) if group else [""]:
                yield prefix + name

    return {key: [*expand(text)] for key, text in data[table].items()}


def manual_table(heading):
    """Return the code spans in each cell of a table of the differences page."""
    page = (ROOT / "docs/reference/differences.md").read_text("utf-8")
    section = page.split(f"# {heading}\n")[1].split("\n#")[0]
    return [
        [re.findall("`(.+?)`", cell) for cell in line.split("|")[1:-1]]
        for line in section.splitlines()
        if line.startswith("| `")
    ]


def listed_as_ignored(owner):
    """Return the names that the manual lists as ignored by an endpoint or a command."""
    rows = manual_table("Accepted but ignored")
    return {name for owners, names, _ in rows if owner in owners for name in names}
