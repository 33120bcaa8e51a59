"""A 404 for a list that older agents lack removes no item."""

from random import Random

import pytest

from pyconsul_client.blocking.core import Rules, ViewCore
from pyconsul_client.errors import ApiError
from pyconsul_client.http.responses import Response
from pyconsul_client.queries import NEWER_LISTS, Query


@pytest.mark.parametrize("path", sorted(NEWER_LISTS))
def test_only_an_agent_that_has_listed_nothing_can_lack_the_endpoint(path):
    query = Query(path, blocking=False)
    core = ViewCore(Rules(), Random(0), blocking=False)

    def respond(status, body):
        core.ask(0.0)
        core.received(query, Response(status, {}, body))

    respond(404, b"not found")
    assert core.ready
    assert core.data is None
    respond(200, b'[{"Name": "east"}]')
    with pytest.raises(ApiError):
        respond(404, b"not found")
    assert core.data == [{"Name": "east"}]
