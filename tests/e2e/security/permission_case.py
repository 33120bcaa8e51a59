"""The format of the requests that check declared permissions."""

from dataclasses import KW_ONLY, dataclass
from typing import Any


@dataclass(frozen=True)
class Case:
    """One request. Its strings can use the variables of ``permission_agent.py``."""

    request: str
    """An RPC method, or an HTTP method and a path."""
    body: Any = None
    _: KW_ONLY
    shows: str = ""
    """A text that is in the response only if the token can read the result."""
    needs: str = ""
    """The declared conditional permissions that apply to this request."""
    alternative: str = ""
    """A permission that would also allow the request."""
    token: str | None = None
    """The request's token, if that is the credential."""
    forged: tuple[str, str] | None = None
    """The variable that holds the credential, and an invalid replacement for it."""
    error: str = ""
    """The error for an authorized request that cannot succeed on a single server."""
    disruptive: bool = False
    """Whether the request needs its own agent."""

    def __str__(self):
        return f"{self.request} {self.needs}".strip()
