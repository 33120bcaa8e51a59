"""The mapping from exceptions to HTTP status codes.

An exception gets the status of its closest base class that has a status assigned.
Errors forwarded from another server are also classified by their message. For example,
``Permission denied`` gives a 403 rather than a 500, because clients check both the
message and the status.
"""

from __future__ import annotations

import logging

from pyconsul.http.routing import Response, text_response
from pyconsul.types.errors import (
    AclDisabledError,
    BadRequestError,
    ConflictError,
    ConsulError,
    NotFoundError,
    PermissionDeniedError,
    TooLargeError,
    TooManyRequestsError,
    TryLaterError,
    is_acl_not_found,
    mentions_acl_denial,
)

_log = logging.getLogger(__name__)

CLIENT_CLOSED = 499
"""The logged status of a request whose client disconnected first, as in nginx."""
STATUSES: dict[type[BaseException], int] = {
    BadRequestError: 400,
    AclDisabledError: 401,
    PermissionDeniedError: 403,
    NotFoundError: 404,
    ConflictError: 409,
    TooLargeError: 413,
    TooManyRequestsError: 429,
    TryLaterError: 503,
    ConsulError: 500,
}


def status_of(error: BaseException) -> int:
    """Return the HTTP status code for an exception."""
    for ancestor in type(error).__mro__:
        status = STATUSES.get(ancestor)
        if status is not None:
            text = str(error)
            if status == 500 and (mentions_acl_denial(text) or is_acl_not_found(error)):
                return 403
            return status
    return 500


def error_response(error: BaseException) -> Response:
    """Return the HTTP response for an exception, and log unexpected exceptions."""
    if isinstance(error, ConsulError):
        return text_response(status_of(error), str(error))
    _log.error("http: a handler failed", exc_info=error)
    return text_response(500, f"internal error: {type(error).__name__}")
