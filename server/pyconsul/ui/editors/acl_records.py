"""What the pages of tokens, policies, roles and auth methods do in the same way."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from pyconsul.types.acl import (
    ACLPolicy,
    ACLRole,
    ACLToken,
    ACLTokenListRequest,
    ACLTokenListStub,
)
from pyconsul.types.errors import NotFoundError
from pyconsul.ui.editors.acl_links import READ
from pyconsul.ui.editors.common import attempt_if, mark
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, PageRequest, Redirect, TemplateResponse


def called(token: ACLToken | ACLTokenListStub) -> str:
    """Return what people call a token: its description, else how its id begins."""
    return token.description or f"Token {token.accessor_id[:8]}"


async def tokens_with(
    visit: PageRequest, *, policy: str = "", role: str = "", auth_method: str = ""
) -> Sequence[ACLTokenListStub]:
    """Return all tokens, or those with one of these."""
    found: Sequence[ACLTokenListStub] = await visit.read(
        "ACL.TokenList",
        ACLTokenListRequest,
        rule=READ,
        include_local=True,
        include_global=True,
        policy=policy,
        role=role,
        auth_method=auth_method,
    )
    return found


async def named(
    visit: PageRequest, what: str, method: str, args: Any, field: str
) -> Any:
    """Return the record that the address names; ``None`` on the page of a new one."""
    if not visit.names:
        return None
    fields: dict[str, Any] = {field: visit.names[0]}
    found = await visit.read(method, args, rule=READ, **fields)
    if found is None:
        raise NotFoundError(f"There is no such {what}")
    return found


def began(one: ACLPolicy | ACLRole | ACLToken | None) -> str:
    """Return what a form begins with; the API has no check-and-set here."""
    return mark(one.hash, one.modify_index) if one else ""


@dataclass(frozen=True, slots=True)
class DeleteConfirmation:
    """What somebody reads before a record goes."""

    what: str
    back: tuple[str, str, str]
    """The way to its page, by way of the list."""
    began: str
    lines: Sequence[str]
    going: Sequence[str] = ()

    def ask(self, wrong: str = "") -> TemplateResponse:
        """Return the question, again with the reason if it could not go."""
        context = {
            "what": self.what,
            "back": self.back,
            "began": self.began,
            "lines": self.lines,
            "going": self.going,
            "wrong": wrong,
        }
        return TemplateResponse(
            "access_gone.html", lambda: context, 409 if wrong else 200
        )

    async def delete(
        self, visit: PageRequest, form: Form, write: Callable[[], Awaitable[Any]]
    ) -> Outcome:
        """Let the record go, if it is still the one that was shown."""
        changed = "Somebody has changed it meanwhile. Look again."
        done = await attempt_if(form, self.began, write, changed)
        if done.refused:
            return self.ask(done.refused)
        return Redirect(visit.link(*self.back[:2]))
