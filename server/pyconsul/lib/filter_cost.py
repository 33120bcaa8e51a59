"""Compile and evaluate the filter expressions of clients within cost limits.

Evaluation is counted in steps of about 20 ns. The count is a pessimistic estimate that
only decides when to pause and when to read the clock. Except for a single search, which
cannot be interrupted, a filter is rejected only for the CPU time that it really used.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from itertools import compress
from operator import attrgetter, itemgetter
from time import thread_time
from typing import Any

from pyconsul.lib.regex_check import PatternBudget
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.types.errors import ConsulError
from pyconsul_support.filter.compiler import Meter, Predicate, compile_tree
from pyconsul_support.filter.fields import Schema
from pyconsul_support.filter.parser import (
    AllOf,
    Expression,
    ExpressionError,
    Match,
    Not,
    Operator,
    TooManyTermsError,
    parse,
)
from pyconsul_support.formats.goregex import Regex
from pyconsul_support.limits import Limit

TERMS_MAX = Limit(5_120, "filter_terms")
"""Terms in a filter, a new subset or a new binding rule selector, where a comparison
counts as 4 (12 with escapes or `is`) and each further part of a selector as 1; the
request is rejected, and stored records keep working.

An expression is parsed without interruption. The limit allows 1,000 comparisons such as
`Meta.rack == "a"`.
"""
SEARCH_STEPS_MAX = Limit(1_000_000, "filter_search_steps")
"""Length of a value times the length of the pattern that a filter matches it with, with
repeats expanded; the request fails.

A search cannot be interrupted, and a step takes up to 30 ns. The limit allows 240
pattern characters for 4 KiB of check output.
"""
RECORD_MS_MAX = Limit(15, "filter_record_ms")
"""Milliseconds of CPU time that a filter uses for one record; the request fails.

Filters run in time slices, and pause only between records.
"""
EVALUATION_SECONDS_MAX = Limit(5, "filter_seconds")
"""Seconds of CPU time that a filter uses for one response; the request fails.

The evaluation continues after its client has disconnected. Ordinary filters need less
than a second for 100,000 records.
"""

_STEPS_PER_TEST = 15
_STEPS_PER_SEARCH = 150
_STEPS_PER_ITEM = 50
_STEPS_PER_CONVERSION = 400
_STEPS_PER_PAUSE = 100_000
_PATTERN_BASE_BYTES = 128 << 10
_BYTES_PER_TEST = 2048
_GETTERS: tuple[type, ...] = (attrgetter, itemgetter)


class FilterError(ConsulError):
    """A filter expression is invalid or too expensive.

    ``detail`` describes the problem without the fixed prefix of the error message.
    """

    def __init__(self, detail: str) -> None:
        super().__init__(f"Failed to create boolean expression evaluator: {detail}")
        self.detail = detail


class FilterTooLongError(FilterError):
    """A filter expression has too many terms."""


class _StepMeter(Meter):
    """Counts the steps that one filter takes for the current record."""

    def __init__(self, patterns: PatternBudget | None) -> None:
        self.is_used = False
        self.pattern_bytes = 0
        self.pattern_width = 0
        self.steps = 0
        self._check_at = _STEPS_PER_PAUSE
        self._deadline = 0.0
        self._patterns = patterns

    def reset(self) -> None:
        self.steps, self._check_at, self._deadline = 0, _STEPS_PER_PAUSE, 0.0

    def spend(self, steps: int) -> None:
        """Count the steps of an operation that is about to run."""
        self.steps += steps
        if self.steps < self._check_at:
            return
        self._check_at = self.steps - steps + _STEPS_PER_PAUSE
        if not self._deadline:
            self._deadline = thread_time() + RECORD_MS_MAX / 1000
        elif thread_time() > self._deadline:
            RECORD_MS_MAX.reached()
            raise FilterError(
                f"the expression takes more than {RECORD_MS_MAX} ms for one record "
                "(limit filter_record_ms); use fewer comparisons"
            )

    def searcher(self, pattern: str) -> Callable[[str], bool]:
        self.is_used = True
        if self._patterns is not None:
            self._patterns.charge(pattern)
        regex = _MeteredRegex(pattern, self)
        self.pattern_bytes += regex.size_bytes
        self.pattern_width += regex.width
        return regex.search

    def any_of(self, get: Callable[[Any], Any], test: Predicate) -> Predicate:
        self.is_used = True

        def matches(holder: Any) -> bool:
            elements = get(holder) or ()
            self.spend(_STEPS_PER_TEST * len(elements))
            return any(map(test, elements))

        return matches

    def scanner(self, get: Callable[[Any], Any], test: Predicate) -> Predicate:
        self.is_used = True

        def matches(holder: Any) -> bool:
            value = get(holder)
            if value and len(value) > _STEPS_PER_TEST:
                self.spend(len(value))
            return test(value)

        return matches


class _MeteredRegex(Regex):
    def __init__(self, pattern: str, meter: _StepMeter) -> None:
        super().__init__(pattern, _PATTERN_BASE_BYTES)
        self._meter = meter

    def _search_uncached(self, text: str) -> bool:
        steps = self.width * len(text)
        if SEARCH_STEPS_MAX.is_below(steps):
            raise FilterError(
                f"a regular expression is too long for a value of {len(text)} "
                "characters (limit filter_search_steps); shorten it or use `contains`"
            )
        self._meter.spend(steps + _STEPS_PER_SEARCH)
        return super()._search_uncached(text)


class Filter:
    """A compiled filter expression; calling it tests one record.

    Compiling and evaluating raise ``FilterError``. Several filters can share a
    ``budget`` for their patterns. If ``is_stored`` is true, only the evaluation is
    limited, so that a record from an earlier version keeps working.
    """

    def __init__(
        self,
        text: str,
        schema: Schema,
        budget: PatternBudget | None = None,
        *,
        is_stored: bool = False,
    ) -> None:
        budget = None if is_stored else budget or PatternBudget()
        meter = self._meter = _StepMeter(budget)
        try:
            tree = parse(text, max_terms=sys.maxsize if is_stored else TERMS_MAX)
            self._matches = compile_tree(tree, schema, meter)
        except TooManyTermsError:
            TERMS_MAX.reached()
            raise FilterTooLongError(
                f"the expression has more than {TERMS_MAX} terms (limit filter_terms);"
                " split it into several requests"
            ) from None
        except ExpressionError as error:
            raise FilterError(str(error)) from None
        self._tree = tree
        tests = _count_tests(tree)
        self._record_steps = tests * _STEPS_PER_TEST
        self.complexity = tests + meter.pattern_width
        """The number of comparisons plus the expanded length of the patterns."""
        self.size_bytes = 8 * len(text) + tests * _BYTES_PER_TEST + meter.pattern_bytes
        """The most memory that this object can grow to."""

    def __call__(self, record: Any) -> bool:
        """Return whether a record matches."""
        self._meter.reset()
        return self._matches(record)

    def excludes(self, field: str, value: str) -> bool:
        """Return whether no record with this value in a string field can match.

        The result can be false although none does.
        """
        return _outcome(self._tree, field, value) is False

    def select[T](
        self, items: Sequence[T], record_of: Callable[[T], Any] | None = None
    ) -> SlicedWork[list[T]]:
        """Return the matching items; ``record_of`` gives the record of an item."""
        selected: list[T] = []
        at, used_s = 0, 0.0
        while True:
            # Most evaluations have one step, and never read the clock.
            began_s = thread_time() if at else 0.0
            at = self._select_some(items, at, record_of, selected)
            if at >= len(items):
                return selected
            used_s += thread_time() - began_s if began_s else 0.0
            if used_s > EVALUATION_SECONDS_MAX:
                EVALUATION_SECONDS_MAX.reached()
                raise FilterError(
                    f"the expression takes more than {EVALUATION_SECONDS_MAX} s for "
                    f"{len(items)} records (limit filter_seconds); simplify it"
                )
            yield

    def _select_some[T](
        self,
        items: Sequence[T],
        at: int,
        record_of: Callable[[T], Any] | None,
        selected: list[T],
    ) -> int:
        """Test the items from position ``at`` until a pause is due; return the end."""
        matches, meter = self._matches, self._meter
        item_steps = self._record_steps + _STEPS_PER_ITEM
        # Any function other than a getter can build a whole record.
        if record_of and type(record_of) not in _GETTERS:
            item_steps += _STEPS_PER_CONVERSION
        batch = items[at : at + 1 + _STEPS_PER_PAUSE // item_steps]
        records = batch if record_of is None else map(record_of, batch)
        if not meter.is_used:
            selected += compress(batch, map(matches, records))
            return at + len(batch)
        meter.reset()
        for item, record in zip(batch, records, strict=True):
            at += 1
            if matches(record):
                selected.append(item)
            # The meter starts its clock only in the record that exceeds this count.
            if meter.steps >= _STEPS_PER_PAUSE:
                break
        return at


def _outcome(tree: Expression, field: str, value: str) -> bool | None:
    """Evaluate an expression for one known field; ``None`` means that others matter."""
    if isinstance(tree, Match):
        is_comparison = tree.operator in (Operator.EQUAL, Operator.NOT_EQUAL)
        if tree.selector != tuple(field.split(".")) or not is_comparison:
            return None
        return (tree.value == value) == (tree.operator is Operator.EQUAL)
    if isinstance(tree, Not):
        inner = _outcome(tree.inner, field, value)
        return None if inner is None else not inner
    outcomes = {_outcome(part, field, value) for part in tree.parts}
    decisive = not isinstance(tree, AllOf)
    if decisive in outcomes:
        return decisive
    return None if None in outcomes else not decisive


def _count_tests(tree: Expression) -> int:
    if isinstance(tree, Match):
        return 1
    if isinstance(tree, Not):
        return 1 + _count_tests(tree.inner)
    return sum(map(_count_tests, tree.parts))
