"""The intended differences between the originals' settings and ours.

Each rule returns the exact meaning that our tool must have, so that it hides no other
change. The rules apply in order, and each gets the result of the one before.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Any

from settings_cases import FILES, Case
from settings_of_originals import DELAYS, TLS_KEYS, delays
from settings_of_tools import AGENT_LIMIT, IGNORED

ABSENT = "(no such setting)"
BOTH = ("template", "envconsul")
Rule = Callable[[Case, str, Any], Any]


@dataclass(frozen=True)
class Difference:
    keys: str
    """A regular expression for the names of the settings."""
    reason: str
    row: str
    """The subject in the tool's table of differences, unless no team can notice it."""
    rule: Rule
    tools: tuple[str, ...] = BOTH


@dataclass(frozen=True)
class Rejection:
    """Input that only the original accepts; ``error`` matches our message."""

    given: str
    error: str
    reason: str
    row: str = "Rejected values"


DIFFERENCES: list[Difference] = []


def differs(keys, row, tools=BOTH):
    def add(rule: Rule) -> Rule:
        DIFFERENCES.append(Difference(keys, rule.__doc__, row, rule, tools))
        return rule

    return add


def _is_given(case: Case, key: str) -> bool:
    return case.last(key) is not None


def _seconds(text: str) -> float:
    return float(re.sub("s$", "", str(text)))


@differs(r"consul\.(address|token)", "Empty address or token")
def empty_value_is_not_given(case, key, theirs):
    """`-consul-addr=$UNSET` must not replace the file's cluster with another."""
    for own in (key, f"{key}_file"):
        if case.in_flags(own) == [""] and any(case.in_files(own)):
            value = case.in_files(own)[-1]
            return value if own == key else FILES[value].strip()
    is_empty = key == "consul.token" and case.last(key) == ""
    return case.env.get("CONSUL_TOKEN", theirs) if is_empty else theirs


@differs(r"consul\.token", "`-consul-token` and a file's `token_file`")
def token_flag_overrides_token_file(case, key, theirs):
    """A flag overrides a file, also if they use different keys."""
    flags = [] if case.in_flags("consul.token_file") else case.in_flags(key)
    return flags[-1] if flags and case.in_files("consul.token_file") else theirs


@differs(r"consul\.auth", "")
def password_needs_user(case, key, theirs):
    """A password without a user name is not sent. No proxy has such an account."""
    return "" if theirs.startswith(":") else theirs


@differs(r"(vault|nomad)\.(address|ssl\..*|k8s_.*)", "Empty Vault setting")
def empty_value_keeps_variable(case, key, theirs):
    """An empty string is unset, so the variable or the default applies."""
    if case.last(key) != "":
        return theirs
    server, _, name = key.upper().replace("SSL.", "").partition(".")
    names = {"CA_CERT": "CACERT", "CA_PATH": "CAPATH", "SERVER_NAME": "TLS_SERVER_NAME"}
    default = {
        "K8S_SERVICE_ACCOUNT_TOKEN_PATH": (
            "/run/secrets/kubernetes.io/serviceaccount/token"
        ),
        "K8S_SERVICE_MOUNT_PATH": "kubernetes",
    }.get(name, theirs)
    return case.env.get(f"{server}_{names.get(name, name)}") or default


@differs(r"vault\.renew_token", "")
def empty_token_file_is_unset(case, key, theirs):
    """A token is renewed beside an empty token file, or an empty `token`."""
    has_token = case.last("vault.token") or case.env.get("VAULT_TOKEN")
    is_default = not _is_given(case, key) and not case.env.get("VAULT_RENEW_TOKEN")
    token_file = case.last("vault.vault_agent_token_file")
    return bool(has_token) and not token_file if is_default else theirs


@differs(r"vault\.client_user_agent", "")
def user_agent_is_sent(case, key, theirs):
    """The setting does what the originals' manual says, and only names the client."""
    return case.last(key, theirs)


@differs(r"vault\.default_lease_duration", "`default_lease_duration` of 0")
def zero_lease_is_the_default(case, key, theirs):
    """The tool would otherwise read each secret without a pause."""
    return theirs or 300


@differs(r"(vault|nomad)\.enabled|.*exec\.command", "`enabled = false`")
def disabled_block_is_obeyed(case, key, theirs):
    """Ignoring it would now run a command that a team has turned off."""
    block = key.rpartition(".")[0]
    if case.in_files(f"{block}.enabled")[-1:] != [False]:
        return theirs
    return False if key.endswith(".enabled") else ""


@differs(r"template\.\d+\.exec\.(?!command).*", "`enabled = false`", ("template",))
def disabled_command_has_no_settings(case, key, theirs):
    """A disabled command has no timeout, signal or environment."""
    return ABSENT if case.last("template.exec.enabled") is False else theirs


@differs(r".*\.retry\.attempts_of_daemon", "Failed requests")
def daemon_retries_indefinitely(case, key, theirs):
    """A running tool must survive an outage."""
    if case.tool == "envconsul" and key.startswith("consul"):
        return inf
    is_given = _is_given(case, key.removesuffix("_of_daemon"))
    return theirs if is_given or not theirs else inf


@differs(r".*\.retry\.delays", "Retry delays")
def zero_delays_have_bounds(case, key, theirs):
    """Without a cap, a delay would grow to days. A backoff of 0 stays a fast retry."""
    block = key.removesuffix(".delays")
    cap = _seconds(case.last(f"{block}.max_backoff", 60)) or 3600
    if not _seconds(case.last(f"{block}.backoff", 1)):
        return delays(0.05, cap)
    assert len(theirs) == DELAYS
    return [min(delay, cap) for delay in theirs]


@differs(r".*\.transport\.dial_keep_alive", "`transport`")
def keepalives_are_more_frequent(case, key, theirs):
    """All of our connections have the same default."""
    return theirs if _is_given(case, key) else 15


@differs(r".*\.transport\.(?!dial_keep_alive).*", "`transport`")
def other_http_client(case, key, theirs):
    """These keys tune Go's HTTP client, and ours has its own pools and limits."""
    server, _, name = key.split(".")
    if name == "max_conns_per_host":
        if server == "consul" and case.tool == "envconsul":
            return IGNORED
        default = {"consul": AGENT_LIMIT, "vault": 10, "nomad": 50}[server]
        return default if theirs == inf else theirs
    if server != "vault" or name.startswith(("max_idle", "tls_")):
        return IGNORED
    if name == "idle_conn_timeout":
        return 0 if theirs == inf else theirs
    return 10 if name == "dial_timeout" and not _is_given(case, key) else theirs


@differs(r"block_query_wait", "", ("template",))
def zero_wait_is_the_default(case, key, theirs):
    """It only sets how often an idle query is repeated, and needs a known timeout."""
    return 60 if case.last(key) == "0s" else theirs


@differs(r"err_on_failed_lookup", "`err_on_failed_lookup` in two files", ("template",))
def later_file_turns_lookup_errors_off(case, key, theirs):
    """The later file wins, as it does for every other switch."""
    return case.last(key, theirs)


@differs(r"exec\.kill_signal", '`exec { kill_signal = "" }`')
def child_always_gets_a_signal(case, key, theirs):
    """The child can end its requests before SIGKILL."""
    return theirs or "SIGINT"


@differs(r"template\.\d+\.exec\.kill_signal", "A command's timeout", ("template",))
def command_gets_its_kill_signal(case, key, theirs):
    """A command that sets a signal can clean up before SIGKILL."""
    return theirs if theirs == ABSENT else case.last(key) or None


@differs(r"exec\.reload_signal", '`exec { reload_signal = "" }`', ("template",))
def empty_reload_signal_restarts(case, key, theirs):
    """Teams would silently lose the restarts that they get today."""
    return "restart" if case.last(key) == "" else theirs


@differs(r"exec\.timeout", "Top-level `exec { timeout }`", ("template",))
def child_has_a_timeout(case, key, theirs):
    """The manual has always offered this limit."""
    return _seconds(case.last(key, 0)) or inf


@differs(r"template\.\d+\.wait", "A template's `wait` of 0", ("template",))
def own_wait_overrides(case, key, theirs):
    """It is how a template opts out of the global wait."""
    given = case.last("template.wait")
    least = given.get("min", 0) if isinstance(given, dict) else given
    return None if given is not None and least in (0, "0s") else theirs


@differs(r"wait", "Restarts", ("envconsul",))
def changes_are_combined(case, key, theirs):
    """A burst of writes would otherwise restart the child several times."""
    return theirs if _is_given(case, key) else (0.25, 2)


@differs(r"template\.\d+\.error_fatal", "Error in a template", ("template",))
def error_keeps_the_last_file(case, key, theirs):
    """A running tool keeps the other templates up to date."""
    keys = "template.error_fatal", "template_error_fatal"
    return theirs if any(_is_given(case, own) for own in keys) else "before output"


@differs(r"template\.\d+\.(user|group)", "", ("template",))
def empty_owner_is_unset(case, key, theirs):
    """An empty `user` leaves the choice to `uid`; a file with both wants that owner."""
    alias = "template.uid" if key.endswith("user") else "template.gid"
    return case.last(alias) if case.last(key) == "" else theirs


def _is_enabled_by_presence(case: Case, block: str) -> bool:
    blocks = case.in_files(block)
    is_present = any(blocks) if case.tool == "envconsul" else bool(blocks)
    is_present |= any(flag.startswith(f"-{block}-") for flag in case.flags)
    return is_present and case.last(f"{block}.enabled") not in (False, "false")


@differs(r"(syslog|deduplicate)\..*", "Block without `enabled`")
def presence_enables(case, key, theirs):
    """The block's presence has always enabled the feature."""
    block, _, name = key.partition(".")
    if case.effective[f"{block}.enabled"] or not _is_enabled_by_presence(case, block):
        return theirs
    return True if name == "enabled" else case.effective[key]


@differs(r"syslog\.name", "Name in syslog")
def own_syslog_name(case, key, theirs):
    """By default, the tool logs under its own name."""
    return theirs if theirs == ABSENT or _is_given(case, key) else ""


@differs(
    r"deduplicate\.(prefix|max_stale|block.*)", "Deduplication data", ("template",)
)
def own_deduplication(case, key, theirs):
    """The data has another format, and the global query settings apply to it."""
    if theirs == ABSENT or (key.endswith("prefix") and _is_given(case, key)):
        return theirs
    return "pyconsul-template/dedup/" if key.endswith("prefix") else IGNORED


@differs(r"prefix\.\d+", "`-no-prefix=false`", ("envconsul",))
def flag_applies_to_all_prefixes(case, key, theirs):
    """The flag is the default of every prefix, also of those in files."""
    path, name = theirs
    is_bare = "-no-prefix=false" in case.flags and name == "k"
    return (path, f"{path}_k") if is_bare else theirs


@differs(rf"vault\.ssl\.(enabled|verify|{'|'.join(TLS_KEYS)})", "")
def disabled_tls_without_https(case, key, theirs):
    """For an http address, only a redirect to an active node could use these keys."""
    is_plain = case.effective["vault.address"].startswith("http://")
    if not is_plain or case.last("vault.ssl.enabled") is not False:
        return theirs
    return False if key.endswith("enabled") else ABSENT


REJECTIONS = [
    Rejection(
        r"lease_renewal_threshold *= *0\b(?!\.)",
        "lease_renewal_threshold: expected a number above 0",
        "The tool would request new credentials without a pause.",
    ),
    Rejection(
        r"-vault-k8s-service-account-token=",
        "-vault-k8s-service-account-token",
        "Other users can read a flag; the key and the variable work.",
    ),
    Rejection(
        r'"-\d+m?s"|=-\d+m?s',
        "must not be negative",
        "A negative duration has no documented meaning.",
    ),
    Rejection(
        r"-exec-env-custom=( |$)",
        "exec.env.custom: '' has no =",
        "An entry without a name is a mistake, such as an unset shell variable.",
    ),
    Rejection(
        r'deduplicate { ttl = "0s"',
        "deduplicate.ttl: 0s is not from 10s to 24h",
        "The block enables deduplication, and Consul rejects a session with this TTL.",
    ),
    Rejection(
        r'secret { path = ""|-secret=( |$)',
        "secret: ",
        "The original skips the secret, and starts the child without it.",
    ),
    Rejection(
        r'service { query = ""|-service-query=( |$)',
        'invalid service ""',
        "The original skips the service, and starts the child without it.",
    ),
    Rejection(
        r"exec { enabled = false }",
        "no command given to run",
        "envconsul obeys the key, and then has nothing to run.",
        "`enabled = false`",
    ),
]
