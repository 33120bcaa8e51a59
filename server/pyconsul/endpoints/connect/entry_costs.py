"""Limit what the regular expressions and filters of a config entry cost to compile.

Only new writes are checked. A write can keep whatever the stored entry has.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from pyconsul.entry_kinds.base import Entry
from pyconsul.entry_kinds.http_route import HTTPRoute
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.entry_kinds.service_intentions import ServiceIntentions, Source
from pyconsul.entry_kinds.service_resolver import ServiceResolver
from pyconsul.entry_kinds.service_router import ServiceRouter
from pyconsul.filter.schema import CHECK_SERVICE_NODE
from pyconsul.lib.filter_cost import Filter, FilterError, FilterTooLongError
from pyconsul.lib.regex_check import PatternBudget
from pyconsul.types.errors import ConsulError
from pyconsul_support.formats.goregex import RegexError
from pyconsul_support.limits import Limit

COST_MAX = Limit(32_000, "entry_regex_cost")
"""Cost, as in `regex_cost`, of the regular expressions in one `service-intentions`,
`service-router`, `service-defaults` or `http-route` entry, or of the new subset filters
in a `service-resolver`; a write that adds one is rejected, and stored entries keep
working.

They are compiled in one step. About 250 different path patterns fit. A filter costs
100, plus its length and its patterns.
"""
_CACHED_PATTERNS = 32
"""Up to this many patterns stay in the cache, so that repeating them costs nothing."""


def check_cost(entry: Entry, old: Entry | None) -> None:
    """Raise ``ConsulError`` if ``entry``, which replaces ``old``, is too expensive."""
    if isinstance(entry, ServiceResolver):
        _check_subsets(entry, old)
    else:
        _check_patterns(_patterns(entry), _patterns(old))


def check_source_cost(source: Source, at: int, old: ServiceIntentions | None) -> None:
    """Raise ``ConsulError`` if a source cannot be stored at position ``at``."""
    sources = dict(enumerate((old and old.sources) or ())) | {at: source}
    _check_patterns(_source_patterns(sources.values()), _patterns(old))


def _check_patterns(patterns: Iterable[str], stored: Iterable[str]) -> None:
    counts = Counter(filter(None, patterns))
    if not counts or counts <= Counter(stored):
        return
    budget = _new_budget()
    try:
        for pattern in counts if len(counts) <= _CACHED_PATTERNS else counts.elements():
            budget.charge(pattern)
    except RegexError as error:
        raise ConsulError(f"Regex and PathRegex: {error}") from None


def _check_subsets(resolver: ServiceResolver, old: Entry | None) -> None:
    subsets = old.subsets if isinstance(old, ServiceResolver) else None
    stored = {"", *(subset.filter for subset in (subsets or {}).values())}
    budget = _new_budget()
    for name, subset in (resolver.subsets or {}).items():
        if subset.filter in stored:
            continue
        try:
            budget.spend(len(subset.filter))
            Filter(subset.filter, CHECK_SERVICE_NODE, budget)
        except (RegexError, FilterError) as error:
            # Other errors are reported when the subset is used.
            if budget.is_exceeded or isinstance(error, FilterTooLongError):
                raise ConsulError(f'Subsets["{name}"].Filter: {error}') from None


def _new_budget() -> PatternBudget:
    return PatternBudget(COST_MAX, "entry_regex_cost")


def _patterns(entry: Entry | None) -> Iterator[str]:
    if isinstance(entry, ServiceIntentions):
        yield from _source_patterns(entry.sources or ())
    elif isinstance(entry, ServiceDefaults):
        limits = entry.rate_limits and entry.rate_limits.instance_level
        yield from (route.path_regex for route in (limits and limits.routes) or ())
    elif isinstance(entry, HTTPRoute):
        for rule in entry.rules or ():
            for match in rule.matches or ():
                yield from match.patterns()
    elif isinstance(entry, ServiceRouter):
        for http in filter(None, (route.http for route in entry.routes or ())):
            yield http.path_regex
            yield from (header.regex for header in http.header or ())
            yield from (parameter.regex for parameter in http.query_param or ())


def _source_patterns(sources: Iterable[Source]) -> Iterator[str]:
    for source in sources:
        for permission in source.permissions or ():
            if http := permission.http:
                yield http.path_regex
                yield from (header.regex for header in http.header or ())
