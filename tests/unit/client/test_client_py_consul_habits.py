"""Arguments in py-consul's style raise an error that names the correction."""

import pytest

from pyconsul_client import SyncClient


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (lambda c: c.kv.get("k", 5), "must be a Read"),
        (lambda c: c.health.service("web", True), "list of str, not bool"),
        (lambda c: c.lock("k", timeout="3s").__enter__(), "number of seconds"),
        (lambda c: SyncClient("127.0.0.1", 8500), "port in the address"),
    ],
)
def test_the_error_names_the_correction(call, advice):
    with SyncClient("127.0.0.1:1") as client, pytest.raises(TypeError, match=advice):
        call(client)
