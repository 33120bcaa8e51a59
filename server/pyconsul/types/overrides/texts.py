"""Describe overrides in the same words in the CLI, ``doctor`` and the web UI."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pyconsul.types.overrides.records import Override, OverrideResult
    from pyconsul_client.records import Override as ApiOverride
    from pyconsul_client.records import OverrideResult as ApiResult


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


def outages(result: OverrideResult | ApiResult) -> list[str]:
    """Describe each service or tag that a write leaves without a passing instance."""
    found = [
        f"No healthy instance of {_tagged(one.service, one.tag)} remains."
        for one in result.unavailable
    ]
    found += (
        f"No passing instance of {_tagged(one.service, one.tag)} remains, only "
        "instances in the warning state."
        for one in result.only_warning
    )
    return found


def warnings(result: OverrideResult | ApiResult) -> list[str]:
    """Return a warning for each effect of a write that its author might not expect."""
    found = outages(result)
    for kept in result.kept_tags:
        others = f", and for {kept.instances - 1} more" if kept.instances > 1 else ""
        found.append(
            f'The tag "{kept.tag}" remains, because it is registered for '
            f'"{kept.service_id}" on "{kept.node}"{others}. To remove it, add a rule '
            f"with -service={kept.service} -remove-tag={kept.tag}."
        )
    return found


def _tagged(service: str, tag: str) -> str:
    return f'"{service}" with the tag "{tag}"' if tag else f'"{service}"'
