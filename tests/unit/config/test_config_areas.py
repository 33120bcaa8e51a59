"""The ``areas`` key of a server's configuration."""

import pytest

from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.types.errors import ConfigError

HOST = HostFacts("box", lambda: ["127.0.0.1"], lambda: ["::1"])
AREA = '{ peer_datacenter = "dc2" }'


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (f"server = false, areas = [{AREA}]", "requires 'server = true'"),
        (f"areas = [{AREA}, {AREA}]", r"areas\[1\].peer_datacenter: duplicate"),
        ("areas = [{ use_tls = true }]", "peer_datacenter must be a name"),
        ('areas = [{ peer_datacenter = "dc1" }]', "must be another datacenter"),
        (
            'areas = [{ peer_datacenter = "b", retry_join = ["provider=aws"] }]',
            "cloud auto-join",
        ),
    ],
)
def test_an_invalid_area_is_rejected_with_its_field(text, error):
    argv = ["-data-dir=d", "-hcl=server = true", f"-hcl={text}"]
    with pytest.raises(ConfigError, match=error):
        build(parse_flags(argv, AGENT_FLAGS), HOST)
