"""Copy the log entries and the secrets of a process to the journal of ``log_check``.

The entries are copied where they are formatted, so it does not matter whether the log
goes to a file, a pipe, syslog or ``/v1/agent/monitor``.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import io
import json
import logging
import os
import runpy
import stat
import sys
from collections.abc import Callable
from typing import IO, Any

JOURNAL = "PYCONSUL_TEST_JOURNAL"
"""The environment variable with the path of the journal."""
_SECRET_VARIABLES = ("CONSUL_HTTP_TOKEN", "CONSUL_TOKEN", "NOMAD_TOKEN", "VAULT_TOKEN")
_path = ""
_descriptors: dict[int, int] = {}
followed: list[tuple[int, IO[bytes]]] = []
"""The PIDs and log files of programs that were not forked, and so copy nothing."""


def open_log(descriptor: int) -> IO[bytes] | None:
    """Open a program's output for reading what it adds, if the output is a file."""
    with contextlib.suppress(OSError):
        # Descriptors 1 and 2 belong to pytest, and other programs also write to them.
        if _path and descriptor > 2 and stat.S_ISREG(os.fstat(descriptor).st_mode):
            file = open(f"/proc/self/fd/{descriptor}", "rb")  # noqa: SIM115
            file.seek(0, os.SEEK_END)
            return file
    return None


def note(kind: str, text: str) -> None:
    """Append a ``log`` entry, a ``secret`` or a part of ``stderr`` to the journal."""
    if not (_path and text):
        return
    pid = os.getpid()
    with contextlib.suppress(OSError):  # Some tests use up the disk or the descriptors.
        if pid not in _descriptors:
            _descriptors[pid] = os.open(_path, os.O_WRONLY | os.O_APPEND)
        os.write(_descriptors[pid], f"{json.dumps([kind, pid, text])}\n".encode())


def note_arguments() -> None:
    """Note the tokens in the environment and on the command line."""
    for name in _SECRET_VARIABLES:
        note("secret", os.environ.get(name, ""))
    for word, following in zip(sys.argv, [*sys.argv[1:], ""], strict=True):
        flag, has_value, value = word.partition("=")
        if flag.startswith("-") and flag.endswith("-token"):
            note("secret", value if has_value else following)


class Stderr(io.TextIOWrapper):
    """A ``sys.stderr`` that is copied, because uncaught exceptions end up there."""

    def write(self, text: str) -> int:
        note("stderr", text)
        return super().write(text)


def _after(owner: Any, name: str, observe: Callable[..., None]) -> None:
    """Call ``observe`` with the result and the arguments of each call of a function."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def observed(*args: Any, **options: Any) -> Any:
        result = original(*args, **options)
        observe(result, *args)
        return result

    setattr(owner, name, observed)


def install() -> None:
    """Start copying in this process and in those that are forked from it."""
    global _path
    if _path or not (path := os.environ.get(JOURNAL)):
        return
    _path = path

    from pyconsul.agent.local.tokens import AgentTokens
    from pyconsul.gossip.keyring import Keyring
    from pyconsul.state.memdb.schema import Table
    from pyconsul.types.acl import ACLToken
    from pyconsul_client.options import Options
    from pyconsul_support.runtime import logger

    def on_entry(text: str, handler: logging.Handler, *_: Any) -> None:
        # pytest's handlers also get the records of components that run without a log.
        if not type(handler).__module__.startswith("_pytest"):
            note("log", text)

    def on_row(*args: Any) -> None:
        for row in args:
            if type(row) is ACLToken:
                note("secret", row.secret_id)

    def on_tokens(_: None, tokens: AgentTokens, *__: Any) -> None:
        for secret in (*tokens.configured().values(), *tokens.known):
            note("secret", secret)

    def on_key(_: None, keyring: Keyring, key: bytes) -> None:
        note("secret", base64.b64encode(key).decode())
        note("secret", repr(key)[2:-1])

    def on_request(headers: dict[str, str], options: Options) -> None:
        note("secret", headers.get(options.token_header, ""))

    _after(Options, "headers", on_request)
    _after(logging.Handler, "format", on_entry)
    _after(logger, "format_line", lambda text, *_: note("log", text))
    _after(Table, "_store", on_row)
    _after(Table, "insert", on_row)
    _after(AgentTokens, "_use", on_tokens)
    _after(Keyring, "add", on_key)


if __name__ == "__main__":
    # This is the fork server of ``pyconsul.testing``.
    install()
    runpy.run_module("pyconsul.testing.forkserver", run_name="__main__")
