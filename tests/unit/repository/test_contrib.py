"""``contrib/``: the unit is valid."""

from __future__ import annotations

import configparser
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from pyconsul.cli.main import COMMANDS
from pyconsul.config.flags import AGENT_FLAGS

CONTRIB = Path(__file__).parents[3] / "contrib"
UNIT = CONTRIB / "systemd" / "pyconsul.service"


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="no systemd")
def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    for unit in UNIT.parent.glob("*.service"):
        text = re.sub(r"/opt/pyconsul/bin/\S+", sys.executable, unit.read_text())
        (tmp_path / unit.name).write_text(text)
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", *tmp_path.iterdir()],
        capture_output=True,
        text=True,
        check=False,
    )
    mine = [line for line in done.stderr.splitlines() if "pyconsul" in line]
    assert mine == []


def test_the_unit_runs_a_command_that_exists() -> None:
    unit = configparser.ConfigParser(interpolation=None, strict=False)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read(UNIT)
    service = unit["Service"]
    program, command, *flags = service["ExecStart"].split()
    assert program.endswith("/pyconsul")
    assert command in COMMANDS
    assert all(flag.lstrip("-").partition("=")[0] in AGENT_FLAGS for flag in flags)
    assert service["ExecReload"] == "/bin/kill -HUP $MAINPID"
    assert service["KillSignal"] == "SIGTERM"
    assert service["User"] != "root"
    assert service["Type"] == "notify"
    code = service["SuccessExitStatus"]
    assert code != "1"
    assert service["Environment"] == f"PYCONSUL_STOP_EXIT_CODE={code}"


def test_the_unit_lets_the_documented_log_be_written() -> None:
    text = (CONTRIB.parent / "docs/how-to/operate/monitoring.md").read_text()
    path = re.search(r'log_file = "/var/log/([^/"]+)/', text)
    assert path is not None
    assert f"\nLogsDirectory={path[1]}\n" in UNIT.read_text()


def test_the_image_runs_commands_that_exist_as_nobody_special() -> None:
    text = (CONTRIB / "docker" / "Dockerfile").read_text()
    health = re.search(r'CMD \["pyconsul", (.*)\]', text)
    assert health is not None
    words = re.findall(r'"([^"]+)"', health[1])
    assert " ".join(words) in COMMANDS
    assert "USER 1000:1000" in text.splitlines()


def test_the_source_package_has_what_the_readme_names() -> None:
    root = CONTRIB.parent
    text = (root / "README.md").read_text()
    named = set(re.findall(r"\]\((?!http)([^)#]+)", text))
    assert "make test" in text
    named |= {"Makefile", *re.findall(r"demo/\w+\.py", (root / "Makefile").read_text())}
    project = tomllib.loads((root / "pyproject.toml").read_text())
    included = project["tool"]["hatch"]["build"]["targets"]["sdist"]["include"]
    packed = {path for one in included for path in root.glob(one.removeprefix("/"))}
    missing = [
        one for one in named if packed.isdisjoint({root / one, *(root / one).parents})
    ]
    assert missing == []


def test_the_image_is_built_from_all_that_is_installed() -> None:
    copied = [
        word
        for line in (CONTRIB / "docker" / "Dockerfile").read_text().splitlines()
        if line.startswith("COPY ") and "--from" not in line
        for word in line.split()[1:-1]
    ]
    project = tomllib.loads((CONTRIB.parent / "pyproject.toml").read_text())
    wanted = [
        "pyproject.toml",
        project["tool"]["hatch"]["build"]["hooks"]["custom"]["path"],
        *project["project"]["license-files"],
        *project["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"],
        *project["tool"]["hatch"]["build"]["targets"]["wheel"]["shared-data"],
    ]
    for path in wanted:
        assert path in copied or path.partition("/")[0] in copied, path
        assert (CONTRIB.parent / path).exists()
