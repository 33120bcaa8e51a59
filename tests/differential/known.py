"""The differences that remain. ``docs/design/log-rules.md`` gives the reasons."""

import re

_IGNORED = re.compile(
    "|".join(
        (
            # Only the leader has a peering's stream.
            r"peering.*\.StreamStatus.*",
        )
    )
)


def is_known(read, field, consul, pyconsul):
    """Return whether a difference in the field of a read's answer is documented."""
    return _IGNORED.fullmatch(f"{read} {field}") is not None
