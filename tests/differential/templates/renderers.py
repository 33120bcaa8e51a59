"""Render Go templates with pyconsul in this process, and with consul-template."""

import contextlib
import io
import json
import os
import re
import subprocess
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple
from urllib.parse import parse_qsl, urlsplit

from polling import eventually

from differential.templates import servers
from pyconsul_template.ctmpl.template import GoTemplate
from pyconsul_template.data.source import Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.settings.plans import TemplateSource

WAITS = "the template waits for missing data"
_DEFINITION = '{{define "item"}}[{{.}}]{{end}}'
"""The template that the cases of ``executeTemplate`` call."""


class Result(NamedTuple):
    """The output of a template, or why it has none."""

    output: str | None = None
    error: str = ""
    cause: BaseException | None = None


def ours(text):
    source = TemplateSource(contents=_DEFINITION + text, name="t", syntax="gotemplate")
    try:
        # The spew functions print.
        with (
            io.TextIOWrapper(io.BytesIO()) as stdout,
            contextlib.redirect_stdout(stdout),
        ):
            rendered = GoTemplate(source, Source(servers.Reader())).render()
    except TemplateError as error:
        return Result(error=error.text, cause=error)
    if not rendered.outcome.complete:
        return Result(error=WAITS)
    return Result(rendered.content.decode(errors="replace"))


class _Server(ThreadingHTTPServer):
    """Serves the responses on loopback, and the key ``start`` after that event."""

    request_queue_size = 512

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.start, self.stop = threading.Event(), threading.Event()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url = urlsplit(self.path)
        path = url.path.removeprefix("/v1/")
        params = dict(parse_qsl(url.query, keep_blank_values=True))
        status, found = 200, servers.response(path, params)
        if "index" in params:
            self.server.stop.wait()
        elif path == "kv/start":
            self.server.start.wait()
            found = [{"Key": "start", "Value": "MQ=="}]
        if self.server.stop.is_set():
            return
        if found is None and not path.startswith("catalog/node/"):
            status = 404
        body = json.dumps(found).encode()
        self.send_response(status)
        for product in ("Consul", "Nomad"):
            self.send_header(f"X-{product}-Index", "6")
            self.send_header(f"X-{product}-LastContact", "0")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format, *args):
        pass


def original(program, texts, lookups=()):
    """Render all texts in one run of consul-template, and return their results.

    consul-template evaluates a template before its data has arrived, and crashes if one
    fails twice. The texts therefore wait until all ``lookups`` have been rendered.
    """
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server = stack.enter_context(_Server())
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        for undo in (server.shutdown, server.start.set, server.stop.set):
            stack.callback(undo)
        contents = {
            f"lookup-{n}": f"{{{{$_ := {call}}}}}." for n, call in enumerate(lookups)
        }
        first = list(contents)
        start = '{{if key "start"}}' if lookups else "{{if true}}"
        for name, text in (*enumerate(texts), ("last", "last")):
            contents[f"case-{name}"] = f"{_DEFINITION}{start}.{text}{{{{end}}}}"
        _configure(directory, server, contents)
        log = directory / "log"
        process = subprocess.Popen(
            [program, "-config=config.json"],
            cwd=directory,
            env={"HOME": str(directory), "PATH": os.environ["PATH"]},
            stdout=subprocess.DEVNULL,
            stderr=stack.enter_context(log.open("wb")),
        )
        stack.callback(process.wait)
        stack.callback(process.kill)

        def wait_for(names):
            def missing():
                is_running = process.poll() is None
                found = [contents[n] for n in names if not (directory / n).exists()]
                assert is_running or not found, log.read_text()[-3000:]
                return found

            eventually(missing, lambda found: not found)

        wait_for(first)
        server.start.set()
        wait_for(["case-last"])
        errors = dict(_ERROR.findall(log.read_text(errors="replace")))
        return [_result(directory / f"case-{n}", errors) for n in range(len(texts))]


_ERROR = re.compile(r"(case-\d+)\.ctmpl: (.*)")


def _result(path, errors):
    if path.exists():
        return Result(path.read_bytes()[1:].decode(errors="replace"))
    return Result(error=errors.get(path.name, WAITS))


def _configure(directory, server, contents):
    for name, text in contents.items():
        (directory / f"{name}.ctmpl").write_text(text)
    url = f"http://127.0.0.1:{server.server_port}"
    settings = {
        "template_error_fatal": False,
        "consul": {"address": url},
        "nomad": {"address": url},
        "vault": {"address": url, "token": "t", "renew_token": False},
        "template": [{"source": f"{n}.ctmpl", "destination": n} for n in contents],
    }
    (directory / "config.json").write_text(json.dumps(settings))
