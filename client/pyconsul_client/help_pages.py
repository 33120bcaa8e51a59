"""The help of a companion tool: an overview, and one page for each group of flags.

The groups come from the flags' declarations, so a new flag or group needs no entry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyconsul_support.formats.govalues import HELP_WIDTH

from .commandline import COMMAND_GROUP, help_text

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from .commandline import Flag

ALL = "all"
_ADVICE = f"For descriptions, use -help=GROUP, -help=FLAG or -help={ALL}."
_DEPRECATED = "deprecated"


def topic_of(group: str) -> str:
    """Return the word that selects a group, such as ``vault`` for "Vault Options"."""
    return group.removesuffix(" Options").lower().replace(" ", "-")


def groups(flags: Sequence[Flag]) -> dict[str, list[Flag]]:
    """Return the flags by topic; the tool's own are first, deprecated ones last."""
    found: dict[str, list[Flag]] = {}
    for flag in flags:
        found.setdefault(topic_of(flag.group), []).append(flag)
    ranks = {topic_of(COMMAND_GROUP): -1, _DEPRECATED: 1}
    order = sorted(found, key=lambda topic: (ranks.get(topic, 0), topic))
    return {topic: found[topic] for topic in order}


def overview(usage: str, flags: Sequence[Flag], common: Mapping[str, str]) -> str:
    """Return the usage, the common flags, and the names of the others by group.

    ``common`` maps a flag as it is typed, such as ``-config=PATH``, to a short summary.
    """
    from textwrap import wrap

    parts = [usage.strip()]
    if common:
        width = max(map(len, common))
        rows = (f"  {form:{width}}  {text}" for form, text in common.items())
        parts.append("\n".join(("Common flags:", *rows)))
    rows = ["All flags, by group:"]
    topics = groups(flags)
    width = max(map(len, topics), default=0)
    for topic, members in topics.items():
        rows += wrap(
            " ".join(f"-{flag.label}" for flag in members),
            HELP_WIDTH + 8,
            initial_indent=f"  {topic:{width}}  ",
            subsequent_indent=" " * (width + 4),
            break_on_hyphens=False,
            break_long_words=False,
        )
    parts.append("\n".join(rows))
    parts.insert(-1, _ADVICE)
    return "\n\n".join(parts)


def page(topic: str, usage: str, flags: Sequence[Flag]) -> str | None:
    """Return the descriptions of a group, a flag or all flags; ``None`` if unknown."""
    if topic == ALL:
        return help_text(usage, flags)
    named = [flag for flag in flags if flag.label == topic.lstrip("-")]
    chosen = groups(flags).get(topic.lower(), named)
    return help_text("", chosen).lstrip() if chosen else None
