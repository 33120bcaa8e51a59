"""The records that the Vault template functions return.

Their fields have the same names as in consul-template.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from pyconsul_template.data.records import NO_MAP, Record
from pyconsul_toolkit.vault.records import Secret

log = logging.getLogger("pyconsul_template")


class Number(str):
    """A JSON number that is stored as its original text, like Go's ``json.Number``.

    Comparisons treat it as a string.
    """

    __slots__ = ()


class SecretFields(dict[str, Any]):
    """A map in a secret's data. A field that it lacks must not become output."""

    __slots__ = ("was_missed",)
    GO_NAME = "map[string]interface {}"

    def __missing__(self, name: str) -> Any:
        self.was_missed = True
        raise KeyError(name)


class VersionedData(SecretFields):
    """The ``Data`` map of a KV version 2 secret.

    It logs a warning if a template reads ``.Data.name`` instead of ``.Data.data.name``.
    """

    __slots__ = ("has_warned",)

    def __missing__(self, name: str) -> Any:
        if name in self["data"] and not hasattr(self, "has_warned"):
            self.has_warned = True
            log.warning(
                "a KV version 2 secret has no .Data.%s; use .Data.data.%s", name, name
            )
        return super().__missing__(name)


class SecretAuth(Record, frozen=True, kw_only=True):
    """The ``Auth`` part of a Vault response that the ``secret`` function returns.

    It describes a Vault token that the request has created.
    """

    client_token: str
    accessor: str
    policies: list[str] | None
    metadata: dict[str, str] | None
    lease_duration: int
    renewable: bool


class SecretWrapInfo(Record, frozen=True, kw_only=True):
    """A response-wrapping token."""

    token: str
    ttl: int = msgspec.field(name="TTL")
    creation_time: str
    wrapped_accessor: str


class SecretRecord(Record, frozen=True, kw_only=True):
    """A response from Vault."""

    request_id: str = msgspec.field(name="RequestID")
    lease_id: str = msgspec.field(name="LeaseID")
    lease_duration: int
    renewable: bool
    data: dict[str, Any]
    warnings: list[str] | None
    auth: SecretAuth | None
    wrap_info: SecretWrapInfo | None


class PemData(Record, frozen=True, kw_only=True):
    """A certificate with its key and issuers; each PEM text ends with a newline."""

    cert: str
    key: str
    ca: str = msgspec.field(name="CA")
    ca_chain: tuple[str, ...] = msgspec.field(name="CAChain")


class Certificate(PemData, frozen=True, kw_only=True):
    """The result of the ``pkiCert`` template function.

    ``Data`` repeats the certificate's fields, because older templates read them there.
    """

    data: PemData


VAULT_RECORDS = (SecretRecord, SecretAuth, SecretWrapInfo, PemData, Certificate)


def _nested(fields: dict[str, Any]) -> dict[str, Any]:
    return {
        name: SecretFields(_nested(value)) if value.__class__ is dict else value
        for name, value in fields.items()
    }


def maps_in(data: dict[str, Any]) -> Iterator[SecretFields]:
    """Yield a secret's data, and the maps below it."""
    if isinstance(data, SecretFields):
        yield data
        for value in data.values():
            yield from maps_in(value)


def _record(secret: Secret, number: Callable[[str], Any] | None) -> SecretRecord:
    fields, auth, wrap = secret.fields(number), secret.auth, secret.wrap_info
    is_versioned = all(type(fields.get(name)) is dict for name in ("data", "metadata"))
    return SecretRecord(
        request_id=secret.request_id,
        lease_id=secret.lease_id,
        lease_duration=secret.lease_duration,
        renewable=secret.renewable,
        data=(VersionedData if is_versioned else SecretFields)(_nested(fields)),
        warnings=secret.warnings,
        auth=auth
        and SecretAuth(**{n: getattr(auth, n) for n in SecretAuth.__struct_fields__}),
        wrap_info=wrap and SecretWrapInfo(**msgspec.structs.asdict(wrap)),
    )


def go_secret(secret: Secret) -> SecretRecord:
    """Convert a Vault secret to a Go template record, with numbers kept as text."""
    record = _record(secret, Number)
    return record if record.data else msgspec.structs.replace(record, data=NO_MAP)


def python_secret(secret: Secret) -> SecretRecord:
    """Convert a Vault secret to a Jinja2 record, with numbers as int or float."""
    return _record(secret, None)


def secret_names(secret: Secret) -> list[str]:
    """Return the sorted secret names in Vault's response to a list request."""
    return sorted(map(str, secret.fields().get("keys") or ()))


def certificate(secret: Secret) -> Certificate:
    """Convert Vault's PKI response to a certificate record; missing parts are empty."""
    fields = secret.fields()

    def pem(text: object) -> str:
        return f"{str(text).strip()}\n" if text else ""

    ca = pem(fields.get("issuing_ca"))
    chain = dict.fromkeys([ca, *map(pem, fields.get("ca_chain") or ())])
    parts = PemData(
        cert=pem(fields.get("certificate")),
        key=pem(fields.get("private_key")),
        ca=ca,
        ca_chain=tuple(filter(None, chain)),
    )
    return Certificate(**msgspec.structs.asdict(parts), data=parts)
