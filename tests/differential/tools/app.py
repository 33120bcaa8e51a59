"""``app.py DRAIN_SECONDS``: an application that records the signals that it gets.

SIGHUP reloads it, SIGINT and SIGTERM drain it, and SIGUSR1 ends its work with status 3.
"""

import os
import select
import signal
import sys
import time

LIFETIME_S = 1800


def record(text):
    with open("journals/signals", "a") as journal:
        journal.write(f"{text}\n")


def load():
    """Publish the variables and the files that this process uses."""
    parts = [f"{k}={v}" for k, v in os.environ.items() if k.startswith("APP_")]
    for directory, _, names in os.walk("out"):
        if "conf" in names:
            with open(f"{directory}/conf") as file:
                parts.append(file.read())
    with open(f"applications/{os.getpid()}", "w") as file:
        file.write(" ".join(sorted(parts)))


def main():
    # A Python handler that drains would hide a second signal, but this pipe does not.
    received, wakeup = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(wakeup)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    signal.signal(signal.SIGUSR1, lambda *_: os._exit(3))
    record("started")
    load()
    end = time.monotonic() + LIFETIME_S
    while select.select([received], [], [], max(end - time.monotonic(), 0))[0]:
        number = signal.Signals(os.read(received, 1)[0])
        record(number.name)
        if number == signal.SIGHUP:
            load()
            continue
        end = min(end, time.monotonic() + float(sys.argv[1]))
        with open("/proc/self/comm", "w") as name:
            name.write("sleep")  # A step does not end while such a process exists.
    os.write(1, b"stopping\n")  # This fails if a log pipe has lost its reader.
    record("drained")


if __name__ == "__main__":
    main()
