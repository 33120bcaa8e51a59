"""An agent without listeners, and fakes of the servers."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from pyconsul.agent.api.agent import Agent
from pyconsul.config.model import AgentConfig
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import RegisterRequest, Reply


class Catalog:
    """A ``Caller`` that takes everything and remembers the calls."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, Any]] = []
        self.refusal: ConsulError | None = None

    def call(self, method: str, args: Any) -> Reply:
        self.calls.append((method, args))
        if self.refusal is not None:
            raise self.refusal
        value: Any = {"Catalog.NodeServices": None, "Health.NodeChecks": []}
        return Reply(value.get(method, True), 1)

    def registered(self) -> list[RegisterRequest]:
        return [args for method, args in self.calls if method == "Catalog.Register"]


CONFIG = AgentConfig(node_name="n1", node_id="id1")


def agent_of(config: AgentConfig = CONFIG, clock: Callable[[], float] | None = None):
    catalog = Catalog()
    agent = Agent(config, catalog, random=Random(1), clock=clock or (lambda: 100.0))
    return agent, catalog


class NoCaller:
    def call(self, method: str, args: Any) -> Any:
        raise AssertionError(method)
