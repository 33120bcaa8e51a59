"""What others wrote, on a terminal and in a log."""

from __future__ import annotations

import pytest

from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_support.system.terminal import printable


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("büro \\ x", "büro \\ x"),
        ("red\x1b[31m", r"red\x1b[31m"),
        ("a\nb\r\t\x9b", r"a\nb\r\t\x9b"),
        ("txt\u202egnp.exe", r"txt\u202egnp.exe"),
        ("caf\udce9", r"caf\udce9"),
    ],
)
def test_nothing_steers_a_terminal(
    text: str, shown: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert printable(text) == shown
    ToolLogger().error(text)
    assert capfd.readouterr().err.endswith(f" [ERR] (cli) {shown}\n")


def test_some_characters_may_stay() -> None:
    assert printable("a\tb\nc\x1b", keep="\t\n") == "a\tb\nc\\x1b"
