"""Markers for the tests of features that Linux has and macOS lacks."""

import importlib
import os
import socket
import sys
import tempfile

import psutil
import pytest

from pyconsul_support.platform.linux_calls import pidfd_open


def _needs(is_present, feature):
    return pytest.mark.skipif(not is_present, reason=f"this system lacks {feature}")


def needs(name):
    """Skip a test without a function or constant, such as ``os.memfd_create``."""
    module, _, attribute = name.rpartition(".")
    return _needs(hasattr(importlib.import_module(module), attribute), name)


def can_bind(address):
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as s:
            s.bind((address, 0))
    except OSError:
        return False
    return True


def _has_linux_calls():
    if sys.platform != "linux":
        return False  # The call's number means something else.
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError:
        return False
    return True


def can_change_owners():
    """Even root cannot do that in a user namespace with only one user."""
    try:
        with tempfile.TemporaryFile() as file:
            os.fchown(file.fileno(), 1234, 1235)
    except OSError:
        return False
    return True


needs_proc = _needs(os.path.exists("/proc/self/status"), "/proc")
needs_loopback_range = _needs(can_bind("127.0.0.2"), "the address 127.0.0.2")
needs_linux_calls = _needs(_has_linux_calls(), "pidfd_open, memfd_create and prctl")


def is_gone(pid):
    """Return whether a process has exited, even if it has not been reaped."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
