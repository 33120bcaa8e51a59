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


def run(limit, program):
    shell = ["sh", "-c", f'ulimit -s {limit}; exec "$@"', "-"]
    words = [*shell, sys.executable, "-c", f"import {program}\n{DECODE}"]
    return subprocess.check_output(words, text=True).split()


@pytest.mark.parametrize("limit", ["8192", "262144", "unlimited"])
def test_every_thread_has_the_default_depth_and_a_child_keeps_the_limit(limit):
    assert run(limit, "pyconsul.cli.main") == [*["accepted", "rejected"] * 2, limit]


@pytest.mark.parametrize("tool", ["envconsul", "replicate", "template"])
def test_the_tools_have_the_same_depth(tool):
    assert run("unlimited", f"pyconsul_{tool}.cli")[:2] == ["accepted", "rejected"]


def test_the_client_library_leaves_the_stack_to_its_application():
    assert run("unlimited", "pyconsul_client")[:2] == ["accepted", "accepted"]
