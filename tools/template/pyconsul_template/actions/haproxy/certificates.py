"""Replace a certificate and its private key in a running HAProxy, atomically.

HAProxy has one certificate transaction, and version 2.6 writes a second certificate
into it whatever its name. Each step is therefore verified before the next one. No error
quotes the file or a reply, because a reply can repeat a line of the private key.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import hashlib
import itertools
import logging
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from pyconsul_support.limits import Limit
from pyconsul_template.actions.haproxy.connection import Worker, escape
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.host_names import (
    HostNames,
    names_of,
    read_host_names,
)
from pyconsul_template.actions.haproxy.included import all_files, environment

log = logging.getLogger("pyconsul_template")

PEM_BYTES_MAX = Limit(14_000, "template_haproxy_certificate_bytes")
"""Bytes in a certificate file for a runtime update; a larger file reloads HAProxy.

The file and its command must fit into HAProxy's default buffer of 16 kB.
"""
_EXTRA_SUFFIXES = (".ocsp", ".issuer", ".sctl")
"""HAProxy loads these files with a certificate, but only at its start."""
_BUNDLE_SUFFIXES = (".rsa", ".dsa", ".ecdsa")
"""A ``crt`` option can omit these suffixes."""
_VARIABLE = re.compile(r"\$(\w++)|\$\{(\w++)(?:-([^}]*+))?\}")
_BEGIN, _END = b"-----BEGIN CERTIFICATE-----", b"-----END CERTIFICATE-----"


def fingerprint(content: bytes) -> str:
    """Return the SHA-1 fingerprint of the first certificate, as HAProxy shows it."""
    text, end, _ = content.partition(_BEGIN)[2].partition(_END)
    with contextlib.suppress(ValueError):
        if end and (der := base64.b64decode(text)):
            return hashlib.sha1(der, usedforsecurity=False).hexdigest().upper()
    raise ReloadRequiredError("content", "the file has no valid PEM certificate")


def validate(path: Path, content: bytes) -> None:
    """Raise ``ReloadRequiredError`` unless the file alone is all that HAProxy needs."""
    if PEM_BYTES_MAX.is_below(len(content)):
        raise ReloadRequiredError("size", f"the file exceeds {PEM_BYTES_MAX:,} bytes")
    fingerprint(content)
    if b"PRIVATE KEY-----" not in content:
        raise ReloadRequiredError("content", "the file has no private key")
    if not content.isascii() or b"\0" in content:
        raise ReloadRequiredError("content", "the file is not ASCII text")
    for suffix in _EXTRA_SUFFIXES:
        for extra in (path.with_name(path.name + suffix), path.with_suffix(suffix)):
            if os.path.exists(extra):
                raise ReloadRequiredError("content", f"it belongs with {extra.name}")


async def has_certificate(worker: Worker, name: str, content: bytes) -> bool:
    """Return whether ``name``, or the transaction ``*name``, has that certificate."""
    reply = await worker.send([f"show ssl cert {escape(name)}"])
    return f"\nSHA1 FingerPrint: {fingerprint(content)}\n" in reply


def listed_files(listing: str) -> list[str]:
    """Return the names in a response to ``show ssl cert``."""
    return [*filter(None, listing.rpartition("# filename\n")[2].split("\n"))]


async def replace_certificate(
    worker: Worker, name: str, content: bytes, *, can_reload: bool = True
) -> None:
    """Replace the certificate that HAProxy calls ``name``."""
    if not worker.is_local:
        text = "the private key would cross the network unencrypted"
        raise ReloadRequiredError("content", text)
    listing = await worker.send(["show ssl cert"])
    if listing.startswith("# transaction"):
        raise ReloadRequiredError("state", "another certificate transaction is open")
    try:
        loaded = await read_host_names(worker, listed_files(listing))
    except ReloadRequiredError:
        if can_reload:
            raise
        loaded = await read_host_names(worker, [])  # Other names only cause a warning.
    # An empty line would end the payload.
    lines = [line for line in content.decode().split("\n") if line.strip()]
    transaction = name
    try:
        try:
            reply = await worker.send_payload(f"set ssl cert {escape(name)}", lines)
        except ReloadRequiredError as error:
            text = "HAProxy did not receive the certificate"
            raise ReloadRequiredError(error.reason, text) from None
        if other := re.search(r"Transaction updated for certificate (.*)!", reply):
            # Another client was faster, and must not commit our certificate as its own.
            transaction = other[1]
        if other or not await has_certificate(worker, f"*{name}", content):
            raise _rejected("HAProxy did not accept the certificate")
        await _require_own_names(worker, name, loaded, can_reload)
        reply = await worker.send([f"commit ssl cert {escape(name)}"])
        if "Success!" not in reply or not await has_certificate(worker, name, content):
            raise _rejected(
                "the commit failed; the key might not match the certificate"
            )
    except ReloadRequiredError:
        with contextlib.suppress(ReloadRequiredError):
            await worker.send([f"abort ssl cert {escape(transaction)}"])
        raise


async def _require_own_names(
    worker: Worker, name: str, loaded: HostNames, can_reload: bool
) -> None:
    """Raise ``ReloadRequiredError`` if the commit might differ from a reload."""
    new = (await names_of(worker, [f"*{name}"]))[f"*{name}"]
    problem = loaded.missing_name(name, new) or loaded.shared_name(name, new)
    if not problem:
        return
    if can_reload:
        raise ReloadRequiredError("certificate", problem)
    # Without a reload, the old certificate would expire. Only the loss of client
    # verification is worse than that.
    if await _might_lose_verification(worker, name, loaded, new):
        text = f"{problem}, and a runtime update might turn off `verify`"
        raise ReloadRequiredError("certificate", text)
    text = "%s: %s; give its template a command that reloads HAProxy"
    log.warning(text, name, problem)


async def _might_lose_verification(
    worker: Worker, name: str, loaded: HostNames, new: set[str]
) -> bool:
    """Return ``False`` only if the commit is known to keep ``verify``."""
    uses = loaded.nameless_uses(name, new)
    if worker.version >= (3, 2) or not uses:  # It keeps the options (observed).
        return False
    if any(re.search(r"\bverify (?!none)", options) for _, options in uses):
        return True
    sources = {name, *(entry.source for entry in loaded.entries if entry.file == name)}
    lines = _tls_lines(await all_files(worker) or b"", await environment(worker))
    verifies = await asyncio.to_thread(_verifies_clients, lines, sources, uses)
    return await _might_use_ca_file(worker) if verifies is None else verifies


async def _might_use_ca_file(worker: Worker) -> bool:
    """Return whether a listener or a server with ``crt`` might verify peers."""
    listing = await worker.send(["show ssl ca-file"])
    if listing.strip() and not listing.startswith("# "):  # The command came with 2.5.
        return True
    for file in re.findall(r"(?m)^(.*) - \d+ certificate\(s\)$", listing):
        reply = await worker.send([f"show ssl ca-file {escape(file)}:1"])
        if "\nStatus: Used\n" in reply:  # Other servers leave it unused (observed).
            return True
    return False


def _tls_lines(
    configuration: bytes, variables: Mapping[str, str]
) -> Iterator[list[str]]:
    """Yield the words of each line that might load a certificate."""

    def value(found: re.Match[str]) -> str:
        return variables.get(found[1] or found[2], found[3] or found[0])

    for line in os.fsdecode(configuration).split("\n"):
        if "crt" in line or "bind" in line:
            with contextlib.suppress(ValueError):  # HAProxy rejects such a line too.
                words = shlex.split(line, comments=True)
                yield [_VARIABLE.sub(value, word) for word in words]


def _verifies_clients(
    lines: Iterable[list[str]], sources: set[str], uses: list[tuple[str, str]]
) -> bool | None:
    """Return whether a listener of ``uses`` verifies clients, if the files show it."""
    is_found = has_hidden_options = False
    bases = {""}
    for words in filter(None, lines):
        if words[0] == "crt-base":
            bases.add(words[-1])
        is_found = is_found or any(_loads(words, bases, each) for each in sources)
        if words[0] in ("bind", "default-bind"):
            # The value of a variable is unknown, or it expands to several words.
            has_hidden_options |= any("$" in word for word in words)
            for source, options in uses:
                pairs = dict(itertools.pairwise([*words, *options.split()]))
                verifies = pairs.get("verify", "none") != "none"
                if verifies and _loads(words, bases, source):
                    return True
    return False if is_found and not has_hidden_options else None


def _loads(words: list[str], bases: set[str], source: str) -> bool:
    """Return whether a line loads the certificate, directory or list ``source``."""
    path = Path(source)
    names = {path, path.with_suffix("")} if path.suffix in _BUNDLE_SUFFIXES else {path}
    return any(
        option in ("crt", "crt-list", "default-crt")
        and not names.isdisjoint(Path(base, file) for base in bases)
        for option, file in itertools.pairwise(words)
    )


def _rejected(text: str) -> ReloadRequiredError:
    return ReloadRequiredError("rejected", text)
