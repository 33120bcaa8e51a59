"""Helpers shared by the token, policy, role and auth method pages."""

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
from pyconsul.ui.editors.common import attempt_if_unchanged, fingerprint_of
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, PageRequest, Redirect, TemplateResponse


def token_label(token: ACLToken | ACLTokenListStub) -> str:
    """Return a token's display name.

    This is its description or, if it has none, the start of its accessor ID.
    """
    return token.description or f"Token {token.accessor_id[:8]}"


async def list_tokens(
    visit: PageRequest, *, policy: str = "", role: str = "", auth_method: str = ""
) -> Sequence[ACLTokenListStub]:
    """Return the tokens, optionally filtered by policy, role or auth method."""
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


async def read_record(
    visit: PageRequest, what: str, method: str, args: Any, field: str
) -> Any:
    """Read the ACL record whose ID or name is in the URL of the page request ``visit``.

    This calls the RPC ``method`` with a request of the type ``args``, and puts the ID
    or name in the request field ``field``. ``what`` names the record type, such as
    ``token``, in the ``NotFoundError`` that is raised for a missing record. Return
    ``None`` if the URL has no ID or name, as on the page that creates a record.
    """
    if not visit.names:
        return None
    fields: dict[str, Any] = {field: visit.names[0]}
    found = await visit.read(method, args, rule=READ, **fields)
    if found is None:
        raise NotFoundError(f"There is no such {what}")
    return found


def record_fingerprint(one: ACLPolicy | ACLRole | ACLToken | None) -> str:
    """Return a hash that identifies the current version of an ACL record.

    A form uses it to detect that another client changed the record while the form was
    open.
    """
    return fingerprint_of(one.hash, one.modify_index) if one else ""


@dataclass(frozen=True, slots=True)
class DeleteConfirmation:
    """The confirmation page for deleting an ACL record."""

    what: str
    back: tuple[str, str, str]
    """The URL path segments of the record's page, such as ``("acls", "roles", ID)``.
    The first two segments are the path of the page that lists such records.
    """
    fingerprint: str
    lines: Sequence[str]
    affected: Sequence[str] = ()

    def render(self, wrong: str = "") -> TemplateResponse:
        """Return the confirmation page. ``wrong`` is the error of a failed deletion."""
        context = {
            "what": self.what,
            "back": self.back,
            "began": self.fingerprint,
            "lines": self.lines,
            "going": self.affected,
            "wrong": wrong,
        }
        return TemplateResponse(
            "access_gone.html", lambda: context, 409 if wrong else 200
        )

    async def delete(
        self, visit: PageRequest, form: Form, write: Callable[[], Awaitable[Any]]
    ) -> Outcome:
        """Handle the confirmation form by calling ``write``, which deletes the ACL
        record.

        If the record changed after the confirmation page was shown, it is not deleted,
        and the page is shown again with an error.
        """
        conflict_message = (
            "This record was changed by another client. Review it and try again."
        )
        done = await attempt_if_unchanged(
            form, self.fingerprint, write, conflict_message
        )
        if done.error:
            return self.render(done.error)
        return Redirect(visit.link(*self.back[:2]))
