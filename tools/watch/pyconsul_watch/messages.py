"""Messages that the commands print to standard error."""

from __future__ import annotations

import sys

from pyconsul_client.advice import CLI_SETTINGS, advice_for, mentions_acl_denial
from pyconsul_support.system.journal import print_error
from pyconsul_support.system.terminal import hint


def print_stderr(text: str) -> None:
    """Print a message to standard error, after flushing standard output."""
    sys.stdout.flush()
    print(text, file=sys.stderr, flush=True)


def fail(text: str) -> int:
    """Print an error to standard error and return exit status 1."""
    sys.stdout.flush()
    print_error(text)
    return 1


def fail_with_advice(text: str, error: BaseException, permission: str = "") -> int:
    """Print an error message to stderr and return exit status 1.

    If the cause of ``error`` is recognized, a hint follows that names the setting or
    the ACL ``permission`` to check.
    """
    fail(text)
    cause: BaseException | None = error
    while cause is not None:
        if advice := advice_for(cause, permission, CLI_SETTINGS):
            # Scripts compare the output after a denial with Consul's.
            show = hint if mentions_acl_denial(str(cause)) else print_stderr
            show(f"Hint: {advice}")
            break
        cause = cause.__cause__
    return 1


def fail_to_connect(error: BaseException) -> int:
    """Report invalid connection settings and return exit status 1."""
    return fail_with_advice(f"Error connecting to Consul agent: {error}", error)


def fail_to_query(error: BaseException, permission: str = "") -> int:
    """Report that a request to the agent failed, and return exit status 1."""
    return fail_with_advice(f"Error querying Consul agent: {error}", error, permission)


def stopped_status(*, once: bool) -> int:
    """Return the exit status of a watch that a signal has stopped.

    The next command of a script must not take an interrupted ``-once`` for a success.
    """
    return fail("The watch was stopped before it had finished.") if once else 0
