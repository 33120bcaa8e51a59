"""The tags and weights that health checks set on their service.

A check that has ``allowed_tags`` or ``allowed_weights`` can print
``set-tags=TAG,...`` and ``set-weights=PASSING[,WARNING]``. Only its latest result
counts. The same changes apply to the service's sidecars, because they are the instances
that the mesh selects. The agent syncs a changed service like any other, so the servers
need no new state.
"""

from __future__ import annotations

import logging
import re

import msgspec

from pyconsul.agent.local.state import LocalState
from pyconsul.config.definitions import CheckDefinition
from pyconsul.types.records import NodeService, Weights

log = logging.getLogger("agent")
_SETTING = re.compile(r"(?<!\S)set-(tags|weights)=(\S*)")
_SHOWN_CHARS_MAX = 64


class _Check(msgspec.Struct):
    definition: CheckDefinition
    settings: dict[str, str]
    """The settings in the latest result, before validation."""
    problem: str = ""
    """Why the settings are ignored, or ``""`` if they are valid."""


class _Service(msgspec.Struct):
    defined: NodeService
    """The service as it was registered, without the changes of its checks."""
    checks: dict[str, _Check]


class CheckTags:
    """Applies the tags and weights in check results to the agent's services."""

    def __init__(self, local: LocalState) -> None:
        self._local = local
        self._services: dict[str, _Service] = {}
        self._service_ids: dict[str, str] = {}
        """The service ID of each check that can set tags or weights."""
        self._sidecars: dict[str, dict[str, NodeService]] = {}
        """The sidecars as they were registered, by their service's ID and their own."""
        self._destinations: dict[str, str] = {}
        """The service ID of each sidecar."""

    def service_added(self, service: NodeService) -> None:
        """Apply the latest check results to a service that was registered."""
        self.service_removed(service.id)
        if service.kind == "connect-proxy":
            destination = service.proxy_config.destination_service_id
            self._destinations[service.id] = destination
            self._sidecars.setdefault(destination, {})[service.id] = service
        if service.id in self._services:
            self._services[service.id].defined = service
            self._apply(service.id)
        elif self._destinations.get(service.id) in self._services:
            self._update(service)

    def service_removed(self, service_id: str) -> None:
        """Stop tracking a sidecar; any other service is ignored."""
        if (destination := self._destinations.pop(service_id, None)) is not None:
            del self._sidecars[destination][service_id]
            if not self._sidecars[destination]:
                del self._sidecars[destination]

    def check_added(self, check_id: str, definition: CheckDefinition) -> None:
        """Track a local check; a redefined check keeps its latest result."""
        check = self._local.check(check_id)
        service = self._local.service(check.service_id) if check else None
        if check is None or service is None or not definition.changes_service:
            self.check_removed(check_id)
            if service is not None and service.id in self._services:
                self._apply(service.id)  # The new record has the defined tags.
            return
        if self._service_ids.get(check_id) != service.id:
            self.check_removed(check_id)
        self._service_ids[check_id] = service.id
        siblings = self._sidecars.get(self._destinations.get(service.id, ""), {})
        defined = siblings.get(service.id, service)
        checks = self._services.setdefault(service.id, _Service(defined, {})).checks
        old = checks.get(check_id)
        settings = old.settings if old else _settings(check.status, check.output)
        checks[check_id] = _Check(definition, settings, _problem(definition, settings))
        self._apply(service.id)

    def check_removed(self, check_id: str) -> None:
        """Undo the changes that a check made to its service."""
        service_id = self._service_ids.pop(check_id, None)
        if service_id is None:
            return
        checks = self._services[service_id].checks
        del checks[check_id]
        self._apply(service_id)
        if not checks:
            del self._services[service_id]

    def settings(self, check_id: str) -> str:
        """Return an output with which ``record`` repeats a check's latest changes."""
        if (service_id := self._service_ids.get(check_id)) is None:
            return ""
        settings = self._services[service_id].checks[check_id].settings
        return " ".join(f"set-{name}={text}" for name, text in settings.items())

    def record(self, check_id: str, status: str, output: str) -> tuple[str, bool]:
        """Apply a check's result; return its output and whether the service changed.

        If the result has a setting that is not allowed, all of its settings are
        ignored, and the returned output says why.
        """
        service_id = self._service_ids[check_id]
        check = self._services[service_id].checks[check_id]
        check.settings = _settings(status, output)
        problem = _problem(check.definition, check.settings)
        if problem and not check.problem:
            log.warning("Check result ignored: %s: check=%s", problem, check_id)
        check.problem = problem
        if problem:
            output += f"\nTags and weights ignored: {problem}"
        return output, self._apply(service_id)

    def _apply(self, service_id: str) -> bool:
        """Update a service and its sidecars; return whether any of them changed."""
        sidecars = self._sidecars.get(service_id, {}).values()
        changes = [*map(self._update, (self._services[service_id].defined, *sidecars))]
        return any(changes)

    def _checks_for(self, defined: NodeService) -> list[_Check]:
        """Return the checks that change a service, with those of its destination."""
        own = self._services.get(defined.id)
        behind = self._services.get(self._destinations.get(defined.id, ""))
        if behind and not defined.is_proxy_for(behind.defined.service):
            behind = None
        return [
            check
            for service in filter(None, (behind, own))
            for _, check in sorted(service.checks.items())
        ]

    def _update(self, service: NodeService) -> bool:
        removed: set[str] = set()
        added: dict[str, None] = {}
        weights: list[Weights] = []
        for check in self._checks_for(service):
            settings = {} if check.problem else check.settings
            if "tags" in settings:
                allowed = check.definition.allowed_tags or ()
                chosen = _items(settings["tags"])
                removed.update(allowed)
                added |= dict.fromkeys(tag for tag in allowed if tag in chosen)
            if "weights" in settings:
                weights.append(_weights(settings["weights"], service))
        defined = service.tags
        tags = [tag for tag in defined or () if tag in added or tag not in removed]
        tags += [tag for tag in added if tag not in tags]
        return self._local.update_service(
            service.id,
            tags if removed else defined,
            min(
                weights,
                key=lambda weight: (weight.passing, weight.warning),
                default=service.weights,
            ),
        )


def _settings(status: str, output: str) -> dict[str, str]:
    # An expired TTL check repeats its last output, which is no longer true.
    return {} if status == "critical" else dict(_SETTING.findall(output))


def _items(text: str) -> list[str]:
    return text.split(",") if text else []


def _weights(text: str, defined: NodeService) -> Weights:
    passing, *warning = map(int, _items(text))
    default = min(passing, (defined.weights or Weights()).warning)
    return Weights(passing=passing, warning=warning[0] if warning else default)


def _problem(definition: CheckDefinition, settings: dict[str, str]) -> str:
    """Return why a check must not apply ``settings``, or ``""`` if it can."""
    allowed = {
        "tags": definition.allowed_tags or [],
        "weights": [str(weight) for weight in definition.allowed_weights or ()],
    }
    for name, text in settings.items():
        items = _items(text)
        for item in items:
            if item not in allowed[name]:
                return f"{item[:_SHOWN_CHARS_MAX]!r} is not in allowed_{name}"
        if name == "weights" and (len(items) not in (1, 2) or items[0] == "0"):
            return "set-weights needs PASSING or PASSING,WARNING, with PASSING above 0"
    return ""
