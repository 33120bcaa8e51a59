"""A slow, obvious model decides as the real one does; ``make soak`` asks more often."""

from __future__ import annotations

import pytest
from acl_model import check
from scale import sampled


@pytest.mark.parametrize("first", sampled(range(0, 2_000, 500), 0))
def test_decisions_are_those_of_the_model(first: int) -> None:
    for seed in range(first, first + 500):
        check(seed)
