import errno

import pytest

from pyconsul.agent.listener_options import explain_bind_errors
from pyconsul.types.errors import StartError


@pytest.mark.parametrize(
    ("network", "port", "number", "has_advice"),
    [
        ("udp", 53, errno.EACCES, True),
        ("tcp", 1023, errno.EACCES, True),
        ("tcp", 1024, errno.EACCES, False),
        ("udp", 53, errno.EADDRINUSE, False),
        ("unix", 0, errno.EACCES, False),
    ],
)
def test_only_a_denied_low_port_names_the_capability(network, port, number, has_advice):
    with pytest.raises(StartError) as caught, explain_bind_errors(network, "h", port):
        raise OSError(number, "")
    assert ("CAP_NET_BIND_SERVICE" in str(caught.value)) == has_advice
