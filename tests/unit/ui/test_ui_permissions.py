"""Rights of intentions as fields of a form, and back."""

from __future__ import annotations

import pytest

from pyconsul.types.errors import BadRequestError
from pyconsul.types.intentions import (
    IntentionHTTPHeaderPermission,
    IntentionHTTPPermission,
    IntentionPermission,
)
from pyconsul.ui.editors.http_permissions import (
    PermissionRow,
    describe_match,
    fits_in_form,
    permissions,
    to_row,
)


def right(action: str = "allow", **http: object) -> IntentionPermission:
    return IntentionPermission(action=action, http=IntentionHTTPPermission(**http))


def test_rights_come_back_as_they_were() -> None:
    headers = [
        IntentionHTTPHeaderPermission(name="x-a", present=True),
        IntentionHTTPHeaderPermission(name="x-b", exact="a = b", invert=True),
        IntentionHTTPHeaderPermission(name="x-c", regex="^v[0-9]+$"),
        IntentionHTTPHeaderPermission(name="x-d", prefix="~="),
    ]
    rights = [
        right(path_prefix="/v1/", methods=["GET", "PUT"], header=headers),
        right("deny", path_regex="/(a|b)"),
        right(path_exact="/"),
    ]
    assert permissions(map(to_row, rights)) == rights
    assert fits_in_form(rights)
    assert describe_match(rights[0]).startswith("GET, PUT /v1/… x-a !x-b=a = b x-c~=^v")
    assert to_row(rights[1]).path == "regex"


def test_what_the_form_cannot_say_is_not_offered_in_it() -> None:
    two = IntentionHTTPHeaderPermission(name="x-a", prefix="a", suffix="b")
    assert not fits_in_form([right(path_prefix="/", header=[two])])
    with pytest.raises(BadRequestError, match="=half"):
        permissions([PermissionRow(headers="=half")])
    assert permissions([PermissionRow("deny")]) == []
