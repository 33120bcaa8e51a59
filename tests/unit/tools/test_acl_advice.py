"""Warnings about results that ACLs hide, and advice after errors."""

from pyconsul_client.advice import (
    ANONYMOUS,
    FILTERED,
    WARNINGS_MAX,
    OmissionWarnings,
    advice_for,
    explained,
    is_single_key,
    omission,
)
from pyconsul_client.errors import ApiError, TransportError

DENY = {"x-consul-default-acl-policy": "deny"}


def test_only_an_empty_list_without_a_token_is_suspicious():
    assert omission(DENY, b"[]\n", has_token=False, is_key=False) == ANONYMOUS
    assert not omission(DENY, b"[]", has_token=True, is_key=False)
    assert not omission(DENY, b'["a"]', has_token=False, is_key=False)
    assert not omission(DENY, b"", has_token=False, is_key=True)
    assert not omission({}, b"[]", has_token=False, is_key=False)
    assert is_single_key("/v1/kv/a", [("dc", "dc2")])
    assert not is_single_key("/v1/kv/a", [("recurse", "")])


def test_warnings_are_bounded_and_never_repeated():
    for kind, count in ((FILTERED, WARNINGS_MAX), (ANONYMOUS, 1), ("", 0)):
        logged = []
        warnings = OmissionWarnings(logged.append)
        for number in range(100):
            warnings.note(kind, f"/v1/health/service/web-{number // 2}")
        assert len(logged) == len(set(logged)) == count


def test_a_key_name_is_only_text():
    denied = ApiError(403, "Permission denied")
    assert 'key:read on "{token}/{0}"' in explained(denied, "/v1/kv/{token}/{0}")
    refused = TransportError('Get "http://a/v1/kv/verify": dial tcp a:80: refused')
    assert advice_for(refused).startswith("check -consul-addr")


def test_a_server_error_blames_no_setting():
    error = ApiError(500, "No cluster leader")
    assert explained(error, "/v1/kv/a") == str(error)
