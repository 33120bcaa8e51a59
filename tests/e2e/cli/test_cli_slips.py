"""No command reports what it has not done, whatever slip its operator makes."""

import pytest
from real_consul import NewConsul, needs_new_consul
from running_agent import RunningAgent
from slip_site import LOCAL_SECRET, SECRET, Site
from slip_table import (
    CHANGING,
    READING,
    SERVING,
    VALID,
    correct_line,
    slips,
)

from pyconsul.cli.main import COMMANDS


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("site"), RunningAgent) as running:
        yield running


@pytest.fixture(scope="module")
def consul_site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("consul"), NewConsul) as running:
        yield running


def test_every_command_is_classified():
    assert sorted([*READING, *SERVING, *CHANGING]) == sorted(COMMANDS)
    made = {line for command in CHANGING for line in slips(command)}
    assert VALID.keys() <= made
    assert all(map(slips, CHANGING))


def problem(line, result):
    if line in VALID:
        is_right = (result.status, result.changed) == (0, VALID[line])
        return "" if is_right else "is not valid as classified"
    if "Traceback" in result.err:
        return "crashes"
    if result.changed:
        return "changes something"
    if result.status and not result.out + result.err:
        return "fails without a message"
    if result.status == 0 and "Warning" not in result.err:
        return "neither fails nor warns"
    is_removal = " delete " in line or " deregister " in line
    if is_removal and result.out and not result.changed:
        return "claims success"
    shown = result.out + result.err
    if SECRET in shown or LOCAL_SECRET in shown:
        return "shows a secret"
    return ""


@pytest.mark.parametrize("command", CHANGING)
def test_a_slip_fails_or_warns_and_changes_nothing(site, command):
    results = {line: site.run(line) for line in slips(command)}
    assert not [
        f"{line}: {text}: {result}"
        for line, result in results.items()
        if (text := problem(line, result))
    ]
    # The slips must not fail only because another argument is wrong.
    if CHANGING[command].succeeds:
        result = site.run(correct_line(command))
        assert result.status == 0, result


def _is_unknown_to_consul(result):
    signs = ("Available commands", "Subcommands:", "flag provided but not defined")
    return any(sign in result.err for sign in signs)


@needs_new_consul
@pytest.mark.parametrize("command", CHANGING)
def test_no_slip_succeeds_unlike_in_consul(site, consul_site, command):
    only_here, other_effects = set(), {}
    for line in slips(command):
        theirs = consul_site.run(line)
        if _is_unknown_to_consul(theirs):
            continue
        ours = site.run(line)
        if ours.status == 0 and theirs.status != 0:
            only_here.add(line)
        elif line in VALID and ours.changed != theirs.changed:
            other_effects[line] = (ours.changed, theirs.changed)
    assert not only_here
    assert not other_effects


def test_a_record_is_deleted_through_a_secondary_that_lacks_it(site):
    """The primary's local token stands for a record that is not replicated yet."""
    result = site.run("acl token delete -accessor-id={local} -http-addr={n2}")
    assert (result.status, result.err, result.changed) == (0, "", ["acl/tokens"])
    assert "deleted successfully" in result.out


def test_a_local_token_of_a_secondary_is_not_reported_as_deleted(site):
    token = site.second.put("/v1/acl/token", {"Local": True})
    by_secret = site.run(f"acl token delete -id={token['SecretID']} -datacenter=dc2")
    assert by_secret.status == 1
    assert token["AccessorID"] in by_secret.err
    for given in (token["AccessorID"], token["SecretID"]):
        in_primary = site.run(f"acl token delete -accessor-id={given}")
        assert (in_primary.status, in_primary.out) == (1, "")
        assert "Cannot find token" in in_primary.err
        assert given not in in_primary.err
