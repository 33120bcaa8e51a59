"""The known faults. A finding that matches an entry does not fail its seed."""

import re

EXPECTED_FAILURES = {}
"""Each fault's name, and a pattern for ``RULE: SYMPTOM [ACTIONS IN PROGRESS]``."""


def fault_of(finding):
    """Return the name of the known fault that a finding shows, if there is one."""
    matches = (n for n, text in EXPECTED_FAILURES.items() if re.search(text, finding))
    return next(matches, None)
