"""The application under envconsul, which responds with its environment.

It fails if its version is called ``crashing-N`` or ``unhealthy-N``, or if the file
``crashing/NAME`` or ``unhealthy/NAME`` exists for its version or its host.
"""

import contextlib
import json
import os
import signal
import socket
import sys

from journal import ROOT, UNIT, record

VERSION = os.environ.get("VERSION", "")
signals = []


def is_(state):
    files = (f"{ROOT}/{state}/{name}" for name in (VERSION, UNIT) if name)
    return VERSION.startswith(state) or any(map(os.path.exists, files))


for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda number, _: signals.append(number))
record("start", VERSION)
with socket.create_server((os.environ["UNIT_IP"], 8080)) as listener:
    listener.settimeout(0.2)
    while not signals and not is_("crashing"):
        with contextlib.suppress(OSError), listener.accept()[0] as connection:
            connection.settimeout(5)
            connection.recv(65536)
            status = "500 Error" if is_("unhealthy") else "200 OK"
            body = json.dumps(dict(os.environ))
            head = f"HTTP/1.0 {status}\r\nContent-Length: {len(body)}\r\n\r\n"
            connection.sendall((head + body).encode())
record("stop")
sys.exit(0 if signals else 1)
