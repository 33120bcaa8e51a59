"""The overview's headline, and the times and periods of the UI."""

from dataclasses import fields
from itertools import combinations
from random import Random
from types import SimpleNamespace

import pytest

from pyconsul.ui.filters import clock
from pyconsul.ui.models.headline import Problems, headline
from pyconsul.ui.models.period import period_of

KINDS = [field.name for field in fields(Problems)]
NOON = 1_767_614_400  # 2026-01-05 12:00 UTC


def test_a_lesser_problem_never_hides_a_worse_one():
    for worse, lesser in combinations(KINDS, 2):
        alone = headline(Problems(**{worse: 1}), 9)
        both = headline(Problems(**{worse: 1, lesser: 3}), 9)
        assert both.title == alone.title != "Healthy"
        assert both.sentence.startswith(alone.sentence.rstrip("."))


@pytest.mark.parametrize(
    ("hours", "text"),
    [(1, "11:00:00"), (13, "Jan 4, 23:00:00"), (120, "Dec 31, 2025, 12:00:00")],
)
def test_an_older_time_has_its_date(hours, text):
    assert clock(NOON - hours * 3600, NOON).striptags() == text


def test_a_selected_period_covers_the_selection_in_whole_samples():
    random = Random(1)
    for _ in range(500):
        since = NOON - random.randrange(90_000)
        until = since + random.randint(1, random.choice((100, 90_000)))
        visit = SimpleNamespace(query={"since": str(since), "until": str(until)})
        period = period_of(visit, "24h", 144, NOON * 10**9)
        assert period.since <= since * 10**9 < until * 10**9 <= period.until
        assert period.until - until * 10**9 < max(period.step, 60 * 10**9)
        assert (period.step % 10**10, 6 <= period.slots <= 144) == (0, True)
