"""The allowed differences between the checkout and each reference.

Each function is a trigger, which gets the history up to the current step. Its docstring
says what the reference does differently. The other references still judge that step.
"""

from collections.abc import Callable
from dataclasses import dataclass

from differential.tools.histories import KEYS, LAUNCHERS, SCRIPTS_WITHOUT_FORWARDING

EXEMPTIONS = []
SUPERVISORS = "template envconsul"
CHILD = "signals applications"
OUTPUT = f"files command {CHILD}"


@dataclass(frozen=True)
class Exemption:
    trigger: Callable
    tools: list
    versions: list
    fields: list
    lasts: bool = False
    """Whether it also covers the later steps, because the states have diverged."""
    ends: bool = False
    """Whether the history ends here, because no reference can judge the rest."""
    requires: Callable | None = None
    """What the subject must show instead, if no reference is left to judge it."""

    @property
    def name(self):
        return self.trigger.__name__

    def covers(self, field):
        """Match by prefix, so that ``command`` covers the command of each file."""
        return field.removeprefix("earlier ").startswith(tuple(self.fields))


def exempt(tools, versions, fields, **options):
    def register(trigger):
        lists = (text.split() for text in (tools, versions, fields))
        EXEMPTIONS.append(Exemption(trigger, *lists, **options))
        return trigger

    return register


def _starts(history):
    return history.last in ("start", "once")


def _can_signal(history):
    return any(step[0].startswith("start") for step in history.steps[:-1])


def _is_stopped_by(history, name):
    runs = [step for step in history.steps if step[0] in ("start", "stop")]
    return runs[-1:] == [["stop", name]]


def has_exited(history, seen):
    return seen["status"] != "running"


def has_failed(history, seen):
    return seen["status"] == "exit 14"


def has_drained(history, seen):
    """Return whether the application has finished, unless it has lost its log pipe."""
    return "drained" in seen.get("signals", ()) or history.setup["script"] == "pipeline"


def is_killed_after_one_signal(history, seen):
    return history.last != "stop" or seen.get("signals") == ["SIGTERM"]


def drains_after_one_signal(history, seen):
    is_forwarded = _is_stopped_by(history, "SIGTERM")
    name = "SIGTERM" if is_forwarded else history.setup["kill_signal"]
    restarts = ["started"] * (history.last != "stop")
    is_running = seen["status"] == "running"
    return (seen.get("signals"), is_running, len(seen.get("applications", ()))) == (
        [name, "drained", *restarts],
        bool(restarts),
        len(restarts),
    )


def has_written_no_settings(history, seen):
    return "settings:" not in str(seen.get("files"))


# -- Differences from the original programs


@exempt("template", "original", "status")
def stopped_by_the_kill_signal(history):
    """consul-template exits with status 12, which needs ``exit_code_compat`` here."""
    return _is_stopped_by(history, "SIGINT")


@exempt(SUPERVISORS, "original", "status")
def stopped_by_sigterm(history):
    """The originals ignore it without a child, and their status varies with one."""
    return _is_stopped_by(history, "SIGTERM")


@exempt(SUPERVISORS, "original", "signals")
def sigterm_with_a_drain_beyond_the_timeout(history):
    """The originals also apply the kill timeout to a signal that they forward."""
    return (
        _is_stopped_by(history, "SIGTERM") and history.setup.get("drain") == "too-slow"
    )


@exempt("template", "original", "signals")
def reload_with_a_child(history):
    """consul-template restarts the child, even if nothing has changed."""
    return history.last == "reload" and "script" in history.setup


# -- Start scripts


@exempt(SUPERVISORS, "0.3", f"status {CHILD}")
def script_does_not_forward(history):
    """Only the script gets the signal, so the application is killed or left running."""
    return history.setup.get("script") in SCRIPTS_WITHOUT_FORWARDING and _can_signal(
        history
    )


@exempt("template", "0.3 original", "files command")
def script_does_not_forward_a_reload(history):
    """The reload signal ends the script, and the tool exits with it."""
    return script_does_not_forward(history) and history.setup["on_change"] == "reload"


@exempt(SUPERVISORS, "0.3-exec", "status", requires=has_exited)
def script_gives_the_exit_status(history):
    """With ``exec``, the tool reports the status of the application instead."""
    ends = _is_stopped_by(history, "SIGTERM") or _is_stopped_by(history, "SIGINT")
    return script_does_not_forward(history) and (
        ends or history.last == "finish_application"
    )


@exempt(SUPERVISORS, "0.3-exec", "signals", requires=is_killed_after_one_signal)
def application_outlives_its_script_and_the_timeout(history):
    """A child has unlimited time after a forwarded SIGTERM, unlike its leftovers."""
    return script_does_not_forward(history) and sigterm_with_a_drain_beyond_the_timeout(
        history
    )


@exempt(SUPERVISORS, "0.4", "signals")
def forwarded_drain_exceeds_half_the_timeout(history):
    """The application gets a second stop signal."""
    return (
        history.setup.get("script") == "forwarding"
        and history.setup["drain"] != "quick"
        and _can_signal(history)
    )


@exempt(SUPERVISORS, "original", "signals")
def forwarded_drain_exceeds_the_timeout(history):
    """The originals kill only the script, so the old application keeps running."""
    return (
        forwarded_drain_exceeds_half_the_timeout(history)
        and history.setup["drain"] == "too-slow"
    )


@exempt(SUPERVISORS, "0.3 0.5", "signals")
def forwarded_drain_reaches_the_kill_timeout(history):
    """The application is killed without a stop signal from the tool itself."""
    return forwarded_drain_exceeds_the_timeout(history) and not _is_stopped_by(
        history, "SIGTERM"
    )


@exempt(SUPERVISORS, "0.3 0.5", f"status {CHILD}", requires=drains_after_one_signal)
def trap_waits_for_the_application(history):
    """The application gets only SIGKILL, or no signal after a forwarded SIGTERM."""
    return history.setup.get("script") == "trap" and _can_signal(history)


@exempt(SUPERVISORS, "0.3 0.4 0.5", "signals", requires=drains_after_one_signal)
def launcher_drops_sigint(history):
    """The application gets only SIGKILL."""
    return (
        history.setup.get("script") in LAUNCHERS
        and history.setup["kill_signal"] == "SIGINT"
        and _can_signal(history)
        and not _is_stopped_by(history, "SIGTERM")
    )


@exempt(SUPERVISORS, "0.3", CHILD)
def launcher_starts_a_shell(history):
    """Only the shell gets SIGTERM, so the application is killed or left running."""
    return history.setup.get("script") in ("npm", "make-shell") and _can_signal(history)


@exempt(SUPERVISORS, "original", f"status {CHILD}")
def list_hides_the_application(history):
    """Only the launcher or script gets a signal, so the application keeps running."""
    setup = history.setup
    hides = setup.get("script") in (*SCRIPTS_WITHOUT_FORWARDING, *LAUNCHERS, "trap")
    return hides and setup.get("form") != "arguments" and _can_signal(history)


@exempt(SUPERVISORS, "original", "signals")
def group_signal_is_also_forwarded(history):
    """The application of a command with arguments gets two stop signals."""
    setup = history.setup
    forwards = setup.get("script") == "forwarding" or (
        setup.get("script") == "make" and not launcher_drops_sigint(history)
    )
    return forwards and setup.get("form") == "arguments" and _can_signal(history)


@exempt(SUPERVISORS, "original", "signals")
def sigterm_ends_the_commands_shell(history):
    """The next application starts while the old one is still draining."""
    return (
        history.setup.get("form") == "arguments"
        and history.setup["kill_signal"] == "SIGTERM"
        and history.last == "restart_with"
    )


@exempt(SUPERVISORS, "0.4 original", "signals status")
def application_logs_to_a_pipe(history):
    """The reader also gets the stop signal, so the application cannot finish."""
    return history.setup.get("script") == "pipeline" and _can_signal(history)


@exempt("template", "0.4", f"status {OUTPUT}")
def comment_names_the_reload_signal(history):
    """The script is assumed to trap the signal, which ends it and the tool."""
    return (
        script_does_not_forward_a_reload(history)
        and history.setup["script"] == "exit-trap"
    )


# -- Templates and restricted tokens


@exempt("template", "0.4", "command")
def command_lists_the_directory(history):
    """The command sees a marker file next to the output."""
    return history.setup["command"] == "lists-directory"


@exempt("template", "0.4", "command")
def command_reloads_the_tool(history):
    """Each reload interrupts and repeats the command."""
    return history.setup["command"] == "reloads-tool"


@exempt("template", "0.4", f"status {OUTPUT}", lasts=True)
def route_to_an_unreadable_service(history):
    """The whole file waits."""
    is_routed = history.steps[-1][-1] == "%NS-billing"
    return is_routed and not only_service_becomes_unreadable(history)


@exempt(
    "template",
    "0.3 0.5 0.13 original",
    f"status {OUTPUT}",
    ends=True,
    requires=has_failed,
)
def single_run_with_an_unreadable_service(history):
    """The service counts as empty, and the run exits with status 0."""
    routes = [step[2] for step in history.steps if step[1:2] == ["lb/routes/pay"]]
    return history.last == "once" and routes[-1:] == ["%NS-billing"]


@exempt("template", "0.3 0.3-exec original", OUTPUT, ends=True)
def only_service_becomes_unreadable(history):
    """The service counts as empty. The checkout waits, as for a wrong token."""
    setup = history.setup
    has_prefix = setup["settings"] in ("ls", "tree") and not setup["split"]
    is_only = setup["backends"] == "from-key" and not has_prefix
    return is_only and history.steps[-1][-1] == "%NS-billing"


@exempt("template watch", "0.4", f"status calls data handler {OUTPUT}", lasts=True)
def start_without_a_readable_service(history):
    """The empty list counts as denied, so the tool waits."""
    lists = history.setup.get("backends") == "catalog" or history.setup.get("type") in (
        "services",
        "critical",
    )
    return lists and _starts(history) and history.instances == {("billing", 1)}


@exempt("template", "0.4", f"status {OUTPUT}", lasts=True)
def start_without_a_readable_key(history):
    """The empty list counts as denied, so the whole file waits, or the run fails."""
    lists = history.setup["settings"] in ("ls", "tree")
    affects_others = not history.setup["split"] or history.last == "once"
    return lists and affects_others and _starts_with_only_hidden_keys(history)


@exempt(
    f"{SUPERVISORS} watch",
    "0.3 0.3-exec original",
    f"status calls data handler job {OUTPUT}",
    ends=True,
    requires=has_written_no_settings,
)
def start_with_a_denied_prefix(history):
    """The prefix counts as empty. The checkout waits, as for a wrong token."""
    setup = history.setup
    is_whole_file = setup.get("settings") in ("ls", "tree") and (
        setup["split"]
        or (setup["backends"] == "catalog" and history.instances <= {("billing", 1)})
    )
    needs_prefix = (
        is_whole_file or "overrides" in setup or setup.get("type") == "keyprefix"
    )
    return needs_prefix and _starts_with_only_hidden_keys(history)


def _starts_with_only_hidden_keys(history):
    below = history.keys & {*KEYS, "app/secret"}
    return (
        history.setup["token"] == "named-keys"
        and _starts(history)
        and below == {"app/secret"}
    )


# -- Replication


@exempt("replicate", "0.3 0.4 0.5 0.13", "status", requires=has_failed)
def run_with_a_hidden_key(history):
    """The run exits with status 0, although it has not copied that key."""
    return history.setup["token"] == "all-but-one" and ["once"] in history.steps


@exempt("replicate", "0.4", "copies", lasts=True)
def key_was_locked_and_released(history):
    """The key counts as a lock, so its copy stays stale."""
    return history.last == "edit_under_lock"


@exempt("replicate", "0.4", "copies", lasts=True)
def reimport_while_running(history):
    """The deletes of the dropped keys stay blocked."""
    return history.last == "reimport" and history.setup["schedule"] == "daemon"


@exempt("replicate", "0.4", "copies status", lasts=True)
def tombstone_expires_between_runs(history):
    """The lower index counts as a restore, so the deletes are blocked."""
    return history.last == "delete" and history.setup["schedule"] == "hourly"


# -- Watches, locks and remote execution


@exempt("watch", "0.4", "events", lasts=True)
def event_during_a_restart_with_a_state_file(history):
    """The event is lost."""
    return history.last == "restart_agent" and history.setup["state_file"]


@exempt("watch", "0.3", "events", lasts=True)
def agent_restarts_under_a_plain_event_watch(history):
    """The agent replays the events from before its start."""
    return history.last == "restart_agent" and not history.setup["state_file"]


@exempt("lock", "0.3 0.4", CHILD, lasts=True)
def job_starts_a_daemon(history):
    """The daemon is killed when the job has succeeded."""
    return (
        history.last in ("once", "queue_job")
        and history.setup["job"] == "starts-daemon"
    )


@exempt("lock", "0.3 0.4", f"status job keys {CHILD}", lasts=True)
def timeout_is_shorter_than_a_request(history):
    """The timeout cancels the first attempt, even if the lock is free."""
    return history.last == "once" and history.setup["timeout"].endswith(("1ns", "1ms"))


@exempt("lock", "0.3 original", f"status {CHILD}", requires=has_drained)
def holder_is_stopped_behind_a_shell(history):
    """Consul signals only the shell, and 0.3 does not wait for the application."""
    setup = history.setup
    has_shell = (
        setup["shell"] == "true" or setup.get("script") in SCRIPTS_WITHOUT_FORWARDING
    )
    return (
        has_shell and history.last == "end_holder" and history.steps[-1][1] != "finish"
    )


@exempt("lock", "original", "signals")
def holder_forwards_an_interrupt(history):
    """Consul signals only the script. Every release of ours signals the group too."""
    is_interrupted = history.steps[-1] == ["end_holder", "SIGINT"]
    return is_interrupted and history.setup["script"] == "forwarding"


@exempt("exec", "0.3 0.4", "job")
def agent_stops_during_a_job(history):
    """The agent kills the command."""
    return history.last == "stop_agent_during_job"
