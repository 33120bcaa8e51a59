"""A fast way to find the protocols of many discovery chains without compiling them.

The result for each service is memoized and shared by all chains that reach that
service. A protocol is returned only for a chain that is certainly valid. For any other
chain, the caller must use ``compile_chain``.
"""

from __future__ import annotations

from pyconsul.mesh.entries import HTTP_FAMILY, Entries, Fields, Find, failover_targets

_UNSURE = ""
_SPLITS_MAX = 1000
"""The most splits that a discovery chain can have for ``Protocols`` to handle it.

Nested splits count. A larger chain must be compiled to find its protocol.
"""
_DEPTH_MAX = 20
"""The deepest nesting of redirects or splitters that ``Protocols`` handles.

A deeper discovery chain must be compiled to find its protocol.
"""
_Target = tuple[str, str]
"""A service and one of its subsets."""


class Protocols:
    """Finds the protocols of discovery chains without compiling them.

    It caches its results, so it is valid only while the config entries are unchanged.
    """

    __slots__ = (
        "_default_protocol",
        "_find",
        "_redirects",
        "_service_protocols",
        "_splitters",
        "_target_protocols",
    )

    def __init__(self, find: Find) -> None:
        self._find = find
        self._default_protocol = Entries(find).protocol("")
        """The protocol of services that do not set their own."""
        self._service_protocols: dict[str, str] = {}
        self._redirects: dict[_Target, tuple[str, _Target]] = {}
        self._target_protocols: dict[_Target, str] = {}
        self._splitters: dict[str, tuple[str, int]] = {}

    def of(self, service: str) -> str:
        """Return the protocol of a service's discovery chain.

        Returns ``""`` if the chain might be invalid, in which case the caller must
        compile it.
        """
        find = self._find
        router = find("service-router", service)
        if (
            find("service-splitter", service) is None
            and find("service-resolver", service) is None
        ):  # the common case: no splitter and no resolver
            found, splits = self._protocol(service), 0
        else:
            found, splits = self._splitter(service)
        if router is None:
            return found if not splits or found in HTTP_FAMILY else _UNSURE
        if found not in HTTP_FAMILY or self._protocol(service) != found:
            return _UNSURE
        for route in router["Routes"] or ():
            destination: Fields = route["Destination"] or {}
            onward = destination.get("Service") or service
            subset = destination.get("ServiceSubset") or ""
            if subset:
                spoken = self._target_protocol(onward, subset)
            else:
                known = self._splitters.get(onward) or self._splitter(onward)
                spoken = known[0]
            if spoken != found:
                return _UNSURE
        return found

    def _protocol(self, service: str) -> str:
        found = self._service_protocols.get(service)
        if found is None:
            own = self._find("service-defaults", service)
            found = str(own["Protocol"] if own else "") or self._default_protocol
            self._service_protocols[service] = found
        return found

    def _splitter(self, service: str, depth: int = 0) -> tuple[str, int]:
        """Return the protocol and the number of splits of a service's splitter.

        The protocol is the one that all destinations of the splits share. It is ``""``
        if it cannot be determined without compiling the discovery chain. ``depth`` is
        the recursion depth in nested splitters.
        """
        found = self._splitters.get(service)
        if found is not None:
            return found
        if depth > _DEPTH_MAX:
            return _UNSURE, 1
        entry = self._find("service-splitter", service)
        splits = entry["Splits"] or () if entry else ()
        self._splitters[service] = (_UNSURE, 0)  # guards against cycles
        spoken: set[str] = set()
        count = 0
        for split in splits:
            onward, subset = split["Service"] or service, split["ServiceSubset"]
            if onward == service or subset:
                spoken.add(self._target_protocol(onward, subset))
                further = 0
            else:
                protocol, further = self._splitter(onward, depth + 1)
                spoken.add(protocol)
            count += further or 1
        if not splits:
            spoken.add(self._target_protocol(service, ""))
        only = spoken.pop() if len(spoken) == 1 and count <= _SPLITS_MAX else _UNSURE
        found = self._splitters[service] = (only, count)
        return found

    def _target_protocol(self, service: str, subset: str) -> str:
        """Return the protocol of a service subset, after following resolver redirects.

        Return ``""`` if the failover target has a different protocol, or if the
        protocol cannot be determined without compiling the discovery chain.
        """
        key = (service, subset)
        if key in self._target_protocols:
            return self._target_protocols[key]
        found, end = self._follow(key)
        if found:
            resolver = self._find("service-resolver", end[0]) or {}
            plans: Fields = resolver.get("Failover") or {}
            plan: Fields = plans.get(end[1]) or plans.get("*") or {}
            if plan and any(
                self._follow(_redirected(end, one))[0] != found
                for one in failover_targets(plan)
            ):
                found = _UNSURE
        self._target_protocols[key] = found
        return found

    def _follow(self, key: _Target, depth: int = 0) -> tuple[str, _Target]:
        """Follow the resolver redirects that start at the (service, subset) pair
        ``key``.

        Return the protocol that all services along the way share, and the final
        (service, subset) pair. The protocol is ``""`` if it cannot be determined
        without compiling the discovery chain.
        """
        if key in self._redirects:
            return self._redirects[key]
        if depth > _DEPTH_MAX:
            return _UNSURE, key
        service, subset = key
        self._redirects[key] = (_UNSURE, key)  # guards against cycles
        found, end = self._protocol(service), key
        resolver = self._find("service-resolver", service)
        defaults = self._find("service-defaults", service)
        redirect = resolver and resolver["Redirect"]
        if defaults and defaults["ExternalSNI"] and resolver:
            found = _UNSURE
        elif redirect:
            onward = _redirected(key, redirect)
            spoken, end = self._follow(onward, depth + 1)
            found = found if spoken == found else _UNSURE
        else:
            subset = subset or (resolver["DefaultSubset"] if resolver else "")
            subsets: Fields = (resolver and resolver["Subsets"]) or {}
            end = (service, subset)
            found = found if not subset or subset in subsets else _UNSURE
        self._redirects[key] = (found, end)
        return found, end


def _redirected(end: _Target, onward: Fields) -> _Target:
    """Return the (service, subset) pair that a resolver's redirect or failover leads
    to.

    ``end`` is the current pair, and ``onward`` holds the redirect or failover settings.
    The current subset is not carried over to a different service.
    """
    service = onward["Service"] or end[0]
    return service, onward["ServiceSubset"] or (end[1] if service == end[0] else "")
