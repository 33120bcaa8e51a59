"""A JWT requirement never allows more where it cannot be checked."""

import json

import pytest
from captured_consul import snapshot_state
from endpoints_fakes import Cluster, run
from newer_snapshots import entry, state_of
from restored_stores import restored

from pyconsul.endpoints.connect.config_entry import normalise
from pyconsul.endpoints.context import ConnectOptions
from pyconsul.http.routes.config_entries import decode_entry, entry_json
from pyconsul.mesh.intentions import exceptions
from pyconsul.state.snapshot_report import report_state
from pyconsul.types.errors import ConsulError
from pyconsul.types.intentions import (
    Intention,
    IntentionHTTPPermission,
    IntentionJWTProvider,
    IntentionJWTRequirement,
    IntentionMatchEntry,
    IntentionPermission,
    IntentionQueryMatch,
    IntentionQueryRequest,
    IntentionRequest,
)
from pyconsul.ui.editors.http_permissions import fits_in_form

JWT = IntentionJWTRequirement(providers=[IntentionJWTProvider(name="corp")])
STORED = {"Providers": [{"Name": "corp"}]}
WEB = [{"Name": "web", "Action": "allow"}]
ADMIN = IntentionPermission(
    action="allow", http=IntentionHTTPPermission(path_prefix="/admin"), jwt=JWT
)


def test_the_requirement_of_a_consul_snapshot_has_an_effect():
    state = snapshot_state("extras.snap")
    (intention,) = restored(state).intentions(["shop"]).value
    assert intention.jwt_providers() == ["idp"]
    assert intention.permissions[0].action == "allow"
    assert "jwt" not in str(report_state([state]).without_effect).lower()


def test_an_unknown_part_of_a_restored_requirement_denies():
    future = STORED | {"Future": True}
    state = state_of(entry("service-intentions", "db", Sources=WEB, JWT=future))
    assert restored(state).intentions(["db"]).value[0].action == "deny"


@pytest.mark.parametrize("default_allows", [False, True])
def test_a_tcp_proxy_denies_the_source_and_an_http_proxy_checks_it(default_allows):
    intentions = [Intention(source_name="web", action="allow", jwt=JWT)]
    for_tcp = exceptions(intentions, default_allows=default_allows, http=False)
    assert [item.token for item in for_tcp] == [None] * default_allows
    (for_http,) = exceptions(intentions, default_allows=default_allows, http=True)
    assert for_http.token.is_met is not default_allows


@pytest.mark.parametrize(("partition", "action"), [("", "deny"), ("default", "allow")])
def test_an_old_agent_gets_a_denial(partition, action):
    async def main():
        cluster = Cluster()
        record = entry("service-intentions", "db", Sources=WEB, JWT=STORED)
        cluster.state.restore([state_of(record)])
        wanted = [IntentionMatchEntry(name="db", partition=partition)]
        match = IntentionQueryMatch(type="destination", entries=wanted)
        reply = await cluster.ask("Intention.Match", IntentionQueryRequest(match=match))
        assert reply.value[0][0].action == action

    run(main)


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"permissions": [ADMIN]}, "Referenced JWT Provider does not exist"),
        ({"action": "allow", "jwt": JWT}, "set it in the service-intentions"),
    ],
)
def test_the_intention_api_does_not_drop_a_requirement(fields, error):
    async def main():
        cluster = Cluster(connect=ConnectOptions(enabled=True))
        cluster.server.intentions.check_entries = lambda: None
        cluster.server.intentions.uses_legacy_format = lambda: False
        intention = Intention(source_name="web", destination_name="db", **fields)
        request = IntentionRequest(op="upsert", intention=intention)
        with pytest.raises(ConsulError, match=error):
            await cluster.ask("Intention.Apply", request)

    run(main)


def test_the_ui_form_does_not_drop_a_requirement():
    assert not fits_in_form([ADMIN])


def provider(**remote):
    key_set = {"Remote": {"URI": "https://id.example/keys", **remote}}
    body = {"Kind": "jwt-provider", "Name": "p", "JSONWebKeySet": key_set}
    return normalise(decode_entry(json.dumps(body).encode()))


@pytest.mark.parametrize(
    ("remote", "error"),
    [
        ({"URI": "id.example/keys"}, "https or http URL"),
        ({"URI": "https://id.example:x/"}, "URI is invalid"),
        ({"CacheDuration": "-1s"}, "CacheDuration must be from"),
        ({"RetryPolicy": {"RetryPolicyBackOff": {"MaxInterval": "1ms"}}}, "less than"),
        ({"JWKSCluster": {"DiscoveryType": "EDS"}}, "DiscoveryType must be"),
        ({"JWKSCluster": {"TLSCertificates": {"TrustedCA": {}}}}, "exactly one of"),
    ],
)
def test_a_provider_that_envoy_would_reject_is_invalid(remote, error):
    with pytest.raises(ConsulError, match=error):
        provider(**remote)


def test_inline_bytes_are_returned_as_they_were_written():
    cluster = {"TLSCertificates": {"TrustedCA": {"InlineBytes": "LS0tLS0="}}}
    shown = json.loads(entry_json(provider(JWKSCluster=cluster)))
    assert shown["JSONWebKeySet"]["Remote"]["JWKSCluster"] == cluster
