"""The ``pyconsul watch`` command, which prints data or runs a handler on each change.

Its flags, output and exit codes follow the observed behaviour of ``consul watch`` in
Consul 1.10.11. Unlike Consul, it rejects a list that ACLs deny, and it continues after
a failed call where a restart would lose changes or repeat events.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, cast
from urllib.parse import quote, urlencode

from pyconsul_client.advice import (
    ANONYMOUS,
    describe_omission,
    is_denied,
    is_single_key,
    is_unknown_token,
    omission,
    read_permission,
)
from pyconsul_client.blocking.trust import own_token, require_readable, shows_token
from pyconsul_client.commandline import Command, Flags, WrongUsageError, did_you_mean
from pyconsul_client.errors import (
    ApiError,
    ClientError,
    OptionsError,
    SettingsError,
    ends_single_read,
)
from pyconsul_client.oneshot import READ_TIMEOUT, request, without_loop
from pyconsul_client.options import Options, from_flags
from pyconsul_support.formats.govalues import parse_bool
from pyconsul_support.runtime.startup import loading
from pyconsul_support.system.terminal import hint
from pyconsul_toolkit.watches.payload import shape
from pyconsul_toolkit.watches.spec import Spec, make_spec

from .flags import (
    FLAGS,
    PARAMETERS,
    STATES,
    TYPES,
    check,
    on_error_of,
    output_of,
    timeouts_of,
)
from .messages import (
    fail,
    fail_to_connect,
    fail_to_query,
    print_stderr,
    stopped_status,
)
from .output import render

if TYPE_CHECKING:
    from pyconsul_client.blocking.trust import Params, Reply, Request
    from pyconsul_toolkit.watches.plans import WatchPlan

USAGE = """\
Usage: pyconsul watch [options] [child...]

  Watches Consul data, such as a key or a service, and runs the child command
  when the data changes. The child receives the data as JSON on standard
  input, and the data's index in CONSUL_INDEX. Without a child command, the
  watch prints the current data and exits.

  Set -type to key, keyprefix, services, nodes, service, checks, event or
  query. Some types need additional flags, such as -key for the key type. With
  -file, the watches and their handlers are read from files instead of flags.

  If the child fails, the watch exits with status 1. With -diff, -skip-first
  or -file, it retries the call instead. An event watch continues after its
  first call, and does not retry; see -on-error.

      $ pyconsul watch -type=service -service=web ./handler.sh
      $ pyconsul watch -type=key -key=app/limit

  To pass an ACL token, use -token-file=PATH or set CONSUL_HTTP_TOKEN."""

FIRST_READ_S = 10.0
"""Seconds after which ``-once`` leaves a slow read to the runner, which retries it."""


def _run(flags: Flags) -> int:
    type = flags.text("type") or ("query" if flags.text("query") else "")
    if not type and not flags.many("file"):
        raise WrongUsageError("Watch type must be specified")
    try:
        check(flags)
        if flags.many("file"):
            return _run_files(flags)
        params = _params(flags)
        spec = make_spec(type, params, flags.text("datacenter"), queries=True)
    except ClientError as error:
        status = fail(str(error))
        if type and type not in TYPES:
            if close := did_you_mean(type, {name: name for name in TYPES}, 0.8):
                print_stderr(close.removeprefix(". "))
            hint(f"The types are {', '.join(TYPES)}.")
        return status
    if type == "event" and flags.text("datacenter"):
        # Consul's agents also return only local events, whatever ``dc`` is requested.
        print_stderr(
            "Events come from the agent's datacenter: select an agent with -http-addr"
        )
    return _run_single(flags, spec, params)


def _options(flags: Flags) -> Options:
    options = from_flags(flags)
    options.confirms_not_found = True
    return options


def _check_agent(options: Options) -> int:
    """Return status 1 if the first request is denied; raise any other ClientError."""
    path = "/v1/status/leader"
    try:
        _get(path, options)
    except ClientError as error:
        if not is_denied(error) or is_unknown_token(error):
            raise
        advice = f"{path} needs no ACL permission; let your proxy allow it"
        return fail(f"Error querying Consul agent: {error}\nHint: {advice}")
    return 0


def _run_single(
    flags: Flags, spec: Spec, params: dict[str, str | Sequence[str]]
) -> int:
    try:
        options = _options(flags)
    except OptionsError as error:
        return fail_to_connect(error)
    handled = flags.operands or flags.text("http-handler")
    try:
        if status := _check_agent(options):
            return status
        output = output_of(flags)
        if not handled and output != "jsonl":
            print(render(spec.type, _fetch_once(spec, options), output))
            return 0
    except ClientError as error:
        return fail_to_query(error, read_permission(spec.path))
    except KeyboardInterrupt:
        return stopped_status(once=flags.switch("once"))
    plan = _plan(flags, spec, params, options.token)
    if plan.argv and flags.switch("once") and not flags.text("state-file"):
        with loading():
            from .once import run_once

        read = partial(_send, options, (plan.path, plan.params), FIRST_READ_S)
        timeout = timeouts_of(flags).command
        status = run_once(plan, read, timeout, diff=flags.switch("diff"))
        if status is not None:
            return status
    return _watch(flags, options, [plan])


def _run_files(flags: Flags) -> int:
    from pyconsul_support.platform import signals

    # Block SIGHUP during startup, so that it is delivered once a handler exists.
    with signals.blocked({signals.SIGHUP}):
        return _start_from_files(flags)


def _start_from_files(flags: Flags) -> int:
    plans = _from_files(flags)
    try:
        options = _options(flags)
        if status := _check_agent(options):
            return status
    except OptionsError as error:
        return fail_to_connect(error)
    except ClientError as error:
        return fail_to_query(error)
    except KeyboardInterrupt:
        return stopped_status(once=flags.switch("once"))
    return _watch(flags, options, plans, reload=lambda: _from_files(flags))


def _params(flags: Flags) -> dict[str, str | Sequence[str]]:
    params: dict[str, str | Sequence[str]] = {}
    for name in PARAMETERS:
        if flags.text(name):
            params[name] = flags.text(name)
    state = flags.text("state")
    if state and state not in STATES and not flags.text("service"):
        raise OptionsError(f"Unsupported state: {state}")
    if flags.many("tag"):
        params["tag"] = flags.many("tag")
    if flags.switch("stale"):
        params["stale"] = "true"
    passing = flags.text("passingonly")
    if passing:
        try:
            params["passingonly"] = "true" if parse_bool(passing) else "false"
        except ValueError as error:
            raise OptionsError(f"Failed to parse passingonly flag: {error}") from error
    return params


def _plan(flags: Flags, spec: Spec, params: dict[str, Any], token: str) -> WatchPlan:
    from pyconsul_support.platform import shell
    from pyconsul_toolkit.watches.plans import HttpHandler, WatchPlan

    from .command import joining_splits_arguments

    argv, http = tuple(flags.operands), None
    _explain_local_program(argv)
    joined = flags.switch("shell")
    if joined and "shell" not in flags.given:
        joined = not joining_splits_arguments(argv)
    if argv and joined:
        argv = tuple(shell.user_argv(shell.join_operands(argv)))
    if url := flags.text("http-handler"):
        http = HttpHandler(path=url, timeout=timeouts_of(flags).http)
    given = dict(params)
    if flags.text("datacenter"):
        given["datacenter"] = flags.text("datacenter")
    return WatchPlan(
        type=spec.type,
        path=spec.path,
        params=spec.params,
        given=given,
        token=token,
        argv=argv,
        http=http,
    )


def _explain_local_program(argv: Sequence[str]) -> None:
    """Print a hint if a handler is in the current directory, but not in ``PATH``."""
    from shutil import which

    name = argv[0].partition(" ")[0] if argv else ""
    if not os.path.dirname(name) and os.path.isfile(name) and not which(name):
        print_stderr(
            f"Hint: {name} is not in PATH. Use ./{name} to run the local file."
        )


def _from_files(flags: Flags) -> list[WatchPlan]:
    """Load the watch definitions from the ``-file`` paths.

    The token and datacenter from the command line apply to watches that do not set
    their own.
    """
    import msgspec

    from .files import load

    plans = load(flags.many("file"), handlers=output_of(flags) == "json")
    # Read the token on every reload, because its file might have changed.
    token = from_flags(flags).token
    dc = flags.text("datacenter")
    made: list[WatchPlan] = []
    for plan in plans:
        _explain_local_program(plan.argv)
        params, given = plan.params, plan.given
        if dc and "datacenter" not in given:
            params, given = (*params, ("dc", dc)), given | {"datacenter": dc}
        made.append(
            msgspec.structs.replace(
                plan, params=params, given=given, token=plan.token or token
            )
        )
    return made


def _fetch_once(
    spec: Spec, options: Options, sleep: Callable[[float], None] = time.sleep
) -> object:
    """Fetch the watched data once, without a blocking query.

    Temporary errors, such as a missing cluster leader, are retried.
    """
    failures = 0
    while True:
        try:
            body = _get(spec.path, options, tuple(spec.params))
            return shape(spec.type, json.loads(body) if body is not None else None)
        except ValueError as error:
            raise ClientError(f"unexpected response: {error}") from error
        except ClientError as error:
            if ends_single_read(error):
                raise
            failures += 1
            # Consul's schedule for watches that error.
            delay = min(5.0 * failures**2, 180.0)
            from .runner import format_watch_error

            print(
                format_watch_error(f"type={spec.type}", error, delay), file=sys.stderr
            )
            sleep(delay)


def _send(options: Options, read: Request, timeout: float = READ_TIMEOUT) -> Reply:
    target = quote(read[0], safe="/-._~!$&'()*+,=:@")
    if params := ((*read[1], ("stale", "")) if options.stale else read[1]):
        target += "?" + urlencode(params, quote_via=quote)
    return request("GET", target, options=options, timeout=timeout)


def _get(path: str, options: Options, query: Params = ()) -> bytes | None:
    async def probe(request: Request) -> Reply:
        return _send(options, request)

    read = path, query
    status, headers, body = reply = _send(options, read)
    without_loop(require_readable(read, reply, probe, has_token=bool(options.token)))
    is_key = is_single_key(*read)
    kind = omission(headers, body, has_token=bool(options.token), is_key=is_key)
    if kind == ANONYMOUS:
        code, _, token = _send(options, own_token(read))
        kind = "" if shows_token(code, token) else kind
    if kind and status in (200, 404):
        hint(f"{path}: {describe_omission(kind, path)}")
    if status == 404 and path.startswith("/v1/kv/"):
        return None
    if status != 200:
        raise ApiError(status, body[:4096].decode(errors="replace").strip())
    return body


def _watch(
    flags: Flags,
    options: Options,
    plans: Sequence[WatchPlan],
    reload: Callable[[], Sequence[WatchPlan]] | None = None,
) -> int:
    # Imported lazily, because asyncio and the client dominate the startup time.
    with loading():
        import anyio

        from pyconsul_support.runtime.reaper import reap_orphans
        from pyconsul_toolkit.watches.watcher import WatchOptions

        from .runner import Setup, run_watches
        from .seen_events import SeenFile

    quiet, most = cast("tuple[float, float]", flags.value("debounce"))
    parallel = cast(
        "Literal['join', 'replace', 'queue', 'drop']", flags.text("parallel")
    )
    how = WatchOptions(
        once=flags.switch("once"),
        skip_first=flags.switch("skip-first"),
        on_error=on_error_of(flags),
        quiet=quiet,
        most=most,
        diff=flags.switch("diff"),
        parallel=parallel,
    )
    seen = None
    if path := flags.text("state-file"):
        try:
            seen = SeenFile(path)
        except SettingsError as error:
            return fail(f"Error reading the state file: {error}")
    setup = Setup(
        options=options,
        how=how,
        on_event_error=on_error_of(flags, has_events=True),
        timeout=timeouts_of(flags).command,
        named=reload is not None,
        poll_interval=flags.seconds("poll-interval"),
        seen=seen,
    )
    reap_orphans()
    try:
        return anyio.run(run_watches, plans, setup, reload)
    except KeyboardInterrupt:
        return stopped_status(once=flags.switch("once"))
    finally:
        if seen is not None:
            seen.close()


WATCH = Command(USAGE, _run, FLAGS)
