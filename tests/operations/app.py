"""The application. ``web`` runs the release in the file ``installed``.

A ``broken`` release always fails, and a ``fragile`` one fails after its first request.
Once the file ``memory-full`` exists, a request makes it exit, and it restarts slowly.
The mode ``crash`` makes it exit, and ``errors`` fails requests but not its check.
"""

import _socket  # It loads much faster than socket.
import os
import sys
import time


def read(path, default=""):
    if not os.path.exists(path):
        return default
    with open(path) as file:
        return file.read().strip()


def append(path, text):
    with open(path, "a") as file:
        print(text, file=file)


release = read("installed")
mode, *caches = read("web.conf", os.environ.get("MODE", "good-0")).split()
state = f"{os.getpid()} {release} {mode} {len(caches)}"
append("starts", state)
if mode.startswith("crash"):
    sys.exit(1)
if os.path.exists("memory-full"):
    time.sleep(2.5)
    os.remove("memory-full")

listener = _socket.socket()
listener.setsockopt(_socket.SOL_SOCKET, _socket.SO_REUSEADDR, 1)
listener.bind(("", 8080))
listener.listen(64)
requests = 0
while True:
    client = _socket.socket(fileno=listener._accept()[0])
    client.settimeout(2)
    try:
        if not (request := client.recv(4096)):
            continue
        is_check = request.startswith(b"GET /health")
        requests += not is_check
        if not is_check and os.path.exists("memory-full"):
            sys.exit(1)
        fails = (
            os.path.exists("disk-full")
            or release.startswith("broken")
            or (release.startswith("fragile") and requests)
            or (mode.startswith("errors") and not is_check)
        )
        body = f"{state} {requests}"
        head = f"HTTP/1.0 {500 if fails else 200} -\r\nContent-Length: {len(body)}"
        client.sendall(f"{head}\r\n\r\n{body}".encode())
    except OSError:
        pass
    finally:
        client.close()
