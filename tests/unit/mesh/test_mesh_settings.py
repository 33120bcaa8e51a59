"""Settings of the built-in authority, in Consul's words."""

from __future__ import annotations

from typing import Any

import pytest

from pyconsul.mesh.settings import (
    HIDDEN,
    Settings,
    SettingsError,
    check_names,
    from_file,
    read_settings,
    redact_secrets,
)
from pyconsul.types.durations import HOUR
from pyconsul.types.errors import BadRequestError


def test_a_new_cluster_keeps_what_files_say_beside_the_defaults() -> None:
    given = {"private_key_bits": 384, "leaf_cert_ttl": "24h", "cluster_id": "c"}
    assert from_file(given) == {
        "IntermediateCertTTL": "8760h",
        "LeafCertTTL": "24h",
        "PrivateKeyBits": 384,
        "RootCertTTL": "87600h",
        "cluster_id": "c",
    }


def test_names_may_be_in_either_form() -> None:
    made = Settings(leaf_ttl=48 * HOUR, key_type="rsa", key_bits=2048)
    written = {"PrivateKeyType": "rsa", "private_key_bits": "2048"}
    assert read_settings({"leaf_cert_ttl": "48h", **written, "other": 1}) == made
    assert read_settings({"LeafCertTTL": "48h", **written}) == made
    assert read_settings(None) == Settings()


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        ("LeafCertTLT", "did you mean LeafCertTTL"),
        ("csr_max_per_secnd", "did you mean csr_max_per_second"),
        ("qqq", "remove it"),
    ],
)
def test_an_unknown_name_is_rejected_unless_stored(name: str, remedy: str) -> None:
    known = {"leaf_cert_ttl": 1, "RotationPeriod": 1, "cluster_id": 1, "Token": 1}
    check_names(known | {name: 1}, {name: 1})
    for stored in ({}, {name: 2}):
        with pytest.raises(BadRequestError, match=f"'{name}'; {remedy}"):
            check_names(known | {name: 1}, stored)


@pytest.mark.parametrize(
    ("config", "problem"),
    [
        ({"LeafCertTTL": "1s"}, "leaf cert TTL must be greater or equal than 1h0m0s"),
        ({"LeafCertTTL": "9000h"}, "leaf cert TTL must be less than 8760h0m0s"),
        (
            {"LeafCertTTL": "72h", "IntermediateCertTTL": "100h"},
            "Intermediate Cert TTL must be greater or equal than 3 * LeafCertTTL "
            "(>=216h0m0s).",
        ),
        ({"PrivateKeyType": "dsa"}, "private key type must be either 'ec' or 'rsa'"),
        (
            {"PrivateKeyBits": 300},
            "EC key length must be one of (224, 256, 384, 521) bits",
        ),
        ({"PrivateKeyType": "rsa"}, "RSA key length must be 2048 or 4096 bits"),
        (
            {"LeafCertTTL": "soon"},
            "error decoding config: 1 error(s) decoding:\n\n"
            "* error decoding 'LeafCertTTL': time: invalid duration \"soon\"",
        ),
        (
            {"CSRMaxPerSecond": "x"},
            "error decoding config: 1 error(s) decoding:\n\n* cannot parse"
            " 'CSRMaxPerSecond' as float: strconv.ParseFloat: parsing \"x\":"
            " invalid syntax",
        ),
        ({"PrivateKey": ["a"]}, "PrivateKey must be a string"),
        (
            {"RootCert": "a"},
            "must provide a private key when providing a root cert",
        ),
    ],
)
def test_a_wrong_value_is_named(config: dict[str, Any], problem: str) -> None:
    with pytest.raises(SettingsError) as raised:
        read_settings(config)
    assert str(raised.value) == problem


def test_the_private_key_is_not_shown() -> None:
    assert redact_secrets({"private_key": "k", "PrivateKey": "", "a": 1}) == {
        "private_key": HIDDEN,
        "PrivateKey": "",
        "a": 1,
    }
