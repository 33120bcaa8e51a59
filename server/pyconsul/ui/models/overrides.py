"""The overrides that the page of a service, instance or node shows."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

from pyconsul.types.overrides.records import ListedOverride, weight_precedence
from pyconsul.types.overrides.texts import actions, selection
from pyconsul.types.records import HealthCheck
from pyconsul.ui.page import PageRequest
from pyconsul_client.override_names import draining_rules, maint_rule_name


@dataclass(frozen=True)
class PageOverrides:
    """The rules that concern a page's subject, and how to drain or resume it."""

    rules: Sequence[ListedOverride] = ()
    drain_url: str = ""
    """It is empty if the subject is drained, or if the servers lack overrides."""
    resumed_by: str = ""
    """The name of the rule that the subject's Resume button deletes."""
    actions = staticmethod(actions)
    selection = staticmethod(selection)

    def tag_rules(self, tag: str) -> list[str]:
        """Return the names of the rules that add a tag to the subject's instances."""
        return [
            one.rule.name
            for one in self.rules
            if one.instances and tag.lower() in map(str.lower, one.rule.add_tags or ())
        ]

    def weight_rules(self, node: str, service_id: str) -> list[str]:
        """Return the name of the rule that sets an instance's weight, if one does."""
        name = self._weight_rules.get((node, service_id))
        return [name] if name else []

    @cached_property
    def _weight_rules(self) -> dict[tuple[str, ...], str]:
        weighting = [one for one in self.rules if one.rule.weight]
        weighting.sort(key=lambda one: weight_precedence(one.rule), reverse=True)
        return {
            tuple(place): one.rule.name
            for one in weighting
            for place in one.instances or ()
        }


async def read_overrides(
    visit: PageRequest,
    *,
    service: str = "",
    node: str = "",
    service_id: str = "",
    checks: Iterable[HealthCheck] = (),
) -> PageOverrides:
    """Read the rules of a service, or of a node or instance with these ``checks``."""
    selectors = {"service": service, "node": node, "service_id": service_id}
    rules: Sequence[ListedOverride] | None = await visit.read_or(
        None, "Override.List", with_instances=bool(service), **selectors
    )
    if rules is None:
        return PageOverrides()
    if service and not service_id:
        return PageOverrides(rules)
    name = maint_rule_name(node, service_id)
    named = {n for one in checks for n in draining_rules(one.check_id, one.output)}
    if draining := _draining(rules, name, named):
        return PageOverrides(rules, resumed_by=draining)
    return PageOverrides(rules, visit.link("overrides", name, "drain", **selectors))


def _draining(rules: Sequence[ListedOverride], own: str, named: Collection[str]) -> str:
    """Return the rule of the subject's Drain button, or else one that a check names."""
    names = [one.rule.name for one in rules]
    preferred = [name for name in names if name.lower() == own.lower()]
    return next(iter(preferred or (name for name in names if name in named)), "")
