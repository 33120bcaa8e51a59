"""Measure the time from a registration until the running HAProxy has the server.

This is part of ``make bench-tools``. Each service has three instances, the file has a
``default-server`` line, and no tool has a ``wait``. consul-template is measured if it
is on the PATH or in ``CONSUL_TEMPLATE``. Nothing asserts a time.
"""

import contextlib
import json
import os
import shutil
import signal
import socket
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import haproxy_guide
from harness import BIN, Http, cpu_s, wait_until

HAPROXY = shutil.which("haproxy") or shutil.which("haproxy", path="/usr/sbin")
ORIGINAL = os.environ.get("CONSUL_TEMPLATE") or shutil.which("consul-template")
HEAD = """\
global
  maxconn 200
  stats socket WORK/admin level admin
defaults
  mode http
  retries 0
  timeout connect 60s
  timeout client 1h
  timeout server 1h
  default-server maxconn 50
frontend f
  bind WORK/front
"""
GO = (
    "{{ range services }}backend {{ .Name }}\n{{ range service .Name }}"
    "  server {{ .ID }} {{ .Address }}:{{ .Port }}\n{{ end }}{{ end }}"
)
SHORT = (
    "{% for s in services() %}backend {{ s.name }}\n"
    "  {{ service(s.name) | haproxy_servers }}\n{% endfor %}"
)
RELOAD = f"echo >>reloads; exec {HAPROXY} -D -f CFG -p pid -sf $(cat pid) >log 2>&1"
RUNTIME = {"command": "sh reload", "haproxy_socket": "WORK/admin"}
GUIDE = {"from": haproxy_guide.PAGE}
WITHOUT_LAST_GOOD = GUIDE | {"omit": "keep_last_good"}
BAD_KEYS = GUIDE | {"bad": [f"app/queue/{number}" for number in range(40)]}
KEYED = '  timeout client {{ key("app/timeout", "30s") }}\n' + SHORT
MANY_KEYS = "".join(
    f'  timeout queue {{{{ key("{key}", "30s") }}}}\n' for key in BAD_KEYS["bad"]
)
ROWS = {
    "The file alone": (GO, {}),
    "Runtime API": (GO, RUNTIME),
    "Runtime API, `haproxy_servers`": (SHORT, RUNTIME),
    "The guide's settings, `haproxy_servers`": (KEYED, GUIDE),
    "The same without `keep_last_good`": (KEYED, WITHOUT_LAST_GOOD),
    "The guide's settings, while 40 keys are bad": (MANY_KEYS + SHORT, BAD_KEYS),
    "Runtime API, with `check` first": (
        GO,
        RUNTIME | {"check": f"{HAPROXY} -c -q -f {{{{path}}}}"},
    ),
    # HAProxy rejects the new server, which is the slowest way to a reload.
    "Fallback to a reload": (GO.replace("Port }}", "Port }} non-stick"), RUNTIME),
    "consul-template": (GO, {"command": "sh reload"}),
}
LARGE_ROWS = 3
"""Above 1,000 services, HAProxy needs seconds for a file, so only these rows run."""


class Balancer:
    """A template tool, and the HAProxy that its command starts."""

    def __init__(self, work, process):
        self.work, self.process = work, process

    def command(self, line):
        with socket.socket(socket.AF_UNIX) as admin:
            admin.settimeout(60)
            admin.connect(str(self.work / "admin"))
            admin.sendall(f"{line}\n".encode())
            with admin.makefile() as response:
                return response.read()

    def ports(self, backend):
        """Return the ports of the servers that are up and get new requests."""
        rows = map(str.split, self.command(f"show servers state {backend}").split("\n"))
        return {int(row[18]) for row in rows if row[5:7] == ["2", "0"]}

    def reloads(self):
        return max(len((self.work / "reloads").read_text()) - 1, 0)

    def until(self, condition):
        wait_until(
            condition,
            lambda: f"no update: {(self.work / 'tool.log').read_text()[-2000:]}",
            seconds=90,
            pause=0.001,
            ignored=OSError,
            process=self.process,
        )

    def rest(self):
        """Wait for the check or reload, and consul-template's time between queries."""
        tasks = Path(f"/proc/{self.process.pid}/task")
        time.sleep(0.2)
        self.until(lambda: not any(map(Path.read_text, tasks.glob("*/children"))))
        time.sleep(0.1)

    def settle(self, seconds):
        """Wait until the tool has been nearly idle for some time."""
        used = -1.0
        while cpu_s(self.process.pid) - used > seconds / 10:
            used = cpu_s(self.process.pid)
            time.sleep(seconds)


@contextlib.contextmanager
def running_tool(server, program, files, cfg="cfg"):
    """Run a tool on files in which ``WORK`` stands for their directory."""
    with tempfile.TemporaryDirectory() as name:
        work = Path(name)
        files = files | {"reload": RELOAD.replace("CFG", cfg), "pid": "", "reloads": ""}
        for file, content in files.items():
            (work / file).write_text(content.replace("WORK", name))
        config = "c.hcl" if "c.hcl" in files else "c.json"
        flags = f"-config={config}", f"-consul-addr=127.0.0.1:{server.http_port}"
        env = os.environ | {"STATE_DIRECTORY": str(work / "state")}
        with (work / "tool.log").open("w") as log:
            process = subprocess.Popen(
                [program, *flags], cwd=work, stdout=log, stderr=log, env=env
            )
        try:
            yield Balancer(work, process)
        finally:
            process.send_signal(signal.SIGINT)  # consul-template ignores SIGTERM.
            process.wait()
            for pid in (work / "pid").read_text().split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGTERM)


@contextlib.contextmanager
def balancer(server, text, settings, program):
    source = "t.ctmpl" if "{{ range" in text else "t.j2"
    config = {"template": [{"source": source, "destination": "cfg", **settings}]}
    files = {source: HEAD + text, "c.json": json.dumps(config)}
    if "from" in settings:
        [block] = haproxy_guide.section("Keep HAProxy up to date")
        block = haproxy_guide.localized(block, "WORK", "sh reload", HAPROXY)
        block = block.replace("haproxy.cfg.j2", source).replace("haproxy.cfg", "cfg")
        if name := settings.get("omit"):
            block = block.replace(name, f"# {name}")
        files = {source: HEAD + text, "c.hcl": block}
    with running_tool(server, program, files) as running:
        running.until((running.work / ("pid" if settings else "cfg")).read_text)
        if keys := settings.get("bad", ()):
            for key in keys:
                Http(server.http_port)("PUT", f"/v1/kv/{key}", b"soon")
            log = running.work / "tool.log"
            running.until(lambda: "last good value" in log.read_text())
        yield running
        for key in keys:
            Http(server.http_port)("DELETE", f"/v1/kv/{key}")


def _add_instance(http, running, service, port, has_proxy):
    """Return the milliseconds until a new instance is in HAProxy, or else the file."""
    fields = {"ID": f"new{port}", "Service": service, "Port": port}
    body = {"Node": "n000", "Address": "127.0.0.9", "SkipNodeUpdate": True}
    path = running.work / "cfg"
    size, started = path.stat().st_size, time.perf_counter()
    http("PUT", "/v1/catalog/register", body | {"Service": fields})
    if has_proxy:
        running.until(lambda: port in running.ports(service))
    else:
        running.until(lambda: path.stat().st_size > size)
    return (time.perf_counter() - started) * 1000


def print_rows(server, services, changes, ports):
    """Print the rows for an agent whose services are named ``svc00000`` and so on."""
    for label in list(ROWS)[: LARGE_ROWS if services > 1000 else None]:
        program = ORIGINAL if label == "consul-template" else BIN / "pyconsul-template"
        if not program:
            continue
        text, settings = ROWS[label]
        with balancer(server, text, settings, program) as running:
            running.settle(1.0)
            http, times = Http(server.http_port), []
            used, reloads = cpu_s(running.process.pid), running.reloads()
            for step in range(changes):
                name = f"svc{step * services // changes:05d}"
                times.append(_add_instance(http, running, name, next(ports), settings))
                running.rest()
            cpu_ms = (cpu_s(running.process.pid) - used) * 1000 / changes
            print(
                f"| {services:,} | {label} | {statistics.median(times):.0f} "
                f"| {max(times):.0f} | {running.reloads() - reloads} | {cpu_ms:.0f} |",
                flush=True,
            )
