"""The file in which all applications record what really happened to them."""

import contextlib
import fcntl
import json
import os

ROOT = os.environ["DEPLOYMENT"]
UNIT = os.environ["UNIT"]


def record(kind, value=None):
    entry = {"unit": UNIT, "pid": os.getpid(), "kind": kind, "value": value}
    with open(f"{ROOT}/journal", "ab", buffering=0) as journal:
        journal.write(json.dumps(entry).encode() + b"\n")


@contextlib.contextmanager
def exclusive(resource):
    """Use a resource, and let the kernel tell whether another process also does."""
    with open(f"{ROOT}/{resource}.lock", "w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            record("overlap", resource)
        record("start")
        try:
            yield
        finally:
            record("stop")
