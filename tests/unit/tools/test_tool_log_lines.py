"""The length limit of the tools' log lines."""

import logging

import pytest

from pyconsul_support.runtime.logger import LINE_BYTES, ToolLogger
from pyconsul_support.system.standard_streams import StreamWriter
from pyconsul_template.logs import Formatter


@pytest.fixture(params=["ToolLogger", "pyconsul-template"])
def line_of(request, monkeypatch):
    # The real writer passes long lines to a thread.
    written = []
    monkeypatch.setattr(
        StreamWriter, "write", lambda _, line, *__: written.append(line)
    )

    def line_of(text):
        if request.param == "ToolLogger":
            ToolLogger().error(text)
            return written.pop().decode().removesuffix("\n")
        fields = {"msg": text, "levelno": logging.ERROR}
        return Formatter().format(logging.makeLogRecord(fields))

    return line_of


@pytest.mark.parametrize("count", [17_000, 2_000_000])
@pytest.mark.parametrize("char", ["k", "\u20ac", "\n", "\udcff"], ids=ascii)
def test_a_long_line_keeps_its_start_and_its_end(line_of, char, count):
    line = line_of(f"key {char * count}: permission denied")
    assert LINE_BYTES - 8 <= len(line.encode()) <= LINE_BYTES
    assert line.isprintable()
    start, end = line.split("...")
    assert "[ERR]" in start
    assert " key " in start
    assert end.endswith(": permission denied")


def test_a_line_at_the_limit_is_complete(line_of):
    text = "k" * (LINE_BYTES - len(line_of("")))
    assert line_of(text).endswith(f" {text}")
    assert "..." in line_of(f"{text}k")
