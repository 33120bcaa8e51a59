"""The differences from Consul that ``test_consul_paths.py`` accepts.

``docs/reference/differences.md`` describes them for users.
"""

import re
from typing import NamedTuple


class Known(NamedTuple):
    step: str
    """A pattern for the step's name, followed by its token in parentheses."""
    field: str
    reason: str
    path: str = ""
    """A pattern for the route, followed by the programs on it."""

    def covers(self, step, token, path, field, *values):
        return bool(
            re.search(self.step, f"{step} ({token})")
            and re.search(self.field, field)
            and re.search(self.path, path)
        )


ALONE = []
MIXED = []
