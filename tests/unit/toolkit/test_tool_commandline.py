"""The command line of a companion tool: verbs, exit statuses, completion."""

from __future__ import annotations

import pytest
from click.shell_completion import ShellComplete

from pyconsul_client.commandline import run
from pyconsul_client.errors import FlagError, SettingsError
from pyconsul_support.runtime.exits import ToolError
from pyconsul_toolkit import common
from pyconsul_toolkit.commandline import Tool, ToolArguments, setting_flags

ENDS = {
    "flag": FlagError("f"),
    "settings": SettingsError("s"),
    "tool": ToolError(14, "t"),
    "stop": KeyboardInterrupt(),
}


def work(call: ToolArguments) -> int:
    """End as the first operand says."""
    if call.operands and call.operands[0] in ENDS:
        raise ENDS[call.operands[0]]
    print(call.verb, call.operands, call.settings())
    return 3


TOOL = Tool(
    "Usage: tool",
    work,
    setting_flags(common.Common.keys),
    version="tool {}",
    verbs={"status": "Show it."},
    runs_command=True,
)


@pytest.mark.parametrize(
    ("argv", "status", "out", "err"),
    [
        (["-wait=1s", "ls", "-h"], 3, " ['ls', '-h'] {'wait': (1.0, 4.0)}", ""),
        (["status", "-pid-file=x"], 3, "status [] {'pid_file': 'x'}", ""),
        (["ls", "status"], 3, " ['ls', 'status'] {}", ""),
        (["-help"], 0, "Usage: tool", ""),
        (["-v"], 0, "tool 0.", ""),
        (["status", "ls"], 13, "", "unexpected argument: ls"),
        (["-wait=x"], 13, "", 'invalid value "x" for flag -wait: time: invalid'),
        (["-vault-addr=x"], 13, "", "-vault-addr: Vault is not supported"),
        (["flag"], 13, "", "[ERR] (cli) f"),
        (["settings"], 15, "", "[ERR] (cli) s"),
        (["tool"], 14, "", "[ERR] (cli) t"),
        (["stop"], 12, "", ""),
    ],
)
def test_how_a_call_ends(
    argv: list[str], status: int, out: str, err: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(TOOL, "tool", argv) == status
    shown = capfd.readouterr()
    assert out in shown.out
    assert err in shown.err


@pytest.mark.parametrize(
    ("words", "begun", "expected"),
    [
        ([], "st", ["status"]),
        (["status"], "st", []),
        ([], "-log", ["-log-level"]),
        (["-log-level"], "", ["trace", "debug", "info", "warn", "err"]),
        ([], "-kill-signal=SIGU", ["SIGUSR1", "SIGUSR2"]),
        (["-syslog", "ls"], "x", ["file x"]),
        (["-pid-file"], "x", ["file x"]),
    ],
)
def test_completion(words: list[str], begun: str, expected: list[str]) -> None:
    found = ShellComplete(TOOL, {}, "tool", "_TOOL").get_completions(words, begun)
    kinds = {"plain": "", "file": "file "}
    assert [kinds[item.type] + item.value for item in found] == expected
