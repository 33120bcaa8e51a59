"""Parsing and validation of the built-in CA provider's ``Config`` map.

The map is stored as given. Keys can be in API form (``LeafCertTTL``) or file form
(``leaf_cert_ttl``). A write cannot add an unknown key, but stored ones are ignored.
Limits and error messages match Consul 1.10.11.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any, cast

import msgspec

from pyconsul.types.durations import HOUR, DurationError, format_duration
from pyconsul.types.durations import parse_duration as parse
from pyconsul.types.errors import BadRequestError
from pyconsul_support.redaction import SecretStr, hide_secrets

BUILT_IN = "consul"
"""The name of the CA provider that stores its keys in the cluster state."""
HIDDEN = "<hidden>"
"""The placeholder for private keys and tokens in API responses."""
LEAF_TTL = 72 * HOUR
LEAF_TTL_MIN = HOUR
YEAR = 365 * 24 * HOUR
CSR_PER_SECOND = 50.0
EC_BITS = (224, 256, 384, 521)
RSA_BITS = (2048, 4096)
_NAMES = (
    "CSRMaxConcurrent",
    "CSRMaxPerSecond",
    "IntermediateCertTTL",
    "LeafCertTTL",
    "PrivateKey",
    "PrivateKeyBits",
    "PrivateKeyType",
    "RootCert",
    "RootCertTTL",
    "RotationPeriod",
    "SkipValidate",
    # Consul's Vault provider finds these settings only in this spelling.
    *("CAFile", "CAPath", "CertFile", "KeyFile", "TLSServerName", "TLSSkipVerify"),
    *("IntermediatePKINamespace", "IntermediatePKIPath"),
    *("RootPKINamespace", "RootPKIPath"),
)
_BY_PLAIN_NAME = {name.lower(): name for name in _NAMES}
_OTHER_NAMES = (
    *("Address", "AuthMethod", "ClusterID", "Namespace", "TestState", "Token"),
    *("DeleteOnExit", "ExistingARN"),  # So that the error names their provider.
)
_KNOWN = _BY_PLAIN_NAME | {name.lower(): name for name in _OTHER_NAMES}
_WORD_ENDS = re.compile("(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")
_SECRETS = ("privatekey", "token")
_PUBLIC_PARAMS = re.compile("role|(.*_)?path")
"""The parameters of a Vault login that are not credentials."""
_DEFAULTS = {
    "IntermediateCertTTL": "8760h",
    "LeafCertTTL": "72h",
    "RootCertTTL": "87600h",
}


class SettingsError(ValueError):
    """A CA setting has an invalid value."""


@hide_secrets
class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """Validated settings of the built-in CA; durations are in nanoseconds."""

    leaf_ttl: int = LEAF_TTL
    intermediate_ttl: int = YEAR
    root_ttl: int = 10 * YEAR
    key_type: str = "ec"
    key_bits: int = 256
    """The size of the CA's own keys, in bits.

    It does not apply to leaf certificates, whose keys the requesters generate.
    """
    private_key: SecretStr = ""
    root_cert: str = ""
    """An operator-supplied root certificate in PEM; if empty, one is generated."""
    csr_per_second: float = CSR_PER_SECOND
    """The rate limit for signing certificates, per second; 0 means unlimited."""


def _plain(name: str) -> str:
    return name.replace("_", "").lower()


def from_file(given: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the agent's ``connect.ca_config`` to the initial stored CA configuration.

    Known keys are renamed to their API form, and default TTLs are added.
    """
    return dict(sorted((_DEFAULTS | with_api_names(given)).items()))


def initial_state(config: Mapping[str, Any]) -> dict[str, str] | None:
    """Return the built-in CA's provider ``State``, which ``test_state`` sets.

    The CA does not use its state. The tests of API clients use it to check that they
    preserve a provider's state.
    """
    given = next((config[name] for name in config if _plain(name) == "teststate"), None)
    try:
        return msgspec.convert(given, dict[str, str])
    except msgspec.ValidationError:
        return None


def with_api_names(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a CA configuration with known keys in their API form."""
    return {_BY_PLAIN_NAME.get(_plain(name), name): config[name] for name in config}


def check_names(config: Mapping[str, Any], stored: Mapping[str, Any]) -> None:
    """Raise ``BadRequestError`` for an unknown key that is new or has a new value."""
    kept = plain_names(stored)
    for name, value in config.items():
        if _plain(name) in _KNOWN or kept.get(_plain(name)) == value:
            continue
        remedy = "remove it"
        for near in get_close_matches(_plain(name), _KNOWN, 1):
            known = _KNOWN[near]
            if name.islower():  # the form used in configuration files
                known = _WORD_ENDS.sub("_", known).lower()
            remedy = f"did you mean {known}?"
        raise BadRequestError(f"unknown CA setting {name!r}; {remedy}")


def plain_names(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a CA configuration with its keys in lower case and without underscores.

    For example, both ``LeafCertTTL`` and ``leaf_cert_ttl`` become ``leafcertttl``.
    """
    return {_plain(name): value for name, value in config.items()}


def block_of(value: object) -> dict[str, Any]:
    """Return a nested block, which can be in a list of one, or else an empty one."""
    items = cast("list[Any]", value if isinstance(value, list) else [value])
    return items[0] if [*map(type, items)] == [dict] else {}


def redact_secrets(config: Mapping[str, Any], parent: str = "") -> dict[str, Any]:
    """Return a provider configuration with private keys and credentials redacted."""

    def shown(name: str, value: Any) -> Any:
        key = _plain(name)
        if key in ("authmethod", "params") and (block := block_of(value)):
            inner = redact_secrets(block, key)
            return [inner] if isinstance(value, list) else inner
        is_secret = key in (*_SECRETS, "authmethod", "params")
        if parent == "params":
            is_secret = not _PUBLIC_PARAMS.fullmatch(name)
        return HIDDEN if is_secret and value else value

    return {name: shown(name, value) for name, value in config.items()}


def restore_secrets(
    config: Mapping[str, Any], known: Mapping[str, Any] | None
) -> dict[str, Any]:
    """Return a CA configuration with its redacted secrets restored.

    Each ``<hidden>`` placeholder is replaced with the value of the same key in the
    configuration ``known``. Of several spellings of a key, only the last is kept,
    because the stored order can differ from the one that was validated.
    """
    secrets = plain_names(known or {})

    def restored(key: str, value: Any) -> Any:
        if key in ("authmethod", "params") and (block := block_of(value)):
            inner = restore_secrets(block, block_of(secrets.get(key)))
            return [inner] if isinstance(value, list) else inner
        return secrets.get(key, "") if value == HIDDEN else value

    names = {_plain(name): name for name in config}
    return {name: restored(key, config[name]) for key, name in names.items()}


def read_settings(config: Mapping[str, Any] | None) -> Settings:
    """Parse and validate a provider configuration; raises ``SettingsError``."""
    given = with_api_names(config or {})
    settings = Settings(
        leaf_ttl=_duration(given, "LeafCertTTL", LEAF_TTL),
        intermediate_ttl=_duration(given, "IntermediateCertTTL", YEAR),
        root_ttl=_duration(given, "RootCertTTL", 10 * YEAR),
        key_type=_text(given, "PrivateKeyType") or "ec",
        key_bits=int(_number(given, "PrivateKeyBits")) or 256,
        private_key=_text(given, "PrivateKey"),
        root_cert=_text(given, "RootCert"),
        csr_per_second=_number(given, "CSRMaxPerSecond", CSR_PER_SECOND),
    )
    _check(settings)
    return settings


def _check(settings: Settings) -> None:
    if settings.root_cert and not settings.private_key:
        raise SettingsError("must provide a private key when providing a root cert")
    if settings.leaf_ttl < LEAF_TTL_MIN:
        least = format_duration(LEAF_TTL_MIN)
        raise SettingsError(f"leaf cert TTL must be greater or equal than {least}")
    if settings.leaf_ttl > YEAR:
        raise SettingsError(f"leaf cert TTL must be less than {format_duration(YEAR)}")
    least = 3 * settings.leaf_ttl
    if settings.intermediate_ttl < least:
        raise SettingsError(
            "Intermediate Cert TTL must be greater or equal than 3 * LeafCertTTL "
            f"(>={format_duration(least)})."
        )
    if settings.key_type == "ec":
        if settings.key_bits not in EC_BITS:
            raise SettingsError(f"EC key length must be one of {EC_BITS} bits")
    elif settings.key_type != "rsa":
        raise SettingsError("private key type must be either 'ec' or 'rsa'")
    elif settings.key_bits not in RSA_BITS:
        raise SettingsError("RSA key length must be 2048 or 4096 bits")


def _text(given: Mapping[str, Any], name: str) -> str:
    value = given.get(name) or ""
    if not isinstance(value, str):
        raise SettingsError(f"{name} must be a string")
    return value


def _number(given: Mapping[str, Any], name: str, default: float = 0.0) -> float:
    value = given.get(name, default)
    try:
        number = float(value)
    except TypeError:
        number = -1.0
    except ValueError:
        kind, parser = "int", "ParseInt"
        if name == "CSRMaxPerSecond":
            kind, parser = "float", "ParseFloat"
        raise _undecodable(
            f"cannot parse '{name}' as {kind}: strconv.{parser}: parsing"
            f' "{value}": invalid syntax'
        ) from None
    if not 0 <= number < float("inf") or isinstance(value, bool):
        raise SettingsError(f"{name} must be a number, 0 or more, not {value!r}")
    return number


def _duration(given: Mapping[str, Any], name: str, default: int) -> int:
    value = given.get(name, default)
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    try:
        return parse(str(value))
    except DurationError as error:
        raise _undecodable(f"error decoding '{name}': {error}") from None


def _undecodable(reason: str) -> SettingsError:
    return SettingsError(f"error decoding config: 1 error(s) decoding:\n\n* {reason}")
