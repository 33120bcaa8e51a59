"""The lookup functions, with which a template reads Consul, the environment and files.

Each Consul lookup records the query that it used. If the data has not arrived yet, the
lookup returns the placeholder ``PENDING`` and the render's output is discarded. A
missing key has the same effect, unless the template supplies a default, and so does a
service with fewer than ``min`` instances. A lookup with an empty name, for example from
an unset variable, returns an empty result without querying Consul.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from pyconsul_client.queries import Kind, Queries, Query
from pyconsul_support.formats.durations import parse_seconds
from pyconsul_support.limits import Limit
from pyconsul_support.platform.links import magic
from pyconsul_support.system.text_file import decoded
from pyconsul_template.data.pending import PENDING
from pyconsul_template.data.records import Instance
from pyconsul_template.data.result import Outcome
from pyconsul_template.data.source import (
    Entry,
    Source,
    check_list,
    instances,
    node_detail,
    nodes_as_given,
    nodes_sorted,
    or_empty_list,
    relative_to,
    service_names,
    sorted_instances,
    text_of,
    whole_pair,
)
from pyconsul_template.errors import CallError, TemplateError

if TYPE_CHECKING:
    from pyconsul_template.data.vault_records import SecretFields

USES_MAX = 16_384
"""Maximum number of cached ``service`` argument combinations; a full cache is
cleared.
"""
FILE_BYTES_MAX = Limit(16 * 1024 * 1024, "template_file_bytes")
"""Bytes in a file that a template reads; a larger file fails the render."""
LOOKUP_FILTERS = ("key", "key_or_default", "key_exists", "ls", "tree", "service")
"""Lookups that also work as filters, with the piped value as their first argument."""
KEYS_SHOWN = 3
"""Maximum number of keys listed in an error; several keys can have the same value."""
STATUSES = ("passing", "warning", "critical", "maintenance")
_PASSING = frozenset(("passing",))
_ANY = frozenset(STATUSES)

_SERVICE = re.compile(
    r"(?:(?P<tag>[\w=:.\-]+)\.)?(?P<name>[\w\-]+)"
    r"(?:@(?P<dc>[\w.\-]+))?(?:~(?P<near>[\w.\-]+))?(?:\|(?P<status>[\w,]+))?"
)
_KEY = re.compile(r"/?(?P<name>[^@]*)(?:@(?P<dc>[\w.\-]+))?")
_NODE = re.compile(r"(?P<name>[\w.\-]*)(?:@(?P<dc>[\w.\-]+))?(?:~(?P<near>[\w.\-]+))?")
AGENT_SELF = Query("/v1/agent/self", blocking=False)


_SCOPE = re.compile(r"\?([\w\-]+=[\w.\-]*(?:&[\w\-]+=[\w.\-]*)*)(?=[@~|]|$)")
_SCOPE_NAMES = ("ns", "partition", "peer", "sameness-group")


class BadLookupError(Exception):
    """A lookup was called with invalid arguments."""


def is_in_sandbox(path: Path, root: Path | None) -> bool:
    """Return whether ``sandbox_path`` allows a file, after links are resolved."""
    if root is None:
        return True
    return Path(magic.resolve(path)).is_relative_to(magic.resolve(root))


def strip_scope(text: str) -> str:
    """Remove ``?name=value&...`` from a lookup argument."""
    return _SCOPE.sub("", text, count=1)


def is_nameless(service: str) -> bool:
    """Return whether a service lookup argument lacks the service name."""
    return not service or service[0] in "@~|?"


class QueryTracker:
    """Records which queries and files the current render of one template has used."""

    def __init__(
        self, source: Source, file_root: Path | None, destination: str = ""
    ) -> None:
        self.destination = destination
        """The template's output file, or ``""`` if it has no single file."""
        self.tool_environment: Mapping[str, str] = {}
        """The ``CONSUL_*`` variables that describe the tool's own settings."""
        self.undefined: object = None
        """The template language's value for an optional key that is missing."""
        self.reads_secrets = False
        """Whether the template has read a secret.

        If so, errors, diffs and ``/render`` hide the template's values.
        """
        self._source = source
        self._file_root = file_root
        self._queries = Queries()
        self._services: dict[tuple[str | None, ...], _ServiceCall] = {}
        self.begin()

    def begin(self) -> None:
        """Reset the tracked queries and files for a new render."""
        self.used: list[Entry] = []
        """The query of each lookup that the render has called, in order."""
        self.skipped: list[str] = []
        """A warning for each unusable instance that the render has left out."""
        self._waiting: set[Entry] = set()
        self._missing: set[Entry] = set()
        self._shortfalls: dict[Entry, str] = {}
        self.files: frozenset[Path] = frozenset()
        """The files that the render read."""
        self._secret_maps: dict[int, SecretFields] = {}
        self.key_timeouts: dict[Entry, float] = {}
        """Seconds for which each key with a ``timeout`` can be missing."""

    def is_incomplete(self) -> bool:
        """Return whether the render needs data that is pending or missing."""
        return bool(self._waiting or self._missing)

    def lacks_secret_field(self) -> bool:
        """Return whether the render has read a field that a Vault secret lacks."""
        return any(fields.was_missed for fields in self._secret_maps.values())

    def outcome(self, *, failed: bool = False) -> Outcome[Entry]:
        """Return the queries that the render has used so far.

        Set ``failed`` to mark the render as having raised an error.
        """
        return Outcome(
            used=frozenset(self.used),
            waiting=frozenset(self._waiting),
            missing=frozenset(self._missing),
            shortfalls=dict(self._shortfalls),
            failed=failed,
            has_secrets=self.reads_secrets,
            skipped=frozenset(self.skipped),
        )

    def poll(self, query: Query) -> Any:
        """Return the list that a provider has for a query, or ``PENDING``."""
        return self._fetch(query, or_empty_list)

    @classmethod
    def names(cls) -> list[str]:
        """Return the lookups' names: the public methods that subclasses add."""
        added = set(dir(cls)).difference(dir(QueryTracker))
        return [name for name in sorted(added) if name[0] != "_"]

    def error(
        self, error: Exception, path: str, line: int | None, text: str
    ) -> TemplateError:
        """Convert the exception ``error`` from a render to a ``TemplateError``.

        ``path`` and ``line`` give the location in the template, and ``text`` is the
        message. If a template function failed on a value from the KV store, the
        returned error lists the keys that hold this value.
        """
        from pyconsul_template.data.redaction import redacted

        safe = redacted(error, text)
        while isinstance(error, CallError) and isinstance(error.__cause__, CallError):
            error = error.__cause__
        values = error.values if isinstance(error, CallError) else ()
        texts = {value.strip() for value in values if isinstance(value, str)}
        origin = ", ".join(self._keys_of(texts))
        failure = TemplateError(
            path, line, safe if self.reads_secrets else text, origin
        )
        failure.redacted = str(TemplateError(path, line, safe, origin))
        return failure

    def _keys_of(self, texts: set[str]) -> list[str]:
        """Return the KV keys that this render has read whose values are in ``texts``.

        Error messages use the result to show where an invalid value came from. Each
        item has the form ``key NAME``.
        """
        keys: set[str] = set()
        for entry in set(self.used):
            kind, data = entry.query.kind, entry.view.data
            if data is not None and kind in (Kind.KV_PAIR, Kind.KV_PAIRS):
                pairs = [data] if kind is Kind.KV_PAIR else data
                keys |= {pair.key for pair in pairs if text_of(pair).strip() in texts}
        return [f"key {key}" for key in sorted(keys)[:KEYS_SHOWN]]

    def _is_ready(self, entry: Entry) -> bool:
        self.used.append(entry)
        if entry.view.ready:
            return True
        self._waiting.add(entry)
        return False

    def _read[T](self, entry: Entry, convert: Callable[[Any], T]) -> T | Any:
        return entry.converted(convert) if self._is_ready(entry) else PENDING

    def _fetch[T](self, query: Query, convert: Callable[[Any], T]) -> T | Any:
        return self._read(self._source.entry(query), convert)

    def _absent(self, entry: Entry) -> Any:
        self._missing.add(entry)
        return PENDING


class Lookups(QueryTracker):
    """The functions with which one template reads Consul, the environment and files.

    Templates can call every public method of this class and its subclasses.
    """

    # Consul lookups

    def key(
        self,
        path: str,
        default: Any = PENDING,
        *,
        dc: str = "",
        required: bool = False,
        timeout: str | float = 0,
        _is_optional: bool = False,
    ) -> Any:
        """Return the value of a KV key.

        If the key is missing and no ``default`` is given, the template is not written
        until the key exists. With ``required``, a missing key is an immediate error.
        With ``timeout`` (a Go duration or seconds), it is an error after that time. As
        in consul-template, the default also replaces an empty value. The Jinja2
        compiler passes ``_is_optional`` if the template handles an undefined value.
        """
        entry = self._key_entry(path, dc)
        if entry is None:
            if required:
                raise BadLookupError("key: the name is empty")
            return "" if default is PENDING else default
        if timeout:
            is_text = isinstance(timeout, str)
            self.key_timeouts[entry] = (
                parse_seconds(timeout) if is_text else float(timeout)
            )
        if not self._is_ready(entry):
            return PENDING
        value = None if entry.view.data is None else entry.converted(text_of)
        if value is None and required:
            raise BadLookupError(f"key: {path} does not exist")
        if default is not PENDING:
            return value or default
        if value is None and _is_optional:
            return self.undefined
        return self._absent(entry) if value is None else value

    def key_or_default(self, path: str, default: Any, *, dc: str = "") -> Any:
        """Return a key's value, or ``default`` if the key is missing or empty."""
        return self.key(path, default, dc=dc)

    def key_exists(self, path: str, *, dc: str = "") -> Any:
        """Return whether a key exists, even if its value is empty."""
        entry = self._key_entry(path, dc)
        if entry is None:
            return False
        if not self._is_ready(entry):
            return PENDING
        return entry.view.data is not None

    def kv(self, path: str, *, dc: str = "") -> Any:
        """Return a key's full KV pair; a missing key blocks rendering."""
        entry = self._key_entry(path, dc)
        if entry is None:
            return None
        if not self._is_ready(entry):
            return PENDING
        if entry.view.data is None:
            return self._absent(entry)
        return entry.converted(whole_pair)

    def ls(
        self, prefix: str, *, dc: str = "", safe: bool = False, raw: bool = False
    ) -> Any:
        """Return the KV pairs directly under a prefix.

        ``safe`` blocks rendering while the prefix is empty. ``raw`` matches the prefix
        as given, without appending a slash.
        """
        pairs = self._pairs(prefix, dc, raw=raw, safe=safe)
        if pairs is PENDING:
            return pairs
        return [pair for pair in pairs if "/" not in pair.key]

    def tree(
        self, prefix: str, *, dc: str = "", safe: bool = False, raw: bool = False
    ) -> Any:
        """Return all KV pairs under a prefix; ``/`` selects the whole store.

        ``raw`` matches the prefix as given, without appending a slash.
        """
        return self._pairs(prefix, dc, raw=raw, safe=safe)

    def safe_ls(self, prefix: str, *, dc: str = "") -> Any:
        """Return the KV pairs directly under ``prefix``.

        The template is not written until at least one pair exists.
        """
        return self.ls(prefix, dc=dc, safe=True)

    def safe_tree(self, prefix: str, *, dc: str = "") -> Any:
        """Return all KV pairs under ``prefix``, at any depth.

        The template is not written until at least one pair exists.
        """
        return self.tree(prefix, dc=dc, safe=True)

    def _pairs(self, prefix: str, dc: str, *, raw: bool, safe: bool) -> Any:
        scope = () if dc else self._scope("prefix", prefix)
        key_prefix, dc = self._split_datacenter("prefix", prefix, dc)
        if not key_prefix and not (prefix and prefix[0] == "/"):
            return []
        if key_prefix and not raw and not key_prefix.endswith("/"):
            key_prefix += "/"
        query = _scoped(self._queries.kv_prefix(key_prefix, dc), scope)
        entry = self._source.entry(query)
        pairs = self._read(entry, relative_to(len(key_prefix)))
        if pairs is PENDING or pairs or not safe:
            return pairs
        return self._absent(entry)

    def service(
        self,
        name: str,
        *filters: str,
        tag: str | None = None,
        dc: str = "",
        near: str = "",
        status: str = "",
        filter: str = "",
        peer: str = "",
        min: object = 0,
    ) -> Any:
        """Return the instances of a service. By default, only passing ones are
        included.

        ``name`` has the form ``[tag.]name[@dc][~near][|status,...]``. If the ``tag``
        argument is given, even as an empty string, ``name`` is taken literally and can
        contain dots. If ``tag.name`` matches no instance but a service has that full
        name, that service is used. ``status`` is ``any`` or a comma-separated list of
        ``passing``, ``warning``, ``critical`` and ``maintenance``. The template is not
        written while fewer than ``min`` instances match.
        """
        if type(min) is not int or min < 0:
            raise BadLookupError(
                "service: min must be an integer of at least 0; convert a string "
                "with | int"
            )
        status = status or ",".join(filters)
        if peer:
            name = f"{name}?peer={peer}"
        call_args = name, tag, dc, near, status, filter
        use = self._services.get(call_args)
        if use is None or not use.entry.is_live:
            if is_nameless(name):
                if min:
                    raise BadLookupError("service: the name is empty")
                return []
            if len(self._services) >= USES_MAX:
                self._services.clear()
            use = self._services[call_args] = self._service_use(*call_args)
        entry = use.entry
        if use.data is entry.view.data is not None:
            self.used.append(entry)
            found: Any = use.found
        else:
            found = self._matching(use, filter)
        if min and found is not PENDING and len(found) < min:
            self._shortfalls[entry] = f"{len(found)} of {min} required instances"
            return self._absent(entry)
        return found

    def _matching(self, use: _ServiceCall, filter: str) -> Any:
        """Return the instances that match a ``service`` call, and cache them."""
        entry = use.entry
        matching = self._read(entry, use.convert)
        if matching is PENDING:
            return matching
        if not matching and use.dotted:
            return self._dotted(use, filter)
        if use.statuses not in (_PASSING, _ANY):
            wanted = use.statuses
            matching = [instance for instance in matching if instance.status in wanted]
        use.data, use.found = entry.view.data, matching
        return matching

    def _dotted(self, use: _ServiceCall, filter: str) -> Any:
        """Look up a service whose name contains a dot, such as ``api.v2``.

        The ``service`` template function first reads such a string as a tag and a
        service name. If that finds no instance, this method queries the whole string as
        the service name. ``use`` holds the parsed arguments of the call, and ``filter``
        is its filter expression. Returns ``[]`` if the catalog has no such service.
        """
        listed = self.services(dc=use.dc)
        if listed is PENDING:
            return listed
        if not any(service.name == use.dotted for service in listed):
            return []
        status = ",".join(sorted(use.statuses))
        return self.service(
            use.dotted, tag="", dc=use.dc, near=use.near, status=status, filter=filter
        )

    def _service_use(
        self,
        name: str,
        tag: str | None,
        dc: str,
        near: str,
        status: str,
        filter: str,
        *,
        by_mesh: bool = False,
    ) -> _ServiceCall:
        name, scope = strip_scope(name), self._scope("service", name)
        tags = [tag] if tag else []
        dotted = ""
        if tag is None:
            parts = self._parsed("service", _SERVICE, name)
            name = parts["name"] or ""
            if parts["tag"]:
                tags = [parts["tag"]]
                dotted = "" if scope else f"{parts['tag']}.{name}"
            dc, near = dc or parts["dc"] or "", near or parts["near"] or ""
            status = status or parts["status"] or ""
        statuses = _statuses(status)
        query = self._queries.service(
            name,
            tags=tags,
            dc=dc,
            near=near,
            passing=statuses == _PASSING,
            filter=filter,
        )
        query = _scoped(query, scope)
        if by_mesh:
            path = query.path.replace("/health/service/", "/health/connect/", 1)
            query = replace(query, path=path)
        convert = instances if near else sorted_instances
        entry = self._source.entry(query)
        if statuses not in (_PASSING, _ANY, *entry.status_filters):
            entry.status_filters += (statuses,)
        return _ServiceCall(entry, convert, statuses, dotted, dc, near)

    def services(
        self, where: str = "", *, tag: str = "", dc: str = "", peer: str = ""
    ) -> Any:
        """Return the catalog's services, sorted by name.

        ``where`` can select a datacenter, as in ``@dc2``. If ``tag`` is given, only
        services with that tag are returned. Printing a service in a template gives its
        name.
        """
        query = self._queries.services(dc or strip_scope(where).lstrip("@"), peer=peer)
        query = _scoped(query, self._scope("services", where))
        listed = self._fetch(query, service_names)
        if listed is PENDING or not tag:
            return listed
        return [service for service in listed if tag in service.tags]

    def checks(
        self,
        service: str | None = None,
        *,
        state: str = "any",
        dc: str = "",
        peer: str = "",
    ) -> Any:
        """Return the health checks of ``service``.

        If no service is given, return all checks that have the status ``state``.
        """
        if not (state if service is None else service):
            return []
        query = self._queries.checks(state, service or "", dc, peer=peer)
        return self._fetch(query, check_list)

    def node(self, name: str = "", *, dc: str = "", peer: str = "") -> Any:
        """Return a catalog node with its services, or ``None`` if it does not exist.

        If ``name`` is empty, the local agent's node is returned.
        """
        parts, scope = self._parsed("node", _NODE, name), self._scope("node", name)
        wanted = parts["name"]
        if not wanted:
            own = self._source.entry(AGENT_SELF)
            if not self._is_ready(own):
                return PENDING
            wanted = own.view.data["Config"]["NodeName"]
        query = self._queries.node(wanted, dc or parts["dc"] or "", peer=peer)
        return self._fetch(_scoped(query, scope), node_detail)

    def nodes(
        self, where: str = "", *, dc: str = "", near: str = "", peer: str = ""
    ) -> Any:
        """Return the nodes in the catalog, sorted by name.

        If ``near`` names a node, they are sorted by round-trip time from that node
        instead.
        """
        parts = self._parsed("nodes", _NODE, where)
        near = near or parts["near"] or ""
        query = self._queries.nodes(dc or parts["dc"] or "", near, peer=peer)
        query = _scoped(query, self._scope("nodes", where))
        return self._fetch(query, nodes_as_given if near else nodes_sorted)

    def datacenters(self, ignore_unreachable: bool = False) -> Any:
        """Return the known datacenters, the nearest first.

        ``ignore_unreachable`` omits those that do not respond.
        """
        known = self._fetch(self._queries.datacenters(), or_empty_list)
        if known is PENDING or not ignore_unreachable:
            return known
        params = tuple(("dc", name) for name in sorted(known))
        probes = Query("reachable:reachable datacenters", params, blocking=False)
        reachable = self._fetch(probes, or_empty_list)
        if reachable is PENDING:
            return reachable
        return [name for name in known if name in reachable]

    def datacenter_reachable(self, name: str) -> Any:
        """Return whether a datacenter is known and responds."""
        reachable = self.datacenters(ignore_unreachable=True)
        return PENDING if PENDING is reachable else name in reachable

    # Lookups outside Consul

    def env(self, name: str, default: str = "", *, required: bool = False) -> str:
        """Return the value of an environment variable, or ``default`` if it is unset.

        With ``required``, an unset variable raises an error.
        """
        value = os.environ.get(name)
        if value is None and required:
            raise BadLookupError(f"env: {name} is not set")
        return default if value is None else value

    env_or_default = env

    def must_env(self, name: str) -> str:
        """Return an environment variable; raise an error if it is unset."""
        return self.env(name, required=True)

    def file(self, name: str) -> str:
        """Return a file's text; the template is rendered again when it changes."""
        if not name:
            return ""
        path, root = Path(magic.resolve(name)), self._file_root
        if not is_in_sandbox(path, root):
            raise BadLookupError(f"file: {name} is outside sandbox_path {root}")
        self.files |= {path}
        if path.stat().st_size > FILE_BYTES_MAX:
            raise BadLookupError(f"file: {name} is over {FILE_BYTES_MAX} bytes")
        return decoded(path.read_bytes(), "surrogateescape", keep_ends=True)

    # Arguments

    def _key_entry(self, path: str, dc: str) -> Entry | None:
        """Start or reuse the query for the KV key ``path`` in the datacenter ``dc``.

        Returns the object that tracks the query and its latest result, or ``None`` if
        the key's name is empty.
        """
        scope = () if dc else self._scope("key", path)
        name, dc = self._split_datacenter("key", path, dc)
        if not name:
            return None
        return self._source.entry(_scoped(self._queries.kv_key(name, dc), scope))

    def _scope(self, what: str, text: str) -> tuple[tuple[str, str], ...]:
        """Parse the ``?name=value&...`` parameters in the lookup argument ``text``.

        For example, ``?ns=team`` selects a namespace. Only Consul Enterprise accepts
        these parameters, so default values such as ``partition=default`` are left out
        of the result. ``what`` is the template function's name, for error messages.
        """
        match = _SCOPE.search(text) if text else None
        if match is None:
            return ()
        namespace = self.tool_environment.get("CONSUL_NAMESPACE") or "default"
        defaults = {"ns": namespace, "partition": "default"}
        params: list[tuple[str, str]] = []
        for word in match[1].split("&"):
            name, _, value = word.partition("=")
            if name not in _SCOPE_NAMES:
                raise BadLookupError(f"{what}: ?{word} is not known")
            if value not in ("", defaults.get(name)):
                params.append((name, value))
        return tuple(params)

    def _split_datacenter(self, what: str, path: str, dc: str) -> tuple[str, str]:
        """Split a ``path`` of the form ``key@datacenter`` into its two parts.

        If the argument ``dc`` already names a datacenter, ``path`` is not split, so the
        key can contain ``@``. ``what`` is the template function's name, for error
        messages.
        """
        if dc or not path:
            return (path or "").removeprefix("/"), dc
        parts = self._parsed(what, _KEY, path)
        return parts["name"] or "", parts["dc"] or ""

    def _parsed(
        self, what: str, pattern: re.Pattern[str], text: str
    ) -> dict[str, str | None]:
        match = pattern.fullmatch(strip_scope(text))
        if match is None:
            raise BadLookupError(f"{what}: {text!r} is malformed")
        return match.groupdict()


class _ServiceCall(Struct):
    """The parsed arguments and latest result of a ``service`` call in a template.

    These objects are reused in later renders, because parsing the arguments and hashing
    the query are the slowest parts of a call.
    """

    entry: Entry
    convert: Callable[[Any], list[Instance]]
    statuses: frozenset[str]
    dotted: str = ""
    """The original ``tag.name`` string, if the argument contained a dot."""
    dc: str = ""
    near: str = ""
    data: Any = None
    """The query result from which ``found`` was computed."""
    found: list[Instance] | None = None


def _scoped(query: Query, scope: tuple[tuple[str, str], ...]) -> Query:
    return replace(query, params=(*query.params, *scope)) if scope else query


def _statuses(text: str) -> frozenset[str]:
    wanted = frozenset(part.strip() for part in (text or "passing").split(","))
    if "any" in wanted:
        return _ANY
    if unknown := sorted(wanted.difference(STATUSES)):
        raise BadLookupError(f"service: invalid status {unknown[0]!r}")
    return wanted
