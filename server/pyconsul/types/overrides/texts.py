"""Describe overrides in the same words in the CLI, ``doctor`` and the web UI."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pyconsul.types.overrides.records import Override
    from pyconsul_client.records import Override as ApiOverride


def selection(rule: Override | ApiOverride) -> str:
    """Return a rule's selectors, such as ``service=web tag=green``."""
    selectors = {
        "service": rule.service,
        "node": rule.node,
        "service-id": rule.service_id,
        "tag": rule.tag,
    }
    return " ".join(f"{name}={value}" for name, value in selectors.items() if value)


def actions(rule: Override | ApiOverride) -> str:
    """Return a rule's actions, such as ``add-tag=live weight=5``."""
    words = ["drain"] if rule.drain else []
    words += (f"remove-tag={tag}" for tag in rule.remove_tags or ())
    words += (f"add-tag={tag}" for tag in rule.add_tags or ())
    return " ".join([*words, f"weight={rule.weight}"] if rule.weight else words)


def summary(rule: Override | ApiOverride) -> str:
    """Return one sentence with a rule's name, actions, selectors and reason."""
    reason = f" ({rule.reason})" if rule.reason else ""
    return (
        f'Override "{rule.name}" applies {actions(rule)} to {selection(rule)}{reason}.'
    )


def outage(service: str, tag: str) -> str:
    """Return the warning for a service or tag that loses its last healthy instance."""
    tagged = f' with the tag "{tag}"' if tag else ""
    return f'No healthy instance of "{service}"{tagged} remains.'
