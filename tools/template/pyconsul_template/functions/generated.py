"""Cache the results of random template functions, so that output stays stable."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable
from typing import Any

from pyconsul_template.data.modifications import copied

RESULTS_MAX = 50_000
"""The maximum cached results per template; the least recently used is dropped."""


class GeneratedValues:
    """The cached results of one template's calls to random functions.

    The cache key consists of the function, its arguments and the number of identical
    calls earlier in the same render. Two identical calls in a template therefore return
    different values, and each value stays the same in later renders.
    """

    def __init__(self) -> None:
        self._results: dict[tuple[str, int], Any] = {}
        self._calls = Counter[str]()
        self._item: object = None

    def begin(self, item: object) -> None:
        """Prepare the cache of random values for a new render of the template.

        The cache counts identical calls to random functions within one render, and this
        method resets those counts. ``item`` is the ``for_each`` item that is being
        rendered; each item has its own cached values.
        """
        self._calls.clear()
        self._item = item

    def stable(self, name: str, generate: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap the random function ``generate`` so later renders repeat its results."""

        def call(*args: Any, **kwargs: Any) -> Any:
            # The arguments can be a long list, so the cache keeps only their digest.
            call_text = ascii((str(self._item), name, args, kwargs))
            text = hashlib.sha256(call_text.encode()).hexdigest()
            self._calls[text] += 1
            key, results = (text, self._calls[text]), self._results
            results[key] = (
                results.pop(key) if key in results else generate(*args, **kwargs)
            )
            if len(results) > RESULTS_MAX:
                del results[next(iter(results))]
            return copied(results[key])

        return call
