"""``pyconsul override``: drain instances, or change their tags or weights."""

from __future__ import annotations

import time
from datetime import datetime

import msgspec

from pyconsul.cli.agent_client import AgentClient, Record
from pyconsul.cli.base import command, query_of, require_arguments, wants_json
from pyconsul.cli.errors import CommandError
from pyconsul.cli.output import line, print_json, table
from pyconsul.cli.override_calls import call, note, note_warnings, reject_empty
from pyconsul.doctor.findings import duration
from pyconsul.types.overrides.texts import actions, outages, selection
from pyconsul_client.commandline import BOOL, NODE, SERVICE, UINT, Flag, Flags
from pyconsul_client.records import InstanceChange, Override, OverrideResult
from pyconsul_support.system.terminal import hint

_DRY_RUN = Flag("dry-run", "Print what would change, and write nothing.", BOOL)
_NO_NAME = "Missing the NAME of the rule"
_OUTAGE = 2


@command(
    "Usage: pyconsul override set [options] NAME\n\n"
    "  Creates or replaces a rule, and prints what changed. The rule applies to the\n"
    "  present and future instances that match all of its selectors.\n\n"
    "      $ pyconsul override set -service=web -tag=green -add-tag=live web-live",
    Flag("service", "Select the instances of this service.", SERVICE),
    Flag("node", "Select the instances on this node.", NODE),
    Flag("service-id", "Select one instance. Requires -service and -node."),
    Flag("tag", "Select the instances that registered this tag.", multiple=True),
    Flag("drain", "Put the instances in maintenance mode.", BOOL),
    Flag("add-tag", "Add this tag.", multiple=True),
    Flag("remove-tag", "Remove this tag.", multiple=True),
    Flag("weight", "Set the weight, from 1 to 65535.", UINT),
    Flag("reason", "Reason for the rule, shown to operators."),
    Flag(
        "no-outage",
        "Change nothing and exit with status 2 if the rule would leave a service or "
        "tag without a passing instance.",
        BOOL,
    ),
    _DRY_RUN,
    server=True,
    listing=True,
)
def _set(flags: Flags) -> int:
    reject_empty(flags, "service", "node", "service-id")
    tags = flags.many("tag")
    if len(tags) > 1 or not all(tags):
        raise CommandError(
            "A rule can select by only one -tag, which must not be empty"
        )
    if "weight" in flags.given and not flags.number("weight"):
        raise CommandError("-weight must be at least 1; use -drain to stop all traffic")
    rule: Record = {
        "Service": flags.text("service"),
        "Node": flags.text("node"),
        "ServiceID": flags.text("service-id"),
        "Tag": "".join(tags),
        "Drain": flags.switch("drain"),
        "AddTags": flags.many("add-tag"),
        "RemoveTags": flags.many("remove-tag"),
        "Weight": flags.number("weight"),
        "Reason": flags.text("reason"),
    }
    if flags.switch("no-outage") and (problems := _outages(flags, rule)):
        for text in problems:
            note(f"With this rule: {text}")
        note("Nothing was changed. To accept the outage, omit -no-outage.")
        return _OUTAGE
    return _write(flags, rule)


def _outages(flags: Flags, rule: Record) -> list[str]:
    # Unlike a new request field, a dry run cannot be ignored by an older server.
    [name] = require_arguments(flags, 1, _NO_NAME)
    fields = call(AgentClient(flags), "PUT", name, {"dry-run": ""}, rule).record()
    return outages(msgspec.convert(fields, OverrideResult))


@command(
    "Usage: pyconsul override delete [options] NAME\n\n"
    "  Deletes a rule, and prints what changed. Fails if the rule does not exist.",
    _DRY_RUN,
    server=True,
    listing=True,
)
def _delete(flags: Flags) -> int:
    return _write(flags, None)


def _write(flags: Flags, rule: Record | None) -> int:
    [name] = require_arguments(flags, 1, _NO_NAME)
    as_json, is_dry_run = wants_json(flags), flags.switch("dry-run")
    method, query = "PUT" if rule else "DELETE", {"dry-run": ""} if is_dry_run else {}
    fields = call(AgentClient(flags), method, name, query, rule).record() or {}
    result = msgspec.convert(fields, OverrideResult)
    if result.override is None:
        raise CommandError(
            f"No override is named \"{name}\"; see 'pyconsul override list'"
        )
    if as_json:
        print_json(fields)
    else:
        verbs = ("Set", "Would set") if rule else ("Deleted", "Would delete")
        count = f"{result.changed} instance{'' if result.changed == 1 else 's'}"
        line(f'{verbs[is_dry_run]} override "{name}", which changes {count}')
        if result.changes:
            table([("Service", "ID", "Node", "Change"), *map(_row, result.changes)])
        if unlisted := result.changed - len(result.changes):
            line(f"Not listed: {unlisted}")
    if rule and not result.override.matches:
        note("Warning: The rule matches no registered instance.")
        hint("The counts omit the instances that the token cannot read.")
    note_warnings(fields)
    return 0


def _row(change: InstanceChange) -> tuple[str, ...]:
    before, after = change.before, change.after
    parts = [f"tag {tag} removed" for tag in before.tags if tag not in after.tags]
    parts += (f"tag {tag} added" for tag in after.tags if tag not in before.tags)
    if before.weight != after.weight:
        parts.append(f"weight {before.weight} -> {after.weight}")
    if before.drained != after.drained:
        parts.append("drained" if after.drained else "no longer drained")
    text = ", ".join(parts) or "tags reordered"
    return change.service_name, change.service_id, change.node, text


@command(
    "Usage: pyconsul override list [options]\n\n"
    "  Prints each rule with its number of matches, its age and its reason.",
    Flag("service", "Print only the rules that concern this service.", SERVICE),
    Flag("node", "Print only the rules that concern this node.", NODE),
    server=True,
    listing=True,
)
def _list(flags: Flags) -> int:
    require_arguments(flags, 0)
    as_json = wants_json(flags)
    response = call(AgentClient(flags), "GET", "", query_of(flags, "service", "node"))
    if "x-consul-results-filtered-by-acls" in response.headers:
        note("Warning: ACLs hide some rules; they need service:read and node:read.")
    if as_json:
        return print_json(response.records())
    if rules := msgspec.convert(response.records(), list[Override]):
        head = "Name", "Selects", "Action", "Matches", "Age", "Reason"
        table([head, *map(_rule_row, rules)])
    else:
        note("Found no overrides.")
    return 0


def _rule_row(rule: Override) -> tuple[str, ...]:
    age_s = time.time() - datetime.fromisoformat(rule.modify_time).timestamp()
    age, reason = duration(max(age_s, 0)), " ".join(rule.reason.split())
    return rule.name, selection(rule), actions(rule), str(rule.matches), age, reason
