"""Read a setting from an environment variable, a file or a systemd credential.

The agent, the snapshot agent and the tools accept a *reference* in place of a string::

    token = { from_env = "APP_TOKEN" }
    token = { from_file = "/run/secrets/token" }
    token = { from_credential = "token" }

A reference is an object, so no string in an existing file changes its meaning. Errors
are ``ValueError``, and name the source but never the value.
"""

from __future__ import annotations

import os
from functools import cache
from typing import Any, cast

from ..errors import SettingsError
from ..platform.files import memory_file
from ..secret_values import quotable, quotable_path
from .text_file import read_text

SOURCES = ("from_env", "from_file", "from_credential")


def find_reference(value: object) -> dict[str, Any] | None:
    """Return ``value`` as a reference, or ``None`` if it is something else."""
    raw: Any = value
    if isinstance(value, list) and len(raw) == 1:
        raw = raw[0]  # An HCL object parses as a one-item list.
    if not isinstance(raw, dict):
        return None
    keys = cast("dict[str, Any]", raw)
    return keys if any(source in keys for source in SOURCES) else None


def is_path_setting(name: str) -> bool:
    """Return whether a setting with this name holds the path of a file."""
    return name.lower().endswith(("file", "_path"))


class SecretReader:
    """Resolves references, and remembers what it has read."""

    def __init__(self) -> None:
        self.values: set[str] = set()
        self.files: list[str] = []

    def read(self, reference: dict[str, Any], *, as_path: bool = False) -> str:
        """Return the text that a reference points to, without its final newlines.

        With ``as_path``, return the path of a file that contains the text instead. A
        setting such as ``key_file`` needs a path, and shows its value in errors.
        """
        (source, name), *others = reference.items()
        if others or not name or not isinstance(name, str) or "\0" in name:
            raise ValueError(
                f"expected exactly one of {', '.join(SOURCES)}, with a name or a path"
            )
        if source == "from_env":
            text = os.environ.get(name, "").rstrip("\r\n")
            if not text:
                shown = quotable(name)  # A template might have expanded the variable.
                raise ValueError(f"the environment variable {shown} is unset or empty")
            if as_path:
                return _memory_file(text)
        else:
            path = name if source == "from_file" else _credential_path(name)
            if as_path:
                return path
            text = _read_file(path)
            self.files.append(path)
        self.values.add(text)
        return text

    def read_all(self, value: Any, *, as_path: bool = False) -> Any:
        """Return a copy of nested lists and maps with every reference resolved."""
        raw: Any = value
        if reference := find_reference(value):
            return self.read(reference, as_path=as_path)
        if isinstance(value, list):
            return [self.read_all(item, as_path=as_path) for item in raw]
        if isinstance(value, dict):
            return {
                key: self.read_all(item, as_path=is_path_setting(str(key)))
                for key, item in raw.items()
            }
        return value


def _credential_path(name: str) -> str:
    directory = os.environ.get("CREDENTIALS_DIRECTORY")
    shown = quotable_path(name)
    if "/" in name:
        raise ValueError(f"the credential name {shown} has a slash; use from_file")
    if not directory:
        raise ValueError(
            f"the credential {shown} is not available, because CREDENTIALS_DIRECTORY "
            "is not set; add LoadCredential= to the systemd unit"
        )
    return os.path.join(directory, name)


def _read_file(path: str) -> str:
    try:
        text = read_text(path).rstrip("\n")
    except SettingsError as error:
        raise ValueError(str(error)) from None
    if not text:
        # An empty token or key would silently turn a protection off.
        raise ValueError(f"{path}: the file is empty")
    return text


@cache  # A reload must get the same path, and must not leak a descriptor.
def _memory_file(text: str) -> str:
    data = os.fsencode(text) + b"\n"
    in_memory = memory_file(data)
    return in_memory[1] if in_memory else _temporary_file(data)


def _temporary_file(data: bytes) -> str:
    import tempfile

    from ..platform import processes

    if not processes.CAN_EXEC:
        raise ValueError("from_env does not work for a path on Windows; use from_file")
    try:
        descriptor, path = tempfile.mkstemp(prefix="pyconsul-secret-")
        with open(descriptor, "wb") as file:
            processes.remove_after_exit(path)
            file.write(data)
    except OSError as error:
        raise ValueError(f"cannot write a temporary file: {error}") from None
    return path
