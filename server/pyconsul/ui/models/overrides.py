"""The overrides that the page of a service, instance or node shows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from pyconsul.types.overrides.records import ListedOverride
from pyconsul.types.overrides.texts import actions, selection
from pyconsul.ui.page import PageRequest
from pyconsul_client.override_names import maint_rule_name


@dataclass(frozen=True, slots=True)
class PageOverrides:
    """The rules that concern a page's subject, and the URL of the form to drain it."""

    rules: Sequence[ListedOverride] = ()
    drain_url: str = ""
    """It is empty if the subject is drained, or if the servers lack overrides."""
    actions = staticmethod(actions)
    selection = staticmethod(selection)


async def read_overrides(
    visit: PageRequest, *, service: str = "", node: str = "", service_id: str = ""
) -> PageOverrides:
    """Read the rules of a service, a node or an instance."""
    selectors = {"service": service, "node": node, "service_id": service_id}
    rules: Sequence[ListedOverride] | None
    rules = await visit.read_or(None, "Override.List", **selectors)
    if rules is None:
        return PageOverrides()
    name = maint_rule_name(node, service_id)
    is_drained = any(one.rule.name.lower() == name.lower() for one in rules)
    if is_drained or (service and not service_id):
        return PageOverrides(rules)
    return PageOverrides(rules, visit.link("overrides", name, "drain", **selectors))
