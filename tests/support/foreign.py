"""Programs of others that use our agent, and what they find by it."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest


def needs(*programs: str) -> pytest.MarkDecorator:
    """Skip a test whose programs are not there."""
    missing = [name for name in programs if shutil.which(name) is None]
    return pytest.mark.skipif(bool(missing), reason=f"missing: {', '.join(missing)}")


@contextmanager
def showing(log: Path) -> Iterator[None]:
    """Add the end of a log to a failure in the block."""
    try:
        yield
    except BaseException as error:
        error.add_note(f"{log.name}: {log.read_text(errors='replace')[-4000:]}")
        raise


@contextmanager
def running(log: Path, *words: str, cwd: str = "", **environ: str):
    """Run a program until the block ends; a failure shows the end of its log."""
    env, folder = os.environ | environ, cwd or log.parent
    with log.open("wb") as out:
        process = subprocess.Popen(words, stdout=out, stderr=out, env=env, cwd=folder)
    try:
        with showing(log):
            yield process
    finally:
        process.kill()
        process.wait()


class Site(ThreadingHTTPServer):
    """A service: answers every request with ``text``."""

    status = 200

    def __init__(self, text: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.text = text

    @contextmanager
    def open(self) -> Iterator[Site]:
        """Answer until the block ends."""
        with self:
            thread = Thread(target=self.serve_forever, args=(0.01,))
            thread.start()
            try:
                yield self
            finally:
                self.shutdown()
                thread.join()


class _Handler(BaseHTTPRequestHandler):
    server: Site

    def do_GET(self) -> None:
        self.send_response(self.server.status)
        self.send_header("Content-Length", str(len(self.server.text)))
        self.end_headers()
        self.wfile.write(self.server.text.encode())

    def log_message(self, format: str, *args: object) -> None:
        pass
