"""Helpers shared by the token, policy, role and auth method pages."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from pyconsul.acl.kinds import TOKEN, AclKind
from pyconsul.acl.permissions import ACL_READ, ACL_WRITE, Permission
from pyconsul.types.acl import (
    ACLPolicy,
    ACLRole,
    ACLToken,
    ACLTokenListStub,
    TokenCounts,
)
from pyconsul.types.errors import ConsulError, NotFoundError, missing_acl_record
from pyconsul.ui.editors.acl_links import READ, WRITE, needs_acls
from pyconsul.ui.editors.common import attempt_if_unchanged, fingerprint_of
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, Page, PageRequest, Redirect, TemplateResponse
from pyconsul.ui.rendering import in_thread

_Show = Callable[[PageRequest], Awaitable[Outcome]]
_DELETE_CONFLICT = "This record was changed by another client. Review it and try again."


def token_label(token: ACLToken | ACLTokenListStub) -> str:
    """Return a token's display name.

    This is its description or, if it has none, the start of its accessor ID.
    """
    return token.description or f"Token {token.accessor_id[:8]}"


async def list_records(visit: PageRequest, kind: AclKind, **filters: Any) -> Any:
    """Return the records of a kind; ``filters`` are fields of the list request."""
    return await visit.read(kind.rpc("List"), rule=READ, **filters)


async def list_tokens(visit: PageRequest, **filters: str) -> Sequence[ACLTokenListStub]:
    """Return the tokens, optionally filtered by policy, role or auth method."""
    return await list_records(
        visit, TOKEN, include_local=True, include_global=True, **filters
    )


async def count_tokens(visit: PageRequest, kind: AclKind) -> Counter[str]:
    """Return the number of tokens that link to each policy, or to each role."""
    found: TokenCounts | Sequence[ACLTokenListStub] = await list_records(
        visit, TOKEN, include_local=True, include_global=True, only_counts_by=kind.path
    )
    if isinstance(found, TokenCounts):
        return Counter(found.counts)
    # Consul and earlier releases return all tokens.
    links = (getattr(token, kind.plural_path) or () for token in found)
    return await in_thread(lambda: Counter(link.id for some in links for link in some))


async def read_record(visit: PageRequest, kind: AclKind) -> Any:
    """Return the record whose key is in the URL, or raise ``NotFoundError``.

    Return ``None`` if the URL has no key, as on the page that creates a record.
    """
    if not visit.names:
        return None
    fields: dict[str, Any] = {kind.key_field: visit.names[0]}
    record = await visit.read(kind.rpc("Read"), rule=READ, **fields)
    if record is None:
        raise NotFoundError(f"There is no such {kind.noun}")
    return record


async def write_record(visit: PageRequest, kind: AclKind, record: object) -> Any:
    """Create or update a record of any kind except a token."""
    return await visit.write(kind.rpc("Set"), rule=WRITE, **{kind.field: record})


async def delete_record(visit: PageRequest, kind: AclKind, key: str) -> None:
    """Delete the record that has this ID or name, unless it is already deleted."""
    try:
        await visit.write(kind.rpc("Delete"), rule=WRITE, **{kind.key_field: key})
    except ConsulError as error:
        if not missing_acl_record(error):
            raise


def record_fingerprint(record: ACLPolicy | ACLRole | ACLToken | None) -> str:
    """Return a hash that identifies the current version of an ACL record.

    A form uses it to detect that another client changed the record while the form was
    open.
    """
    return fingerprint_of(record.hash, record.modify_index) if record else ""


@dataclass(frozen=True, slots=True)
class DeleteConfirmation:
    """The confirmation page for deleting an ACL record."""

    kind: AclKind
    key: str
    label: str
    fingerprint: str
    lines: Sequence[str]
    affected: Sequence[str] = ()
    warnings: Sequence[tuple[str, str]] = ()
    """The headline and the explanation of each warning."""

    def render(self, error: str = "") -> TemplateResponse:
        """Return the confirmation page, with the error of a failed deletion."""
        context = {
            "what": f"{self.kind.noun} “{self.label}”",
            "back": ("acls", self.kind.plural_path, self.key),
            "began": self.fingerprint,
            "lines": self.lines,
            "warnings": self.warnings,
            "going": self.affected,
            "wrong": error,
        }
        return TemplateResponse(
            "access_gone.html", lambda: context, 409 if error else 200
        )


def form_page(
    path: str,
    show: _Show,
    act: Callable[[PageRequest, Form], Awaitable[Outcome]],
    acl: Permission = ACL_READ,
) -> Page:
    """Return a page with a form that changes ACL records."""
    return Page(path, show, act=act, live=False, acl=acl, write_acl=ACL_WRITE)


def delete_page(
    kind: AclKind,
    confirm: Callable[[PageRequest], Awaitable[DeleteConfirmation]],
    show: _Show | None = None,
) -> Page:
    """Return the page that deletes a record unless it changed after the confirmation.

    ``show`` replaces the handler that renders the confirmation.
    """

    async def render(visit: PageRequest) -> Outcome:
        return (await confirm(visit)).render()

    async def delete(visit: PageRequest, form: Form) -> Outcome:
        confirmation = await confirm(visit)
        write = partial(delete_record, visit, kind, confirmation.key)
        done = await attempt_if_unchanged(
            form, confirmation.fingerprint, write, _DELETE_CONFLICT
        )
        if done.error:
            return confirmation.render(done.error)
        return Redirect(visit.link("acls", kind.plural_path))

    path = f"acls/{kind.plural_path}/{{}}/delete"
    return form_page(path, needs_acls(show or render), delete)
