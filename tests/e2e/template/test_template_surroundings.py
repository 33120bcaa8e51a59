"""The tools work with pipes, systemd-notify and the libraries of an application."""

import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from template_process import PROGRAM, environment, run, write

import pyconsul_support

BIN = Path(sys.executable).parent


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ('{{ key "name" }}', []),
        ('{{ key "name" }}', ["-syntax=gotemplate"]),
        ('{{ key("name") }}', []),
    ],
)
def test_a_template_can_come_from_a_pipe(text, flags, tmp_path):
    (tmp_path / "d.yaml").write_text("kv: { name: shop }")
    subprocess.run(
        [PROGRAM, "-once", "-data=d.yaml", "-template=/dev/stdin:out", *flags],
        input=text.encode(),
        cwd=tmp_path,
        env=environment(tmp_path, {}),
        check=True,
    )
    assert (tmp_path / "out").read_text() == "shop"


@pytest.mark.skipif(not shutil.which("systemd-notify"), reason="needs systemd-notify")
def test_a_command_can_notify_systemd(tmp_path):
    command = "systemd-notify --no-block --status=loaded && touch reloaded"
    config = write(tmp_path, {"contents": "1", "destination": "o", "command": command})
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(30)
        done = run(tmp_path, "-once", config, NOTIFY_SOCKET=str(tmp_path / "notify"))
        assert (tmp_path / "reloaded").exists(), done.stderr
        while b"STATUS=loaded" not in manager.recv(4096):
            pass


@pytest.fixture
def libraries(tmp_path):
    """An application's directory with other versions of our libraries, and a plugin."""
    folder = tmp_path / "libraries"
    (folder / "shop-1.dist-info").mkdir(parents=True)
    for name in ("anyio", "click", "jinja2", "msgspec"):
        (folder / f"{name}.py").write_text("raise SystemExit('the wrong version')")
    (folder / "shop.py").write_text("def greet(): return 'hello'")
    (folder / "shop-1.dist-info/METADATA").write_text("Name: shop\nVersion: 1\n")
    (folder / "shop-1.dist-info/entry_points.txt").write_text(
        "[pyconsul_template.plugins]\ngreet = shop:greet\n"
    )
    return str(folder)


def test_only_plugins_and_the_child_use_pythonpath(libraries, tmp_path):
    config = write(tmp_path, {"contents": "{{ plugin('greet') }}", "destination": "o"})
    child = "-exec=printenv PYTHONPATH"
    done = run(tmp_path, "-once", config, child, PYTHONPATH=libraries)
    assert done.stdout == f"{libraries}\n", done.stderr
    assert (tmp_path / "o").read_text() == "hello"


@pytest.mark.parametrize("program", ["envconsul", "pyconsul", "pyconsul-replicate"])
def test_every_command_prefers_its_own_libraries(program, libraries, tmp_path):
    variables = environment(tmp_path, {"PYTHONPATH": libraries})
    assert subprocess.check_output([BIN / program, "-version"], env=variables)


def test_an_installation_on_pythonpath_keeps_its_libraries(libraries, tmp_path):
    own = tmp_path / "target"
    own.mkdir()
    (own / "pyconsul_support").symlink_to(Path(pyconsul_support.__file__).parent)
    (own / "jinja2.py").write_text("print('installed with the tool')")
    variables = environment(tmp_path, {"PYTHONPATH": f"{libraries}:{own}"})
    command = [sys.executable, "-c", "import pyconsul_template, jinja2"]
    output = subprocess.check_output(command, env=variables, text=True)
    assert output == "installed with the tool\n"
