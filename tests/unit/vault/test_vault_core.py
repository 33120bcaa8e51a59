"""The Vault client's timers, paths, settings and messages."""

from __future__ import annotations

import json
import math
from random import Random

import msgspec
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519

from pyconsul_toolkit.vault.core import Policy, Schedule, is_unchanged, kv2_path, plan
from pyconsul_toolkit.vault.records import Auth, Secret, parse_request
from pyconsul_toolkit.vault.responses import scrub
from pyconsul_toolkit.vault_settings import vault_settings

NOW = 1_000_000
NEVER = (math.inf, math.inf)


def secret(data=None, **fields):
    return Secret(data=msgspec.Raw(json.dumps(data).encode()), **fields)


def schedules(response, *, is_write=False):
    request, _ = parse_request("a/b", [] if is_write else None)
    policy = Policy(0.9, 300)
    return [
        plan(request, response, policy, received_at=0, unix_time=NOW, random=Random(n))
        for n in range(50)
    ]


def ssh_certificate(valid_before):
    key = ed25519.Ed25519PrivateKey.generate()
    builder = serialization.SSHCertificateBuilder().public_key(key.public_key())
    builder = builder.type(serialization.SSHCertificateType.USER)
    builder = builder.valid_for_all_principals().valid_after(0)
    return builder.valid_before(valid_before).sign(key).public_bytes().decode()


@pytest.mark.parametrize(
    ("response", "is_write", "window"),
    [
        (secret({"data": {}}), False, (255, 285)),
        (secret({"a": "b"}, lease_duration=32 * 86400), False, (255, 285)),
        (secret({"ttl": "100s"}, lease_duration=100), False, (85, 95)),
        (secret({"certificate": "x", "expiration": 5}), False, (255, 285)),
        (secret({"rotation_period": 60, "ttl": 20}), False, (21, 21.25)),
        (secret({"rotation_schedule": "0 * * * *", "ttl": 0}), False, (1, 1.25)),
        (secret(lease_id="l", lease_duration=1000), False, (850, 950)),
        (secret({"certificate": "x", "expiration": NOW + 1000}), True, (850, 950)),
        (secret({"secret_id": "x", "secret_id_ttl": 1000}), True, (850, 950)),
        (secret({"signed_key": ssh_certificate(NOW + 1000)}), True, (850, 950)),
        (secret(auth=Auth("t", lease_duration=1000)), True, (850, 950)),
        (secret({"secret_id": "x", "secret_id_ttl": 0}), True, NEVER),
        (secret({"ciphertext": "x"}), True, NEVER),
    ],
)
def test_when_a_response_is_replaced(response, is_write, window):
    times = {one.next_at for one in schedules(response, is_write=is_write)}
    assert window[0] <= min(times) <= max(times) <= window[1]
    assert len(times) == (1 if window == NEVER else 50)


@pytest.mark.parametrize("max_ttl", [100, 130, 159, 161, 250, 1000])
def test_a_lease_is_replaced_well_before_its_maximum_ttl(max_ttl):
    lease = secret(lease_id="l", lease_duration=100, renewable=True)
    for seed, schedule in enumerate(schedules(lease)):
        now = 0
        while schedule.renew_at < schedule.replace_at:
            now = schedule.renew_at
            schedule.renewed(min(100, max_ttl - now), now, Random(seed))
        assert 28 <= max_ttl - max(now, schedule.replace_at) <= 45


@pytest.mark.parametrize(
    ("is_rejected", "window"), [(False, (100, 100)), (True, (85, 90))]
)
def test_failed_renewals_are_retried_while_the_lease_is_valid(is_rejected, window):
    schedule = Schedule.renewable(100, 100, 0, Random(0))
    attempts = 0
    while schedule.renew_at < schedule.replace_at:
        schedule.renewal_failed(60, schedule.renew_at, is_rejected=is_rejected)
        attempts += 1
    assert window[0] <= schedule.replace_at <= window[1]
    assert 4 <= attempts <= 25


@pytest.mark.parametrize(
    ("path", "is_list", "sent"),
    [
        ("a/b", False, "data/a/b"),
        ("database/x", False, "data/database/x"),
        ("data/a", False, "data/a"),
        ("metadata/a", False, "metadata/a"),
        ("subkeys/a", False, "subkeys/a"),
        ("", True, "metadata"),
        ("metadata", True, "metadata"),
        ("metadatax", True, "metadata/metadatax"),
    ],
)
def test_kv2_paths(path, is_list, sent):
    request, _ = parse_request(f"team/kv/{path}", is_list=is_list)
    assert kv2_path(request, "team/kv/") == f"team/kv/{sent}"


def test_equal_calls_are_one_request():
    first = parse_request(" /a/b/?refresh=5s", ["x = 1=2", "", "y=hunter2"])
    second = parse_request("a/b", ["y=hunter2", "x=1=2"])
    assert (first[0], first[1], second[1]) == (second[0], 5, None)
    assert "hunter2" not in repr(first)


@pytest.mark.parametrize("path", ["", "/", "a/../b", "a\nb", "a?refresh=1ms"])
def test_invalid_paths_are_rejected(path):
    with pytest.raises(ValueError, match=r"path|refresh"):
        parse_request(path)


def test_arguments_are_removed_from_messages():
    private = {"alt_names": "A.test, b.test", "pw": 'x"y', "n": "a"}
    message = '1 error occurred:\n\t* name a.test and "x\\"y" are bad\n\n'
    assert scrub(message, private.items()) == 'name <alt_names> and "<pw>" are bad'


def test_files_override_variables_and_vault_variables_override_openbao():
    environ = {"VAULT_ADDR": "v", "VAULT_TOKEN": "v", "BAO_TOKEN": "b"}
    environ |= {
        "BAO_NAMESPACE": "b",
        "VAULT_SKIP_VERIFY": "1",
        "VAULT_RENEW_TOKEN": "?",
    }
    block = {"address": "f", "token": "", "ssl": {"ca_cert": "ca.pem"}}
    settings = vault_settings({"vault": block}, environ)
    assert (settings.address, settings.token, settings.namespace) == ("f", "v", "b")
    assert (settings.ssl.verify, settings.renew_token) == (False, None)
    assert settings.exported == {"VAULT_ADDR": "f", "VAULT_CACERT": "ca.pem"}


@pytest.mark.parametrize(
    ("fields", "lease_duration", "is_countdown"),
    [
        ({"rotation_period": 60}, 0, True),
        ({"rotation_schedule": "0 0 * * *"}, 0, True),
        ({"expire_time": "2030-01-01T00:00:00Z"}, 0, True),
        ({"rotation_period": 60}, 3600, False),
        ({}, 0, False),
    ],
)
def test_only_a_countdown_is_not_a_change(fields, lease_duration, is_countdown):
    def read(ttl, password):
        data = fields | {"ttl": ttl, "password": password}
        return secret(data, lease_duration=lease_duration)

    assert is_unchanged(read(60, "a"), read(59, "a")) == is_countdown
    assert not is_unchanged(read(60, "a"), read(59, "b"))
