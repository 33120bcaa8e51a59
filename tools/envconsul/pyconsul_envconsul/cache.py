"""An on-disk cache of the environment variables that were last fetched.

The cache lets envconsul start its child while Consul is unreachable. The file is JSON
with mode 0600. If an encryption key is configured, the content is encrypted
(AES-256-GCM), so that a copied disk or backup reveals nothing. This module is imported
only if a cache is configured.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from pyconsul_support.limits import Limit
from pyconsul_support.system.encrypted_files import (
    decrypt,
    encrypt,
    read_key,
    read_trusted,
)

from .output import write_private
from .sources import KeyValues, datacenter_of

if TYPE_CHECKING:
    from .sources import QueryResult, Source, SourceQuery

    Results = Mapping[SourceQuery, QueryResult]
    Variables = dict[bytes, bytes]

MAX_CACHE = Limit(64 * 1024 * 1024, "envconsul_cache_bytes")
"""Bytes in the cache file of `-start-without-consul`; a larger file is ignored."""
_PURPOSE = b"pyconsul envconsul cache 1"
_SECRETS_PURPOSE = b"pyconsul envconsul secrets 1"
_SECTION_PURPOSES = {
    "rollout": b"pyconsul envconsul rollout 1",
    "results": b"pyconsul envconsul results 1",
}


class Cache:
    """The file that caches the child's variables.

    ``key_file`` is the path of a 32-byte encryption key in base64, or ``""`` for no
    encryption. The constructor raises ValueError if the key file cannot be used.
    """

    def __init__(self, path: str, key_file: str = "") -> None:
        self.path = path
        self._key = read_key(key_file) if key_file else b""

    def write(
        self,
        variables: Mapping[bytes, bytes],
        secrets: Mapping[str, str] | None = None,
        memory: bytes = b"",
        results: Results | None = None,
    ) -> None:
        """Replace the cache file with these variables; raises OSError.

        The Vault ``secrets`` are stored only if the cache is encrypted. ``memory`` is
        the JSON text that a rollout keeps about the variables. Of the ``results``,
        those that name a datacenter are stored, because each can be lost separately.
        """
        pairs = {
            os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()
        }
        content: dict[str, object] = {"version": 1, "variables": pairs}
        if self._key:
            sealed = encrypt(self._key, json.dumps(pairs).encode(), _PURPOSE)
            content = {"version": 1, "sealed": sealed}
            if secrets:
                data = json.dumps(secrets).encode()
                content["secrets"] = encrypt(self._key, data, _SECRETS_PURPOSE)
        if memory:
            content["rollout"] = self._section("rollout", memory)
        known = (results or {}).items()
        if remote := {json.dumps(q): _dump(r) for q, r in known if datacenter_of(q)}:
            content["results"] = self._section("results", json.dumps(remote).encode())
        directory = os.path.dirname(self.path)
        if directory and not os.path.isdir(directory):
            os.makedirs(directory, 0o700, exist_ok=True)
        write_private(self.path, json.dumps(content).encode())

    def read(self) -> Variables | None:
        """Return the cached variables, or ``None`` if the file does not exist.

        Raises ValueError if the file cannot be used. That includes a file that other
        users can write, because they could control the child's environment.
        """
        data = read_trusted(self.path, MAX_CACHE)
        if data is None:
            return None
        try:
            stored = json.loads(data)
            if stored["version"] != 1:
                raise ValueError("unsupported cache version")
            if bool(self._key) != ("sealed" in stored):
                raise ValueError(
                    "it is encrypted" if "sealed" in stored else "it is not encrypted"
                )
            pairs: dict[str, str] = stored.get("variables", {})
            if self._key:
                pairs = json.loads(decrypt(self._key, stored["sealed"], _PURPOSE))
            return {
                os.fsencode(name): os.fsencode(value) for name, value in pairs.items()
            }
        except (KeyError, TypeError, AttributeError, RecursionError) as error:
            raise ValueError("not a cache of variables") from error

    def read_secrets(self) -> dict[str, str]:
        """Return the cached Vault secrets, each as JSON text, or ``{}`` on any error.

        Errors are ignored here because ``read`` already reports them.
        """
        try:
            sealed = json.loads(read_trusted(self.path, MAX_CACHE) or "")["secrets"]
            return json.loads(decrypt(self._key, sealed, _SECRETS_PURPOSE))
        except ValueError, KeyError, TypeError, RecursionError:
            return {}

    def read_memory(self) -> bytes:
        """Return what a rollout has kept, or ``b""`` on any error."""
        return self._read_section("rollout")

    def read_results(self, sources: Sequence[Source]) -> Results:
        """Return the stored results of ``sources``, or ``{}`` on any error."""
        queries = {json.dumps(source.query): source.query for source in sources}
        try:
            stored = json.loads(self._read_section("results")).items()
            return {queries[q]: _load(each) for q, each in stored if q in queries}
        except ValueError, KeyError, TypeError, AttributeError, RecursionError:
            return {}

    def _section(self, name: str, data: bytes) -> str:
        key = self._key
        return encrypt(key, data, _SECTION_PURPOSES[name]) if key else data.decode()

    def _read_section(self, name: str) -> bytes:
        try:
            text = json.loads(read_trusted(self.path, MAX_CACHE) or "")[name]
            key = self._key
            return decrypt(key, text, _SECTION_PURPOSES[name]) if key else text.encode()
        except ValueError, KeyError, TypeError, AttributeError, RecursionError:
            return b""


def _dump(result: QueryResult) -> dict[str, object]:
    if not isinstance(result, KeyValues):
        return {"instances": result[-1:]}  # Only the last one defines variables.
    keys = {key: value.decode("latin-1") for key, value in result}
    return {"keys": keys, "indexes": result.indexes, "index": result.read_index}


def _load(stored: dict[str, Any]) -> QueryResult:
    if "instances" in stored:
        return stored["instances"]
    keys = KeyValues((k, text.encode("latin-1")) for k, text in stored["keys"].items())
    keys.indexes, keys.read_index = stored["indexes"], stored["index"]
    return keys


def default_path(
    environ: Mapping[str, str], url: str, sources: Sequence[Source]
) -> str:
    """Return the default path of the cache file, in the user's state directory.

    Each combination of agent URL and variable sources has its own file. The directory
    follows systemd.exec (``STATE_DIRECTORY``) or the XDG base directory specification.
    Raises ValueError if the environment defines no such directory.
    """
    from hashlib import sha256

    directory = environ.get("STATE_DIRECTORY", "").partition(":")[0]
    if not directory:
        directory = environ.get("XDG_STATE_HOME", "")
        if not directory and environ.get("HOME"):
            directory = os.path.join(environ["HOME"], ".local", "state")
        if not directory:
            raise ValueError("no directory for the cache: set -cache FILE")
        directory = os.path.join(directory, "envconsul")
    what = json.dumps([url, [source.query for source in sources]])
    return os.path.join(directory, sha256(what.encode()).hexdigest()[:32] + ".json")
