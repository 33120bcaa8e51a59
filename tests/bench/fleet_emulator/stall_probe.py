"""Measure an agent's longest event-loop stall: `stall_probe.py ADDRESS PORT PID`.

The probe requests `/v1/status/leader` every 10 ms. A stall is the CPU time that the
agent's main thread uses while a request is known to be unanswered, so other load on the
machine does not inflate it. The probe is a separate process, because the emulator's own
work would delay a thread. For each line on standard input, it prints the longest stall
since the previous line, in seconds.
"""

from __future__ import annotations

import contextlib
import select
import socket
import sys
from pathlib import Path

REQUEST = b"GET /v1/status/leader HTTP/1.1\r\nHost: probe\r\n\r\n"
INTERVAL_S, SAMPLE_S = 0.01, 0.002


class StallProbe:
    def __init__(self, address: tuple[str, int], pid: int) -> None:
        self.address = address
        self.schedstat = Path(f"/proc/{pid}/task/{pid}/schedstat")
        self.longest_s = 0.0

    def run(self) -> None:
        while True:
            with contextlib.suppress(OSError):
                self.probe()
            self.wait([], 5 * INTERVAL_S)

    def probe(self) -> None:
        with socket.create_connection(self.address, 1) as connection:
            while True:
                connection.sendall(REQUEST)
                began_s = now_s = self.cpu_s()
                while not self.wait([connection], SAMPLE_S):
                    self.longest_s = max(self.longest_s, now_s - began_s)
                    now_s = self.cpu_s()
                if not connection.recv(65536):
                    return
                self.wait([], INTERVAL_S)

    def cpu_s(self) -> float:
        return int(self.schedstat.read_text().split()[0]) / 1e9

    def wait(self, sockets: list[socket.socket], timeout_s: float) -> bool:
        """Return whether a socket became readable, and serve standard input."""
        ready = select.select([sys.stdin, *sockets], [], [], timeout_s)[0]
        if sys.stdin in ready:
            if not sys.stdin.readline():
                sys.exit(0)
            print(self.longest_s, flush=True)
            self.longest_s = 0.0
        return any(one in ready for one in sockets)


if __name__ == "__main__":
    StallProbe((sys.argv[1], int(sys.argv[2])), int(sys.argv[3])).run()
