"""Assembly of a proxy's xDS resources from fragments that proxies share.

A fragment is rebuilt only when one of its inputs has changed. It stays cached for as
long as any proxy uses it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple
from weakref import WeakSet, WeakValueDictionary

from pyconsul.mesh.envoy import gateways, sidecar
from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.inputs import (
    InputKey,
    Inputs,
    InputUnavailableError,
    MissingError,
    Plain,
    Proxy,
    Settings,
)

_PREFIX = "type.googleapis.com/envoy.config."
CLUSTER = _PREFIX + "cluster.v3.Cluster"
ENDPOINTS = _PREFIX + "endpoint.v3.ClusterLoadAssignment"
LISTENER = _PREFIX + "listener.v3.Listener"
ROUTES = _PREFIX + "route.v3.RouteConfiguration"

_KINDS = {
    "connect-proxy": sidecar.parts,
    "ingress-gateway": gateways.ingress,
    "terminating-gateway": gateways.terminating,
    "mesh-gateway": gateways.mesh,
}


class Resource(NamedTuple):
    """An encoded xDS resource."""

    kind: str
    name: str
    version: str
    """A hash of the content, so it is the same on every stream."""
    data: bytes


Encode = Callable[[str, str, Plain], bytes]
"""A function that encodes a resource, given its name, version and content."""


class BuiltFragment:
    """A fragment's encoded resources, and the inputs they were built from."""

    __slots__ = ("__weakref__", "is_stale", "problem", "read", "resources")

    def __init__(
        self, read: dict[InputKey, Any], resources: tuple[Resource, ...], problem: str
    ) -> None:
        self.read = read
        self.resources = resources
        self.problem = problem
        self.is_stale = False
        """Whether one of the inputs has changed since the fragment was built."""


class Configuration(NamedTuple):
    """The complete set of xDS resources for one proxy."""

    proxy: Proxy
    resources: dict[str, dict[str, Resource]]
    """The resources by type URL and name."""
    listed: BuiltFragment
    """The inputs that determined the list of fragments."""
    parts: list[tuple[Fragment, BuiltFragment]]
    input_keys: set[InputKey]
    """The keys of all inputs that the configuration depends on."""
    is_complete: bool
    """Whether all inputs were available."""
    problems: list[str]


class ConfigBuilder:
    """Builds proxy configurations from ``known``, a mapping that the caller updates."""

    def __init__(
        self, known: Mapping[InputKey, Any], settings: Settings, encode: Encode
    ) -> None:
        self.settings = settings
        self._known = known
        self._encode = encode
        self._built: WeakValueDictionary[tuple[Fragment, str], BuiltFragment] = (
            WeakValueDictionary()
        )
        self._readers: dict[InputKey, WeakSet[BuiltFragment]] = {}

    def changed(self, input_key: InputKey) -> None:
        """Mark all fragments that read an input as stale."""
        for built in self._readers.pop(input_key, ()):
            built.is_stale = True

    def forget(self, input_key: InputKey) -> None:
        """Stop tracking an input that no proxy needs any more."""
        self._readers.pop(input_key, None)

    def configure(
        self, proxy: Proxy, before: Configuration | None = None
    ) -> Configuration:
        """Build a proxy's configuration from the inputs that are available.

        If ``before`` belongs to the same proxy, its unchanged fragments are reused. If
        nothing has changed, ``before`` itself is returned.
        """
        if before is None or before.proxy is not proxy or before.listed.is_stale:
            listed, parts = self._list(proxy)
            built = [(part, self._make(part, proxy.token)) for part in parts]
        else:
            listed = before.listed
            if not any(one.is_stale for _, one in before.parts):
                return before
            built = [
                (part, self._make(part, proxy.token) if one.is_stale else one)
                for part, one in before.parts
            ]
            if (patched := _patched(before, built)) is not None:
                return patched
        found: dict[str, dict[str, Resource]] = {
            kind: {} for kind in (CLUSTER, ENDPOINTS, LISTENER, ROUTES)
        }
        asks: set[InputKey] = set()
        problems: list[str] = []
        is_whole = True
        for one in (listed, *(one for _, one in built)):
            asks.update(one.read)
            is_whole = is_whole and None not in one.read.values()
            if one.problem:
                problems.append(one.problem)
            for resource in one.resources:
                found[resource.kind][resource.name] = resource
        return Configuration(proxy, found, listed, built, asks, is_whole, problems)

    def _list(self, proxy: Proxy) -> tuple[BuiltFragment, list[Fragment]]:
        """Return the inputs that determine a proxy's fragments, and the fragments."""
        parts: list[Fragment] = []
        problem = ""
        inputs = Inputs(self._known, self.settings, proxy.token)
        try:
            parts = _KINDS[proxy.service.kind](inputs, proxy)
        except MissingError:
            pass
        except KeyError:
            problem = f"service {proxy.service.id} is not a proxy"
        except InputUnavailableError as error:
            problem = str(error)
        return self._track(BuiltFragment(inputs.read, (), problem)), parts

    def _make(self, part: Fragment, token: str) -> BuiltFragment:
        key = (part, token)
        built = self._built.get(key)
        if built is not None and not built.is_stale:
            return built
        inputs = Inputs(self._known, self.settings, token)
        resources: tuple[Resource, ...] = ()
        problem = ""
        try:
            resources = tuple(map(self._resource, part.make(inputs, *part.args)))
        except MissingError:
            pass
        except (InputUnavailableError, ValueError) as error:
            problem = str(error)
        built = self._built[key] = self._track(
            BuiltFragment(inputs.read, resources, problem)
        )
        return built

    def _track(self, built: BuiltFragment) -> BuiltFragment:
        for ask in built.read:
            readers = self._readers.get(ask)
            if readers is None:
                readers = self._readers[ask] = WeakSet()
            readers.add(built)
        return built

    def _resource(self, content: Plain) -> Resource:
        kind: str = content["@type"]
        name: str = content.get("name") or content.get("cluster_name") or ""
        text = json.dumps(content, sort_keys=True, separators=(",", ":"))
        version = hashlib.sha256(text.encode()).hexdigest()
        return Resource(kind, name, version, self._encode(name, version, content))


def _patched(
    before: Configuration, built: list[tuple[Fragment, BuiltFragment]]
) -> Configuration | None:
    """Update a configuration cheaply if only resource contents changed.

    This is the case for health changes, which affect many proxies. Unchanged
    resource types keep their dict objects. Return ``None`` if a full rebuild is needed.
    """
    resources = dict(before.resources)
    for (_, old), (_, new) in zip(before.parts, built, strict=True):
        if old is new:
            continue
        if (
            old.problem
            or new.problem
            or old.read.keys() != new.read.keys()
            or None in old.read.values()
            or None in new.read.values()
            or len(old.resources) != len(new.resources)
        ):
            return None
        for was, now in zip(old.resources, new.resources, strict=True):
            if was.name != now.name or was.kind != now.kind:
                return None
            if was.version != now.version:
                resources[now.kind] = {**resources[now.kind], now.name: now}
    return before._replace(resources=resources, parts=built)
