"""The process that ``programs`` forks the project's programs from."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import importlib
import io
import json
import mmap
import os
import pkgutil
import signal
import socket
import sys
import time
import traceback
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import msgspec

from pyconsul.lib.system_clock import SystemClock
from pyconsul.testing.forkserver import ForkServer
from pyconsul.types import gomsgpack, messages, records
from pyconsul_client.commandline import exit_process

# The server is started with -P, which keeps this directory off the path.
sys.path.append(os.path.dirname(__file__))
import log_tap

SIZE_BYTES = 4
MAX_FILES = 100
PACKAGES = (
    "pyconsul",
    "pyconsul_client",
    "pyconsul_envconsul",
    "pyconsul_replicate",
    "pyconsul_support",
    "pyconsul_template",
    "pyconsul_toolkit",
    "pyconsul_watch",
)
LAZY_IMPORTS = (
    "anyio._backends._asyncio",
    "cryptography.hazmat.backends.openssl",
    "encodings.idna",
    "httpcore",
)


def modules() -> Iterator[str]:
    """Yield the names of all modules of the project."""
    for name in PACKAGES:
        yield name
        package = importlib.import_module(name)
        for found in pkgutil.walk_packages(package.__path__, f"{name}."):
            if not found.name.rpartition(".")[2].startswith("windows_"):
                yield found.name


def compile_codecs() -> None:
    """Compile the codecs of the records, which is half the cost of an agent's start."""
    for kind in {**vars(messages), **vars(records)}.values():
        if not isinstance(kind, msgspec.StructMeta):
            continue
        # A type with required fields is compiled on its first use.
        with contextlib.suppress(TypeError):
            gomsgpack.decode(gomsgpack.encode(kind()), kind)
            gomsgpack.from_plain({}, kind)


def run(orders: socket.socket) -> None:
    """Become the program that the order names; does not return."""
    size, files, _, _ = socket.recv_fds(orders, SIZE_BYTES, MAX_FILES)
    with orders, orders.makefile("rb") as rest:
        order = json.loads(rest.read(int.from_bytes(size)))
    _settle(order, files)
    exit_process(_status(order))


def _settle(order: dict[str, Any], files: list[int]) -> None:
    """Take the files, the folder and the environment, as a started process has."""
    if order["session"]:
        os.setsid()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    above = max(order["files"]) + 1
    moved = [fcntl.fcntl(file, fcntl.F_DUPFD, above) for file in files]
    for file in files:
        os.close(file)
    for file, number in zip(moved, order["files"], strict=True):
        os.dup2(file, number)
        os.close(file)
    for path in order["namespaces"]:
        with open(path, "rb") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot enter {path}")
    if path := order["env"].pop("PYCONSUL_TEST_CLOCK", None):
        with open(path, "r+b") as file:
            offset = mmap.mmap(file.fileno(), 8)
        SystemClock.wall_ns = lambda _: (
            time.time_ns() + int.from_bytes(offset, signed=True)
        )
    os.chdir(order["folder"])
    os.environ.clear()
    os.environ.update(order["env"])
    time.tzset()
    sys.stdin = sys.__stdin__ = _stream(0, "r")
    sys.stdout = sys.__stdout__ = _stream(1, "w")
    sys.stderr = sys.__stderr__ = _stream(2, "w")


def _stream(number: int, mode: str) -> io.TextIOWrapper:
    """Return a standard stream as the interpreter makes it."""
    usual = (sys.stdin, sys.stdout, sys.stderr)[number]
    return (log_tap.Stderr if number == 2 else io.TextIOWrapper)(
        open(number, f"{mode}b", closefd=False),
        encoding=usual.encoding,
        errors=usual.errors,
        line_buffering=number == 2,
        write_through=mode == "w" and bool(os.environ.get("PYTHONUNBUFFERED")),
    )


def _status(order: dict[str, Any]) -> int:
    """Run the program; return its exit status."""
    module = importlib.import_module(order["module"])
    main = ModuleType("__main__")
    if not order["program"]:
        main.__package__, main.__spec__ = module.__package__, module.__spec__
    sys.modules["__main__"] = main
    sys.argv = [order["program"] or module.__file__, *order["words"]]
    log_tap.note_arguments()
    try:
        sys.exit(module.main())
    except SystemExit as ended:
        if isinstance(ended.code, int | None):
            return (ended.code or 0) & 0xFF
        print(ended.code, file=sys.stderr)
    except KeyboardInterrupt:
        traceback.print_exc()
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    except BaseException:
        traceback.print_exc()
    return 1


if __name__ == "__main__":
    log_tap.install()
    compile_codecs()
    imported = [*modules(), *LAZY_IMPORTS]
    ForkServer(socket.socket(fileno=int(sys.argv[1])), run, imported).serve()
