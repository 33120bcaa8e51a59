"""No record prints a token, a password or a key."""

from __future__ import annotations

import dataclasses
import importlib
import logging
import re
import sys

import msgspec
import pytest
from program_server import modules

from pyconsul.agent.logs.lines import BareFormatter, JsonFormatter, LineFormatter
from pyconsul.mesh.envoy.inputs import InputKey
from pyconsul.types.messages import DCSpecificRequest
from pyconsul_support.redaction import secret_fields

SECRET = "0f6c1a52-7c1e-4b0b-9a53-3d1f0c5e7a11"
SECRET_NAME = re.compile(
    r"(^|_)(token|secret(_id|_key)?|password|passphrase|private_key(_pem)?"
    r"|signing_key|encrypt|jwt)$"
)
PRINTABLE = {
    "_Page.next_page_token",  # It is a position in a list.
    "FileSystemCertificate.private_key",  # It is a path.
    "Intention.jwt",  # It is a requirement.
    "SecretAuth.client_token",  # Templates render these two records.
    "SecretWrapInfo.token",
}


def field_names(kind):
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    is_record = issubclass(kind, tuple | msgspec.Struct)
    names = getattr(kind, "__struct_fields__", getattr(kind, "_fields", ()))
    return list(names) if is_record else []


def is_text(kind, name):
    hints = (getattr(base, "__annotations__", {}).get(name) for base in kind.__mro__)
    return re.search(r"\b(str|bytes)\b", str(next(filter(None, hints), "")))


def record_with(kind, values):
    if issubclass(kind, tuple):
        return tuple.__new__(kind, values.values())
    if issubclass(kind, msgspec.Struct):
        return kind(**values)
    record = object.__new__(kind)
    for name, value in values.items():
        object.__setattr__(record, name, value)
    return record


def test_no_record_prints_a_field_that_holds_a_secret():
    checked, printing = set(), set()
    for name in modules():
        for kind in vars(importlib.import_module(name)).values():
            if not isinstance(kind, type) or kind.__module__ != name:
                continue
            fields = field_names(kind)
            named = {f for f in fields if SECRET_NAME.search(f) and is_text(kind, f)}
            for field in named | secret_fields(kind).intersection(fields):
                record = record_with(kind, dict.fromkeys(fields, "") | {field: SECRET})
                checked.add(label := f"{kind.__name__}.{field}")
                if SECRET in f"{record} {record!r}":
                    printing.add(label)
    assert printing <= PRINTABLE, "use SecretStr and @hide_secrets"
    assert {"InputKey.token", "KVSRequest.token", "Signer.private_key"} <= checked


def test_a_record_shows_whether_it_has_a_secret_and_still_encodes_it():
    assert "name='web'" in repr(InputKey("proxy", "web", token=SECRET))
    assert "token=<hidden>" in repr(InputKey("proxy", token=SECRET))
    assert "token=''" in repr(InputKey("proxy"))
    assert SECRET.encode() in msgspec.json.encode(DCSpecificRequest(token=SECRET))


@pytest.mark.parametrize("formatter", [LineFormatter, JsonFormatter, BareFormatter])
def test_a_logged_exception_does_not_show_a_token_outside_a_record(formatter):
    try:
        {}["cache key", SECRET]
    except KeyError:
        text = f"Exception in callback read({SECRET!r})"
        record = logging.LogRecord("asyncio", 40, "", 1, text, (), sys.exc_info())
    line = formatter().format(record)
    assert SECRET not in line
    assert "KeyError: ('cache key', '0f6c1a52-<hidden>')" in line
