"""envconsul warns if a one-word command's stop signal reaches other programs."""

import sys

import pytest
from envconsul_process import put, write

APP = f"""#!{sys.executable}
import os, signal, subprocess, sys
signal.signal(signal.SIGINT, signal.SIG_DFL)
if os.environ["HELPER"]:
    subprocess.Popen(["sleep", "200"])
print("started", flush=True)
signal.pause()
"""


@pytest.mark.parametrize(
    ("keys", "helper", "warnings"),
    [
        ({"command": "./app", "kill_signal": "SIGTERM"}, "yes", 1),
        ({"command": "./app"}, "yes", 1),
        ({"command": "./app"}, "", 0),
        ({"command": ["./app"]}, "yes", 0),
        ({"command": "./app now"}, "yes", 0),
        ({"command": "./app", "signal_target": "group"}, "yes", 0),
    ],
)
def test_the_warning_names_the_list_once(
    agent, start, tmp_path, keys, helper, warnings
):
    (tmp_path / "app").write_text(APP)
    (tmp_path / "app").chmod(0o755)
    put(agent, app__V="1")
    tool = start("-prefix=app", write(tmp_path, exec=keys), HELPER=helper)
    tool.until("started")
    put(agent, app__V="2")
    tool.until("started", 2)
    assert tool.end() == 12
    assert tool.err.read_text().count("give the command as a list") == warnings
