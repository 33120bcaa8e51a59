"""When one host sends its requests, so that a large fleet makes few of them."""

from __future__ import annotations

import math
from random import Random

SPREAD_S = 0.01
"""Seconds of random delay before a write, for each host that might make the same one.

Without it, every waiting host would send a write whenever a slot becomes free.
"""
RECOUNT_S = 1.0
RECOUNT_MAX_S = 30.0
"""The longest interval at which a waiting host looks for hosts that have died."""
CENSUS_S = 1.0
"""The longest interval between a host's censuses, for each host that might take one.

One host is enough to act on an outage, so a fleet of any size takes two a second.
"""
VERIFY_S = 1.0
"""Seconds before a host whose data was out of date compares it again."""


class Pacing:
    """One host's delays, and whether it must read before it decides."""

    def __init__(self, random: Random) -> None:
        self.is_fresh = False
        """Whether the host can act on its last read."""
        self.must_read = False
        """Whether the host must read the shared keys even if it has no change."""
        self.has_waited = False
        """Whether the delay before the next write has passed."""
        self.sleep_until = 0.0
        self.recount_at = self.census_at = math.inf
        self._random = random
        self._conflicts = 0

    def reread(self) -> None:
        """Make the host read the shared keys again."""
        self.must_read, self.is_fresh = True, False

    def wake(self) -> None:
        """End any delay."""
        self.sleep_until = 0.0

    def before_write(self, now: float, rivals: int) -> None:
        """Delay a write that ``rivals`` hosts might make."""
        self.has_waited = True
        self._sleep(now, rivals * SPREAD_S)

    def after_write(self, now: float, holders: int, *, is_stored: bool) -> None:
        """Back off if the write has lost to another host's."""
        self.is_fresh = self.has_waited = False
        self._conflicts = 0 if is_stored else min(self._conflicts + 1, 10)
        if not is_stored:
            self._sleep(now, (holders + 2**self._conflicts) * SPREAD_S)

    def after_mismatch(self, now: float) -> None:
        """Give the host's queries time to deliver the newest data."""
        self.has_waited = False
        self._sleep(now, VERIFY_S)
        self.sleep_until += VERIFY_S / 2

    def while_baking(self, now: float, members: int) -> None:
        """Keep each member from reading the keys after each other's writes."""
        self.sleep_until = now + self._random.random() * members * SPREAD_S

    def schedule_recount(self, now: float, rivals: int) -> None:
        """Choose when to look for dead hosts, unless a time is chosen."""
        if not now < self.recount_at < math.inf:
            longest = min(rivals * RECOUNT_S, RECOUNT_MAX_S)
            self.recount_at = now + self._random.uniform(RECOUNT_S / 2, longest)

    def schedule_census(self, now: float, rivals: int) -> None:
        """Choose when to read the hosts' records, unless an earlier time is chosen."""
        longest = max(rivals, 1) * CENSUS_S
        if self.census_at > now + longest:
            self.census_at = now + self._random.uniform(CENSUS_S / 4, longest)

    def _sleep(self, now: float, longest: float) -> None:
        self.sleep_until = now + (1.0 - self._random.random()) * max(longest, SPREAD_S)
        self.is_fresh = False
