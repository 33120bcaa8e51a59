"""A large ``ulimit -s`` does not let nested input take more memory."""

import resource
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(
    sys.platform != "linux"
    or resource.getrlimit(resource.RLIMIT_STACK)[1] != resource.RLIM_INFINITY,
    reason="this system lacks Linux's unlimited stack",
)

DECODE = """
import subprocess, threading, msgspec

def decode():
    for depth in (9_000, 200_000):  # Python 3.12 accepted 9,000 levels.
        try:
            msgspec.msgpack.decode(b"\\x91" * depth + b"\\xc0")
            print("accepted")
        except RecursionError:
            print("rejected")

decode()
thread = threading.Thread(target=decode)
thread.start()
thread.join()
print(subprocess.check_output("ulimit -s", shell=True, text=True))
"""
BOUNDED, UNBOUNDED = ["accepted", "rejected"], ["accepted", "accepted"]


def run(limit, start):
    shell = ["sh", "-c", f'ulimit -s {limit}; exec "$@"', "-"]
    words = [*shell, sys.executable, "-c", f"{start}\n{DECODE}"]
    return subprocess.check_output(words, text=True).split()


@pytest.mark.parametrize("limit", ["8192", "262144", "unlimited"])
def test_an_agents_threads_have_the_default_depth_and_a_child_keeps_the_limit(limit):
    start = "from pyconsul.agent import main; main.tune_interpreter()"
    assert run(limit, start) == [*BOUNDED, *BOUNDED, limit]


@pytest.mark.parametrize(
    "program",
    [
        "pyconsul.cli.main",
        "pyconsul_envconsul.cli",
        "pyconsul_replicate.cli",
        "pyconsul_template.cli",
    ],
)
def test_every_program_has_the_default_depth(program):
    assert run("unlimited", f"import {program}")[:2] == BOUNDED


def test_the_thread_of_a_template_plugin_keeps_its_large_stack():
    output = run("262144", "import pyconsul_template.cli")
    assert output == [*BOUNDED, *UNBOUNDED, "262144"]


@pytest.mark.parametrize("limit", ["262144", "unlimited"])
@pytest.mark.parametrize(("name", "depth"), [("own", UNBOUNDED), ("true", BOUNDED)])
def test_only_a_python_plugin_restores_the_main_stack(name, depth, limit, tmp_path):
    (package := tmp_path / "own-1.dist-info").mkdir()
    (package / "METADATA").write_text("Name: own\nVersion: 1\n")
    entry = "[pyconsul_template.plugins]\nown = builtins:str\n"
    (package / "entry_points.txt").write_text(entry)
    start = f"""
import sys, pyconsul_template.cli
from pyconsul_template.ctmpl.library.plugins import plugin
sys.path.append({str(tmp_path)!r})
plugin({name!r})
"""
    assert run(limit, start)[:2] == depth


def test_the_client_library_leaves_the_stack_to_its_application():
    assert run("unlimited", "import pyconsul_client")[:2] == UNBOUNDED
