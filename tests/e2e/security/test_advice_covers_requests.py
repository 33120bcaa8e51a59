"""The advice from any one request is enough to make that request again."""

from contextlib import ExitStack, closing

import polling
from permission_agent import ROOT, Variables, seeded_agent, unique_name
from permission_interfaces import Http, Rpc

from pyconsul.acl.permissions import parse_accesses
from pyconsul.acl.rules import Level


def test_advice_covers_every_rpc_method_and_route(tmp_path):
    with seeded_agent(tmp_path) as seeded, ExitStack() as stack:
        sent = [
            send_as_manager(interface, case, stack)
            for interface in (Rpc(seeded), Http(seeded))
            for case in interface.cases
            if declared(interface, case) and is_repeatable(case)
        ]
        wait_for_reports(seeded)
        assert len(sent) > 200
        found = [problem for one in sent for problem in problems(*one)]
        assert not found, "\n".join(found)


def declared(interface, case):
    permission = interface.table[interface.entry(case.request)]
    return {*permission.required, *permission.filters, *parse_accesses(case.needs)}


def is_repeatable(case):
    # Showing token secrets is optional, so advice does not ask for acl:write for it.
    shows_secret = case.shows == "$secret"
    is_internal = case.request.endswith(".AdviceUses")  # Only servers call it.
    return not (
        case.disruptive or case.token or case.forged or shows_secret or is_internal
    )


def new_manager(seeded):
    return seeded.put("acl/token", {"Policies": [{"Name": "global-management"}]})


def send_as_manager(interface, case, stack):
    variables = stack.enter_context(closing(Variables(interface.seeded)))
    token = new_manager(interface.seeded)
    request, body, shows = variables.expand([case.request, case.body, case.shows])
    interface.send(request, body, token["SecretID"])
    return interface, case, token, request, body, shows


def wait_for_reports(seeded):
    """Wait until the agent has reported the uses of its own API."""
    token = new_manager(seeded)
    seeded.http("GET", "/v1/agent/self", None, token["SecretID"])
    path = f"/v1/acl/advice/{token['AccessorID']}"
    polling.until(lambda: seeded.http("GET", path, None, ROOT).succeeded, pause=0.1)


def problems(interface, case, token, request, body, shows):
    seeded, path = interface.seeded, f"acl/advice/{token['AccessorID']}"
    if not seeded.http("GET", f"/v1/{path}", None, ROOT).succeeded:
        yield f"{case}: nothing was recorded"
        return
    advice = seeded.put(path, method="GET")
    policy = seeded.put("acl/policy", {"Name": unique_name(), "Rules": advice["Rules"]})
    narrow = seeded.put("acl/token", {"Policies": [{"ID": policy["ID"]}]})
    writes = {
        one["Resource"]
        for one in advice["Evidence"]
        if one["Access"] == "write" or one["Intentions"] == "write"
    }
    may_write = any(level is Level.WRITE for _, level in declared(interface, case))
    if bool(writes) != may_write:
        yield f"{case}: unexpected write permissions: {advice['Rules']}"
    # A catalog record that no longer exists can be removed only with node:write.
    is_gone = request in ("Catalog.Deregister", "PUT catalog/deregister")
    outcome = interface.send(request, body, narrow["SecretID"])
    if outcome.denied and not is_gone:
        yield f"{case}: {outcome.text[-200:]} with {advice['Rules']}"
    elif (
        shows not in outcome.text and shows in interface.send(request, body, ROOT).text
    ):
        yield f"{case}: the result is filtered with {advice['Rules']}"
