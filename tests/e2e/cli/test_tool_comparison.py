"""A short part of ``make compare``, which needs only the recordings."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from differential.tools import comparison, recovery, scenarios
from differential.tools.references import references_of
from differential.tools.suites import CHECKOUT, REFERENCES, Suite

pytestmark = pytest.mark.timeout(600)

SEEDS = (0, 6, 7, 8, 10, 12, 13, 17, 23, 47, 100_034, 100_058)
CAUSES = [
    ("template", "mistyped_datacenter"),
    ("template", "check_before_certificate"),
    ("replicate", "emptied_source"),
]


def test_the_tools_match_the_references_and_recover_from_faults(tmp_path):
    assert {*map(scenarios.tool_of, SEEDS)} == {*scenarios.TOOLS}
    references = references_of([Suite(name, tmp_path) for name in REFERENCES])
    faults = map([*recovery.CAUSES].index, CAUSES)
    # The runs mostly wait, so all of them are concurrent.
    with Suite(CHECKOUT, tmp_path) as subject, ThreadPoolExecutor(16) as pool:
        runs = [pool.submit(comparison.compare, n, subject, references) for n in SEEDS]
        runs += [pool.submit(recovery.check, seed, subject) for seed in faults]
    problems = [line for run in runs for line in run.result().problems]
    assert not problems, "\n".join(problems)
