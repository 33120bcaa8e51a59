"""Define and validate the flags of ``pyconsul watch``.

They consist of the flags observed in ``consul watch`` of Consul 1.10.11 and pyconsul's
extensions. This module avoids slow imports.
"""

from __future__ import annotations

from pyconsul_client.commandline import (
    BOOL,
    CLIENT_FLAGS,
    DURATION,
    FILE,
    KEY,
    SERVER_FLAGS,
    SERVICE,
    Flag,
    Flags,
    Kind,
    one_of,
    words,
)
from pyconsul_client.errors import OptionsError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from pyconsul_toolkit.watches.plans import HandlerTimeouts
    from pyconsul_toolkit.watches.watcher import OnError

STATES = ("any", "passing", "warning", "critical")
PARAMETERS = ("key", "prefix", "service", "state", "name", "filter", "query", "peer")
TYPES = [
    "key",
    "keyprefix",
    "services",
    "nodes",
    "service",
    "checks",
    "event",
    "query",
]
_OUTPUTS = ("json", "jsonl", "yaml", "table")
_ON_ERROR: tuple[OnError, ...] = ("exit", "retry", "continue", "first")


def _debounce(text: str) -> tuple[float, float]:
    from pyconsul_support.settings.schema import wait_times

    return wait_times(text)


# Extensions that select what to watch and how to print it.
_SOURCES = (
    Flag(
        "peer",
        "Watch the services, nodes or checks that were imported from this cluster "
        "peer.",
    ),
    Flag(
        "file",
        "File or directory with watches in the agent's configuration format; can be "
        "repeated. SIGHUP reloads them.",
        FILE,
        multiple=True,
        placeholder="path",
    ),
    Flag(
        "query",
        "Name or ID of a prepared query to poll; implies -type=query.",
    ),
    Flag(
        "poll-interval",
        "How often a prepared query is executed. The default is 10s.",
        DURATION,
        10.0,
    ),
    Flag(
        "output",
        "Output format. json, yaml and table print the data once. jsonl prints a "
        "JSON line with type, params, index and result at the start and on every "
        "change. The default is json.",
        one_of(*_OUTPUTS),
    ),
    Flag(
        "format",
        "The same as -output.",
        one_of(*_OUTPUTS),
    ),
)


# Extensions that control how changes are handled.
_HANDLING = (
    Flag(
        "http-handler",
        "POST the JSON to this URL, with its index in X-Consul-Index, "
        "instead of running a command.",
        placeholder="url",
    ),
    Flag(
        "once",
        "Exit after the first result is printed or handled, with status 1 if the "
        "handler failed or a signal stopped the watch.",
        BOOL,
    ),
    Flag("skip-first", "Do not handle the initial result, only later changes.", BOOL),
    Flag(
        "diff",
        "Pass the handler both the old and the new data, and the names of the added, "
        "changed and removed items. CONSUL_EVENT is set to added, changed or removed.",
        BOOL,
    ),
    Flag(
        "debounce",
        "Delay the handler until the data has been unchanged for MIN, but no longer "
        "than MAX. The handler then receives the latest data. MAX defaults to four "
        "times MIN.",
        Kind("min[:max]", _debounce),
        (0.0, 0.0),
    ),
    Flag(
        "parallel",
        "What to do if the data changes while the handler is running. 'join' runs "
        "the handler once more with the latest data, and 'queue' runs it once for "
        "each change. 'replace' stops the handler and starts it again. 'drop' "
        "ignores the changes. The default is join.",
        one_of("join", "replace", "queue", "drop"),
        "join",
    ),
    Flag(
        "on-error",
        "What to do if the handler fails. 'exit' stops the watch with status 1. "
        "'retry' repeats the call with backoff, and 'continue' waits for the next "
        "change. 'first' exits if the first call fails, and otherwise continues. The "
        "default is 'exit', or 'retry' with -diff, -skip-first or -file. For events, "
        "it is 'first', or 'continue' with -file.",
        one_of(*_ON_ERROR),
    ),
    Flag(
        "state-file",
        "File that records the IDs of handled events, so that a restart of the watch "
        "or its agent neither repeats nor skips events.",
        FILE,
        placeholder="path",
    ),
)


FLAGS = (
    *CLIENT_FLAGS,
    *SERVER_FLAGS,
    Flag("type", "Specifies the watch type.", words(*TYPES), placeholder="string"),
    Flag("key", "Specifies the key to watch. Only for 'key' type.", KEY),
    Flag(
        "prefix", "Specifies the key prefix to watch. Only for 'keyprefix' type.", KEY
    ),
    Flag(
        "service",
        "Specifies the service to watch. Required for 'service' type, optional "
        "for 'checks' type.",
        SERVICE,
    ),
    Flag(
        "tag",
        "Specifies a service tag on which to filter; may be given several times. "
        "Optional for 'service' type.",
        multiple=True,
    ),
    Flag(
        "passingonly",
        "If true, include only the instances that pass all checks. Optional for "
        "'service' type.",
        words("true", "false"),
    ),
    Flag(
        "state",
        "Specifies the states to watch. Optional for 'checks' type.",
        words(*STATES),
    ),
    Flag("name", "Specifies an event name to watch. Only for 'event' type."),
    Flag("filter", "Include only the results that match this filter expression."),
    Flag(
        "shell",
        "Use a shell to run the command. If you omit this flag and a shell would "
        "split one of the arguments, for example at a space, the command runs "
        "without a shell.",
        BOOL,
        True,
    ),
    Flag(
        "handler-timeout",
        "How long a run of the child may take before it is killed; 0 for no limit. "
        "By default, a command has no limit, and -http-handler has 10s.",
        DURATION,
    ),
    *_SOURCES,
    *_HANDLING,
)


def output_of(flags: Flags) -> str:
    """Return the output format that ``-output`` or its alias ``-format`` selects.

    The default is ``json``. Raises OptionsError if both flags are given with different
    values.
    """
    chosen = {flags.text(name) for name in ("output", "format")} - {""}
    if len(chosen) > 1:
        raise OptionsError("-output and -format are aliases but have different values")
    return chosen.pop() if chosen else "json"


def on_error_of(flags: Flags, *, has_events: bool = False) -> OnError:
    """Return what follows a failed call in a watch for data, or in one for events."""
    for word in _ON_ERROR:
        if word == flags.text("on-error"):
            return word
    if has_events:  # Both a restart and a retry would repeat events.
        return "continue" if flags.many("file") else "first"
    # A restart would lose the change or stop the other watches.
    must_stay = flags.switch("diff") or flags.switch("skip-first") or flags.many("file")
    return "retry" if must_stay else "exit"


def timeouts_of(flags: Flags) -> HandlerTimeouts:
    """Return the time limits of the handlers."""
    from pyconsul_toolkit.watches.plans import HandlerTimeouts

    keys = HandlerTimeouts.keys if "handler-timeout" in flags.given else ()
    return HandlerTimeouts({key: flags.seconds("handler-timeout") for key in keys})


def check(flags: Flags) -> None:
    """Raise OptionsError for flags that contradict each other."""
    url, files = flags.text("http-handler"), flags.many("file")
    if url:
        from .files import check_url

        check_url(url)
        if flags.operands:
            raise OptionsError("Only one watch handler allowed")
    own = [*PARAMETERS, "type", "tag", "passingonly", "http-handler"]
    foreign = [f"-{name}" for name in own if name in flags.given]
    if files and (foreign or flags.operands):
        what = ", ".join(foreign) or "a command"
        raise OptionsError(
            f"-file defines the watches and cannot be combined with {what}"
        )
    output, handled = output_of(flags), bool(flags.operands or url)
    if handled and output != "json":
        name = "output" if flags.text("output") else "format"
        raise OptionsError(f"With -{name}={output} changes are printed, not handled")
    if files and output in ("yaml", "table"):
        raise OptionsError(f"-output={output} is for one watch, not for -file")
    if flags.switch("once") and flags.switch("skip-first"):
        raise OptionsError("-once and -skip-first together leave nothing to do")
    if flags.text("parallel") == "queue" and "debounce" in flags.given:
        raise OptionsError("-debounce cannot be combined with -parallel=queue")
    if flags.seconds("poll-interval") <= 0:
        raise OptionsError("-poll-interval must be positive")
    printed = not (handled or files or output == "jsonl")
    for name in ("diff", "state-file"):
        if printed and name in flags.given:
            raise OptionsError(f"-{name} needs a command, or -output=jsonl")
    if flags.text("state-file") and not files and flags.text("type") != "event":
        raise OptionsError("-state-file requires -type=event or -file")
