"""Only the platform layer knows which system it runs on.

pyright finds the functions that one system lacks. These rules find what it accepts:
platform checks, modules of one system, and calls that behave differently on Windows.
"""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
# Test agents are forked, so they need POSIX.
EXEMPT = ("support/pyconsul_support/platform/", "server/pyconsul/testing/")
MODULES = re.compile(
    r"(ctypes|curses|fcntl|grp|posix|pty|pwd|readline|resource|syslog|termios|tty"
    r"|uvloop|_winapi|msvcrt|nt|pywintypes|servicemanager|win32\w+|winloop|winreg"
    r"|pyconsul_support\.platform\.windows_\w+)(\..*)?"
)
NAMES = {
    "sys.platform": "a capability flag",
    "os.name": "a capability flag",
    "platform.system": "a capability flag",
    "os.open": "files.open_descriptor",
    "os.replace": "files.replace",
    "os.kill": "processes.send_signal",
    "subprocess.Popen": "processes.popen",
    "asyncio.create_subprocess_exec": "processes.popen",
    "asyncio.create_subprocess_shell": "processes.popen",
    "socket.SO_REUSEADDR": "sockets.bind_listener",
}
ATTRIBUTES = {
    "add_signal_handler": "signals.add_handler",
    "open_signal_receiver": "signals.add_handler",
    "allow_reuse_address": "sockets.bind_listener",
}
# These only report the system's name.
ALLOWED = {
    "server/pyconsul/agent/api/info.py": {"platform.system"},
    "server/pyconsul/agent/metrics/host_info.py": {"platform.system"},
}


def problems(source):
    """Return each name that belongs in the platform layer, with its replacement."""
    found = {}
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Import():
                imported = [alias.name for alias in node.names]
            case ast.ImportFrom():
                module = "." * node.level + (node.module or "")
                imported = [f"{module}.{alias.name}" for alias in node.names]
            case ast.Attribute(attr=name) | ast.Name(id=name) if name in ATTRIBUTES:
                found[name] = ATTRIBUTES[name]
                continue
            case ast.Attribute(value=ast.Name(id=module)):
                if (name := f"{module}.{node.attr}") in NAMES:
                    found[name] = NAMES[name]
                continue
            case _:
                continue
        for name in imported:
            if name in NAMES or MODULES.fullmatch(name):
                found[name] = NAMES.get(name, "a new function")
    return found


def test_only_the_platform_layer_depends_on_the_system():
    names = (*NAMES, *ATTRIBUTES)
    last_words = "|".join(name.rpartition(".")[2] for name in names)
    # Parsing every file would take several seconds.
    candidate = re.compile(
        rf"{'|'.join(map(re.escape, names))}|import .*\b({last_words}|windows_\w+)\b"
        rf"|(import|from) {MODULES.pattern}\b|from (os|sys|socket|subprocess) import"
    )
    found, allowed = [], {}
    for top in ("server", "client", "support", "tools"):
        for path in sorted((ROOT / top).rglob("*.py")):
            file, source = path.relative_to(ROOT).as_posix(), path.read_text("utf-8")
            if file.startswith(EXEMPT) or not candidate.search(source):
                continue
            for name, instead in problems(source).items():
                if name in ALLOWED.get(file, ()):
                    allowed.setdefault(file, set()).add(name)
                else:
                    found.append(f"{file}: {name}: use {instead} of the platform layer")
    assert not found, "\n".join(found)
    assert allowed == ALLOWED


@pytest.mark.parametrize(
    "source",
    [
        "def late():\n    import fcntl",
        "from resource import getrlimit",
        "import win32api",
        "from pyconsul_support.platform import windows_jobs",
        "if sys.platform == 'linux': pass",
        "from sys import platform",
        "os.open(path, os.O_RDONLY)",
        "asyncio.get_running_loop().add_signal_handler(2, stop)",
        "class Server:\n    allow_reuse_address = True",
    ],
)
def test_a_use_of_one_system_is_found(source):
    assert problems(source)


@pytest.mark.parametrize(
    "source",
    [
        "from pyconsul_support.platform import files",
        "from . import syslog",
        "import resources",
        "'sys.platform'",
    ],
)
def test_portable_code_is_accepted(source):
    assert not problems(source)
