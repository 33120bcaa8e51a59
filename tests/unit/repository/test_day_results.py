"""A seed of the operations test passes only if it has tested something."""

import pytest
from operations.journal import Period, covered_share
from operations.results import Result


@pytest.mark.parametrize(
    ("findings", "steps", "share", "verdict"),
    [
        ([], 1, 0.5, "passed"),
        ([], 0, 0.0, "inconclusive"),
        ([], 6, 0.51, "inconclusive"),
        (["data: 1 acknowledged writes are lost []"], 0, 1.0, "FAILED"),
    ],
)
def test_the_verdict_depends_on_steps_and_stalls(findings, steps, share, verdict):
    assert Result(findings, steps, share).verdict == verdict


def test_stalls_count_once_and_only_while_the_users_work():
    spans = (0, 11), (95, 110), (105, 120), (195, 210)

    assert covered_share([Period((), *span) for span in spans], 100, 200) == 0.25
