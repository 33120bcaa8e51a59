"""The ``pyconsul lock`` command, which runs a child process while it holds a lock.

Its flags, messages, KV keys and exit statuses follow the observed behaviour of ``consul
lock`` in Consul 1.10.11. Unlike Consul, it keeps waiting for the lock during a leader
election, and fails if the child fails or the lock is lost. It also starts a watchdog
that kills the child if this process dies or is suspended.
"""

from __future__ import annotations

import signal
import sys

from pyconsul_client.advice import read_permission
from pyconsul_client.commandline import (
    BOOL,
    CLIENT_FLAGS,
    DURATION,
    INT,
    KEY,
    SERVER_FLAGS,
    Command,
    Flag,
    Flags,
    one_of,
)
from pyconsul_client.errors import (
    ApiError,
    ClientError,
    OptionsError,
)
from pyconsul_client.oneshot import request
from pyconsul_client.options import Options, from_flags
from pyconsul_support.runtime.startup import loading

from .messages import (
    fail,
    fail_to_connect,
    fail_to_query,
)

USAGE = """\
Usage: pyconsul lock [options] prefix child...

  Acquires a lock or semaphore at a KV prefix, and runs a child process while
  it holds the lock. If the lock is lost or communication is disrupted, the
  child receives SIGTERM. The child is killed if it does not exit within a
  grace period.

  With -n=1, only one process can hold the lock at a time. With a higher -n,
  the lock is a semaphore that up to that many processes can hold.

  The exit status is 2 if the child fails or the lock is lost, and 1 if the
  lock cannot be acquired. The ACL token needs write permission on the prefix.

      $ pyconsul lock jobs/backup ./backup.sh
      $ pyconsul lock -skip-if-held jobs/nightly ./nightly.sh

  To pass an ACL token, use -token-file=PATH or set CONSUL_HTTP_TOKEN."""

CHILD_FAILED = 2


class Settings:
    """The settings parsed from the ``pyconsul lock`` command line."""

    def __init__(self, flags: Flags, options: Options) -> None:
        from pyconsul_support.platform import shell

        prefix, *words = flags.operands
        self.options = options
        self.prefix = prefix.removeprefix("/").rstrip("/")
        self.key = f"{self.prefix}/.lock".removeprefix("/")
        command = shell.join_operands(words)
        self.signal_target = flags.text("signal-target")
        self.argv = shell.user_argv(command) if flags.switch("shell") else words
        if flags.switch("shell") and self.signal_target == "group":
            self.argv = shell.with_shell_traps(self.argv)
        self.name = (
            flags.text("name") or f"Consul lock for '{command}' at '{self.prefix}'"
        )
        self.limit = flags.number("n")
        self.retries = flags.number("monitor-retry")
        self.skips = flags.switch("skip-if-held")
        self.timeout = timeout_of(flags) or (0.0 if self.skips else None)
        self.stdin = flags.switch("pass-stdin")
        self._reports_failure = flags.switch("child-exit-code")
        self._reports_stop = "child-exit-code" in flags.given
        self.verbose = flags.switch("verbose")

    def failure_status(self, *, is_stopped: bool = False) -> int:
        """Return the exit status after a failed child or a lost lock.

        By default, a requested stop succeeds, as a service manager expects.
        """
        is_reported = self._reports_failure and (self._reports_stop or not is_stopped)
        return CHILD_FAILED if is_reported else 0


def _run(flags: Flags) -> int:
    if flags.number("n") <= 0:
        return fail("Lock holder limit must be positive")
    if not "".join(flags.operands[1:]).strip():
        return fail("Key prefix and child command must be specified")
    if timeout_of(flags) < 0:
        return fail("Timeout must be positive")
    if flags.number("monitor-retry") < 0:
        return fail("Number for 'monitor-retry' must be >= 0")
    try:
        options = from_flags(flags)
    except OptionsError as error:
        return fail_to_connect(error)
    try:
        status, _, body = request("GET", "/v1/agent/self", options=options)
        if status != 200:
            raise ApiError(status, body[:4096].decode(errors="replace").strip())
    except ClientError as error:
        return fail_to_query(error, read_permission("/v1/agent/self"))
    try:
        return _hold(Settings(flags, options))
    except OptionsError as error:
        return fail_to_connect(error)
    except KeyboardInterrupt:
        # SIGINT arrived before the handler was installed or after it was removed.
        return 128 + signal.SIGINT


def _hold(settings: Settings) -> int:
    # The imports are lazy, because the client and asyncio dominate the startup time.
    with loading():
        from pyconsul_support.platform import signals
        from pyconsul_support.runtime.reaper import reap_orphans

        from .lock_start import STOP_SIGNALS, Start

    sys.stdout.flush()
    reap_orphans()
    start = Start(settings)
    hangup = {signals.SIGHUP}.intersection(signals.forwarded())
    with signals.handling((*STOP_SIGNALS, *hangup), start.on_signal):
        if (status := start.run()) is not None:
            return status
        with loading():
            import anyio

            from .lock_run import run

        status = anyio.run(run, settings, start)
    if signals.SIGHUP in start.signals:  # The caller must not see a success.
        signal.raise_signal(signals.SIGHUP)
        return 128 + signals.SIGHUP  # PID 1 ignores the signal.
    return status


def timeout_of(flags: Flags) -> float:
    """Return ``-timeout`` or its alias ``-try``, in seconds; 0 means no timeout."""
    return flags.seconds("try") if "try" in flags.given else flags.seconds("timeout")


_FLAGS = (
    *CLIENT_FLAGS,
    *SERVER_FLAGS,
    Flag(
        "child-exit-code",
        "Exit with status 2 if the child fails or the lock is lost. If you omit this "
        "flag, that applies except after SIGINT or SIGTERM. With false, the status "
        "is 0 in these cases, as in Consul.",
        BOOL,
        True,
    ),
    Flag(
        "n",
        "Maximum number of allowed lock holders. If greater than one, a "
        "semaphore is used.",
        INT,
        1,
    ),
    Flag(
        "name",
        "Optional name to associate with the lock session. If not provided, "
        "one is generated based on the provided child command.",
    ),
    Flag("shell", "Use a shell to run the command.", BOOL, True),
    Flag(
        "signal-target",
        "Recipient of signals: child, or group (its process group).",
        one_of("child", "group"),
        "group",
    ),
    Flag(
        "skip-if-held",
        "If another process holds the lock, skip the command and exit with status 0. "
        "With -timeout, first wait that long for the lock. Without a known holder, "
        "as in an outage, the status is 1.",
        BOOL,
    ),
    Flag("pass-stdin", "Pass stdin to the child process.", BOOL),
    Flag(
        "timeout",
        "Maximum time to wait for the lock. It never cancels the first attempt.",
        DURATION,
    ),
    Flag("try", "The same as -timeout.", DURATION),
    Flag(
        "monitor-retry",
        "Number of times to retry if the agent returns a 500 error, or cannot be "
        "reached, while monitoring the lock. Retries are 1s apart.",
        INT,
        3,
    ),
    Flag("verbose", "Enable verbose output.", BOOL),
)


LOCK = Command(USAGE, _run, _FLAGS, operand=KEY)
