"""Only a stream that systemd has connected to the journal gets priorities."""

import logging
import os
import re

import pytest

from pyconsul_support.runtime.log_handlers import StandardStream
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_support.system.journal import print_error


@pytest.mark.parametrize(("journal", "expected"), [(2, "33433"), (1, "")])
def test_each_line_has_its_priority(capfd, monkeypatch, journal, expected):
    status = os.fstat(journal)
    monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
    record = logging.makeLogRecord({"msg": "two\nlines", "levelno": logging.ERROR})
    StandardStream(2).emit(record)
    ToolLogger().warn("text")
    print_error("two\nlines")
    output = capfd.readouterr().err
    assert output.count("\n") == 5
    assert "".join(re.findall(r"(?m)^<(\d)>", output)) == expected
