"""Read the configured ACL tokens again, in an agent that cannot reload yet."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from pathlib import Path

from pyconsul.agent.local.tokens import AgentTokens
from pyconsul.config.model import AgentConfig
from pyconsul.types.errors import ConsulError
from pyconsul_support.system import file_types

log = logging.getLogger("agent")


async def reload_tokens(
    tokens: AgentTokens, config: AgentConfig, load_config: Callable[[], AgentConfig]
) -> None:
    """Apply the tokens that have changed since ``config``; an error is only logged."""

    def read() -> Mapping[str, str]:
        # A pipe can be read only once, and opening it again could block.
        if any(file_types.is_fifo(Path(path)) for path in config.config_sources):
            return {}
        return load_config().acl_tokens

    try:
        found = await asyncio.to_thread(read)
    except (ConsulError, OSError) as error:
        log.error('cannot read the agent token again: error="%s"', error)
        return
    # A token whose file has been removed can still become valid.
    given = {kind: secret for kind, secret in found.items() if secret}
    tokens.apply_config({**config.acl_tokens, **given})
