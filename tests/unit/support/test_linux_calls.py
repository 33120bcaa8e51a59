"""The system calls also work with a Python that was compiled without them."""

import os
import select
import subprocess
from pathlib import Path

import pytest
from system_features import needs_linux_calls

from pyconsul_support.platform.files import memory_file
from pyconsul_support.platform.linux_calls import pidfd_open

pytestmark = needs_linux_calls


def test_a_secret_stays_in_memory_and_is_not_inherited(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    descriptor, path = memory_file(b"secret")
    with open(descriptor, "rb"):
        assert Path(path).read_bytes() == b"secret"
        assert os.readlink(path).startswith("/memfd:")
        assert not os.get_inheritable(descriptor)


def test_the_exit_of_a_child_is_noticed_without_polling(monkeypatch):
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        descriptor = pidfd_open(child.pid)
        exits = select.poll()
        exits.register(descriptor)
        assert not exits.poll(0)
        child.stdin.close()
        assert exits.poll(30_000)
        os.close(descriptor)
    with pytest.raises(ProcessLookupError):
        pidfd_open(child.pid)
