"""How long a single server searches for an existing cluster."""

import time
from types import SimpleNamespace

import pytest
from certificates import server_files

from pyconsul.agent.cluster import bootstrap_guard
from pyconsul.config.model import AgentConfig


@pytest.mark.parametrize(
    ("first_tokens", "age_s", "expected"),
    [([{}], 0, 3), ([{}], 7200, 30), ([], 7200, 3)],
)
def test_only_old_secure_init_files_extend_the_search(
    tmp_path, monkeypatch, first_tokens, age_s, expected
):
    server_files(tmp_path, "dc1")
    raw = {
        "cert_file": str(tmp_path / "dc1-server-consul-0.pem"),
        "acl": {"first_tokens": first_tokens},
    }
    clock = SimpleNamespace(time=lambda: time.time() + age_s)
    monkeypatch.setattr(bootstrap_guard, "time", clock)
    assert (
        bootstrap_guard.listen_time_s(AgentConfig(node_name="s", raw=raw)) == expected
    )
