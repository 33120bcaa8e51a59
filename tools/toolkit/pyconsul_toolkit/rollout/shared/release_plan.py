"""Find out which states of its sources ``pyconsul rollout release`` releases.

The keys decide, and not the hosts' records: right after a fix was written, the hosts
still report the version that it replaces. Only the hosts know secrets and templates.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from msgspec import Struct

from .failed_values import FailedValues
from .groups import is_group
from .keys import Backend, read_source
from .overview import Overview, explanation_of
from .stamps import TEMPLATES, Mark, key_source, secrets_among

Present = Mapping[str, Mark | None]
"""The mark of each KV source, or ``None`` if the operator cannot read it."""


class ReleasePlan(Struct, frozen=True):
    """What a release would write to the ledger."""

    overview: Overview
    marks: dict[str, list[Mark]]
    """The states that are unreleased, or that a host does not run yet."""
    version: int
    unconfirmed: list[str]
    """The KV sources that the hosts and the operator see differently."""
    failed: list[FailedValues] = []

    @property
    def label(self) -> str:
        """The version as ``-version`` names it."""
        return self.overview.label_of(self.version)

    @property
    def is_done(self) -> bool:
        """Whether the release would change nothing."""
        shared = self.overview.shared
        if shared.state.paused or shared.state.halt or self.overview.trial:
            return False
        return all(
            shared.is_forced({name: mark})
            for name, marks in self.marks.items()
            for mark in marks
        )

    @property
    def change(self) -> dict[str, Mark | None]:
        """The sources to release, and their marks before the change."""
        ledger = self.overview.shared.ledger
        return {
            name: ledger.newest(name)
            if ledger.unreleased({name: marks[-1]})
            else ledger.previous.get(name)
            for name, marks in self.marks.items()
        }

    @property
    def warnings(self) -> list[str]:
        """The sentences that an operator should read before the release."""
        texts = [
            f"This includes the failed change. {explanation_of(each.failure)} "
            f"These still have its values: {', '.join(each.names)}. To keep them "
            "off the hosts, run 'pyconsul rollout revert' first."
            for each in self.failed
        ]
        if names := ", ".join([n for n in self.unconfirmed if n in self.marks][:5]):
            text = f"The hosts do not report the keys that your token reads in {names}."
            texts.append(text)
        read = secrets_among(_reported(self.overview))
        if secrets := read.keys() - self.marks.keys():
            texts.append(
                f"No host has read a new value of {', '.join(sorted(secrets)[:5])}. "
                "Hosts read Vault at their refresh interval and at a restart. If you "
                "have changed a secret, release again once the status shows it as new."
            )
        return texts


async def read_present(keys: Backend, overview: Overview) -> Present:
    """Read the hosts' KV sources, or the ledger's if no host is running."""
    known = _reported(overview) or overview.shared.ledger.released
    present: dict[str, Mark | None] = {}
    for source in filter(None, map(key_source, sorted({*known, *overview.unreleased}))):
        try:
            mark, pairs = await read_source(keys, overview.prefix, source)
            if source.is_prefix and source.path and not pairs:
                # ACLs empty a listing, but deny the read of a key.
                await keys.current(source._replace(is_prefix=False))
            present[source.name] = mark
        except Exception as error:
            # An unreachable datacenter must not prevent the repair of this one.
            if not (keys.is_denial(error) or source.datacenter):
                raise
            present[source.name] = None
    return present


def plan_release(overview: Overview, present: Present) -> ReleasePlan:
    """Plan to release the ``present`` keys, and the hosts' secrets and templates."""
    reported, ledger = _reported(overview), overview.shared.ledger
    pending = {name for host in overview.hosts for name in host.next_sources}
    marks: dict[str, list[Mark]] = {}
    version, unconfirmed = overview.version, list[str]()
    for name in sorted(reported.keys() | present.keys()):
        seen = sorted(reported.get(name, ()), key=lambda mark: (mark.index, mark.stamp))
        mark, source = present.get(name), key_source(name)
        # ACLs can show a host other keys, and so another stamp at the same index.
        states = [
            m for m in seen if mark and (m.stamp == mark.stamp or m.index == mark.index)
        ]
        if source and seen and not states:
            unconfirmed.append(name)
        if source and mark and not states and not (seen and is_group(name)):
            states = [mark]
            if ledger.unreleased({name: mark}) and not source.datacenter:
                version = max(version, mark.index)
        elif not states:
            states = [m for m in seen if name == TEMPLATES or m.index == seen[-1].index]
        is_unreleased = any(ledger.unreleased({name: each}) for each in states)
        if states and (is_unreleased or name in pending):
            marks[name] = [*{each.stamp: each for each in states}.values()]
    return ReleasePlan(overview, marks, version, unconfirmed)


def _reported(overview: Overview) -> dict[str, set[Mark]]:
    """Return the newest states that the hosts have read of each source."""
    reported: defaultdict[str, set[Mark]] = defaultdict(set)
    for host in overview.hosts:
        for name, mark in (host.sources | host.next_sources).items():
            reported[name].add(mark)
    return reported
