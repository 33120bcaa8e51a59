"""A zero or empty value has the meaning that its key declares."""

import json

import pytest
from zero_settings import REJECTED, ZEROES, nested

from pyconsul.agent.api.debug_config import debug_config
from pyconsul.agent.cluster.client import rpc_timeouts
from pyconsul.agent.cluster.server import connect_options
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.types.errors import ConfigError

HOST = HostFacts("box", lambda: ["127.0.0.1"])


def config(*files):
    fragments = [f"-hcl={json.dumps(nested(settings))}" for settings in files]
    return build(parse_flags(["-data-dir=d", "-server", *fragments], AGENT_FLAGS), HOST)


def test_only_the_values_that_never_worked_are_rejected_by_name():
    errors = {}
    for path, zero in ZEROES.items():
        try:
            config({path: zero})
        except ConfigError as error:
            errors[path] = str(error)
    assert errors.keys() == REJECTED
    assert all(path.rpartition(".")[2] in error for path, error in errors.items())


@pytest.mark.parametrize(
    ("path", "earlier"),
    [
        ("dns_config.recursor_timeout", "9s"),
        ("gossip_wan.probe_interval", "9s"),
        ("limits.https_handshake_timeout", "9s"),
        ("limits.request_limits.mode", "enforcing"),
        ("limits.rpc_max_burst", 9),
        ("limits.rpc_rate", 9),
        ("log_level", "trace"),
        ("raft_snapshot_threshold", 9),
        ("reconnect_timeout", "9h"),
        ("session_ttl_min", "9s"),
    ],
)
def test_a_zero_that_means_unset_cancels_an_earlier_file(path, earlier):
    def shown(*files):
        return debug_config(config(*files))

    assert (
        shown({path: earlier}, {path: ZEROES[path]})
        == shown()
        != shown({path: earlier})
    )


@pytest.mark.parametrize("zero", ["0", "0s", "0ms", "0h0m0s"])
def test_an_rpc_timeout_of_zero_has_no_limit_and_is_shown_as_given(zero):
    result = config({"limits.rpc_client_timeout": zero})
    assert rpc_timeouts(result).reply_s > 10 * 365 * 86400
    assert debug_config(result)["RPCClientTimeout"] == "0s"


def test_an_empty_ca_provider_is_the_built_in_one():
    empty = config({"connect.ca_provider": "vault"}, {"connect.ca_provider": ""})
    assert connect_options(empty).provider == "consul"


def test_an_empty_recursor_is_skipped():
    assert config({"recursors": ["", "127.0.0.2"]}).recursors == ("127.0.0.2",)


def test_a_zero_that_has_always_worked_stays_literal():
    result = config(
        {"check_update_interval": "0s", "raft_trailing_logs": 0, "acl.token_ttl": "0s"}
    )
    assert result.check_update_interval == 0
    assert result.raft_trailing_logs == result.acl_token_ttl == 0
