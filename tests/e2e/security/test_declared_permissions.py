"""Every RPC and gRPC method, HTTP route and UI page enforces its declared permission.

The tokens come from the declarations. For each declared permission, a token with every
other permission must be denied, or must not see the result. The same request must then
succeed with a token that has only the declared permissions.

To add a method, route or page, declare its permission and add a ``Case`` for it.
"""

import html
import json
from collections import defaultdict
from contextlib import closing

import public_grpc
import pytest
from permission_agent import ROOT, Variables, seeded_agent
from permission_cases_grpc import GRPC_CASES
from permission_cases_rpc import RPC_CASES
from permission_cases_ui import UI_CASES
from permission_interfaces import Http, Rpc, route_permissions, split

from pyconsul.acl.permissions import parse_accesses
from pyconsul.agent.dataplane.methods import METHODS as GRPC_METHODS
from pyconsul.calls.methods import READ_METHODS
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.testing import run_agent
from pyconsul.ui.rendering import Library
from pyconsul_client import ApiError


class Grpc:
    cases = GRPC_CASES
    checked_separately = (public_grpc.LOGOUT,)  # An unknown token is not an error.

    def __init__(self, seeded):
        self.seeded = seeded
        self.table = {name: method.permission for name, method in GRPC_METHODS.items()}

    def entry(self, request):
        return request

    def send(self, method, body, token):
        return self.seeded.grpc(method, body or {}, token)


class Ui:
    cases = UI_CASES
    checked_separately = ()
    library = Library()

    def __init__(self, seeded):
        self.seeded = seeded
        pages = self.library.pages
        self.table = {f"GET {page.path}": page.acl for page in pages}
        self.table |= {
            f"POST {page.path}": page.write_acl for page in pages if page.act
        }

    def entry(self, request):
        method, path = split(request, "/ui/")
        page, _ = self.library.find(path.removeprefix("/ui/").partition("?")[0])
        return f"{method} {page.path}"

    def send(self, request, body, token):
        method, path = split(request, "/ui/dc1/")
        if method == "POST":
            return self.seeded.submit(path, body, token)
        return self.seeded.http(method, path, None, token)


INTERFACES = (Rpc, Grpc, Http, Ui)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with seeded_agent(tmp_path_factory.mktemp("agent")) as seeded:
        yield seeded


@pytest.mark.parametrize("interface_type", INTERFACES)
def test_every_entry_declares_a_permission_and_has_a_case(interface_type, shared):
    interface = interface_type(shared)
    undeclared = [entry for entry, found in interface.table.items() if found is None]
    assert undeclared == []
    checked = defaultdict(set)
    for case in interface.cases:
        checked[interface.entry(case.request)].update(parse_accesses(case.needs))
    assert interface.table.keys() - checked.keys() == {*interface.checked_separately}
    for entry, accesses in checked.items():
        declared = interface.table[entry]
        assert accesses == {*declared.conditional, *declared.additional}, entry


def test_routes_of_other_configurations_declare_a_permission(tmp_path):
    options = HttpOptions(acl_enabled=False)
    routes = build_routes(options, ui_path="/ui/", ui_folder=str(tmp_path))
    assert [key for key, found in route_permissions(routes).items() if not found] == []


@pytest.mark.parametrize(
    ("interface_type", "case"),
    [
        pytest.param(interface, case, id=f"{interface.__name__} {case}")
        for interface in INTERFACES
        for case in interface.cases
    ],
)
def test_the_declared_permission_is_enforced(interface_type, case, shared, request):
    if case.disruptive:
        with seeded_agent(request.getfixturevalue("tmp_path")) as own:
            check(interface_type(own), case)
    else:
        check(interface_type(shared), case)


def check(interface, case):
    seeded = interface.seeded
    permission = interface.table[interface.entry(case.request)]
    needs = parse_accesses(case.needs)
    accesses = dict.fromkeys((*permission.required, *permission.filters, *needs))
    assert case.shows or not permission.filters, "a filter is checked with `shows`"
    assert bool(case.forged) == bool(permission.credential)

    with closing(Variables(seeded)) as variables:
        shows = variables.expand(case.shows)

        def send(token):
            request, body, token = variables.expand(
                [case.request, case.body, case.token or token]
            )
            return interface.send(request, body, token)

        def assert_denied(token, missing):
            outcome = send(token)
            message = f"without {', '.join(map(str, missing))}: {outcome.text[-2000:]}"
            if shows and not set(missing) & set(permission.required):
                assert shows not in outcome.text, message
            else:
                assert outcome.denied, message

        # A form reads its record first, and reports a hidden record as missing.
        is_form = isinstance(interface, Ui) and case.request.startswith("POST")
        if accesses and not is_form:
            assert_denied("", list(accesses))
        for access in accesses:
            missing = [access, *parse_accesses(case.alternative)]
            assert_denied(seeded.token_without(missing), missing)
        if case.forged:
            name, forgery = case.forged
            with variables.replaced(name, variables.expand(forgery)):
                outcome = send("")
            assert not outcome.succeeded or (shows and shows not in outcome.text)

        outcome = send(seeded.token_with(accesses) if accesses else "")
        assert not outcome.denied, outcome.text[-2000:]
        if case.error:
            assert case.error.lower() in outcome.text.lower()
        else:
            assert outcome.succeeded, outcome.text[-2000:]
            assert shows in outcome.text


@pytest.mark.parametrize(("writable", "lacks"), [("web", "read"), ("db", "write")])
def test_the_ui_names_the_permission_that_a_routing_entry_lacks(
    shared, writable, lacks
):
    rules = f'service "{writable}" {{ policy = "write" }}'
    token = shared.agent.create_token(
        f'service_prefix "we" {{ policy = "read" }}\n{rules}'
    )
    entry = {"Kind": "service-resolver", "Name": "web", "Redirect": {"Service": "db"}}
    path = "/ui/dc1/config/service-resolver/web"
    outcome = shared.submit(path, {"text": json.dumps(entry)}, token)
    name = "db" if lacks == "read" else "web"
    assert f"'service:{lacks}' on \"{name}\"" in html.unescape(outcome.text)
    assert '"Redirect"' in html.unescape(outcome.text)  # The form keeps the text.
    stored = shared.put("config/service-resolver", method="GET")
    assert "web" not in [one["Name"] for one in stored]


def test_reads_do_not_append_to_the_raft_log(shared):
    rpc = Rpc(shared)
    for case in RPC_CASES:
        if case.request not in READ_METHODS:
            continue
        body = Variables(shared).expand(case.body)
        # The agent also writes in the background, but not during every attempt.
        for _ in range(20):
            before = shared.last_log_index()
            rpc.send(case.request, body, ROOT)
            if shared.last_log_index() == before:
                break
        else:
            pytest.fail(f"{case.request} is declared as a read but writes")


def test_a_read_transaction_cannot_write(shared):
    ops = [{"KV": {"Verb": "set", "DirEnt": {"Key": "written-by-a-read"}}}]
    assert not shared.rpc("Txn.Read", {"Ops": ops}, ROOT).succeeded
    assert "written" not in shared.rpc("KVS.ListKeys", {}, ROOT).text


@pytest.mark.parametrize("method", ["HistoryCopy", "HistoryCopyConfirm"])
def test_no_token_can_copy_the_whole_history(shared, method):
    [server] = shared.put("operator/raft/configuration", method="GET")["Servers"]
    for server_id in ("", "unknown", server["ID"]):
        for nonce in ("", "guess"):
            body = {"ServerID": server_id, "Nonce": nonce}
            assert shared.rpc(f"Internal.{method}", body, ROOT).denied


def test_only_the_first_bootstrap_is_allowed(shared):
    assert shared.rpc("ACL.BootstrapTokens", {}, ROOT).denied
    assert shared.http("PUT", "/v1/acl/bootstrap", None, ROOT).denied
    with run_agent(settings={"acl": {"enabled": True}}) as agent:
        assert agent.request("PUT", "/v1/acl/bootstrap")["SecretID"]
        with pytest.raises(ApiError, match="bootstrap no longer allowed"):
            agent.request("PUT", "/v1/acl/bootstrap")
