"""Run a real HAProxy. ``HAPROXY_NEW`` can list more versions to test, like ``PATH``."""

import contextlib
import csv
import os
import shutil
import socket
from functools import partial

import polling
from foreign import running

HAPROXY, NGINX = (
    shutil.which(name) or shutil.which(name, path="/usr/sbin:/usr/local/sbin")
    for name in ("haproxy", "nginx")
)
VERSIONS = [*filter(None, [HAPROXY, *os.getenv("HAPROXY_NEW", "").split(os.pathsep)])]
GLOBAL = """\
global
  maxconn 100
  nbthread 1
  ssl-server-verify none
  stats socket "$SOCKET" level admin
"""
_COLUMNS = (
    *("addr", "slim", "qlimit", "uweight", "bck", "cookie", "mode", "tracked"),
    *("check_rise", "check_fall", "agent_rise", "agent_fall"),
)
_STATE = (
    *("srv_use_ssl", "srv_check_port", "srv_check_addr", "srv_agent_addr"),
    *("srv_agent_port", "srv_fqdn"),
)


class RunningHaproxy:
    def __init__(self, address):
        self.address = address

    def command(self, line):
        with socket.socket(socket.AF_UNIX) as admin:
            admin.settimeout(30)
            admin.connect(self.address)
            admin.sendall(f"{line}\n".encode())
            with admin.makefile() as response:
                return response.read()

    def table(self, command, delimiter=" "):
        lines = self.command(command).partition("# ")[2].splitlines()
        return list(csv.DictReader(lines, delimiter=delimiter))

    def address_of(self, path):
        """Return the host and port of ``BACKEND/SERVER``, if it exists."""
        backend, name = path.split("/")
        for row in self.table(f"show servers state {backend}"):
            if row["srv_name"] == name:
                return row["srv_addr"], int(row["srv_port"])
        return None

    def servers(self):
        """Return everything that HAProxy shows about each server's configuration."""
        found = {}
        for row in self.table("show stat -1 4 -1", ","):
            found[f"{row['pxname']}/{row['svname']}"] = {c: row[c] for c in _COLUMNS}
        for row in self.table("show servers conn"):
            found[row["bkname/svname"]] |= {
                c: row[c] for c in ("purge_delay", "idle_lim")
            }
        for row in self.table("show servers state"):
            found[f"{row['be_name']}/{row['srv_name']}"] |= {
                **{column: row[column] for column in _STATE},
                "srv_use_ssl": row["srv_use_ssl"] == "1",
                "withdrawn": int(row["srv_admin_state"]) & 0x09,
                "check": (check := int(row["srv_check_state"])) & 0x02 and check & 0x0E,
                "agent": int(row["srv_agent_state"]) & 0x06,
            }
        return {f"{n} {c}": value for n in found for c, value in found[n].items()}


@contextlib.contextmanager
def running_haproxy(program, socket_path, *files):
    """Start HAProxy on files that begin with ``GLOBAL``, in the socket's directory."""
    haproxy, log = RunningHaproxy(str(socket_path)), socket_path.with_suffix(".log")
    command = [program, "-db", *(word for file in files for word in ("-f", file))]
    with running(log, *command, SOCKET=haproxy.address) as process:
        ask = partial(haproxy.command, "show info")
        polling.until(ask, "HAProxy's start", ignored=OSError, process=process)
        yield haproxy
